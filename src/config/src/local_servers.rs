//! Real servers that run on a director.
//!
//! The gate of a standby drops the packets for a VIP, also those that the holder's IPVS has
//! forwarded to it. Its only exception is `localnode`, which passes direct routing from the MAC
//! addresses that the other directors have on the VIP's LAN. [`imply_localnode`] enables it where a
//! configured server needs it, and [`find_blocked_servers`] reports the servers that it cannot help.

use super::interfaces::{self, InterfaceAddress};
use super::schema::{Config, InstanceConfig, Localnode, ServiceConfig, VipMode};
use super::source::FileSource;
use hamesh_model::InstanceName;
use hamesh_model::address::Mac;
use hamesh_model::ipvs::{Forwarding, ServiceKey};
use hamesh_state::command::{Family, Role};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

type Instances = BTreeMap<InstanceName, InstanceConfig>;
type Services = BTreeMap<String, ServiceConfig>;

/// A real server on this director that receives no traffic while another director holds the VIP.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockedServer {
    address: IpAddr,
    instance: InstanceName,
    obstacle: Obstacle,
}

/// The reason why `localnode` does not cover a server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    Tunnel,
    Routed,
    /// The server's address is on this interface, where the holder has another MAC address.
    OtherLan(String),
    /// The server or the address has appeared since the configuration was loaded.
    NotImplied,
    NoPriority,
}

impl fmt::Display for BlockedServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            address, instance, ..
        } = self;
        write!(
            f,
            "the real server {address} is on this director, whose gate drops the packets for \
             vip.{instance} while another director holds it"
        )
    }
}

impl BlockedServer {
    /// The problem, followed by [`Self::advice`].
    pub fn with_advice(&self) -> String {
        format!("{self}. {}", self.advice())
    }

    /// The next step for the operator.
    pub fn advice(&self) -> String {
        match &self.obstacle {
            Obstacle::Tunnel => "Use direct routing instead of a tunnel for that server".to_owned(),
            Obstacle::Routed => {
                "A routed VIP cannot have a director as a server, so use another host".to_owned()
            }
            Obstacle::OtherLan(interface) => format!(
                "Use the director's address on the VIP's interface instead of that on {interface}"
            ),
            Obstacle::NotImplied => {
                "Set `localnode`. If the configuration lists that server, a reload is enough"
                    .to_owned()
            }
            Obstacle::NoPriority => "Give this director a priority for that VIP".to_owned(),
        }
    }
}

/// A real server on this director, which receives packets that are addressed to a VIP of `instance`.
struct LocalServer<'a> {
    address: IpAddr,
    forwarding: Forwarding,
    instance: &'a InstanceName,
}

/// Enables `localnode` for each instance that has a direct-routing server on this director.
///
/// `expected` has the addresses that count as this host's although it may still lack them.
pub(super) fn imply_localnode(
    instances: &mut Instances,
    services: &Services,
    expected: impl Iterator<Item = IpAddr>,
    files: &dyn FileSource,
) {
    if !keeps_vip_as_destination(services) {
        return;
    }

    let mut own: BTreeSet<_> = expected.collect();
    own.extend(ips_of(&files.interface_addresses()));

    let implied: BTreeSet<_> = find_local_servers(instances, services, &own)
        .into_iter()
        .filter(|server| server.forwarding == Forwarding::Direct)
        .map(|server| server.instance.clone())
        .collect();
    for (name, instance) in instances {
        if implied.contains(name) && instance.uses_vrrp() && !instance.localnode.is_on() {
            instance.localnode = Localnode::Implied;
        }
    }
}

/// Compares the real servers of `config` with the present addresses of this host.
pub fn find_blocked_servers(config: &Config) -> Vec<BlockedServer> {
    if config.node.role == Role::Witness || !keeps_vip_as_destination(&config.services) {
        return Vec::new();
    }

    Host::inspect().find_blocked(&config.instances, &config.services)
}

/// As [`find_blocked_servers`], for a file from which no node's priorities have been selected.
pub(super) fn find_blocked_for_any_node(
    instances: &Instances,
    services: &Services,
) -> Vec<BlockedServer> {
    let mut blocked = Host::inspect().find_blocked(instances, services);
    blocked.retain(|server| server.obstacle != Obstacle::NoPriority);
    blocked
}

/// Whether any server receives packets that are still addressed to the VIP.
fn keeps_vip_as_destination(services: &Services) -> bool {
    let mut servers = services.values().flat_map(ServiceConfig::destinations);
    servers.any(|(_, forwarding)| forwarding != Forwarding::Nat)
}

fn ips_of(addresses: &[InterfaceAddress]) -> BTreeSet<IpAddr> {
    addresses.iter().map(|it| it.address.addr()).collect()
}

/// Finds the servers without NAT that are at one of the `own` addresses, or at the VIP of a group
/// that can have another holder than their service.
fn find_local_servers<'a>(
    instances: &'a Instances,
    services: &Services,
    own: &BTreeSet<IpAddr>,
) -> Vec<LocalServer<'a>> {
    let mut vips = BTreeMap::new();
    for (name, instance) in instances {
        vips.extend(instance.all_addresses().map(|vip| (vip.addr(), name)));
    }
    let group_of = |name: &'a InstanceName| instances[name].group_name(name);

    let mut found = Vec::new();
    for service in services.values() {
        // Each host's file may list its own server as 127.0.0.1, and the other hosts by address.
        let loopback = service.servers.iter().filter(|server| {
            server.address.ip().is_loopback() && server.forwarding == Forwarding::Direct
        });
        let loopback: Vec<_> = loopback.map(|server| server.address).collect();

        for (server, forwarding) in service.destinations() {
            let address = server.ip();
            let is_own = own.contains(&address) || loopback.contains(&server);
            let server_group = vips.get(&address).map(|name| group_of(name));
            if forwarding == Forwarding::Nat || (server_group.is_none() && !is_own) {
                continue;
            }

            for instance in balanced_instances(service, instances, &vips) {
                if server_group != Some(group_of(instance)) {
                    found.push(LocalServer {
                        address,
                        forwarding,
                        instance,
                    });
                }
            }
        }
    }
    found
}

/// The instances whose packets `service` may balance. `vips` has the instance of each VIP.
///
/// A firewall mark can be set for any VIP of its family in the service's group, or in any group if
/// the service is standalone.
fn balanced_instances<'a>(
    service: &ServiceConfig,
    instances: &'a Instances,
    vips: &BTreeMap<IpAddr, &'a InstanceName>,
) -> BTreeSet<&'a InstanceName> {
    let group_of = |name: &str| Some(instances.get(name)?.group_name(name).to_owned());
    let group = service.vip.as_deref().and_then(group_of);

    let mut balanced = BTreeSet::new();
    for key in &service.listen {
        match key {
            ServiceKey::Address(_, endpoint) => balanced.extend(vips.get(&endpoint.ip)),
            ServiceKey::Mark(_, family) => {
                for (vip, name) in vips {
                    if Family::of(*vip) == *family && (group.is_none() || group == group_of(name)) {
                        balanced.insert(*name);
                    }
                }
            }
        }
    }
    balanced
}

/// The interfaces of a director.
struct Host {
    addresses: Vec<InterfaceAddress>,
    macs: BTreeMap<String, Mac>,
}

impl Host {
    fn inspect() -> Self {
        Self {
            addresses: interfaces::list_addresses(),
            macs: interfaces::list_macs(),
        }
    }

    fn find_blocked(&self, instances: &Instances, services: &Services) -> Vec<BlockedServer> {
        let mut blocked = BTreeSet::new();
        for server in find_local_servers(instances, services, &ips_of(&self.addresses)) {
            if let Some(obstacle) = self.find_obstacle(&server, instances) {
                blocked.insert(BlockedServer {
                    address: server.address,
                    instance: server.instance.clone(),
                    obstacle,
                });
            }
        }
        blocked.into_iter().collect()
    }

    fn find_obstacle(&self, server: &LocalServer<'_>, instances: &Instances) -> Option<Obstacle> {
        // The other directors cannot forward to this address.
        if server.address.is_loopback() {
            return None;
        }

        let instance = &instances[server.instance];
        match instance.mode {
            // Every healthy director holds the VIP.
            VipMode::Anycast => return None,
            VipMode::Routed => return Some(Obstacle::Routed),
            VipMode::Vrrp => {}
        }

        if server.forwarding != Forwarding::Direct {
            Some(Obstacle::Tunnel)
        } else if !instance.localnode.is_on() {
            Some(Obstacle::NotImplied)
        } else if let Some(interface) = self.find_other_lan(server.address, instances) {
            Some(Obstacle::OtherLan(interface.to_owned()))
        } else if instance.priority.is_none() {
            Some(Obstacle::NoPriority)
        } else {
            None
        }
    }

    /// Returns the interface of `address`, if no instance with `localnode` has its MAC address. The
    /// other directors are assumed to be built alike, as with VLANs that share one port.
    fn find_other_lan(&self, address: IpAddr, instances: &Instances) -> Option<&str> {
        let InterfaceAddress { interface, address } = self
            .addresses
            .iter()
            .find(|own| own.address.addr() == address)?;
        // The packets for a host address can arrive on any interface, and a VIP may be on a macvlan.
        let mut vips = instances.values().flat_map(InstanceConfig::all_addresses);
        if address.prefix_len() == address.max_prefix_len() || vips.any(|vip| vip == *address) {
            return None;
        }

        let mac = self.macs.get(interface)?;
        for instance in instances.values().filter(|it| it.localnode.is_on()) {
            if self.macs.get(&instance.interface)? == mac {
                return None;
            }
        }
        Some(interface)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterConfig, NodeConfig};

    const VIPS: &str = "
        [vip.web]
        interface = 'eth0'
        vrid = 1
        addresses = ['10.0.0.100/24']
        [vip.db]
        interface = 'eth0'
        vrid = 2
        addresses = ['10.0.0.101/24']
        [vip.web6]
        interface = 'eth0'
        vrid = 3
        addresses = ['fd00::100/64']
        [vip.far]
        mode = 'routed'
        addresses = ['192.0.2.1']
        [vip.other]
        interface = 'eth0'
        vrid = 4
        addresses = ['10.0.0.102/24']
        priority = { lb2 = 100 }";
    const WEB: &str = "listen = '10.0.0.100:80'";

    /// The configuration with one service, on the director whose mesh address is `own`.
    fn config(own: &str, service: &str, forwarding: &str, server: &str) -> Config {
        let text = format!(
            "{VIPS}\n[service.test]\n{service}\nforwarding = '{forwarding}'\n\
             server = [{{ address = '{server}:80' }}]\n"
        );
        let node = NodeConfig::new("lb1", format!("{own}:7112").parse().unwrap());
        let cluster = ClusterConfig::from_toml(&text).unwrap();
        cluster.resolve(&node).unwrap()
    }

    fn implied(service: &str, forwarding: &str, server: &str) -> Vec<String> {
        let mut instances = config("10.0.0.1", service, forwarding, server).instances;
        instances.retain(|_, instance| instance.localnode == Localnode::Implied);
        instances.into_keys().collect()
    }

    fn obstacles(config: &Config) -> Vec<Obstacle> {
        let mut host = Host {
            addresses: Vec::new(),
            macs: BTreeMap::new(),
        };
        for (name, address, mac) in [
            ("eth0", "10.0.0.1/24", 1),
            ("eth0.7", "10.0.7.1/24", 1),
            ("eth1", "10.1.0.1/24", 2),
            ("dummy0", "10.2.0.1/32", 3),
        ] {
            host.macs.insert(name.to_owned(), [mac; 6]);
            host.addresses.push(InterfaceAddress {
                interface: name.to_owned(),
                address: address.parse().unwrap(),
            });
        }

        let blocked = host.find_blocked(&config.instances, &config.services);
        blocked.into_iter().map(|server| server.obstacle).collect()
    }

    #[test]
    fn only_direct_routing_to_this_director_implies_localnode() {
        assert_eq!(implied(WEB, "direct", "10.0.0.1"), ["web"]);
        assert_eq!(implied(WEB, "direct", "10.0.0.101"), ["web"]);
        assert_eq!(implied(WEB, "direct", "127.0.0.1"), ["web"]);

        let with_sorry = |address| format!("{WEB}\nsorry_server = '{address}:80'");
        assert_eq!(
            implied(&with_sorry("10.0.0.1"), "direct", "10.0.0.2"),
            ["web"]
        );
        assert_eq!(
            implied(&with_sorry("127.0.0.1"), "direct", "10.0.0.2"),
            [""; 0]
        );

        for (forwarding, server) in [
            ("direct", "10.0.0.2"),
            ("direct", "10.0.0.100"),
            ("nat", "10.0.0.1"),
            ("tunnel", "10.0.0.1"),
        ] {
            assert_eq!(implied(WEB, forwarding, server), [""; 0], "{server}");
        }
    }

    #[test]
    fn mark_implies_localnode_for_the_vips_that_it_can_cover() {
        let in_group = implied("mark = 7\nvip = 'web'", "direct", "10.0.0.1");
        assert_eq!(in_group, ["web"]);

        let standalone = implied("mark = 7", "direct", "10.0.0.1");
        assert_eq!(standalone, ["db", "other", "web"]);
    }

    #[test]
    fn server_that_localnode_cannot_cover_is_blocked() {
        let find = |service, forwarding, own| obstacles(&config(own, service, forwarding, own));
        for own in ["10.0.0.1", "10.0.7.1", "10.2.0.1"] {
            assert_eq!(find(WEB, "direct", own), [], "{own}");
        }
        assert_eq!(find(WEB, "nat", "10.1.0.1"), []);

        let other_lan = Obstacle::OtherLan("eth1".to_owned());
        assert_eq!(find(WEB, "direct", "10.1.0.1"), [other_lan]);
        assert_eq!(find(WEB, "tunnel", "10.0.0.1"), [Obstacle::Tunnel]);
        let routed = find("listen = '192.0.2.1:80'", "direct", "10.0.0.1");
        assert_eq!(routed, [Obstacle::Routed]);
        let foreign = find("listen = '10.0.0.102:80'", "direct", "10.0.0.1");
        assert_eq!(foreign, [Obstacle::NoPriority]);

        let loaded_early = config("10.9.0.1", WEB, "direct", "10.0.0.1");
        assert_eq!(obstacles(&loaded_early), [Obstacle::NotImplied]);
    }
}
