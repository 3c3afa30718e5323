//! Options that several commands share.

use super::client::Client;
use super::exit::{ErrorCode, Failure};
use crate::setup::files::NODE_FILE;
use clap::Args;
use hamesh_config::{AdminConfig, load_node_settings};
use std::fs::File;
use std::io::ErrorKind;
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
    /// Returns the path of the configuration.
    ///
    /// If the default file is missing, the host has not been set up, and the error names the
    /// commands that do so.
    pub fn existing_path(&self) -> Result<&Path, Failure> {
        if self.path == Path::new(NODE_FILE) && matches!(self.path.try_exists(), Ok(false)) {
            return Err(format!(
                "{NODE_FILE} does not exist. Run `hamesh init`, `hamesh join` or `hamesh migrate`"
            )
            .into());
        }
        Ok(&self.path)
    }

    /// Returns a client for the admin socket that the file names.
    pub fn client(&self) -> Result<Client, Failure> {
        let path = self.existing_path()?;
        match File::open(path) {
            // Members of the group hamesh may use the socket without being able to read the
            // configuration, so assume the default path.
            Err(error)
                if error.kind() == ErrorKind::PermissionDenied && path == Path::new(NODE_FILE) =>
            {
                Ok(Client::new(AdminConfig::default().socket))
            }
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                let message = format!(
                    "cannot read {}: {error}. Use --socket PATH instead",
                    path.display()
                );
                Err(Failure::new(ErrorCode::NotPermitted, message))
            }
            _ => {
                let (node, admin) = load_node_settings(path)?;
                Ok(Client::new(admin.socket).with_data_dir(&node.data_dir))
            }
        }
    }
}

impl DaemonOptions {
    /// Returns a client for `--socket`, or else for the socket in the configuration.
    pub fn client(&self) -> Result<Client, Failure> {
        match &self.socket {
            Some(socket) => Ok(Client::new(socket.clone())),
            None => self.config.client(),
        }
    }

    /// Returns the `hamesh.toml` of the node that [`Self::client`] reaches. With `--socket`, that
    /// is known only for the node with the default file.
    pub fn node_file(&self) -> Option<&Path> {
        let (_, admin) = load_node_settings(&self.config.path).ok()?;
        let is_own_socket = self
            .socket
            .as_ref()
            .is_none_or(|socket| *socket == admin.socket);
        is_own_socket.then_some(&self.config.path)
    }
}
