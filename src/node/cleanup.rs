//! Removes the gate, together with the kernel state that would serve a VIP without it.

use crate::lvs;
use crate::config;
use crate::kernel::link;
use anyhow::Context;
use hamesh_fencing::gate::{GateConfig, Gate, delete_nat_mappings};
use std::collections::BTreeSet;
use std::path::Path;
use tokio::runtime::Builder;

/// Logged when a stop cannot remove the gate.
pub(super) const GATE_LEFT: &str = "cleanup failed and the gate still blocks the VIPs; run `hamesh guard --off`";

/// The last step of a clean stop, after addresses and services have been removed. Blocks.
pub(super) fn remove_own_gate(gate: Gate) -> anyhow::Result<()> {
    delete_nat_mappings(&gate.addresses()).context("cannot delete the NAT mappings of the VIPs")?;
    Ok(gate.remove()?)
}

/// Removes the gate of a daemon that no longer runs, after its addresses and NAT mappings.
///
/// Its IPVS services and virtual MAC devices are removed too, if the node configuration in `file` is readable and
/// shows that they do not belong to a guarded keepalived.
///
/// # Errors
/// A daemon is running, or the kernel rejected a step. The gate then stays in place.
pub fn remove_gate(file: &Path) -> anyhow::Result<()> {
    let mut ruleset = Gate::acquire()?;
    let director = config::load_node_settings(file).ok().map(|(node, _)| node).filter(|node| !node.guard);
    let guarded = ruleset.stale_addresses(&[])?;
    let devices = ruleset.stale_devices(&GateConfig::default())?;

    let released = Builder::new_current_thread().enable_io().build()?.block_on(async {
        let (links, addresses) = link::connect()?;
        let mut released = BTreeSet::from_iter(guarded);
        // This also finds the addresses of a gate that has been flushed.
        released.extend(addresses.added_by_hamesh().await?);
        let vips = Vec::from_iter(released.iter().copied());
        addresses.remove_everywhere(&vips).await?;
        if let Some(director) = &director {
            lvs::remove_stale_services(&director.data_dir)?;
            for device in &devices {
                links.remove(device).await?;
            }
        } else {
            // keepalived is MASTER for the remaining addresses, and keeps their connections.
            for (_, present) in addresses.find_everywhere(&vips).await? {
                released.remove(&present.vip.address);
            }
        }
        anyhow::Ok(released)
    })?;
    delete_nat_mappings(&released).context("cannot delete the NAT mappings of the VIPs")?;
    Ok(ruleset.remove()?)
}
