//! `hamesh node`: drains, removes and reconnects members, through the local daemon.

use super::exit::{ErrorCode, Failure};
use super::options::DaemonOptions;
use crate::setup::host::parse_address;
use hamesh_admin::api::command::AdminCommand;
use std::net::SocketAddr;

#[derive(clap::Subcommand)]
pub enum NodeCommand {
    /// Move VIPs and leadership away from a node, and grant it no new VIPs.
    #[command(after_help = "Examples:\n  hamesh node drain lb1")]
    Drain(CheckedNodeArgs),
    /// Return a drained node to service.
    #[command(after_help = "Examples:\n  hamesh node undrain lb1")]
    Undrain(NodeArgs),
    /// Permanently remove a stopped node, and free its name and address.
    #[command(
        after_help = "Examples:\n  hamesh node remove lb3  # on a director, after stopping lb3\n  \
                      hamesh node remove lb2 --force  # in a pair, if lb2 is dead"
    )]
    Remove(CheckedNodeArgs),
    /// Connect to a member at its new address, after most or all nodes have changed theirs.
    ///
    /// Nodes on one LAN find each other without it. Run it on each node that reaches no other. The
    /// members identify each other by their keys.
    #[command(after_help = "Examples:\n  hamesh node connect 10.1.0.11")]
    Connect {
        /// The new address of any other member. The default port is 7112.
        #[arg(value_name = "IP[:PORT]", value_parser = parse_address)]
        address: SocketAddr,
        #[command(flatten)]
        daemon: DaemonOptions,
    },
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
    /// Proceed despite a risk to the quorum or to a VIP.
    #[arg(long)]
    force: bool,
}

impl NodeCommand {
    pub fn run(self) -> Result<(), Failure> {
        match self {
            Self::Drain(CheckedNodeArgs { target, force }) => {
                let NodeArgs { node, daemon } = target;
                let command = AdminCommand::DrainNode { node, force };
                daemon.client()?.execute(&command)
            }
            Self::Undrain(NodeArgs { node, daemon }) => {
                let command = AdminCommand::UndrainNode { node };
                daemon.client()?.execute(&command)
            }
            Self::Remove(CheckedNodeArgs { target, force }) => {
                let NodeArgs { node, daemon } = target;
                let command = AdminCommand::RemoveNode { node, force };
                daemon.client()?.execute(&command)
            }
            Self::Connect { address, daemon } => connect(&daemon, address),
        }
    }
}

/// Makes the daemon connect to the member at `address`.
fn connect(daemon: &DaemonOptions, address: SocketAddr) -> Result<(), Failure> {
    let send = || {
        daemon
            .client()?
            .wait_for_startup()
            .execute(&AdminCommand::ConnectNode { address })
    };
    match send() {
        // The daemon restarts if the member has a newer epoch, so try once more.
        Err(failure) if failure.code() == ErrorCode::DaemonUnreachable => send(),
        result => result,
    }
}
