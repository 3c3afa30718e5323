//! `hamesh migrate`: replaces keepalived on this host, or returns to it.

use super::client::Client;
use super::exit::{ErrorCode, Failure};
use super::pair::{self, CHOICES, Choice};
use super::provision::{self, TokenOption};
use crate::admin::api::command::AdminCommand;
use crate::admin::status::report::{NodeStatus, Status};
use crate::commands::setup::files::{self, NODE_FILE, NodeFile, VipSource};
use crate::commands::setup::host::{DEFAULT_PORT, Detected, Host, Overrides};
use crate::commands::setup::keepalived::Keepalived;
use crate::commands::setup::migration::{self, Departure, Record};
use crate::commands::setup::readiness::{Faults, election_time};
use crate::commands::setup::systemd::{self, HAMESH, KEEPALIVED};
use crate::failover::{MemberAddresses, choose_tie_breaker};
use anyhow::{Context, ensure};
use hamesh_config::{Config, NodeConfig};
use hamesh_kernel::netns;
use hamesh_mesh::join::JoinToken;
use hamesh_mesh::pki::identity::ensure_not_member;
use hamesh_state::command::Role;
use nix::sys::signal::{SigSet, Signal};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::thread;
use tokio::runtime::Builder;

/// Stands in for the node's address in a configuration that is loaded for its other values.
const PLACEHOLDER_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), DEFAULT_PORT);

#[derive(clap::Args)]
#[command(after_help = "Examples:
  hamesh migrate --dry-run    # on every host first
  hamesh migrate              # on the first host; prints the command for the next
  hamesh migrate TOKEN --pair tie-breaker  # on the second of two hosts
  hamesh migrate TOKEN        # on any further host
  hamesh migrate --rollback")]
pub struct MigrateArgs {
    #[command(flatten)]
    token: TokenOption,
    /// Show what would differ from keepalived, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Leave the cluster and return this host to keepalived.
    #[arg(long, conflicts_with_all = ["join_token", "dry_run", "name", "pair", "Overrides"])]
    rollback: bool,
    /// The display name of the cluster that the first host creates. Defaults to `hamesh`.
    #[arg(long, value_name = "CLUSTER", conflicts_with = "join_token")]
    name: Option<String>,
    /// How two directors survive a failure: witness, tie-breaker, tie-breaker=ADDRESS,
    /// power-fencing or none.
    #[arg(long, value_name = "CHOICE")]
    pair: Option<Choice>,
    #[command(flatten)]
    overrides: Overrides,
}

impl MigrateArgs {
    pub fn run(self) -> Result<(), Failure> {
        if !self.dry_run {
            provision::require_root()?;
        }

        if self.rollback {
            roll_back()
        } else {
            self.migrate()
        }
    }

    fn migrate(&self) -> Result<(), Failure> {
        let token = self.token.read()?;
        if token
            .as_ref()
            .is_some_and(|token| token.role == Role::Witness)
        {
            return Err(
                "the token is for a witness, which holds no VIPs. Use `hamesh join` on another \
                 machine"
                    .into(),
            );
        }

        let keepalived = Keepalived::find()?;
        let file = self.load_node_file(&keepalived, token.as_ref())?;
        let config = &file.config;
        netns::enter(config.net_namespace.as_deref())?;

        let is_member =
            provision::check_membership(&config.node, token.as_ref(), self.name.as_deref())?;
        if is_member && keepalived.pid.is_none() && HAMESH.is_enabled() {
            println!("this host has been migrated");
            if self.dry_run {
                return Ok(());
            }
            HAMESH.start()?;
            let status = provision::wait_until_ready(config, HAMESH, Faults::Allowed)?;
            return self.finish(config, &status);
        }

        print_plan(&keepalived, config, token.is_none() && !is_member);
        ensure_no_blockers(&keepalived, config)?;
        if self.dry_run {
            println!("this host can be migrated; nothing was changed");
            return Ok(());
        }

        let join_token = if is_member { None } else { token.as_ref() };
        self.check_pair_choice(config, join_token)?;
        if let Some(token) = join_token {
            provision::join_cluster(config, token, true)?;
        } else if !is_member {
            provision::create_cluster(&config.node, self.name.as_deref())?;
        }

        let record = Record::read(&config.node.data_dir)?.unwrap_or_else(|| Record {
            keepalived_enabled: KEEPALIVED.is_enabled(),
            node_file: file.draft.clone(),
        });
        record.write(&config.node.data_dir)?;
        file.save()?;
        systemd::apply_role(Role::Director)?;

        let status = take_over(&keepalived, config, &record)?;
        self.finish(config, &status)
    }

    /// Without a choice, a pair is less available than under keepalived. `token` is given unless
    /// the node is a member.
    fn check_pair_choice(&self, config: &Config, token: Option<&JoinToken>) -> Result<(), Failure> {
        let reason = match (self.pair, token) {
            (Some(Choice::TieBreaker(address)), _) => {
                let ips = token
                    .iter()
                    .flat_map(|token| &token.addresses)
                    .map(SocketAddr::ip)
                    .collect();
                let members = MemberAddresses {
                    ips,
                    ..MemberAddresses::default()
                };

                let runtime = Builder::new_current_thread().enable_all().build()?;
                let Err(error) = runtime.block_on(choose_tie_breaker(config, address, &members))
                else {
                    return Ok(());
                };
                format!("{error}, with --pair tie-breaker=ADDRESS")
            }
            (None, Some(token))
                if config.power_fencing.is_none()
                    && provision::would_form_bare_pair(config, token)? =>
            {
                format!(
                    "this host would be the second director. Only one of two votes, and its \
                     failure takes all VIPs down, unless you choose:\n\n{CHOICES}\n\nRun the \
                     command again with --pair CHOICE. To do without, or if a third director \
                     follows, use --pair none"
                )
            }
            _ => return Ok(()),
        };

        Err(Failure::new(ErrorCode::Refused, reason)
            .with_advice("keepalived is untouched, and nothing was changed"))
    }

    fn finish(&self, config: &Config, status: &Status) -> Result<(), Failure> {
        provision::print_ready(status);
        println!("`hamesh migrate --rollback` returns this host to keepalived");

        match self.pair {
            Some(choice) => choice.apply(&Client::new(config.admin.socket.clone()))?,
            None => pair::offer_choices(status),
        }

        let directors = status
            .nodes
            .iter()
            .filter(|node| node.role == Role::Director);
        if directors.count() == 1 {
            let client = Client::new(config.admin.socket.clone());
            let token = provision::create_token(&client, Role::Director)?;
            println!("\nOn the next keepalived host, run:\n\n  hamesh migrate {token}");
        } else {
            println!(
                "\nFor any further keepalived host, run `hamesh token` here and `hamesh migrate \
                 TOKEN` there."
            );
        }
        Ok(())
    }

    fn load_node_file(
        &self,
        keepalived: &Keepalived,
        token: Option<&JoinToken>,
    ) -> anyhow::Result<NodeFile> {
        let path = &keepalived.config_file;
        if let Some(file) = NodeFile::load(&self.overrides)? {
            let uses_keepalived_config = files::configured_keepalived()?
                .is_some_and(|(file, id)| file == *path && id == keepalived.config_id);
            ensure!(
                uses_keepalived_config,
                "{NODE_FILE} does not use keepalived's configuration. Move it away, or set \
                 `keepalived_config` to {path:?} and `keepalived_id` to the value of `keepalived \
                 -i`, if any"
            );
            return Ok(file);
        }

        ensure!(
            path.exists(),
            "{} does not exist. On a host without keepalived, use `hamesh init`",
            path.display()
        );

        let source = VipSource::Keepalived(path, keepalived.config_id.as_deref());
        let placeholder = Detected {
            name: "node".into(),
            listen: PLACEHOLDER_ADDRESS,
            second_link: None,
            interface: String::new(),
        };
        let config = NodeFile::draft(&placeholder, source)?.config;
        netns::enter(config.net_namespace.as_deref())?;

        // Static addresses also disappear while neither daemon runs.
        let statics = config
            .statics
            .addresses
            .values()
            .flatten()
            .map(|vip| vip.address);
        let transient: Vec<_> = config.vips().into_iter().chain(statics).collect();

        let first_interface = || {
            config
                .instances
                .values()
                .next()
                .map(|instance| instance.interface.clone())
        };
        let overrides = Overrides {
            interface: self.overrides.interface.clone().or_else(first_interface),
            ..self.overrides.clone()
        };

        let host = Host::inspect(token.map_or(&[], |token| &token.addresses));
        let detected = host.detect_links(&overrides, &transient, token)?;
        NodeFile::draft(&detected, source)
    }
}

fn ensure_no_blockers(keepalived: &Keepalived, config: &Config) -> Result<(), Failure> {
    let blockers = [
        migration::config_blockers(keepalived, config),
        migration::host_blockers(keepalived, config),
    ]
    .concat();
    if !blockers.is_empty() {
        let message = format!(
            "cannot migrate this host, and nothing was changed:\n  {}",
            blockers.join("\n  ")
        );
        return Err(Failure::new(ErrorCode::Refused, message));
    }

    Ok(())
}

fn print_plan(keepalived: &Keepalived, config: &Config, creates_cluster: bool) {
    let id = keepalived
        .config_id
        .as_ref()
        .map(|id| format!(", ID {id}"))
        .unwrap_or_default();
    let state = if keepalived.pid.is_some() {
        "running"
    } else {
        "not running"
    };
    println!(
        "keepalived  {}{id} ({state})",
        keepalived.config_file.display()
    );
    provision::print_node(&config.node);

    let host = Host::inspect(&[]);
    let mut is_master = false;
    for (name, instance) in &config.instances {
        let is_held = instance
            .all_addresses()
            .any(|vip| host.interface_with(vip.addr()).is_some());
        let addresses: Vec<_> = instance
            .all_addresses()
            .map(|vip| vip.to_string())
            .collect();
        println!(
            "instance    {name}: {} on {}{}",
            addresses.join(" "),
            instance.interface,
            if is_held { " (MASTER)" } else { "" }
        );
        is_master |= is_held;
    }
    println!("services    {}\n", config.services.len());

    for warning in &config.warnings {
        println!("{warning}");
    }
    for warning in super::config::host_warnings(config) {
        println!("warning: {warning}");
    }

    print_differences(config, creates_cluster, is_master);
}

fn print_differences(config: &Config, creates_cluster: bool, is_master: bool) {
    println!("What will differ:");
    if creates_cluster {
        println!(
            "- This host creates a new cluster. If another host has been migrated, pass a token \
             from that host."
        );
    }
    println!(
        "- VIPs are served only with a quorum. A pair needs a witness, a tie-breaker or power \
         fencing."
    );
    println!("- Each instance must have the same name on all hosts.");
    println!("- Split brain remains possible until keepalived is replaced on all hosts.");
    println!(
        "- Scripts run with the umask 0022 instead of keepalived's, which is 0177 by default."
    );

    if is_master {
        println!(
            "- This host is MASTER. Its VIPs move to a BACKUP while keepalived stops and hamesh \
             starts."
        );
        println!(
            "  Without a healthy BACKUP, they are down for about {} s.",
            election_time(config).as_secs() + 1
        );
    }
    if config
        .services
        .values()
        .any(|service| service.vip.is_none())
    {
        println!(
            "- Virtual servers without a VRRP instance are down on this host until hamesh has \
             started."
        );
    }
    println!();
}

/// Replaces keepalived, and returns to it unless the node becomes ready.
fn take_over(keepalived: &Keepalived, config: &Config, record: &Record) -> Result<Status, Failure> {
    println!("stopping keepalived and starting hamesh");
    defer_interruptions()?;

    let attempt = migration::switch_to_hamesh(keepalived, config)
        .and_then(|()| provision::wait_until_ready(config, HAMESH, Faults::Forbidden))
        .and_then(|status| migration::commit().map(|()| status));
    let cause = match attempt {
        Ok(status) => return Ok(status),
        Err(cause) => cause,
    };

    let departure = migration::switch_to_keepalived(&config.node, record).map_err(|error| {
        format!(
            "{cause:#}\nThe return to keepalived also failed: {error:#}\n\
             Run `hamesh migrate --rollback`"
        )
    })?;
    thread::sleep(election_time(config));
    print_departure(&config.node, &departure, None);

    let message =
        format!("{cause:#}\nThis host has returned to keepalived. Fix the cause and migrate again");
    Err(message.into())
}

/// Keeps Ctrl-C, or the loss of an SSH session to a VIP, from leaving the host without either
/// daemon.
fn defer_interruptions() -> nix::Result<()> {
    SigSet::from_iter([Signal::SIGINT, Signal::SIGHUP, Signal::SIGTERM]).thread_block()
}

fn roll_back() -> Result<(), Failure> {
    let path = Path::new(NODE_FILE);
    // An interrupted command can leave a record without the file.
    let (node, admin) = if path.exists() {
        hamesh_config::load_node_settings(path)?
    } else {
        (
            NodeConfig::new("node", PLACEHOLDER_ADDRESS),
            hamesh_config::AdminConfig::default(),
        )
    };

    let record = match Record::read(&node.data_dir)? {
        Some(record) => record,
        None if ensure_not_member(&node.data_dir).is_ok() => {
            println!("this host is not a member of a cluster; there is nothing to roll back");
            return Ok(());
        }
        // The host was migrated by hand.
        None if path.exists() && !node.guard && files::configured_keepalived()?.is_some() => {
            Record {
                keepalived_enabled: true,
                node_file: None,
            }
        }
        None => {
            return Err(
                "this node did not replace a keepalived. See \"Removing a node\" in the manual"
                    .into(),
            );
        }
    };

    ensure_keepalived_installed()?;

    let client = Client::new(admin.socket);
    let status = client.summary().ok();

    // keepalived probably fails on a file that hamesh rejects. Trying it is only safe if no working
    // daemon is lost.
    let config = match hamesh_config::load(path) {
        Err(errors) if status.is_some() => {
            let message = format!(
                "keepalived may be unable to start with this file, so nothing was \
                 changed:\n{errors}\nCorrect the file. To roll back regardless, run `systemctl \
                 stop hamesh` and this command again"
            );
            return Err(Failure::new(ErrorCode::Refused, message));
        }
        config => config.ok(),
    };
    let namespace = config
        .as_ref()
        .and_then(|config| config.net_namespace.as_deref());
    netns::enter(namespace)?;

    // Without a daemon or a quorum this node serves nothing, so there is nothing to hand over.
    if status.as_ref().is_some_and(has_successor) {
        drain(&client, &node.name)?;
    }

    record.write(&node.data_dir)?;
    println!("stopping hamesh and starting keepalived");
    defer_interruptions()?;
    let departure = migration::switch_to_keepalived(&node, &record)
        .context("the rollback is incomplete; run it again")?;

    // The next host may be rolled back as soon as this command returns.
    thread::sleep(config.as_ref().map(election_time).unwrap_or_default());
    print_departure(&node, &departure, status.as_ref());
    Ok(())
}

fn ensure_keepalived_installed() -> Result<(), Failure> {
    let keepalived_file = Keepalived::find()?.config_file;
    if !KEEPALIVED.is_installed() || !keepalived_file.exists() {
        let file = keepalived_file.display();
        return Err(format!(
            "a rollback needs {KEEPALIVED} and {file}. Restore them; nothing was changed"
        )
        .into());
    }

    Ok(())
}

fn has_successor(status: &Status) -> bool {
    let is_successor = |node: &NodeStatus| {
        node.name != status.node && node.role == Role::Director && node.reachable
    };
    status.cluster.quorum && status.nodes.iter().any(is_successor)
}

/// Moves the VIPs and the only vote to another director, or leaves the node in service.
fn drain(client: &Client, node: &str) -> Result<(), Failure> {
    // The cluster shrinks on purpose, so its last standby may leave.
    let command = AdminCommand::DrainNode {
        node: node.to_owned(),
        force: true,
    };
    let Err(failure) = client.execute(&command) else {
        return Ok(());
    };

    client.execute(&AdminCommand::UndrainNode {
        node: node.to_owned(),
    })?;
    Err(failure.with_advice(
        "Nothing was changed. Roll back the other directors first, or accept an outage of a few \
         seconds: run `systemctl stop hamesh` and this command again",
    ))
}

/// `before` is the last status of the daemon, if it had one.
fn print_departure(node: &NodeConfig, departure: &Departure, before: Option<&Status>) {
    println!(
        "keepalived runs on this host again; the node's former keys are in {}",
        departure.archive.display()
    );

    let others = |role| {
        let nodes = before?.nodes.iter();
        let others = nodes.filter(|other| other.name != node.name && other.role == role);
        Some(others.collect::<Vec<_>>())
    };
    if departure.was_removed {
        println!("{} has left the cluster", node.name);
    } else if others(Role::Director).is_none_or(|directors| !directors.is_empty()) {
        println!(
            "warning: if hamesh runs on another host, run `hamesh node remove {} --force` there \
             now.",
            node.name
        );
        println!(
            "Until then, both hosts can serve a VIP. If the other host has no quorum, roll it \
             back too."
        );
    } else {
        for witness in others(Role::Witness).unwrap_or_default() {
            println!(
                "this was the last director; run `systemctl disable --now hamesh` on {}",
                witness.name
            );
        }
    }
}
