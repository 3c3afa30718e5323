//! The arguments that name one real server.

use crate::cli::options::DaemonOptions;
use std::net::SocketAddr;

#[derive(clap::Args)]
pub struct ServerArgs {
    /// The service, as in `[service.NAME]`.
    pub service: String,
    /// The address and port of the real server.
    pub server: SocketAddr,
    #[command(flatten)]
    pub daemon: DaemonOptions,
}
