//! `hamesh cert` and `hamesh ca`: make the daemon replace its own key, or the cluster's CA.

use super::exit::Failure;
use super::options::DaemonOptions;
use hamesh_admin::api::command::AdminCommand;

#[derive(clap::Subcommand)]
pub enum CertCommand {
    /// Replace this node's key and certificate. The cluster refuses the old key afterwards.
    ///
    /// No VIP moves. Needs a quorum. If the command is interrupted, run it again.
    #[command(after_help = "Examples:\n  hamesh cert rotate")]
    Rotate(DaemonOptions),
}

#[derive(clap::Subcommand)]
pub enum CaCommand {
    /// Replace the CA and the certificates of all nodes, and revoke all join tokens.
    ///
    /// No VIP moves. Run it on a director while all nodes are reachable. If the command is
    /// interrupted, run it again.
    #[command(after_help = "Examples:\n  hamesh ca rotate")]
    Rotate(DaemonOptions),
}

impl CertCommand {
    pub fn run(self) -> Result<(), Failure> {
        let Self::Rotate(daemon) = self;
        daemon.client()?.execute(&AdminCommand::RotateCertificate)
    }
}

impl CaCommand {
    pub fn run(self) -> Result<(), Failure> {
        let Self::Rotate(daemon) = self;
        daemon.client()?.execute(&AdminCommand::RotateCa)
    }
}
