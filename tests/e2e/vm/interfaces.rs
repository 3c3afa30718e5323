//! VIPs on stacked interfaces that are created after hamesh has started.

use super::daemon::{Daemon, group_toml, lease_toml};
use super::network::{Network, ip, mac_address};
use anyhow::{Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::wait::wait_for;
use nix::sys::signal::Signal;
use std::path::Path;

/// A subnet between the director and the router, on top of the LAN.
struct Link {
    name: &'static str,
    /// Arguments of `ip link add`.
    director_type: &'static str,
    router_type: &'static str,
    subnet: u8,
}

const LINKS: [Link; 3] = [
    Link {
        name: "vlan",
        director_type: "type vlan id 7",
        router_type: "type vlan id 7",
        subnet: 7,
    },
    // In a VRF, incoming packets traverse the rules twice, and outgoing packets pass the VRF device
    // first.
    Link {
        name: "bluevlan",
        director_type: "master blue type vlan id 8",
        router_type: "type vlan id 8",
        subnet: 8,
    },
    // An ipvlan shares the MAC address of its parent.
    Link {
        name: "ipvlan",
        director_type: "type ipvlan mode l2",
        router_type: "type macvlan mode bridge",
        subnet: 9,
    },
];

impl Link {
    fn addresses(&self, host_part: u8) -> [String; 2] {
        [
            format!("10.{}.0.{host_part}", self.subnet),
            format!("fd0{}::{host_part}", self.subnet),
        ]
    }

    fn vips(&self) -> [String; 2] {
        self.addresses(100)
    }

    fn create(&self, host: &Host, parent: &str, link_type: &str, host_part: u8) -> Result<()> {
        let (name, [v4, v6]) = (self.name, self.addresses(host_part));
        let commands = format!(
            "link add link {parent} name {name} {link_type}; link set {name} up; \
             addr add {v4}/24 dev {name}; addr add {v6}/64 dev {name} nodad"
        );
        ip(host, &commands).map(drop)
    }
}

fn cluster_toml() -> String {
    let mut text = lease_toml();
    for link in &LINKS {
        for (family, vip) in link.vips().iter().enumerate() {
            text += &group_toml(
                &format!("{}{family}", link.name),
                link.name,
                51 + family,
                vip,
                "100",
            );
        }
    }
    text + &group_toml("mac", "bluevlan", 53, "10.8.0.101", "100") + "virtual_mac = true\n"
}

/// Checks how many VIPs answer a ping from the router, both without and with a cached MAC address.
fn check_reachable_vips(network: &Network, expected: usize) -> Result<()> {
    for cached_mac in [false, true] {
        let (mut neighbours, mut pings) = (String::new(), String::new());
        for link in &LINKS {
            let mac = mac_address(&network.director, link.name)?;
            for vip in link.vips() {
                neighbours += &format!(
                    "neigh replace {vip} lladdr {mac} dev {} nud permanent; ",
                    link.name
                );
                if !cached_mac {
                    neighbours += &format!("neigh del {vip} dev {}; ", link.name);
                }
                pings += &format!("busybox ping -c 1 -W 1 {vip} >/dev/null 2>&1 && echo {vip} & ");
            }
        }
        ip(&network.router, &neighbours)?;
        let output = network.router.bash(&(pings + "wait"))?;
        let reachable: Vec<&str> = output.lines().collect();
        ensure!(
            reachable.len() == expected,
            "expected {expected} VIPs, reached {reachable:?} (cached MAC: {cached_mac})"
        );
    }
    Ok(())
}

pub fn vips_on_vlan_vrf_and_ipvlan_are_fenced(dir: &Path) -> Result<()> {
    let network = Network::for_nat(dir)?;
    let mut daemon = Daemon::bootstrap(&network.director, "", &cluster_toml())?;
    daemon.wait_status("a quorum", |status| status.cluster.quorum)?;
    ip(
        &network.director,
        "link add blue type vrf table 10; link set blue up",
    )?;
    for link in &LINKS {
        link.create(&network.director, "eth0", link.director_type, 1)?;
        link.create(&network.router, "lan", link.router_type, 254)?;
    }
    let all_reachable = || check_reachable_vips(&network, 2 * LINKS.len());
    wait_for("the VIPs", all_reachable)?;
    wait_for("the virtual MAC's device to join the VRF", || {
        let members = ip(&network.director, "link show master blue")?;
        ensure!(
            members.contains("@bluevlan:"),
            "the VRF contains\n{members}"
        );
        Ok(())
    })?;

    daemon.freeze_past_lease()?;
    check_reachable_vips(&network, 0)?;
    daemon.signal(Signal::SIGCONT)?;
    wait_for("the VIPs after the freeze", all_reachable)
}
