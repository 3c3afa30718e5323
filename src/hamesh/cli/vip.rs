//! `hamesh vip`: moves a VIP group to a node, or returns it to the choice by priority.

use super::exit::Failure;
use super::options::DaemonOptions;
use hamesh_admin::api::command::AdminCommand;

#[derive(clap::Subcommand)]
pub enum VipCommand {
    /// Move a VIP group to a node and pin it there, regardless of priorities, until that node loses
    /// it.
    #[command(after_help = "Examples:\n  hamesh vip move web --to lb2")]
    Move {
        /// The group, as in `[vip.NAME]`.
        name: String,
        /// The new holder.
        #[arg(long, value_name = "NODE")]
        to: String,
        #[command(flatten)]
        daemon: DaemonOptions,
    },
    /// Remove the pin from a moved group, so that priorities apply again.
    #[command(after_help = "Examples:\n  hamesh vip unpin web")]
    Unpin {
        /// The group, as in `[vip.NAME]`.
        name: String,
        #[command(flatten)]
        daemon: DaemonOptions,
    },
}

impl VipCommand {
    pub fn run(self) -> Result<(), Failure> {
        match self {
            Self::Move { name, to, daemon } => daemon
                .client()?
                .execute(&AdminCommand::MoveVip { vip: name, to }),
            Self::Unpin { name, daemon } => daemon
                .client()?
                .execute(&AdminCommand::UnpinVip { vip: name }),
        }
    }
}
