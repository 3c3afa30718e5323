//! `hamesh guard`: runs the daemon in guard mode, in which it fences an unmodified keepalived.
//!
//! The options `--close`, `--off` and `--check` run a short helper instead of the daemon.

use super::client::Client;
use super::exit::{ErrorCode, Failure};
use super::options::ConfigOption;
use hamesh_config::NodeConfig;
use hamesh_kernel::netns;
use hamesh_node::admin::status::report::{Status, VipStatus};
use hamesh_node::failover;
use hamesh_node::host::lvs::IpvsMode;
use hamesh_node::process::supervisor;
use std::net::IpAddr;
use std::path::Path;
use std::process::ExitCode;

#[derive(clap::Args)]
pub struct GuardArgs {
    #[command(flatten)]
    config: ConfigOption,
    /// Install a closed gate and exit. Run this at boot, before keepalived starts.
    #[arg(long, group = "action")]
    close: bool,
    /// Remove the VIP addresses and the gate that a stopped or killed daemon has left.
    #[arg(long, group = "action")]
    off: bool,
    /// Exit with 0 if this node is eligible for a VIP, given by name or address. For use in a
    /// `vrrp_script`.
    #[arg(long, group = "action", value_name = "VIP")]
    check: Option<String>,
}

impl GuardArgs {
    pub fn run(self) -> Result<ExitCode, Failure> {
        let file = &self.config.path;
        // keepalived.conf is not loaded here, so that an error in it does not make `--check` fail.
        let settings = hamesh_config::load_node_settings(file);

        if self.off {
            let node = settings.as_ref().ok().map(|(node, _)| node);
            remove_gate(file, node)?;
            return Ok(ExitCode::SUCCESS);
        }

        let (node, admin) = settings?;
        if !node.guard {
            return Err(format!(
                "guard mode requires `guard = true` in [node] of {}",
                file.display()
            )
            .into());
        }

        if let Some(vip) = &self.check {
            check_eligible(&Client::new(admin.socket).summary()?, vip)?;
        } else if self.close {
            close_gate(file)?;
        } else {
            return supervisor::run(file, IpvsMode::Enabled).map_err(Failure::from_daemon);
        }

        Ok(ExitCode::SUCCESS)
    }
}

/// Implements `--off`. `node` has the settings from `file`, if they could be loaded.
fn remove_gate(file: &Path, node: Option<&NodeConfig>) -> Result<(), Failure> {
    match hamesh_config::load(file) {
        Ok(config) => netns::enter(config.net_namespace.as_deref())?,
        Err(_) => eprintln!(
            "warning: cannot load {}; using the current network namespace",
            file.display()
        ),
    }

    // With a data directory, IPVS services and virtual MAC devices are removed too. In guard mode,
    // these belong to keepalived.
    let data_dir = match node {
        Some(node) if !node.guard => Some(node.data_dir.as_path()),
        Some(_) | None => None,
    };
    failover::remove_gate(data_dir)?;

    println!("removed hamesh's VIP addresses and its gate; this host is no longer fenced");
    Ok(())
}

/// Implements `--close`: installs a closed gate, unless a daemon is running.
fn close_gate(file: &Path) -> Result<(), Failure> {
    let config = hamesh_config::load(file)?;
    netns::enter(config.net_namespace.as_deref())?;

    match failover::close_gate(&config)? {
        failover::CloseOutcome::Closed => println!("the gate is closed"),
        failover::CloseOutcome::OwnedByDaemon => {
            println!("a running daemon already controls the gate");
        }
    }

    Ok(())
}

/// Finds the VIP with the given name or address.
fn find_vip<'a>(status: &'a Status, name_or_address: &str) -> Result<&'a VipStatus, Failure> {
    let address = name_or_address.parse::<IpAddr>().ok();
    for vip in &status.vips {
        let has_address = address.is_some_and(|address| vip.addresses.contains(&address));
        if vip.name == name_or_address || has_address {
            return Ok(vip);
        }
    }

    let message = format!("there is no VIP {name_or_address}");
    Err(Failure::new(ErrorCode::NotFound, message))
}

/// Implements `--check`: fails if this node cannot be granted the VIP's lease.
///
/// As a `vrrp_script`, that keeps keepalived from becoming MASTER.
fn check_eligible(status: &Status, name_or_address: &str) -> Result<(), Failure> {
    let vip = find_vip(status, name_or_address)?;
    let local = &status.node;
    let name = &vip.name;

    if !status.cluster.quorum {
        return Err(Failure::new(
            ErrorCode::NoQuorum,
            format!("no quorum: {name} cannot be leased"),
        ));
    }

    let is_drained = status
        .nodes
        .iter()
        .any(|node| node.name == *local && node.drained);
    if is_drained {
        return Err(Failure::new(
            ErrorCode::Refused,
            format!("{local} is drained"),
        ));
    }

    let candidate = vip
        .candidates
        .iter()
        .find(|candidate| candidate.node == *local);
    if let Some(reason) = candidate.and_then(|candidate| candidate.ineligible_reason.as_ref()) {
        return Err(Failure::new(
            ErrorCode::Refused,
            format!("{local} is not eligible for {name}: {reason}"),
        ));
    }

    println!(
        "{local} is eligible for {name}; current holder: {}",
        vip.holder.as_deref().unwrap_or("none")
    );
    Ok(())
}
