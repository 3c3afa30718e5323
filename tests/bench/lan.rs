//! Hosts on one kernel bridge. Unlike the lab's standard network, it has no probes and no
//! user-space switch, which would compete with the programs for CPU time.

use crate::HAMESH;
use anyhow::Result;
use hamesh_lab::cluster::{Cluster, edit};
use hamesh_lab::host::Host;
use hamesh_lab::{LAN_NIC, PREFIX};
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

/// The subnet of the lab's standard VIP.
const NETWORK: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 0);

/// One LAN that carries both VRRP and the mesh.
pub struct Lan {
    /// The hosts with their addresses.
    hosts: Vec<(Host, Ipv4Addr)>,
    bridge: Host,
}

impl Lan {
    /// Creates fewer than 100 hosts, with their files below `dir`.
    pub fn new(dir: &Path, names: &[impl AsRef<str>]) -> Result<Self> {
        let bridge = Host::new("bridge", dir)?;
        bridge.bash("ip link add lan up type bridge mcast_snooping 0")?;
        let mut lan = Self {
            hosts: Vec::new(),
            bridge,
        };

        for (number, name) in (1..).zip(names) {
            let host = lan.add_host(name.as_ref(), dir)?;
            let address = Ipv4Addr::from_bits(NETWORK.to_bits() + number);
            host.add_address(LAN_NIC, address, PREFIX)?;
            lan.hosts.push((host, address));
        }
        Ok(lan)
    }

    /// Connects a host that has no address and is no node.
    pub fn add_host(&self, name: &str, dir: &Path) -> Result<Host> {
        let host = Host::new(name, dir)?;
        self.bridge.connect(name, &host, LAN_NIC)?;
        self.bridge
            .bash(&format!("ip link set dev {name} master lan up"))?;
        Ok(host)
    }

    /// Creates the hosts lb1 to lb`count`.
    pub fn with_directors(dir: &Path, count: usize) -> Result<Self> {
        Self::new(
            dir,
            &(1..=count)
                .map(|number| format!("lb{number}"))
                .collect::<Vec<_>>(),
        )
    }

    pub fn host(&self, index: usize) -> &Host {
        &self.hosts[index].0
    }

    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().map(|(host, _)| host)
    }

    /// Configures every host as a node, without starting any.
    pub fn configure_cluster(&self, cluster_toml: &str) -> Result<Cluster> {
        Cluster::configure_hosts(&self.hosts, Path::new(HAMESH), cluster_toml)
    }
}

/// Stops the running nodes, and starts them with another `cluster.toml`.
///
/// Use this to give a large configuration to a cluster that was formed with a small one. Forming
/// requests the complete status many times, which is slow and would add to the memory that is
/// measured.
pub fn restart_with(cluster: &mut Cluster, cluster_toml: &str) -> Result<()> {
    let nodes = (0..cluster.size())
        .filter(|node| cluster.process(*node).is_ok())
        .collect::<Vec<_>>();
    nodes
        .iter()
        .rev()
        .try_for_each(|node| cluster.stop(*node))?;
    for node in nodes {
        fs::write(cluster.cluster_file(node), cluster_toml)?;
        cluster.start(node, &[])?;
    }
    Ok(())
}

/// Returns `cluster_toml` with the lease profile `default` replaced by `profile`.
pub fn with_profile(cluster_toml: &str, profile: &str) -> String {
    edit(
        cluster_toml,
        "profile = \"default\"",
        &format!("profile = \"{profile}\""),
    )
}

/// The UDP datagrams that `host` has sent, including those that await an ARP reply.
pub fn count_sent_datagrams(host: &Host) -> Result<u64> {
    let out_datagrams = host.bash("awk '/^Udp: [0-9]/ { print $5 }' /proc/net/snmp")?;
    Ok(out_datagrams.trim().parse()?)
}
