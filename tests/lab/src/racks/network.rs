//! The hosts, links and routing daemons of the three racks.

use super::recipe::{Recipe, RoutingDaemon};
use crate::cluster::MESH_PORT;
use crate::host::{Host, Process};
use crate::wait::wait_for;
use anyhow::{Result, ensure};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

/// A rack router and the two hosts on its bridge.
#[derive(Debug)]
pub struct Rack {
    /// The machine for hamesh.
    pub director: Host,
    /// A host whose default gateway is the director.
    pub neighbour: Host,
    /// The gateway of the rack's subnet.
    pub router: Host,
    /// 1 to 3.
    number: u8,
    director_daemons: Vec<Process>,
    #[expect(dead_code, reason = "held for its drop")]
    router_daemons: Vec<Process>,
}

/// The racks, the spine and the client, without hamesh. Methods identify a rack by its index, 0 to 2.
#[derive(Debug)]
pub struct Network {
    /// The racks of lb1, lb2 and lb3.
    pub racks: Vec<Rack>,
    /// The router between the racks and the client.
    pub spine: Host,
    /// A host outside the racks.
    pub client: Host,
    recipe: Recipe,
    daemon: RoutingDaemon,
    #[expect(dead_code, reason = "held for its drop")]
    spine_daemons: Vec<Process>,
}

impl Network {
    /// Creates the network with the hosts' files below `dir`, and waits until routing has
    /// converged.
    ///
    /// # Errors
    /// A host, link or daemon cannot be created, or a BGP or BFD session does not come up.
    pub fn new(dir: &Path, recipe: &Recipe, daemon: RoutingDaemon) -> Result<Self> {
        let (spine, client) = (Host::new("spine", dir)?, Host::new("client", dir)?);
        recipe.apply_sysctls(&spine, "60-router.conf")?;
        connect(&spine, &client)?;
        spine.bash(&add_addresses(
            "client",
            "198.51.100.1/24",
            "2001:db8:c::1/64",
        ))?;
        client.bash(&add_addresses(
            "eth0",
            "198.51.100.2/24",
            "2001:db8:c::2/64",
        ))?;
        client.bash(&add_default_routes("198.51.100.1", "2001:db8:c::1"))?;
        let racks = (1..=3)
            .map(|number| Rack::new(dir, recipe, &spine, number))
            .collect::<Result<_>>()?;
        let spine_daemons = recipe.start_spine(&spine)?;
        let mut network = Self {
            racks,
            spine,
            client,
            recipe: recipe.clone(),
            daemon,
            spine_daemons,
        };
        (0..network.racks.len()).try_for_each(|rack| network.start_routing_daemon(rack))?;
        network.wait_converged()?;
        Ok(network)
    }

    /// Waits until all BGP and BFD sessions are up, and each rack has routes to the client and the
    /// other racks.
    ///
    /// # Errors
    /// That does not happen within [`crate::wait::TIMEOUT`].
    pub fn wait_converged(&self) -> Result<()> {
        let subnets = "198.51.100.0/24 2001:db8:c::/64 10.0.{1,2,3}.0/24 2001:db8:{1,2,3}::/64";
        self.racks.iter().try_for_each(|rack| {
            wait_for(
                &format!("the sessions and routes of {}", rack.router.name()),
                || {
                    rack.router.bash(&format!(
                        "for subnet in {subnets}; do ip route show table all | grep ^$subnet; done"
                    ))?;
                    self.recipe.check_sessions(&rack.director)?;
                    // The director and the spine, in both families.
                    let peers = rack
                        .router
                        .bash("vtysh -d bfdd -c 'show bfd peers brief'")?;
                    ensure!(
                        peers
                            .split_whitespace()
                            .filter(|word| *word == "up")
                            .count()
                            == 4,
                        "{peers}"
                    );
                    Ok(())
                },
            )
        })
    }

    /// Starts FRR or BIRD on a director.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start_routing_daemon(&mut self, rack: usize) -> Result<()> {
        let rack = &mut self.racks[rack];
        rack.director_daemons =
            self.recipe
                .start_director(&rack.director, rack.number, self.daemon)?;
        Ok(())
    }

    /// Kills FRR or BIRD on a director with SIGKILL.
    pub fn kill_routing_daemon(&mut self, rack: usize) {
        // bgpd is last in the list, and must not have time to react to the loss of the others.
        self.racks[rack]
            .director_daemons
            .drain(..)
            .rev()
            .for_each(drop);
    }

    /// Connects a director to its rack's bridge, or disconnects it. No interface loses its carrier.
    ///
    /// # Errors
    /// The bridge cannot be changed.
    pub fn set_director_connected(&self, rack: usize, connected: bool) -> Result<()> {
        let Rack {
            router, director, ..
        } = &self.racks[rack];
        let master = if connected { "master lan" } else { "nomaster" };
        router
            .bash(&format!("ip link set dev {} {master}", director.name()))
            .map(drop)
    }

    /// Silently drops all packets between a rack and the spine, until [`Network::heal`].
    ///
    /// # Errors
    /// nft fails.
    pub fn cut_uplink(&self, rack: usize) -> Result<()> {
        self.drop_on_uplink(rack, "")
    }

    /// Drops only the mesh and lease traffic between a rack and the spine, until [`Network::heal`].
    ///
    /// # Errors
    /// nft fails.
    pub fn cut_mesh(&self, rack: usize) -> Result<()> {
        self.drop_on_uplink(rack, &format!("udp dport {MESH_PORT}-{}", MESH_PORT + 1))
    }

    fn drop_on_uplink(&self, rack: usize, condition: &str) -> Result<()> {
        let link = self.racks[rack].router.name();
        let script = format!(
            "nft 'table inet cut {{
                chain from_rack {{ type filter hook prerouting priority 0; iifname {link} {condition} drop; }}
                chain to_rack {{ type filter hook postrouting priority 0; oifname {link} {condition} drop; }}
            }}'"
        );
        self.spine.bash(&script).map(drop)
    }

    /// Ends all cuts.
    ///
    /// # Errors
    /// nft fails.
    pub fn heal(&self) -> Result<()> {
        self.spine.bash("nft flush ruleset").map(drop)
    }

    /// Whether a rack's router forwards `vip` to the director in that rack.
    ///
    /// # Errors
    /// The routes cannot be listed.
    pub fn is_announced(&self, rack: usize, vip: IpAddr) -> Result<bool> {
        let family = if vip.is_ipv6() { "-6" } else { "-4" };
        Ok(self.racks[rack]
            .router
            .bash(&format!("ip {family} route show {vip}"))?
            .contains("dev lan"))
    }
}

impl Rack {
    fn new(dir: &Path, recipe: &Recipe, spine: &Host, number: u8) -> Result<Self> {
        let host = |role: &str| Host::new(&format!("{role}{number}"), dir);
        let (router, director, neighbour) = (host("rack")?, host("lb")?, host("neighbour")?);
        recipe.apply_sysctls(&router, "60-router.conf")?;
        recipe.apply_sysctls(&director, "60-director.conf")?;

        connect(spine, &router)?;
        for (host, interface, id) in [(spine, router.name(), 1), (&router, "eth0", 2)] {
            let (ipv4, ipv6) = (
                format!("10.255.{number}.{id}/30"),
                format!("2001:db8:ff:{number}::{id}/64"),
            );
            host.bash(&add_addresses(interface, &ipv4, &ipv6))?;
        }

        let on_lan = |interface: &str, id: u8| {
            add_addresses(
                interface,
                &format!("10.0.{number}.{id}/24"),
                &format!("2001:db8:{number}::{id}/64"),
            )
        };
        // Without its own MAC address, a bridge changes it when a port is removed.
        router.bash(&format!(
            "ip link add lan address 02:00:00:00:{number:02}:01 type bridge mcast_snooping 0"
        ))?;
        router.bash(&on_lan("lan", 1))?;
        for (host, id, gateway) in [(&director, 11, 1), (&neighbour, 21, 11)] {
            connect(&router, host)?;
            router.bash(&format!("ip link set dev {} master lan up", host.name()))?;
            host.bash(&on_lan("eth0", id))?;
            host.bash(&add_default_routes(
                &format!("10.0.{number}.{gateway}"),
                &format!("2001:db8:{number}::{gateway}"),
            ))?;
        }
        // A new namespace inherits IPv4 forwarding. A director must not pass its neighbour's
        // requests to another rack.
        director.bash("sysctl net.ipv4.ip_forward=0")?;
        let router_daemons = recipe.start_rack_router(&router, number)?;
        Ok(Self {
            director,
            neighbour,
            router,
            number,
            director_daemons: Vec::new(),
            router_daemons,
        })
    }

    /// The director's own IPv4 address.
    #[must_use]
    pub fn director_address(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, self.number, 11)
    }
}

/// Creates a veth pair. Its end on `router` is named after `host`, and the other end is `eth0`.
fn connect(router: &Host, host: &Host) -> Result<()> {
    router.connect(host.name(), host, "eth0")
}

/// Returns the commands that add both addresses to an interface and bring it up.
fn add_addresses(interface: &str, ipv4: &str, ipv6: &str) -> String {
    format!(
        "ip address add {ipv4} dev {interface}; ip address add {ipv6} dev {interface}; ip link set dev {interface} up"
    )
}

fn add_default_routes(ipv4: &str, ipv6: &str) -> String {
    format!("ip route add default via {ipv4}; ip route add default via {ipv6}")
}
