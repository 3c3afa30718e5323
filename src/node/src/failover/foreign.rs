//! Compares a configuration with the addresses and devices that hamesh did not create.

use super::error::FailoverError;
use hamesh_config::{Config, InstanceConfig};
use hamesh_gate::{GateError, MAX_CHAIN_DEVICES};
use hamesh_kernel::address::{Addresses, AssignedAddress};
use hamesh_kernel::link::{self, Links};
use hamesh_kernel::ownership::Origin;
use hamesh_model::address::Vip;
use hamesh_state::address::Family;
use hamesh_state::command::Role;
use ipnet::IpNet;
use nix::net::if_::if_indextoname;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Fails if a VIP or a virtual MAC device that `new` adds to `old` already exists on this host.
///
/// The gate selects by address and by device name, so it would block the existing one. Also fails
/// if `new` is the first to need more devices than the gate takes.
pub async fn check_nothing_is_taken(old: &Config, new: &Config) -> Result<(), FailoverError> {
    // A witness has no gate.
    if new.node.role != Role::Director {
        return Ok(());
    }

    check_device_count(old, new)?;

    let (links, addresses) = link::connect().map_err(FailoverError::netlink)?;
    check_new_devices(old, new, &links).await?;
    check_new_addresses(old, new, &addresses).await
}

/// A node that already runs above the limit has a kernel that attaches fewer devices.
fn check_device_count(old: &Config, new: &Config) -> Result<(), GateError> {
    let fits = |config: &Config| config.count_gate_devices() <= MAX_CHAIN_DEVICES;
    if fits(old) && !fits(new) {
        return Err(GateError::TooManyDevices);
    }
    Ok(())
}

async fn check_new_devices(old: &Config, new: &Config, links: &Links) -> Result<(), FailoverError> {
    let known: BTreeSet<_> = local_instances(old)
        .flat_map(InstanceConfig::macvlans)
        .collect();
    for device in local_instances(new).flat_map(InstanceConfig::macvlans) {
        if known.contains(&device) {
            continue;
        }
        if links
            .is_name_taken(device.name, device.parent, device.mac)
            .await?
        {
            return Err(FailoverError::DeviceTaken(device.name.to_owned()));
        }
    }
    Ok(())
}

async fn check_new_addresses(
    old: &Config,
    new: &Config,
    addresses: &Addresses,
) -> Result<(), FailoverError> {
    let added: Vec<_> = new.vips().difference(&old.vips()).copied().collect();
    if added.is_empty() {
        return Ok(());
    }

    for (index, AssignedAddress { vip, origin, .. }) in addresses.find_everywhere(&added).await? {
        // An error means that the device has just been deleted.
        let Ok(device) = if_indextoname(index) else {
            continue;
        };

        let device = device.to_string_lossy().into_owned();
        if origin == Origin::Foreign && !is_deliberate_copy(new, vip, &device) {
            return Err(FailoverError::AddressTaken {
                address: vip.address,
                device,
            });
        }
    }
    Ok(())
}

/// The instances that this node can hold.
fn local_instances(config: &Config) -> impl Iterator<Item = &InstanceConfig> {
    config
        .instances
        .values()
        .filter(|instance| instance.priority.is_some())
}

/// Whether `copy` is a host address (/32 or /128) on a device where no instance puts it.
///
/// Real servers with direct routing, and kube-proxy, keep such a copy of a VIP on purpose.
fn is_deliberate_copy(config: &Config, copy: Vip, device: &str) -> bool {
    let is_configured_there = |instance: &InstanceConfig| {
        instance
            .addresses_on(device)
            .any(|vip| vip.address == copy.address)
    };
    copy.network() == IpNet::from(copy.address)
        && !config.instances.values().any(is_configured_there)
}

/// The family of an address, and whether it is an IPv6 link-local one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AddressScope {
    family: Family,
    is_link_local: bool,
}

impl AddressScope {
    fn of(address: IpAddr) -> Self {
        Self {
            family: Family::of(address),
            is_link_local: matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local()),
        }
    }
}

/// Selects the `vips` that a keepalived has left among the `assigned` addresses of one interface.
///
/// keepalived does not mark its addresses, so any permanent copy of a VIP counts, as it does when
/// keepalived starts. There is one exception: if the interface `sends_adverts` and has no other
/// address of the same scope, the copy must be the host's own address.
pub(super) fn left_by_keepalived(
    assigned: &[AssignedAddress],
    vips: &BTreeSet<IpAddr>,
    sends_adverts: bool,
) -> Vec<Vip> {
    let (copies, others): (Vec<&AssignedAddress>, Vec<_>) = assigned
        .iter()
        .partition(|found| vips.contains(&found.vip.address));
    let own_scopes: BTreeSet<_> = others
        .iter()
        .map(|found| AddressScope::of(found.vip.address))
        .collect();

    copies
        .into_iter()
        .filter(|found| found.lifetime.is_none())
        .map(|found| found.vip)
        .filter(|vip| !sends_adverts || own_scopes.contains(&AddressScope::of(vip.address)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::resolve_config;
    use hamesh_testing::veth::{ip, with_veth_pair};

    #[test]
    #[ignore = "needs network namespaces"]
    fn existing_address_or_device_name_is_refused() {
        with_veth_pair(async |_| {
            ip("link add br9 type bridge");
            ip("addr add 10.8.0.1/24 dev br9 valid_lft 3600 preferred_lft 3600");
            ip("addr add 10.9.0.50/32 dev lo");
            let config = |address: &str, extra: &str| {
                resolve_config(&format!(
                    "[vip.web]\ninterface = 'eth0'\nvrid = 1\naddresses = ['{address}']\n{extra}"
                ))
            };
            let old = config("10.9.0.100/24", "");

            for (address, extra, refusal) in [
                ("10.9.0.101/24", "virtual_mac = true", None),
                ("10.9.0.50/24", "", None),
                (
                    "10.9.0.1/32",
                    "",
                    Some("10.9.0.1 is this host's own address on eth0"),
                ),
                (
                    "10.8.0.1/24",
                    "",
                    Some("10.8.0.1 is this host's own address on br9"),
                ),
                (
                    "10.9.0.100/24",
                    "virtual_mac = 'br9'",
                    Some("the interface br9 already exists"),
                ),
                (
                    "10.9.0.101/24 dev br9@eth0",
                    "",
                    Some("the interface br9 already exists"),
                ),
            ] {
                let error = check_nothing_is_taken(&old, &config(address, extra))
                    .await
                    .err()
                    .map(|e| e.to_string());
                assert_eq!(
                    error.is_some(),
                    refusal.is_some(),
                    "{address} {extra}: {error:?}"
                );
                assert!(
                    error
                        .zip(refusal)
                        .is_none_or(|(error, refusal)| error.starts_with(refusal)),
                    "{address}"
                );
            }
        });
    }

    #[test]
    fn last_address_of_the_vrrp_interface_is_not_a_leftover() {
        let permanent = |host: u8| {
            let vip = Vip::new([10, 0, 0, host].into(), 24);
            AssignedAddress {
                vip,
                origin: Origin::Foreign,
                usable: true,
                lifetime: None,
            }
        };
        let (own, copy) = (permanent(1), permanent(100));
        let vips = BTreeSet::from([copy.vip.address]);

        assert_eq!(left_by_keepalived(&[own, copy], &vips, true), [copy.vip]);
        assert_eq!(left_by_keepalived(&[copy], &vips, false), [copy.vip]);
        assert_eq!(left_by_keepalived(&[copy], &vips, true), []);
    }

    #[test]
    fn only_the_change_that_crosses_the_device_limit_is_refused() {
        let with_virtual_macs = |count: u8| {
            let groups = (1..=count).map(|vrid| {
                format!(
                    "[vip.g{vrid}]\ninterface = 'eth0'\nvrid = {vrid}\n\
                     addresses = ['10.1.{vrid}.1']\nvirtual_mac = true"
                )
            });
            resolve_config(&groups.collect::<Vec<_>>().join("\n"))
        };
        let at_limit = with_virtual_macs(254);
        let above_limit = with_virtual_macs(255);

        check_device_count(&with_virtual_macs(1), &at_limit).unwrap();
        check_device_count(&at_limit, &above_limit).unwrap_err();
        check_device_count(&above_limit, &above_limit).unwrap();
    }
}
