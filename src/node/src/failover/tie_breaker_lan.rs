//! Finds the interface through which a director reaches a tie-breaker.

use hamesh_config::{Config, InstanceConfig, InterfaceAddress};
use hamesh_state::address::Family;
use std::net::IpAddr;

/// The role of a LAN, from the most to the least suitable for a tie-breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LanKind {
    /// VRRP runs there, in the address family of the tie-breaker.
    Vrrp,
    /// VIPs are assigned there.
    Vips,
    /// Any other LAN. It could be an uplink that the peer does not share.
    Other,
}

/// The LAN of a tie-breaker, as one director reaches it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TieBreakerLan<'a> {
    pub interface: &'a str,
    pub kind: LanKind,
}

/// The VRRP instances that this node can hold.
pub fn vrrp_instances(config: &Config) -> impl Iterator<Item = &InstanceConfig> {
    let instances = config.instances.values();
    instances.filter(|instance| instance.priority.is_some() && instance.uses_vrrp())
}

/// Returns the most suitable LAN that has `host`, given this machine's `own` addresses.
///
/// The running director applies the rule for [`LanKind::Vrrp`] in
/// [`hamesh_director::LanView::port_to`].
pub fn find_lan<'a>(
    config: &'a Config,
    own: &'a [InterfaceAddress],
    host: IpAddr,
) -> Option<TieBreakerLan<'a>> {
    let lan = |interface, kind| Some(TieBreakerLan { interface, kind });
    let is_in_subnet = |interface: &str| {
        own.iter()
            .any(|own| own.interface == interface && own.address.contains(&host))
    };

    for instance in vrrp_instances(config) {
        let is_on_link = is_in_subnet(&instance.interface) || instance.is_beside_vips(host);
        if instance.family == Family::of(host) && is_on_link {
            return lan(&instance.interface, LanKind::Vrrp);
        }
    }

    // The two directors could assume such an address to be on different LANs.
    if is_link_local(host) {
        return None;
    }

    for instance in vrrp_instances(config) {
        for entry in instance.entries() {
            let interface = instance.lan_interface_of(entry);
            if is_in_subnet(interface) || entry.net.contains(&host) {
                return lan(interface, LanKind::Vips);
            }
        }
    }

    let vips = config.vips();
    let mut fixed = own.iter().filter(|own| !vips.contains(&own.address.addr()));
    let neighbour = fixed.find(|own| own.address.contains(&host))?;
    lan(&neighbour.interface, LanKind::Other)
}

/// Whether every LAN can have a host with `address`.
pub fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}
