//! `hamesh service`: shows the virtual services, and changes their real servers.

mod server_args;
mod wait;

use super::exit::{ErrorCode, Failure};
use super::options::{DaemonOptions, QueryOptions};
use super::output::{PLAIN, paint, print};
use super::table::{or_dash, styled_table, yes_no};
use hamesh_admin::api::command::{AdminCommand, PoolServer};
use hamesh_admin::api::error::NotFound;
use hamesh_balancer::health::{ObservationStatus, ServerState, ServerStatus, ServiceStatus};
use hamesh_model::ipvs::{MAX_WEIGHT, Traffic};
use hamesh_model::text::quote_operand;
use hamesh_state::command::RealServerOverride;
use server_args::ServerArgs;
use wait::{Goal, WaitOption};

#[derive(clap::Subcommand)]
pub enum ServiceCommand {
    /// List the services and count their healthy servers.
    #[command(after_help = "Examples:\n  hamesh service list")]
    List(QueryOptions),
    /// Show the check results and connections of each server of a service.
    #[command(after_help = "Examples:
  hamesh service show web
  hamesh service show web --json")]
    Show {
        /// The service, as in `[service.NAME]`.
        name: String,
        #[command(flatten)]
        options: QueryOptions,
    },
    /// Add a server on all directors. It gets the checks and settings of the service.
    #[command(after_help = "Examples:
  hamesh service add web 10.0.5.14:80
  hamesh service add web 10.0.5.15:80 --weight 5")]
    Add {
        #[command(flatten)]
        server: ServerArgs,
        /// Defaults to the weight of the service.
        #[arg(long, value_parser = clap::value_parser!(u32).range(0..=i64::from(MAX_WEIGHT)))]
        weight: Option<u32>,
    },
    /// Remove a server on all directors. Its connections may finish within the service's
    /// `drain_timeout`, or else five minutes.
    #[command(after_help = "Examples:\n  hamesh service remove web 10.0.5.11:80")]
    Remove(WithdrawalArgs),
    /// Undo all `add` and `remove`, and return to the servers of cluster.toml and DNS.
    #[command(after_help = "Examples:\n  hamesh service reset web")]
    Reset {
        /// The service, as in `[service.NAME]`.
        service: String,
        /// Do it even if the service would have no usable server.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        daemon: DaemonOptions,
    },
    /// Override the weight of a server. The configured weight ends the override.
    #[command(after_help = "Examples:\n  hamesh service weight web 10.0.5.11:80 5")]
    Weight {
        #[command(flatten)]
        server: WithdrawalArgs,
        /// The new weight. 0 stops new connections.
        #[arg(value_parser = clap::value_parser!(u32).range(0..=i64::from(MAX_WEIGHT)))]
        weight: u32,
    },
    /// Stop new connections to a server. Existing ones may finish within the service's
    /// `drain_timeout`.
    ///
    /// With --wait, returns when no director has a connection or a persistent client on it.
    #[command(after_help = "Examples:
  hamesh service drain web 10.0.5.11:80
  hamesh service drain web 10.0.5.11:80 --wait=2m")]
    Drain {
        #[command(flatten)]
        server: WithdrawalArgs,
        #[command(flatten)]
        wait: WaitOption,
    },
    /// Take a server out of the pool immediately, until `enable`.
    #[command(after_help = "Examples:\n  hamesh service disable web 10.0.5.11:80")]
    Disable(WithdrawalArgs),
    /// Undo `drain`, or else `disable`. The weight stays. The server is used again after its next check.
    ///
    /// With --wait, returns when it receives connections again.
    #[command(after_help = "Examples:\n  hamesh service enable web 10.0.5.11:80 --wait")]
    Enable {
        #[command(flatten)]
        server: ServerArgs,
        #[command(flatten)]
        wait: WaitOption,
    },
}

/// The arguments of a command that can stop the connections to a server.
#[derive(clap::Args)]
pub struct WithdrawalArgs {
    #[command(flatten)]
    server: ServerArgs,
    /// Do it even if clients would be refused: without another usable server, or in a drain with dh.
    #[arg(long)]
    force: bool,
}

impl ServiceCommand {
    pub fn run(self) -> Result<(), Failure> {
        match self {
            Self::List(options) => list(&options),
            Self::Show { name, options } => show(&name, &options),
            Self::Add { server, weight } => server.add(weight),
            Self::Remove(server) => server.remove(),
            Self::Reset {
                service,
                force,
                daemon,
            } => daemon
                .client()?
                .execute(&AdminCommand::ResetServers { service, force }),
            Self::Weight { server, weight } => server.apply(RealServerOverride::Weight(weight)),
            Self::Drain { server, wait } => {
                server.apply(RealServerOverride::Drain)?;
                wait.run(&server.server, Goal::Drained)
            }
            Self::Disable(server) => server.apply(RealServerOverride::Disable),
            Self::Enable { server, wait } => {
                server.set_override(None, false)?;
                wait.run(&server, Goal::InUse)
            }
        }
    }
}

impl ServerArgs {
    fn add(self, weight: Option<u32>) -> Result<(), Failure> {
        let address = self.server;
        self.daemon.client()?.execute(&AdminCommand::AddServer {
            service: self.service,
            server: PoolServer { address, weight },
        })
    }

    fn set_override(
        &self,
        setting: Option<RealServerOverride>,
        force: bool,
    ) -> Result<(), Failure> {
        self.daemon
            .client()?
            .execute(&AdminCommand::OverrideServer {
                service: self.service.clone(),
                server: self.server,
                setting,
                force,
            })
    }
}

impl WithdrawalArgs {
    fn apply(&self, setting: RealServerOverride) -> Result<(), Failure> {
        self.server.set_override(Some(setting), self.force)
    }

    fn remove(self) -> Result<(), Failure> {
        let Self { server, force } = self;
        server
            .daemon
            .client()?
            .execute(&AdminCommand::RemoveServer {
                service: server.service,
                server: server.server,
                force,
            })
    }
}

/// Prints one row for each service.
fn list(options: &QueryOptions) -> Result<(), Failure> {
    let client = options.daemon.client()?;
    if options.json {
        let services = client.status()?.services;
        println!("{}", serde_json::to_string_pretty(&services)?);
        return Ok(());
    }

    let rows = client.summary()?.services.into_iter().map(|service| {
        let counts = &service.server_counts;
        // A server without a result stays in the pool, so it counts as up.
        let up = counts.up + counts.unknown;
        let cells = [
            service.name,
            or_dash(service.vip),
            service.listen,
            service.protocol,
            service.scheduler,
            format!("{up} of {}", counts.total()),
            counts.drained.to_string(),
            yes_no(service.quorum),
        ];
        (PLAIN, cells)
    });

    let header = [
        "SERVICE",
        "VIP",
        "LISTEN",
        "PROTOCOL",
        "SCHEDULER",
        "UP",
        "DRAINED",
        "QUORUM",
    ];
    print(&styled_table(header, rows))?;
    Ok(())
}

/// Prints the service called `name`, with one row for each real server.
fn show(name: &str, options: &QueryOptions) -> Result<(), Failure> {
    let services = options.daemon.client()?.status()?.services;
    let Some(service) = services.iter().find(|service| service.name == name) else {
        let names = services.iter().map(|service| &service.name);
        return Err(Failure::new(
            ErrorCode::NotFound,
            NotFound::new("service", name, names),
        ));
    };

    if options.json {
        println!("{}", serde_json::to_string_pretty(service)?);
    } else {
        print(&paint(PLAIN, describe_service(service)))?;
        print(&server_table(&service.servers))?;
        if !service.added.is_empty() || !service.removed.is_empty() {
            print(&paint(PLAIN, describe_run_time_changes(service)))?;
        }
    }
    Ok(())
}

/// The lines above the table of real servers.
fn describe_service(service: &ServiceStatus) -> String {
    let ServiceStatus {
        name,
        vip,
        listen,
        protocol,
        scheduler,
        ..
    } = service;
    let quorum = if service.quorum {
        "server quorum met"
    } else {
        "SERVER QUORUM LOST"
    };
    let vip = vip
        .as_ref()
        .map_or_else(|| "standalone".to_owned(), |vip| format!("vip {vip}"));
    let mut text =
        format!("service {name}   {protocol} {listen}   {vip}   {scheduler}   {quorum}\n");

    match &service.traffic {
        Some(traffic) => text += &format!("active on this node: {}\n", format_traffic(traffic)),
        None => text += "not active on this node\n",
    }
    if let Some(weight) = service.sorry_server_weight {
        text += &format!("\nthe sorry server is in use, with weight {weight}\n");
    }
    text
}

fn describe_run_time_changes(service: &ServiceStatus) -> String {
    let name = quote_operand(&service.name);
    let mut text = format!("\nChanges at run time, which `hamesh service reset {name}` undoes:");
    for (change, servers) in [("added", &service.added), ("removed", &service.removed)] {
        for server in servers {
            text += &format!("\n  {change} {server}");
        }
    }
    text
}

fn server_table(servers: &[ServerStatus]) -> String {
    let header = [
        "SERVER",
        "WEIGHT",
        "STATE",
        "ACTIVE",
        "INACTIVE",
        "LATENCY",
        "OBSERVATIONS",
        "REASON",
    ];
    let rows = servers.iter().map(|server| (PLAIN, server_cells(server)));
    styled_table(header, rows)
}

fn server_cells(server: &ServerStatus) -> [String; 8] {
    let mut state = vec![server.state.to_string()];
    state.extend(server.fallback.clone());
    state.extend(server.admin_override.clone());
    state.extend(
        server
            .suspended_weight
            .map(|it| format!("weight set to {it}")),
    );

    let observations: Vec<_> = server
        .observations
        .iter()
        .map(|observation| format_observation(observation, server.weight))
        .collect();

    [
        server.address.to_string(),
        server.weight.to_string(),
        state.join(", "),
        or_dash(server.connections.map(|connections| connections.active)),
        or_dash(server.connections.map(|connections| connections.inactive)),
        or_dash(server.response_ms.map(|ms| format!("{ms:.1} ms"))),
        observations.join(", "),
        format_reason(server),
    ]
}

/// Formats one director's result. Its weight is shown only if it differs from `agreed_weight`.
fn format_observation(observation: &ObservationStatus, agreed_weight: u32) -> String {
    let ObservationStatus {
        director,
        state,
        weight,
        reason,
    } = observation;
    match (reason, weight) {
        (Some(reason), _) => format!("{director} {state} ({reason})"),
        (None, Some(weight)) if *weight != agreed_weight => {
            format!("{director} {state} (weight {weight})")
        }
        (None, _) => format!("{director} {state}"),
    }
}

/// Returns the REASON cell: the error of the local check, if there is one.
///
/// Unless all directors report the server as up, it also explains how the state was decided.
fn format_reason(server: &ServerStatus) -> String {
    let all_up = server
        .observations
        .iter()
        .all(|observation| observation.state == ServerState::Up);
    if all_up && server.state == ServerState::Up {
        return server.reason.clone().unwrap_or_default();
    }

    match &server.reason {
        Some(reason) => format!("{}: {reason}", server.explanation),
        None => server.explanation.clone(),
    }
}

fn format_traffic(traffic: &Traffic) -> String {
    let Traffic {
        connections,
        packets_in,
        packets_out,
        bytes_in,
        bytes_out,
    } = traffic;
    let received =
        format!("{connections} connections, {packets_in} packets ({bytes_in} bytes) received");

    // With direct routing and tunnelling, replies bypass the director.
    if *packets_out == 0 {
        received
    } else {
        format!("{received}, {packets_out} packets ({bytes_out} bytes) sent")
    }
}
