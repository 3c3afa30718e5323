//! The command line. The doc comments on commands and arguments are the `--help` texts.

mod client;
mod config;
mod exit;
mod guard;
mod log;
mod node;
mod options;
mod service;
mod setup;
mod status;
mod table;
mod vip;

use crate::api::command::AdminCommand;
use crate::lvs::IpvsMode;
use clap::Parser;
use std::process::ExitCode;

/// Failover for virtual IPs and load balancers: VRRP on the LAN, fenced by quorum leases.
#[derive(Parser)]
#[command(name = "hamesh", version, propagate_version = true)]
enum Command {
    /// Create a cluster with this node as its first member.
    Init(setup::InitArgs),
    /// Print a single-use token that lets one node join the cluster.
    Token(setup::TokenArgs),
    /// Add this node to an existing cluster.
    Join(setup::JoinArgs),
    /// Run the daemon in the foreground.
    Run {
        #[command(flatten)]
        config: options::ConfigOption,
        /// Run and report health checks, but do not program IPVS.
        ///
        /// Use this to try a configuration on a kernel without IPVS. The node still holds VIPs but balances no traffic,
        /// and `hamesh status` shows a warning. The flag stays in effect across reloads and restarts in place.
        #[arg(long)]
        no_ipvs: bool,
    },
    /// Run the daemon in guard mode, to fence an unmodified keepalived.
    ///
    /// keepalived keeps running VRRP, but its VIPs pass traffic only while this node holds their lease. Requires
    /// `guard = true` in the node configuration.
    Guard(guard::GuardArgs),
    /// Show nodes, VIPs and warnings. Exits with 4 if there is no quorum.
    Status(options::QueryOptions),
    /// Reload this node's configuration. If it is invalid, the running configuration stays in effect.
    Reload(options::DaemonOptions),
    /// Inspect virtual services and manage their real servers.
    #[command(subcommand)]
    Service(service::ServiceCommand),
    /// Move VIP groups between nodes.
    #[command(subcommand)]
    Vip(vip::VipCommand),
    /// Drain or remove nodes.
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Print this node's Raft log. The daemon must be stopped.
    Log(log::LogArgs),
    /// Validate or convert configuration files.
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Show failovers of a small cluster in private network namespaces. Needs no configuration.
    #[cfg(feature = "demo")]
    Demo(hamesh_lab::demo::Options),
}

/// Runs the command given in the process arguments.
pub fn main() -> ExitCode {
    execute(Command::parse()).unwrap_or_else(exit::Failure::report)
}

fn execute(command: Command) -> Result<ExitCode, exit::Failure> {
    match command {
        Command::Init(args) => args.run()?,
        Command::Token(args) => args.run()?,
        Command::Join(args) => args.run()?,
        Command::Run { config, no_ipvs } => {
            let ipvs = if no_ipvs { IpvsMode::Disabled } else { IpvsMode::Enabled };
            crate::daemon::run(&config.path, ipvs).map_err(exit::Failure::from_daemon)?;
        }
        Command::Guard(args) => args.run()?,
        Command::Status(options) => return status::run(&options),
        Command::Reload(daemon) => daemon.client()?.execute(&AdminCommand::Reload)?,
        Command::Service(command) => command.run()?,
        Command::Vip(command) => command.run()?,
        Command::Node(command) => command.run()?,
        Command::Log(args) => args.run()?,
        Command::Config(command) => command.run()?,
        #[cfg(feature = "demo")]
        Command::Demo(options) => return Ok(hamesh_lab::demo::run(&options)?),
    }
    Ok(ExitCode::SUCCESS)
}
