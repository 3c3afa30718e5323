//! The command line.
//!
//! Each command has a module with its arguments and a `run` function. Most commands send a request
//! to the daemon through `client`, and all report errors as an `exit::Failure`.
//!
//! The doc comments on commands and arguments are the `--help` texts. The first paragraph of a
//! command is its line in `hamesh --help`, and should fit into 65 columns.

mod bug_report;
mod client;
mod config;
mod doctor;
mod events;
mod exit;
mod explain;
mod generate;
mod help;
mod joining;
mod kubernetes;
mod log;
mod majority;
mod migrate;
mod node;
mod options;
mod output;
mod pair;
mod recovery;
mod remove_gate;
mod rotate;
mod service;
mod snmp;
mod stand_in;
mod status;
mod table;
mod upgrade;
mod vip;

use clap::{CommandFactory, FromArgMatches, Parser};
use hamesh_balancer::lvs::IpvsMode;
use hamesh_node::host::keepalived::STAND_IN_COMMAND;
use hamesh_process::{daemon, supervisor};
use joining::{setup, token};
use std::ffi::OsString;
use std::process::ExitCode;

/// Failover for virtual IPs and load balancers: VRRP on the LAN, fenced by quorum leases.
#[derive(Parser)]
#[command(name = "hamesh", version, propagate_version = true)]
#[command(after_help = "Examples:
  hamesh init --vip 192.0.2.10/24                      # create a cluster
  hamesh status                                        # show the nodes and who holds each VIP
  hamesh vip move web --to lb2                         # move a VIP
  hamesh migrate --dry-run                             # check a host that runs keepalived
  hamesh help init                                     # show the examples of a command
  less /usr/share/doc/hamesh/docs/README.md            # read the manual, also in an outage")]
enum Command {
    /// Create a cluster on this node, and start the service.
    Init(setup::InitArgs),
    /// Create, list or revoke the tokens with which nodes join.
    Token(token::TokenArgs),
    /// Add this node to an existing cluster, and start the service.
    Join(setup::JoinArgs),
    /// Replace keepalived while the VIPs stay up, or return to it.
    ///
    /// Migrate one host at a time: the standbys first and the MASTER last, unless the dry run says to
    /// migrate the MASTER first. The first host creates the cluster, and the others
    /// join it with a token. If hamesh does not become ready, the host returns to keepalived.
    Migrate(migrate::MigrateArgs),
    /// Choose how two directors survive the failure of either.
    ///
    /// The choices are a witness, a tie-breaker and power fencing.
    Pair(pair::PairArgs),
    /// Run the daemon and its supervisor in the foreground.
    #[command(after_help = "Examples:
  hamesh run
  hamesh run --config ./hamesh.toml --no-ipvs
  hamesh run --token-file /etc/hamesh/token  # in a container")]
    Run(RunArgs),
    /// The child process of `hamesh run`.
    #[command(hide = true)]
    Daemon(IpvsOption),
    /// The commands behind keepalived.service on a migrated host.
    #[command(subcommand, hide = true, name = STAND_IN_COMMAND)]
    StandIn(stand_in::StandInCommand),
    /// Print a static pod for the VIP of a Kubernetes control plane.
    StaticPod(kubernetes::StaticPodArgs),
    /// Serve the states of KEEPALIVED-MIB to snmpd.
    ///
    /// snmpd runs this command for `pass_persist`.
    #[command(after_help = "Examples:\n  hamesh snmp --socket /run/hamesh/hamesh.sock")]
    Snmp(options::DaemonOptions),
    /// Remove the gate, the VIPs and the routes that a daemon has left.
    ///
    /// The next start takes a leftover gate over, so remove it only if other software is to serve
    /// the VIPs on this host. Fails while hamesh runs.
    #[command(after_help = "Examples:\n  hamesh remove-gate")]
    RemoveGate(options::ConfigOption),
    /// Show who serves each VIP, the redundancy, and any problems.
    ///
    /// Exits with 1 if the health is critical, with 3 if the daemon does not respond, and with 4
    /// without a quorum.
    #[command(after_help = "Examples:
  hamesh status
  hamesh status --watch
  hamesh status --wait=2m --check  # before you continue with the next node
  hamesh status --json | jq -r '.vips[].holder'")]
    Status(status::StatusArgs),
    /// Show past failovers and their causes, faults and commands.
    #[command(after_help = "Examples:
  hamesh events --since 1h
  hamesh events --vip web --follow
  hamesh events --json | jq 'select(.transfer)'")]
    Events(events::EventsArgs),
    /// Show why a node holds a VIP, and who would take over.
    ///
    /// Also shows why each other node does not hold it.
    #[command(after_help = "Examples:
  hamesh explain web
  hamesh explain 192.0.2.10 --json")]
    Explain(explain::ExplainArgs),
    /// Test this host and the network, and print a fix for each failure.
    ///
    /// Changes no setting and runs no script, except a fence agent to read the power state. The
    /// host checks also work while the daemon is stopped. Exits with 1 if a check fails.
    #[command(after_help = "Examples:
  hamesh doctor
  hamesh doctor --report lb1.json
  hamesh doctor --json | jq '.findings[] | select(.outcome == \"failed\")'")]
    Doctor(doctor::DoctorArgs),
    /// Apply the changes to this node's configuration files.
    ///
    /// The daemon restarts in place if a setting needs that. If the change is rejected, the running
    /// configuration stays in effect and the command exits with 1.
    #[command(after_help = "Examples:\n  hamesh reload")]
    Reload(upgrade::ReloadOptions),
    /// Restart in place with the installed binary. No VIP moves.
    ///
    /// If the new binary rejects the configuration or the cluster's format level, the old daemon
    /// keeps running and the command exits with 1.
    #[command(after_help = "Examples:
  hamesh upgrade             # after replacing /usr/bin/hamesh
  hamesh upgrade --finalize  # once, after all nodes are upgraded")]
    Upgrade(upgrade::UpgradeOptions),
    /// Restore service after the quorum is lost for good.
    ///
    /// This director continues the cluster as its only voter, with higher fencing tokens. The other
    /// members rejoin by themselves. The daemon need not be running.
    #[command(after_help = "Examples:\n  hamesh recover\n  hamesh recover --yes --exclude lb2")]
    Recover(recovery::RecoverArgs),
    /// Save this director's keys, configuration and state to a file.
    #[command(after_help = "Examples:\n  hamesh backup /root/hamesh.backup")]
    Backup(recovery::BackupArgs),
    /// Recreate a director from its backup after all nodes are lost.
    ///
    /// The node continues the cluster as its only voter, with higher fencing tokens. Surviving
    /// members rejoin by themselves.
    #[command(after_help = "Examples:\n  hamesh restore /root/hamesh.backup")]
    Restore(recovery::RestoreArgs),
    /// Inspect virtual services and manage their real servers.
    #[command(subcommand)]
    #[command(after_help = "Examples:
  hamesh service show web
  hamesh service drain web 10.0.5.11:80")]
    Service(service::ServiceCommand),
    /// Move VIP groups between nodes.
    #[command(subcommand)]
    #[command(after_help = "Examples:
  hamesh vip move web --to lb2
  hamesh vip unpin web")]
    Vip(vip::VipCommand),
    /// Drain, remove or reconnect nodes.
    #[command(subcommand)]
    #[command(after_help = "Examples:
  hamesh node drain lb1    # before maintenance
  hamesh node undrain lb1  # afterwards")]
    Node(node::NodeCommand),
    /// Rotate this node's key and certificate.
    #[command(subcommand)]
    #[command(after_help = "Examples:\n  hamesh cert rotate")]
    Cert(rotate::CertCommand),
    /// Rotate the cluster's certificate authority.
    #[command(subcommand)]
    #[command(after_help = "Examples:\n  hamesh ca rotate  # after removing a director")]
    Ca(rotate::CaCommand),
    /// Print this node's Raft log. The daemon must be stopped.
    ///
    /// Each line has the index, the term, the leader and the command as JSON. Keys, hashes and long
    /// lists are omitted. The format can change in any release.
    #[command(after_help = "Examples:
  hamesh log | grep granted
  hamesh log --json")]
    Log(log::LogArgs),
    /// Change the cluster's configuration, or check or convert files.
    #[command(subcommand)]
    #[command(after_help = "Examples:
  hamesh config apply new.toml
  hamesh config check /etc/hamesh/hamesh.toml
  hamesh config convert /etc/keepalived/keepalived.conf > cluster.toml")]
    Config(config::ConfigCommand),
    /// Write the man pages, the shell completions and the JSON Schemas.
    #[command(hide = true)]
    Generate(generate::GenerateArgs),
    /// Show load balancing and failover in a temporary cluster.
    ///
    /// The cluster runs in private network namespaces, and needs no configuration.
    #[cfg(feature = "demo")]
    #[command(after_help = "Examples:
  hamesh demo
  hamesh demo --interactive
  hamesh demo --versus keepalived")]
    Demo(hamesh_lab::demo::Options),
}

#[derive(clap::Args)]
struct RunArgs {
    #[command(flatten)]
    config: options::ConfigOption,
    #[command(flatten)]
    ipvs: IpvsOption,
    #[command(flatten)]
    first_start: setup::FirstStart,
}

#[derive(clap::Args)]
struct IpvsOption {
    /// Run and report health checks, but do not program IPVS.
    ///
    /// Use this to try a configuration on a kernel without IPVS. The node still holds VIPs but
    /// balances no traffic, and `hamesh status` shows a warning. The flag stays in effect across
    /// reloads and restarts in place.
    #[arg(long)]
    no_ipvs: bool,
}

impl IpvsOption {
    fn mode(&self) -> IpvsMode {
        if self.no_ipvs {
            IpvsMode::Disabled
        } else {
            IpvsMode::Enabled
        }
    }
}

/// Runs the command given in the process arguments.
pub fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().collect();
    token::erase_from_command_line(&arguments);

    execute(parse_arguments(arguments)).unwrap_or_else(exit::Failure::report)
}

/// The definition of the whole command line.
fn definition() -> clap::Command {
    help::group_commands(Command::command())
}

/// Parses the process arguments. Exits after `--help` or a usage error.
fn parse_arguments(arguments: Vec<OsString>) -> Command {
    let matches = definition().try_get_matches_from(arguments);
    let command = matches.and_then(|matches| Command::from_arg_matches(&matches));
    command.unwrap_or_else(|error| help::add_hint(error).exit())
}

/// Runs `command`. A command that has no exit code of its own succeeds with 0.
fn execute(command: Command) -> Result<ExitCode, exit::Failure> {
    match command {
        Command::Init(args) => args.run()?,
        Command::Token(args) => args.run()?,
        Command::Join(args) => args.run()?,
        Command::Migrate(args) => args.run()?,
        Command::Pair(args) => args.run()?,
        Command::Run(args) => {
            args.first_start.set_up(&args.config.path)?;
            return supervisor::run(&args.config.path, args.ipvs.mode())
                .map_err(exit::Failure::from_daemon);
        }
        Command::Daemon(ipvs) => daemon::run(ipvs.mode()).map_err(exit::Failure::from_daemon)?,
        Command::StandIn(command) => command.run()?,
        Command::StaticPod(args) => args.run()?,
        Command::Snmp(daemon) => snmp::run(&daemon)?,
        Command::RemoveGate(config) => remove_gate::run(&config)?,
        Command::Events(args) => args.run()?,
        Command::Status(args) => return args.run(),
        Command::Explain(args) => args.run()?,
        Command::Doctor(args) => return args.run(),
        Command::Reload(options) => options.run()?,
        Command::Upgrade(options) => upgrade::run(&options)?,
        Command::Recover(args) => args.run()?,
        Command::Backup(args) => args.run()?,
        Command::Restore(args) => args.run()?,
        Command::Service(command) => command.run()?,
        Command::Vip(command) => command.run()?,
        Command::Node(command) => command.run()?,
        Command::Cert(command) => command.run()?,
        Command::Ca(command) => command.run()?,
        Command::Log(args) => args.run()?,
        Command::Config(command) => command.run()?,
        Command::Generate(args) => args.run(definition())?,
        #[cfg(feature = "demo")]
        Command::Demo(options) => return Ok(hamesh_lab::demo::run(&options, detect_ipvs)?),
    }

    Ok(ExitCode::SUCCESS)
}

/// Tests whether IPVS is usable, by listing its services.
#[cfg(feature = "demo")]
fn detect_ipvs() -> Result<(), std::io::ErrorKind> {
    // Linux 5.10 does not load the module on demand. If this fails, so does the test below.
    std::process::Command::new("modprobe")
        .args(["-q", "ip_vs"])
        .status()
        .ok();

    let mut ipvs = hamesh_kernel::ipvs::Ipvs::open().map_err(|error| error.kind())?;
    ipvs.services().map_err(|error| error.kind())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the arguments of each `hamesh` line in a help text, up to a comment, a pipe or a
    /// redirection.
    fn parse_examples(help: &str) -> Vec<Vec<&str>> {
        let lines = help.lines().filter(|line| line.starts_with("  hamesh "));
        lines
            .map(|line| {
                line.split_whitespace()
                    .take_while(|word| !word.starts_with(['#', '|', '<', '>']))
                    .collect()
            })
            .collect()
    }

    fn check_examples(command: &clap::Command, path: &[&str]) {
        let path = [path, &[command.get_name()]].concat();
        let help = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        let examples = parse_examples(&help);
        assert!(
            examples.iter().any(|example| example.starts_with(&path)),
            "`{}` has no example",
            path.join(" ")
        );
        for example in examples {
            if let Err(error) = Command::try_parse_from(&example) {
                assert_eq!(
                    error.kind(),
                    clap::error::ErrorKind::DisplayHelp,
                    "{}: {error}",
                    example.join(" ")
                );
            }
        }
        for subcommand in command
            .get_subcommands()
            .filter(|subcommand| !subcommand.is_hide_set())
        {
            check_examples(subcommand, &path);
        }
    }

    #[test]
    fn guessed_command_gets_a_hint() {
        for (line, hint) in [
            ("hamesh vip list", "`hamesh status`"),
            ("hamesh node list", "`hamesh status`"),
            ("hamesh version", "`hamesh --version`"),
        ] {
            let error = definition()
                .try_get_matches_from(line.split(' '))
                .unwrap_err();
            assert!(help::add_hint(error).to_string().contains(hint), "{line}");
        }
    }

    #[test]
    fn every_command_has_valid_examples() {
        check_examples(&Command::command(), &[]);
    }
}
