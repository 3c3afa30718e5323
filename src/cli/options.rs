//! Options that several commands share.

use super::client::Client;
use crate::config::{ConfigErrors, load_node_settings};
use crate::setup::files::NODE_FILE;
use clap::Args;
use std::path::PathBuf;

#[derive(Args)]
pub struct ConfigOption {
    /// The node configuration file.
    #[arg(long = "config", value_name = "FILE", default_value = NODE_FILE)]
    pub path: PathBuf,
}

#[derive(Args)]
pub struct DaemonOptions {
    #[command(flatten)]
    config: ConfigOption,
    /// The daemon's admin socket. Defaults to `admin.socket` in the configuration.
    #[arg(long, value_name = "PATH", conflicts_with = "path")]
    socket: Option<PathBuf>,
}

#[derive(Args)]
pub struct QueryOptions {
    #[command(flatten)]
    pub daemon: DaemonOptions,
    /// Print JSON. Its field names are stable.
    #[arg(long)]
    pub json: bool,
}

impl DaemonOptions {
    pub fn client(&self) -> Result<Client, ConfigErrors> {
        match &self.socket {
            Some(socket) => Ok(Client::new(socket.clone())),
            None => load_node_settings(&self.config.path).map(|(_, admin)| Client::new(admin.socket)),
        }
    }
}
