//! Decides whether a keepalived MASTER can be reached by the hosts that are migrated before it.

use hamesh_config::{Config, Disk, FileSource};
use hamesh_kernel::link;
use hamesh_kernel::routing::Routes;
use hamesh_model::address::{NO_PREFIX_ROUTE, is_ipv6_link_local};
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

    let own_addresses = Disk.interface_addresses();

    for (parent, network) in list_virtual_mac_networks(config) {
        // A longer prefix wins whatever the metrics.
        let mut lans = own_addresses.iter().filter(|own| own.interface == parent);
        if lans.any(|own| own.address.contains(&network) && own.address.trunc() != network) {
            return Some(parent);
        }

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

/// Lists the network of each VIP that has a route on a virtual MAC device, with the parent of that device.
fn list_virtual_mac_networks(config: &Config) -> BTreeSet<(&str, IpNet)> {
    let mut networks = BTreeSet::new();
    for instance in config.instances.values() {
        for entry in instance.entries() {
            let has_route = entry.net.prefix_len() < entry.net.max_prefix_len()
                && entry.options.attributes.flags & NO_PREFIX_ROUTE == 0;

            // Each interface has its own link-local network.
            if let Some(parent) = instance.macvlan_parent(instance.device_of(entry))
                && has_route
                && !is_ipv6_link_local(entry.addr())
            {
                networks.insert((parent, entry.net.trunc()));
            }
        }
    }
    networks
}
