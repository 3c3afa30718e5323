//! Real servers that run on a director.
//!
//! The gate of a standby drops the packets for a VIP, also those that the holder's IPVS has
//! forwarded to it. Its only exception is `localnode`, which passes direct routing from the MAC
//! addresses that the other directors have on the VIP's LAN. [`add_local_services`] selects the
//! services that need it, and [`find_blocked_servers`] reports the servers that it cannot help.

use super::interfaces::{self, InterfaceAddress};
use super::schema::{Config, InstanceConfig, LocalService, ServiceConfig, VipMode};
use super::source::FileSource;
use derive_more::Display;
use hamesh_model::InstanceName;
use hamesh_model::address::{Mac, is_ipv6_link_local};
use hamesh_model::ipvs::{Forwarding, Protocol, ServiceKey};
use hamesh_state::address::Family;
use hamesh_state::command::Role;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// A persistent TCP service on this port also balances the data connections, on other ports.
const FTP_PORT: u16 = 21;

type Instances = BTreeMap<InstanceName, InstanceConfig>;
type Services = BTreeMap<String, ServiceConfig>;

/// A real server on this director that receives no traffic while another director holds the VIP.
#[derive(Clone, Debug, Display, PartialEq, Eq, PartialOrd, Ord)]
#[display(
    "the real server {address} is on this director, whose gate drops the packets for \
     vip.{instance} while another director holds it"
)]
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

impl BlockedServer {
    /// The server's address.
    pub fn address(&self) -> IpAddr {
        self.address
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
    service: LocalService,
}

/// Fills in [`InstanceConfig::local_services`]: the services that have a direct-routing server on
/// this director, and with the key `localnode`, those that can get one at run time.
///
/// `expected` has the addresses that count as this host's although it may still lack them.
pub(super) fn add_local_services(
    instances: &mut Instances,
    services: &Services,
    expected: impl Iterator<Item = IpAddr>,
    files: &dyn FileSource,
) {
    let mut found = find_allowed_services(instances, services);

    if keeps_vip_as_destination(services) {
        let mut own: BTreeSet<_> = expected.collect();
        own.extend(ips_of(&files.interface_addresses()));
        for server in find_local_servers(instances, services, &own) {
            if server.forwarding == Forwarding::Direct {
                found.push((server.instance.clone(), server.service));
            }
        }
    }

    for (name, service) in found {
        if let Some(instance) = instances.get_mut(&name)
            && instance.uses_vrrp()
        {
            instance.local_services.insert(service);
        }
    }
}

/// Finds the services with direct routing on the VIPs of the instances that set `localnode`.
fn find_allowed_services(
    instances: &Instances,
    services: &Services,
) -> Vec<(InstanceName, LocalService)> {
    let mut vips = index_vips(instances);
    vips.retain(|_, name| instances[*name].localnode);

    let mut found = Vec::new();
    for service in services.values() {
        let mut servers = service.server_settings();
        if servers.any(|server| server.forwarding == Forwarding::Direct) {
            for balanced in find_balanced(service, instances, &vips) {
                found.push((vips[&balanced.vip].clone(), balanced));
            }
        }
    }
    found
}

/// Returns the instance of each VIP.
fn index_vips(instances: &Instances) -> BTreeMap<IpAddr, &InstanceName> {
    let mut vips = BTreeMap::new();
    for (name, instance) in instances {
        vips.extend(instance.all_addresses().map(|vip| (vip.addr(), name)));
    }
    vips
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
    let vips = index_vips(instances);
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

            for service in find_balanced(service, instances, &vips) {
                let instance = vips[&service.vip];
                if server_group != Some(group_of(instance)) {
                    found.push(LocalServer {
                        address,
                        forwarding,
                        instance,
                        service,
                    });
                }
            }
        }
    }
    found
}

/// Finds the packets for `vips` that `service` may balance.
fn find_balanced(
    service: &ServiceConfig,
    instances: &Instances,
    vips: &BTreeMap<IpAddr, &InstanceName>,
) -> Vec<LocalService> {
    let mut balanced = Vec::new();
    for key in &service.listen {
        match *key {
            ServiceKey::Address(protocol, endpoint) if vips.contains_key(&endpoint.ip) => {
                let is_ftp = protocol == Protocol::Tcp
                    && endpoint.port == FTP_PORT
                    && service.persistence.is_some();
                balanced.push(LocalService {
                    vip: endpoint.ip,
                    protocol: Some(protocol),
                    port: if is_ftp { 0 } else { endpoint.port },
                });
            }
            ServiceKey::Address(..) => {}
            ServiceKey::Mark(_, family) => {
                for (&vip, name) in vips {
                    if Family::of(vip) == family
                        && !is_ipv6_link_local(vip)
                        && may_be_marked(service, instances, name)
                    {
                        balanced.push(LocalService {
                            vip,
                            protocol: None,
                            port: 0,
                        });
                    }
                }
            }
        }
    }
    balanced
}

/// Whether the firewall may set a mark of `service` for the VIPs of the instance `name`.
fn may_be_marked(service: &ServiceConfig, instances: &Instances, name: &str) -> bool {
    let instance = &instances[name];
    let Some(own_name) = &service.vip else {
        return true;
    };
    let Some(own) = instances.get(own_name) else {
        return false;
    };
    if own.group_name(own_name) != instance.group_name(name) {
        return false;
    }

    // Otherwise `vip` may follow from an address of the service, or fit only one of its families.
    let is_own_mark =
        |key: &ServiceKey| matches!(key, ServiceKey::Mark(_, family) if *family == own.family);
    let vip_names_the_marked_instance = service.listen.iter().all(is_own_mark);

    name == own_name || instance.localnode || !vip_names_the_marked_instance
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
        } else if !instance.local_services.contains(&server.service) {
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
        for instance in instances.values().filter(|it| it.is_real_server()) {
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
        instances.retain(|_, instance| instance.is_real_server());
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

    /// The VIPs and ports that need no lease on 10.0.0.1. `options` belong to the group `a`.
    fn exceptions(options: &str, service: &str, server: &str) -> Vec<String> {
        let text = format!(
            "[vip.a]
            interface = 'eth0'
            vrid = 1
            addresses = ['10.0.0.100/24', '10.0.0.101/24']
            {options}
            [vip.b]
            interface = 'eth0'
            vrid = 2
            addresses = ['10.0.0.102/24']
            [sync.both]
            vips = ['a', 'b']
            [service.test]
            {service}
            forwarding = 'direct'
            server = [{{ address = '{server}' }}]"
        );
        let node = NodeConfig::new("lb1", "10.0.0.1:7112".parse().unwrap());
        let config = ClusterConfig::from_toml(&text)
            .unwrap()
            .resolve(&node)
            .unwrap();

        let format = |service: &LocalService| format!("{}:{}", service.vip, service.port);
        config.local_services().map(format).collect()
    }

    #[test]
    fn exception_covers_only_the_balanced_address_and_port() {
        assert_eq!(exceptions("", WEB, "10.0.0.1:80"), ["10.0.0.100:80"]);
        assert_eq!(
            exceptions("localnode = true", WEB, "10.0.0.2:80"),
            ["10.0.0.100:80"]
        );
    }

    #[test]
    fn exception_for_persistent_ftp_covers_the_data_ports() {
        let ftp = "listen = '10.0.0.100:21'\npersistence = '60s'";
        assert_eq!(exceptions("", ftp, "10.0.0.1:21"), ["10.0.0.100:0"]);
    }

    #[test]
    fn mark_covers_the_rest_of_its_sync_group_only_with_localnode() {
        let mark = "mark = 7\nvip = 'b'";
        assert_eq!(exceptions("", mark, "10.0.0.1:80"), ["10.0.0.102:0"]);
        assert_eq!(exceptions("localnode = true", mark, "10.0.0.1:80").len(), 3);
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
