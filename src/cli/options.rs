//! Options that several commands share.

use super::client::Client;
use super::exit::Failure;
use crate::config::load_node_settings;
use crate::setup::files::NODE_FILE;
use clap::Args;
use std::path::{Path, PathBuf};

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

impl ConfigOption {
    /// Returns the path. Fails with the next step on a host that has not been set up.
    fn existing_path(&self) -> Result<&Path, Failure> {
        if self.path == Path::new(NODE_FILE) && matches!(self.path.try_exists(), Ok(false)) {
            return Err(
                format!("{NODE_FILE} does not exist. Run `hamesh init`, `hamesh join` or `hamesh migrate`").into()
            );
        }
        Ok(&self.path)
    }
}

impl DaemonOptions {
    pub fn client(&self) -> Result<Client, Failure> {
        match &self.socket {
            Some(socket) => Ok(Client::new(socket.clone())),
            None => {
                let (_, admin) = load_node_settings(self.config.existing_path()?)?;
                Ok(Client::new(admin.socket))
            }
        }
    }
}
