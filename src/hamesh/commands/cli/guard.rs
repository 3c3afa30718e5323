//! `hamesh guard`: guard mode, and its helpers for the boot unit and for keepalived's
//! `vrrp_script`.

use super::client::Client;
use super::exit::{ErrorCode, Failure};
use super::options::ConfigOption;
use crate::admin::status::report::{Status, VipStatus};
use crate::failover;
use crate::host::lvs::IpvsMode;
use crate::process::supervisor;
use hamesh_kernel::netns;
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
            match hamesh_config::load(file) {
                Ok(config) => netns::enter(config.net_namespace.as_deref())?,
                Err(_) => eprintln!(
                    "warning: cannot load {}; using the current network namespace",
                    file.display()
                ),
            }

            let data_dir = match &settings {
                Ok((node, _)) if !node.guard => Some(node.data_dir.as_path()),
                Ok(_) | Err(_) => None,
            };
            failover::remove_gate(data_dir)?;

            println!("removed hamesh's VIP addresses and its gate; this host is no longer fenced");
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
            let config = hamesh_config::load(file)?;
            netns::enter(config.net_namespace.as_deref())?;

            let closed = failover::close_gate(&config)?;
            if closed {
                println!("the gate is closed");
            } else {
                println!("a running daemon already controls the gate");
            }
        } else {
            return supervisor::run(file, IpvsMode::Enabled).map_err(Failure::from_daemon);
        }

        Ok(ExitCode::SUCCESS)
    }
}

/// Fails if this node cannot be granted the lease, so that its keepalived does not become MASTER.
fn check_eligible(status: &Status, name_or_address: &str) -> Result<(), Failure> {
    let has_address = |vip: &VipStatus| {
        name_or_address
            .parse()
            .is_ok_and(|address| vip.addresses.contains(&address))
    };
    let Some(vip) = status
        .vips
        .iter()
        .find(|vip| vip.name == name_or_address || has_address(vip))
    else {
        return Err(Failure::new(
            ErrorCode::NotFound,
            format!("there is no VIP {name_or_address}"),
        ));
    };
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
