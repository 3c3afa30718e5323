//! `hamesh config check`.

use super::{Exit, Failure};
use crate::config;
use crate::config::Probe;
use crate::node;
use crate::kernel::process;
use hamesh_fencing::gate::{Gate, GateError};
use hamesh_raft::command::Role;
use nix::net::if_::if_nametoindex;
use std::collections::BTreeSet;
use std::path::Path;

/// Prints what is wrong with a configuration, and with this machine for it.
pub(super) fn show(file: &Path, id: Option<&str>) -> Result<Exit, Failure> {
    let rehearsal = node::is_rehearsal()?;
    let warnings = config::check(file, id)?;
    for warning in &warnings {
        println!("{warning}");
    }
    // Of a node's own file it is known which machine it is about. A running hamesh does not wait for what nobody reads.
    if !rehearsal
        && let Ok(config) = config::load(file)
        && config.node.role == Role::Director
    {
        for (name, group) in config.instances.iter().filter(|(_, group)| group.priority.is_some()) {
            let made = group.macvlans();
            let below = |device| made.iter().find(|made| made.name == device).map_or(device, |made| made.parent);
            let elsewhere = group.secondary_interfaces().into_iter().filter(|interface| !group.is_untracked_interface(interface)).map(below);
            let needed: BTreeSet<&str> = elsewhere.chain([group.interface.as_str()]).collect();
            for interface in needed.into_iter().filter(|interface| if_nametoindex(*interface).is_err()) {
                println!("warning: vip.{name} is in FAULT while this machine has no interface {interface}, as now");
            }
        }
        for (name, script) in &config.scripts {
            // keepalived forgets such a script, and goes on without it.
            if let Err(why) = process::check_runnable(&script.command, script.user.as_deref()) {
                println!("warning: track_script.{name} counts as failed: {why}");
            }
            // Left from the time when this host was one.
            if !config.node.guard && script.command.windows(2).any(|words| words == ["guard", "--check"]) {
                println!("warning: track_script.{name} fails: this node is no guard. Take it out");
            }
        }
        for (name, service) in &config.services {
            let probes = service.servers.iter().flat_map(|server| &server.checks).map(|check| &check.probe);
            let unable: BTreeSet<String> = probes.filter_map(unable).collect();
            unable.iter().for_each(|why| println!("warning: service.{name} has a check that says nothing: {why}"));
        }
        node::unforwarded(&config).iter().for_each(|why| println!("warning: {why}"));
        // An unprivileged user cannot query nf_tables, and gets no warning.
        if matches!(Gate::is_supported(), Ok(false)) {
            println!("warning: {}", GateError::NoNfTables);
        }
    }
    println!("{}: ok", file.display());
    Ok(Exit::Ok)
}

/// Why the script of a check cannot be run.
fn unable(probe: &Probe) -> Option<String> {
    let Probe::Script { command, user, .. } = probe else { return None };
    process::check_runnable(command, user.as_deref()).err().map(|error| error.to_string())
}
