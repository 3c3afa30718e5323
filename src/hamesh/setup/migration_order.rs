//! Decides whether a keepalived MASTER can be reached by the hosts that are migrated before it.

use hamesh_config::Config;
use hamesh_kernel::link;
use hamesh_kernel::routing::Routes;
use hamesh_model::address::is_ipv6_link_local;
use ipnet::IpNet;
use nix::net::if_::if_nametoindex;
use std::collections::BTreeSet;

/// The metric of the route to the network of an IPv6 address (`IP6_RT_PRIO_ADDRCONF`). It is 0 for
/// IPv4.
const IPV6_PREFIX_METRIC: u32 = 256;

/// Returns an interface whose route to the LAN loses against the route that keepalived adds with a
/// VIP on a virtual MAC device. While such a host is MASTER, it ignores ARP for its own address.
pub async fn find_displaced_lan(config: &Config) -> Option<&str> {
    let (links, _) = link::connect().ok()?;
    let routes = Routes::new(links);

    for (parent, network) in list_virtual_mac_networks(config) {
        let vip_metric = match network {
            IpNet::V4(_) => 0,
            IpNet::V6(_) => IPV6_PREFIX_METRIC,
        };
        if let Ok(index) = if_nametoindex(parent)
            && let Ok(Some(metric)) = routes.find_metric(index, network).await
            && metric > vip_metric
        {
            return Some(parent);
        }
    }
    None
}

/// Lists the network of each VIP on a virtual MAC device, with the parent of that device.
fn list_virtual_mac_networks(config: &Config) -> BTreeSet<(&str, IpNet)> {
    let mut networks = BTreeSet::new();
    for instance in config.instances.values() {
        for entry in instance.entries() {
            // Each interface has its own link-local network.
            if let Some(parent) = instance.macvlan_parent(instance.device_of(entry))
                && !is_ipv6_link_local(entry.addr())
            {
                networks.insert((parent, entry.net.trunc()));
            }
        }
    }
    networks
}
