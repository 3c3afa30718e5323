//! Removes the kernel state of a daemon that stops or is gone.

use super::error::FailoverError;
use super::ruleset::{lock_ruleset, try_lock_ruleset};
use crate::host::privsep;
use hamesh_balancer::lvs;
use hamesh_config::{Config, IpvsConfig};
use hamesh_director::localnode_addresses;
use hamesh_gate::{Gate, GateConfig, OwnerSocket};
use hamesh_kernel::link;
use hamesh_kernel::record_file::RecordFile;
use hamesh_kernel::routing::Routes;
use hamesh_model::address::format_addresses;
use hamesh_model::route::Routing;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use tokio::runtime::Builder;

/// Removes this daemon's gate and the NAT mappings of its VIPs. Blocks.
///
/// This is the last step of a clean stop, after addresses and services have been removed. The
/// local routes of a real server stay, and so does the closed gate for their addresses.
pub(super) fn remove_own_gate(gate: Gate) -> Result<(), FailoverError> {
    delete_nat_mappings(&gate.addresses())?;

    let guarded: Vec<_> = gate.shut_down()?.into_iter().collect();
    if !guarded.is_empty() {
        tracing::info!(
            addresses = %format_addresses(&guarded),
            "this host stays a real server behind a closed gate; run `hamesh remove-gate` before \
             starting keepalived here"
        );
    }
    Ok(())
}

/// Removes the lease record, and the addresses, routes and rules of all VIPs. The gate is closed,
/// and `[static]` stays in place.
///
/// `owner` is the socket that the daemon was given. Fails, and changes nothing, while a daemon runs
/// in this network namespace.
pub async fn remove_claims(
    config: &Config,
    owner: Option<&OwnerSocket>,
) -> Result<(), FailoverError> {
    let mut ruleset = try_lock_ruleset(owner)?;
    let record = RecordFile::in_directory(&config.admin.runtime_dir());
    record
        .write(None)
        .map_err(FailoverError::io("delete the lease record"))?;

    // Each of the following steps runs even if an earlier one has failed.
    let gate_closed = ruleset.close();

    let (links, addresses) = link::connect().map_err(FailoverError::netlink)?;
    let guarded = ruleset.stale_addresses(&[])?;
    let mut vips = config.vips();
    // A reload may have been interrupted before it removed an address.
    vips.extend(&guarded);
    let vips: Vec<_> = vips.into_iter().collect();

    // Without the gate, a local route would make this host a second owner.
    let mut local_routes = localnode_addresses(config);
    local_routes.retain(|vip| guarded.contains(vip));

    let routes = Routes::new(links);
    let addresses_removed = addresses.remove_everywhere(&vips).await;
    let local_routes_removed = routes.remove_local_except(&local_routes).await;
    routes.remove_all_except(&config.statics.routing).await?;
    addresses_removed.and(local_routes_removed)?;
    Ok(gate_closed?)
}

/// Removes the gate of a daemon that no longer runs, after its addresses, routes, rules, virtual
/// MAC devices and NAT mappings. After an error, the gate stays in place.
///
/// The daemon's IPVS services are recorded in `data_dir`, and remain if that is `None`. `ipvs`
/// shows whether the sync daemons are its own.
pub fn remove_gate(data_dir: Option<&Path>, ipvs: &IpvsConfig) -> Result<(), FailoverError> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(FailoverError::io("create a runtime"))?;

    let mut ruleset = runtime.block_on(lock_ruleset(None))?;
    let mut released: BTreeSet<_> = ruleset.stale_addresses(&[])?.into_iter().collect();
    let devices = ruleset.stale_devices(&GateConfig::default())?;

    runtime.block_on(async {
        let (links, addresses) = link::connect().map_err(FailoverError::netlink)?;
        // This also finds the addresses of a gate that has been flushed.
        released.extend(addresses.added_by_hamesh().await?);
        let vips: Vec<_> = released.iter().copied().collect();
        addresses.remove_everywhere(&vips).await?;

        let routes = Routes::new(links.clone());
        routes.remove_local_except(&[]).await?;
        routes.remove_all_except(&Routing::default()).await?;

        if let Some(data_dir) = data_dir {
            privsep::as_owner_of(data_dir, |dir| lvs::remove_stale_services(dir, ipvs))
                .map_err(FailoverError::io("remove the IPVS services"))??;
        }
        for device in &devices {
            links.remove(device).await?;
        }

        delete_nat_mappings(&released)
    })?;

    Ok(ruleset.remove()?)
}

fn delete_nat_mappings(vips: &BTreeSet<IpAddr>) -> Result<(), FailoverError> {
    hamesh_gate::delete_nat_mappings(vips)
        .map(drop)
        .map_err(FailoverError::io("delete the NAT mappings of the VIPs"))
}
