//! `hamesh pair`: chooses how two directors survive the failure of either.
//!
//! A cluster of two directors, a pair, has only one voter. To survive that voter's failure, it
//! needs a witness, a tie-breaker or power fencing.

use super::client::Client;
use super::exit::Failure;
use super::joining::provision::create_token;
use super::majority;
use super::options::ConfigOption;
use super::status::guarantee_line;
use super::upgrade;
use crate::setup::power_fencing::{self, Agent};
use hamesh_admin::api::command::AdminCommand;
use hamesh_admin::api::command_handler::AdminError;
use hamesh_admin::status::report::{Guarantee, Status};
use hamesh_node::problem::ProblemCode;
use hamesh_state::command::Role;
use std::io::{self, IsTerminal, Write};
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;

/// The line for an operator who is setting up a pair.
pub const ADVICE: &str = "Two directors need `hamesh pair` to survive the failure of either.";
/// The three choices, as they are offered to the operator.
const CHOICES: &str = "  tie-breaker    A director serves alone while the gateway answers. \
    That needs no hardware, but allows two owners in rare splits.
  witness        A small third machine votes too, so there are never two owners.
  power-fencing  The survivor powers the other host off through its BMC or hypervisor, and \
    then takes over.";

#[derive(clap::Args)]
#[command(after_help = "Examples:
  hamesh pair                # show the choice in force
  hamesh pair witness
  hamesh pair tie-breaker
  hamesh pair none")]
pub struct PairArgs {
    #[command(subcommand)]
    command: Option<PairCommand>,
    #[command(flatten)]
    config: ConfigOption,
}

#[derive(clap::Subcommand)]
enum PairCommand {
    /// Print the command that adds a third machine as a witness.
    #[command(after_help = "Examples:\n  hamesh pair witness")]
    Witness {
        #[command(flatten)]
        config: ConfigOption,
    },
    /// Let a director serve alone while a host on the LAN answers. Applies to both directors.
    #[command(
        after_help = "Examples:\n  hamesh pair tie-breaker\n  hamesh pair tie-breaker 192.0.2.2"
    )]
    TieBreaker {
        /// The host to probe. Defaults to the gateway.
        address: Option<IpAddr>,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Let this director power off the other one. Run it on both, each time with the other
    /// machine's BMC.
    #[command(after_help = "Examples:
  hamesh pair power-fencing --agent /usr/sbin/fence_ipmilan --option ip=10.0.9.12 \
  --secret-file password=/etc/hamesh/bmc.pass")]
    PowerFencing {
        #[command(flatten)]
        agent: Agent,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Remove the tie-breaker, and this director's power fencing.
    #[command(after_help = "Examples:\n  hamesh pair none")]
    None(ChangeOptions),
}

#[derive(clap::Args)]
struct ChangeOptions {
    /// Proceed although the other director is unreachable. It must be connected when it next
    /// starts.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    config: ConfigOption,
}

impl PairArgs {
    pub fn run(self) -> Result<(), Failure> {
        match self.command {
            None => show_choice(&self.config.client()?),
            Some(PairCommand::Witness { config }) => invite_witness(&config.client()?),
            Some(PairCommand::TieBreaker { address, options }) => {
                let command = AdminCommand::SetTieBreaker {
                    address,
                    force: options.force,
                };
                options.config.client()?.execute(&command)
            }
            Some(PairCommand::PowerFencing { agent, options }) => {
                enable_power_fencing(&agent, &options)
            }
            Some(PairCommand::None(options)) => remove_choice(&options),
        }
    }
}

/// Prints the guarantee in force, and the available choices.
fn show_choice(client: &Client) -> Result<(), Failure> {
    let status = client.summary()?;
    let owners = match status.cluster.guarantee {
        Guarantee::Quorum | Guarantee::PowerFencing => "never two owners",
        Guarantee::TieBreaker => "one owner, unless it answers in both halves of a split LAN",
    };
    println!("{} ({owners})", guarantee_line(&status.cluster));
    for problem in &status.problems {
        if problem.code == ProblemCode::TieBreakerNotReady {
            println!("warning: {}", problem.message);
        }
    }

    if let nodes @ 3.. = status.nodes.len() {
        println!("A cluster of {nodes} nodes decides by majority, so there is nothing to choose.");
        return Ok(());
    }

    println!("\nTwo directors survive the failure of either with one of these:\n\n{CHOICES}");
    println!("\nChoose with `hamesh pair CHOICE`.");
    Ok(())
}

/// Creates a token for a witness, and prints the command that uses it.
fn invite_witness(client: &Client) -> Result<(), Failure> {
    let token = create_token(client, Role::Witness)?;
    println!(
        "Install hamesh on the third machine. Within an hour, run there:\n\n  hamesh join {token}"
    );
    Ok(())
}

/// Adds `agent` to this node's configuration, reloads it, and removes any tie-breaker.
fn enable_power_fencing(agent: &Agent, options: &ChangeOptions) -> Result<(), Failure> {
    let client = options.config.client()?;
    let status = client.summary()?;
    let peer = match status.nodes.iter().find(|node| node.name != status.node) {
        Some(peer) if is_pair(&status) => &peer.name,
        _ => {
            return Err(Failure::refused(
                "power fencing needs a cluster of exactly two directors",
            ));
        }
    };
    ensure_connected(&status, options)?;

    let path = &options.config.path;
    power_fencing::enable(path, peer, agent)?;
    reload(&client, path)?;
    client.execute(&AdminCommand::RemoveTieBreaker {
        force: options.force,
    })?;

    println!(
        "{} can power off {peer}, once {peer} uses power fencing too",
        status.node
    );
    println!("`hamesh doctor` tests the agent, and `hamesh status` shows the guarantee in force");
    Ok(())
}

/// Removes this node's power fencing and the cluster's tie-breaker.
fn remove_choice(options: &ChangeOptions) -> Result<(), Failure> {
    let client = options.config.client()?;
    ensure_connected(&client.summary()?, options)?;

    let was_enabled = power_fencing::disable(&options.config.path)?;
    if was_enabled {
        reload(&client, &options.config.path)?;
    }
    client.execute(&AdminCommand::RemoveTieBreaker {
        force: options.force,
    })?;

    println!("this node does not use power fencing");
    Ok(())
}

/// Fails if the other director of a pair is unreachable, unless `--force` was given.
fn ensure_connected(status: &Status, options: &ChangeOptions) -> Result<(), Failure> {
    match status.nodes.iter().find(|node| !node.reachable) {
        Some(peer) if is_pair(status) && !options.force => Err(Failure::refused(
            AdminError::PeerUnreachable(peer.name.clone()),
        )),
        _ => Ok(()),
    }
}

/// Reloads the daemon after this command has edited the file at `path`.
fn reload(client: &Client, path: &Path) -> Result<(), Failure> {
    let advice = format!(
        "{} was changed. Correct the cause, and run `hamesh reload`",
        path.display()
    );
    upgrade::reload(client, &AdminCommand::Reload).map_err(|failure| failure.with_advice(&advice))
}

/// Whether the cluster consists of exactly two directors.
pub fn is_pair(status: &Status) -> bool {
    status.nodes.len() == 2 && status.nodes.iter().all(|node| node.role == Role::Director)
}

/// Prints [`ADVICE`] if the cluster is a pair that has made no choice.
pub fn advise_if_needed(status: &Status) {
    if is_pair(status) && status.cluster.guarantee == Guarantee::Quorum {
        println!("\n{ADVICE}");
    }
}

/// Whether an operator is at the terminal.
pub fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// Asks for the [`Choice`] of a new pair. There is no default, because each has its risk.
pub fn ask() -> Result<Choice, Failure> {
    println!(
        "This host will be the second director. To survive the failure of either, a pair needs one \
         of these:\n\n{CHOICES}\n  none           No failover from the voter, unless a third \
         director follows.\n"
    );

    loop {
        print!("Type your choice, such as tie-breaker: ");
        io::stdout().flush()?;

        let mut answer = String::new();
        if io::stdin().read_line(&mut answer)? == 0 {
            let reason = "no choice was made, and nothing was changed. Pass one with --pair";
            return Err(Failure::refused(reason));
        }
        match answer.trim().parse() {
            Ok(choice) => return Ok(choice),
            Err(expected) => println!("{expected}"),
        }
    }
}

/// The value of `--pair` in `hamesh join` and `hamesh migrate`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    Witness,
    /// A tie-breaker at this address, or else at the gateway.
    TieBreaker(Option<IpAddr>),
    PowerFencing,
    None,
}

impl FromStr for Choice {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str =
            "expected witness, tie-breaker, tie-breaker=ADDRESS, power-fencing or none";
        match text {
            "witness" => Ok(Self::Witness),
            "tie-breaker" => Ok(Self::TieBreaker(None)),
            "power-fencing" => Ok(Self::PowerFencing),
            "none" => Ok(Self::None),
            _ => {
                let address = text
                    .strip_prefix("tie-breaker=")
                    .and_then(|address| address.parse().ok());
                Ok(Self::TieBreaker(Some(address.ok_or(EXPECTED)?)))
            }
        }
    }
}

impl Choice {
    /// The command that makes this choice on a running pair.
    pub fn command(self) -> String {
        let arguments = match self {
            Self::Witness => "witness",
            Self::TieBreaker(None) => "tie-breaker",
            Self::TieBreaker(Some(address)) => &format!("tie-breaker {address}"),
            Self::PowerFencing => "power-fencing --agent ...",
            Self::None => "none",
        };
        format!("hamesh pair {arguments}")
    }

    /// Carries out the choice on a node that is ready, or prints the step that remains.
    pub fn apply(self, client: &Client) -> Result<(), Failure> {
        println!();
        match self {
            Self::Witness => invite_witness(client),
            Self::TieBreaker(address) => {
                let result = client.execute(&AdminCommand::SetTieBreaker {
                    address,
                    force: false,
                });
                result.map_err(|failure| {
                    failure.with_advice(
                        "hamesh is running, but the failure of the only voter takes all VIPs down. \
                         Choose again with `hamesh pair`",
                    )
                })?;

                if client.summary()?.nodes.len() > 2 {
                    majority::confirm_failover(client)?;
                }
                Ok(())
            }
            Self::PowerFencing => {
                println!(
                    "The pair is not protected yet. On both directors, run `hamesh pair \
                     power-fencing --agent ...`."
                );
                Ok(())
            }
            Self::None => {
                println!(
                    "In a pair, the failure of the only voter takes all VIPs down. `hamesh pair` \
                     changes that."
                );
                Ok(())
            }
        }
    }
}
