//! `hamesh node`.

use super::exit::Failure;
use super::options::DaemonOptions;
use crate::api::command::AdminCommand;

#[derive(clap::Subcommand)]
pub enum NodeCommand {
    /// Move VIPs and leadership away from a node, and grant it no new VIPs.
    #[command(after_help = "Examples:\n  hamesh node drain lb1")]
    Drain(CheckedNodeArgs),
    /// Return a drained node to service.
    #[command(after_help = "Examples:\n  hamesh node undrain lb1")]
    Undrain(NodeArgs),
    /// Permanently remove a stopped node, and free its name and address.
    #[command(after_help = "Examples:\n  hamesh node remove lb3  # on another node, after stopping lb3")]
    Remove(CheckedNodeArgs),
}

#[derive(clap::Args)]
pub struct NodeArgs {
    /// The name of the node.
    node: String,
    #[command(flatten)]
    daemon: DaemonOptions,
}

#[derive(clap::Args)]
pub struct CheckedNodeArgs {
    #[command(flatten)]
    target: NodeArgs,
    /// Proceed even if the cluster would lose its quorum, or a VIP its last standby.
    #[arg(long)]
    force: bool,
}

impl NodeCommand {
    pub fn run(self) -> Result<(), Failure> {
        match self {
            Self::Drain(CheckedNodeArgs { target: NodeArgs { node, daemon }, force }) => {
                daemon.client()?.execute(&AdminCommand::DrainNode { node, force })
            }
            Self::Undrain(NodeArgs { node, daemon }) => daemon.client()?.execute(&AdminCommand::UndrainNode { node }),
            Self::Remove(CheckedNodeArgs { target: NodeArgs { node, daemon }, force }) => {
                daemon.client()?.execute(&AdminCommand::RemoveNode { node, force })
            }
        }
    }
}
