//! `hamesh migrate --rollback`: returns this host to keepalived.

use crate::cli::client::Client;
use crate::cli::config::revisions::print_forecast;
use crate::cli::exit::Failure;
use crate::cli::joining::provision;
use crate::setup::files::{self, NODE_FILE};
use crate::setup::migration::{
    self, Departure, PLACEHOLDER_ADDRESS, Record, defer_interruptions, load_keepalived_conf,
};
use crate::setup::readiness::election_time;
use crate::setup::systemd::KEEPALIVED;
use anyhow::Context;
use hamesh_admin::api::command::AdminCommand;
use hamesh_admin::rollout::Plan;
use hamesh_admin::status::report::{NodeStatus, Status};
use hamesh_config::{Config, NodeConfig};
use hamesh_kernel::netns;
use hamesh_node::host::keepalived::Keepalived;
use hamesh_state::command::Role;
use std::path::Path;
use std::thread;

/// Hands over the VIPs if possible, leaves the cluster, and starts keepalived again.
pub fn run(force: bool) -> Result<(), Failure> {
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

    let Some(record) = find_record(path, &node)? else {
        println!("this host is not a member of a cluster; there is nothing to roll back");
        return Ok(());
    };
    let keepalived = Keepalived::find()?;
    ensure_keepalived_installed(&keepalived)?;

    let client = Client::new(admin.socket);
    let status = client.summary().ok();

    // keepalived probably fails on a file that hamesh rejects, so a working daemon is not
    // stopped for it.
    let config = match load_keepalived_conf(&keepalived) {
        Ok(config) => Some(config),
        Err(errors) if status.is_some() => {
            let message = format!(
                "keepalived may be unable to start with this file, so nothing was \
                 changed:\n{errors}\nCorrect the file. To roll back regardless, run `systemctl \
                 stop hamesh` and this command again"
            );
            return Err(Failure::refused(message));
        }
        Err(_) => None,
    };
    if let Some(config) = &config
        && let Some(current) = load_merged_config(path, force)?
    {
        check_return(&current, config, status.as_ref(), force)?;
    }

    let namespace = config
        .as_ref()
        .and_then(|config| config.net_namespace.as_deref());
    netns::enter(namespace)?;

    // Without a daemon or a quorum this node serves nothing, so there is nothing to hand over.
    if status.as_ref().is_some_and(has_successor) {
        drain(&client, &node.name)?;
    }

    record.write()?;
    println!("stopping hamesh and starting keepalived");
    defer_interruptions()?;
    let departure = migration::switch_to_keepalived(&node, &record)
        .context("the rollback is incomplete; run it again")?;

    // Wait for keepalived's election, because the next host may be rolled back as soon as
    // this command returns.
    thread::sleep(config.as_ref().map(election_time).unwrap_or_default());
    print_departure(&node, &departure, status.as_ref());
    Ok(())
}

/// Loads the node file at `path`, if it exists and names a `cluster.toml`.
///
/// Fails if the configuration has errors, unless `force` is set.
fn load_merged_config(path: &Path, force: bool) -> Result<Option<Config>, Failure> {
    match hamesh_config::load(path) {
        Ok(config) if config.cluster_file.is_some() => Ok(Some(config)),
        Err(errors) if path.exists() && !force => {
            let message = format!(
                "cannot compare keepalived.conf with this node's configuration, so nothing was \
                 changed:\n{errors}\nCorrect the file, or add --force"
            );
            Err(Failure::refused(message))
        }
        Ok(_) | Err(_) => Ok(None),
    }
}

/// Prints what a node that uses a `cluster.toml` loses by returning to the file of `keepalived`.
/// Fails on a risk, unless `force` is set.
fn check_return(
    current: &Config,
    keepalived: &Config,
    status: Option<&Status>,
    force: bool,
) -> Result<(), Failure> {
    // The settings of hamesh.toml have no counterpart, and are no part of the comparison.
    let next = Config {
        admin: current.admin.clone(),
        power_fencing: current.power_fencing.clone(),
        lease: current.lease,
        ..keepalived.clone()
    };
    let mut plan = Plan::for_replacement(current, &next);

    let is_other_director =
        |node: &NodeStatus| node.role == Role::Director && node.name != current.node.name;
    if status.is_none_or(|status| status.nodes.iter().any(is_other_director)) {
        plan.forecast_second_owners(current, &next);
    }

    println!("keepalived does not read cluster.toml. With its own file:");
    print_forecast(&plan)?;
    if plan.is_acceptable(force) {
        return Ok(());
    }

    Err(Failure::refused(
        "nothing was changed. Update keepalived.conf, or accept the risks with --force",
    ))
}

/// Returns the record of the migration to undo, or `None` if the host is not in a cluster.
///
/// `node` has the settings of the node file at `path`.
fn find_record(path: &Path, node: &NodeConfig) -> Result<Option<Record>, Failure> {
    if let Some(record) = Record::read()? {
        return Ok(Some(record));
    }
    if !provision::has_identity(node) {
        return Ok(None);
    }

    // A host that was migrated by hand has no record, but uses keepalived's configuration.
    if path.exists() && files::configured_keepalived(path)?.is_some() {
        return Ok(Some(Record {
            keepalived_enabled: true,
            node_file: None,
        }));
    }

    Err("this node did not replace a keepalived. See \"Removing a node\" in the manual".into())
}

fn ensure_keepalived_installed(keepalived: &Keepalived) -> Result<(), Failure> {
    let keepalived_file = &keepalived.config_file;
    if !KEEPALIVED.is_installed() || !keepalived_file.exists() {
        let file = keepalived_file.display();
        return Err(format!(
            "a rollback needs {KEEPALIVED} and {file}. Restore or unmask them; nothing was changed"
        )
        .into());
    }

    Ok(())
}

/// Whether the cluster has a quorum, and another director that could take over the VIPs.
fn has_successor(status: &Status) -> bool {
    let is_successor = |node: &NodeStatus| {
        node.name != status.node && node.role == Role::Director && node.reachable
    };
    status.cluster.quorum && status.nodes.iter().any(is_successor)
}

/// Moves the VIPs and the only vote to another director. After a failure, it undrains the node.
fn drain(client: &Client, node: &str) -> Result<(), Failure> {
    // The cluster shrinks on purpose, so its last standby may leave.
    let command = AdminCommand::DrainNode {
        node: node.to_owned(),
        force: true,
    };
    let Err(failure) = client.execute(&command) else {
        return Ok(());
    };

    let undrain = AdminCommand::UndrainNode {
        node: node.to_owned(),
    };
    if let Err(error) = client.execute(&undrain) {
        return Err(failure.with_advice(&format!(
            "The undrain failed too: {}. Run `hamesh node undrain {node}`",
            error.message()
        )));
    }
    Err(failure.with_advice(
        "Nothing was changed. Roll back the other directors first, or accept an outage of a few \
         seconds: run `systemctl stop hamesh` and this command again",
    ))
}

/// Reports the return to keepalived, and the steps that remain on other hosts.
///
/// `last_status` is the last status of the daemon, if it responded.
pub fn print_departure(node: &NodeConfig, departure: &Departure, last_status: Option<&Status>) {
    println!(
        "keepalived runs on this host again; the node's former keys are in {}",
        departure.archive.display()
    );

    if departure.was_removed {
        println!("{} has left the cluster", node.name);
        return;
    }

    let is_other_director =
        |other: &NodeStatus| other.name != node.name && other.role == Role::Director;
    if let Some(status) = last_status
        && !status.nodes.iter().any(is_other_director)
    {
        for other in &status.nodes {
            if other.name != node.name && other.role == Role::Witness {
                println!(
                    "this was the last director; run `systemctl disable --now hamesh` on {}",
                    other.name
                );
            }
        }
        return;
    }

    println!(
        "warning: if hamesh runs on another host, run `hamesh node remove {} --force` there now.",
        node.name
    );
    println!("If the other host has no quorum, roll it back too.");
}
