//! The routers of three empty racks, and a client behind their spine.

use super::recipe::Recipe;
use crate::cluster::MESH_PORT;
use crate::host::{Host, Process};
use crate::wait::wait_for;
use anyhow::{Result, ensure};
use std::path::Path;

/// The host part of a rack router's addresses.
pub const ROUTER_ID: u8 = 1;
/// The second byte of the IPv4 subnets between each spine and the racks.
const SPINE_SUBNETS: [u8; 2] = [255, 254];

/// Methods identify a rack by its index, 0 to 2.
#[derive(Debug)]
pub struct Fabric {
    /// The gateway of each rack's subnet.
    pub routers: Vec<Host>,
    /// The router between the racks and the client.
    pub spine: Host,
    /// A host outside the racks.
    pub client: Host,
    daemons: Vec<Process>,
}

impl Fabric {
    /// Creates the hosts with their files below `dir`, and starts FRR on the routers.
    ///
    /// # Errors
    /// A host, link or daemon cannot be created.
    pub fn new(dir: &Path, recipe: &Recipe) -> Result<Self> {
        let spine = Host::new("spine", dir)?;
        let client = Host::new("client", dir)?;
        spine.connect("client", &client, "eth0")?;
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

        let mut routers = Vec::new();
        let mut daemons = Vec::new();
        for number in 1..=3 {
            let router = Host::new(&format!("rack{number}"), dir)?;
            recipe.apply_sysctls(&router, "60-router.conf")?;
            connect_uplink(&spine, SPINE_SUBNETS[0], &router, number)?;

            // Without its own MAC address, a bridge changes it when a port is removed.
            router.bash(&format!(
                "ip link add lan address 02:00:00:00:{number:02}:01 type bridge mcast_snooping 0"
            ))?;
            router.bash(&add_rack_addresses("lan", number.into(), ROUTER_ID))?;
            daemons.extend(recipe.start_rack_router(&router, number)?);
            routers.push(router);
        }

        daemons.extend(recipe.start_spine(&spine, SPINE_SUBNETS[0])?);
        Ok(Self {
            routers,
            spine,
            client,
            daemons,
        })
    }

    /// Adds a spine that shares the traffic between the racks, and has no link to the client.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn add_second_spine(&mut self, dir: &Path, recipe: &Recipe) -> Result<Host> {
        let spine = Host::new("spine2", dir)?;
        let subnet = SPINE_SUBNETS[1];
        for (router, number) in self.routers.iter().zip(1..) {
            connect_uplink(&spine, subnet, router, number)?;
        }

        self.daemons.extend(recipe.start_spine(&spine, subnet)?);
        spine.bash(
            "vtysh -c configure -c 'router bgp' -c 'address-family ipv4' \
             -c 'no network 198.51.100.0/24' -c exit -c 'address-family ipv6' \
             -c 'no network 2001:db8:c::/64'",
        )?;

        for (router, number) in self.routers.iter().zip(1..) {
            for (family, peer) in [
                ("ipv4", format!("10.{subnet}.{number}.1")),
                ("ipv6", format!("2001:db8:{subnet:x}:{number}::1")),
            ] {
                router.bash(&format!(
                    "vtysh -c configure -c 'router bgp' -c 'neighbor {peer} peer-group SPINE' \
                     -c 'address-family {family}' -c 'neighbor {peer} activate'"
                ))?;
            }
        }
        Ok(spine)
    }

    /// Connects `interface` of `host` to a rack. `id` and `gateway` are host parts of addresses.
    ///
    /// # Errors
    /// The link, an address or a route cannot be created.
    pub fn attach(
        &self,
        rack: usize,
        host: &Host,
        interface: &str,
        id: u8,
        gateway: u8,
    ) -> Result<()> {
        let router = &self.routers[rack];
        router.connect(host.name(), host, interface)?;
        router.bash(&format!("ip link set dev {} master lan up", host.name()))?;

        let number = rack + 1;
        host.bash(&add_rack_addresses(interface, number, id))?;
        host.bash(&add_default_routes(
            &format!("10.0.{number}.{gateway}"),
            &format!("2001:db8:{number}::{gateway}"),
        ))?;
        Ok(())
    }

    /// Waits until a rack's router has BFD sessions in both families with these numbers of
    /// `directors` and `spines`, a route to the client, and routes through each spine to the rest.
    ///
    /// # Errors
    /// That does not happen within [`crate::wait::TIMEOUT`].
    pub fn wait_converged(&self, rack: usize, directors: usize, spines: usize) -> Result<()> {
        let mut next_hop_counts = vec![
            (4, "198.51.100.0/24".to_owned(), 1),
            (6, "2001:db8:c::/64".to_owned(), 1),
            (4, "default".to_owned(), spines),
            (6, "default".to_owned(), spines),
        ];
        for number in (1..=3).filter(|number| *number != rack + 1) {
            next_hop_counts.push((4, format!("10.0.{number}.0/24"), spines));
            next_hop_counts.push((6, format!("2001:db8:{number}::/64"), spines));
        }

        let router = &self.routers[rack];
        wait_for(
            &format!("the sessions and routes of {}", router.name()),
            || {
                for (family, subnet, count) in &next_hop_counts {
                    let route = router.bash(&format!("ip -{family} route show {subnet}"))?;
                    ensure!(
                        route.matches(" via ").count() == *count,
                        "{subnet}: {route}"
                    );
                }

                let sessions = router.bash("vtysh -d bfdd -c 'show bfd peers brief'")?;
                let up = sessions.split_whitespace().filter(|word| *word == "up");
                ensure!(up.count() == 2 * (directors + spines), "{sessions}");
                Ok(())
            },
        )
    }

    /// The routes of the spine and the rack routers in bgpd, zebra and the kernel, for the report
    /// of a failed test.
    #[must_use]
    pub fn describe_routes(&self) -> String {
        const COMMANDS: &str = "vtysh -c 'show bgp summary' -c 'show bgp ipv4' -c 'show bgp ipv6' \
                                -c 'show ip route' -c 'show ipv6 route'; \
                                ip -4 route; ip -6 route; ip nexthop";

        let mut text = String::new();
        for router in self.routers.iter().chain([&self.spine]) {
            let routes = router
                .bash(COMMANDS)
                .unwrap_or_else(|error| format!("{error:#}"));
            text += &format!("The routes of {}:\n{routes}\n", router.name());
        }
        text
    }

    /// Silently drops all packets between a rack and the spine, until [`Self::heal`].
    ///
    /// # Errors
    /// nft fails.
    pub fn cut_uplink(&self, rack: usize) -> Result<()> {
        self.drop_on_uplink(rack, "")
    }

    /// Drops only the mesh and lease traffic between a rack and the spine, until [`Self::heal`].
    ///
    /// # Errors
    /// nft fails.
    pub fn cut_mesh(&self, rack: usize) -> Result<()> {
        self.drop_on_uplink(rack, &format!("udp dport {MESH_PORT}-{}", MESH_PORT + 1))
    }

    fn drop_on_uplink(&self, rack: usize, condition: &str) -> Result<()> {
        let link = self.routers[rack].name();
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
}

/// Connects the router of rack `number` to `spine`. Each interface is named after its far end.
fn connect_uplink(spine: &Host, subnet: u8, router: &Host, number: u8) -> Result<()> {
    spine.connect(router.name(), router, spine.name())?;
    for (host, interface, id) in [(spine, router.name(), 1), (router, spine.name(), 2)] {
        let ipv4 = format!("10.{subnet}.{number}.{id}/30");
        let ipv6 = format!("2001:db8:{subnet:x}:{number}::{id}/64");
        host.bash(&add_addresses(interface, &ipv4, &ipv6))?;
    }
    Ok(())
}

fn add_rack_addresses(interface: &str, number: usize, id: u8) -> String {
    add_addresses(
        interface,
        &format!("10.0.{number}.{id}/24"),
        &format!("2001:db8:{number}::{id}/64"),
    )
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
