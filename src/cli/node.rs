//! `hamesh node`.

use super::exit::Failure;
use super::options::DaemonOptions;
use crate::api::command::AdminCommand;

#[derive(clap::Subcommand)]
pub enum NodeCommand {
    /// Move VIPs and leadership away from a node, and grant it no new VIPs.
    Drain(NodeArgs),
    /// Return a drained node to service.
    Undrain(NodeArgs),
    /// Permanently remove a stopped node, and free its name and address.
    Remove(NodeArgs),
}

#[derive(clap::Args)]
pub struct NodeArgs {
    /// The name of the node.
    node: String,
    #[command(flatten)]
    daemon: DaemonOptions,
}

impl NodeCommand {
    pub fn run(self) -> Result<(), Failure> {
        match self {
            Self::Drain(NodeArgs { node, daemon }) => daemon.client()?.execute(&AdminCommand::DrainNode { node }),
            Self::Undrain(NodeArgs { node, daemon }) => daemon.client()?.execute(&AdminCommand::UndrainNode { node }),
            Self::Remove(NodeArgs { node, daemon }) => daemon.client()?.execute(&AdminCommand::RemoveNode { node }),
        }
    }
}
