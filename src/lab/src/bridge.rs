//! Many hosts on a kernel bridge, which costs less than a [`Switch`](crate::switch::Switch).

use crate::host::Host;
use crate::{LAN_NIC, PREFIX};
use anyhow::Result;
use std::net::Ipv4Addr;
use std::path::Path;

/// The LAN of [`crate::VIP`].
#[derive(Debug)]
pub struct Bridge {
    /// The host that has the bridge. Each port is named after its far end.
    pub client: Host,
    /// lb1 and the following hosts, with their addresses.
    pub hosts: Vec<(Host, Ipv4Addr)>,
}

impl Bridge {
    /// Creates `count` hosts, fewer than 100, with their files below `dir`.
    ///
    /// # Errors
    /// A host or a link cannot be created.
    pub fn new(dir: &Path, count: u8) -> Result<Self> {
        let client = Host::new("client", dir)?;
        client.bash("ip link add lan address 02:00:00:00:00:01 type bridge mcast_snooping 0")?;
        client.add_address("lan", Ipv4Addr::new(10, 77, 0, 250), PREFIX)?;

        let mut hosts = Vec::new();
        for number in 1..=count {
            let host = Host::new(&format!("lb{number}"), dir)?;
            let address = Ipv4Addr::new(10, 77, 0, number);
            client.connect(host.name(), &host, LAN_NIC)?;
            host.add_address(LAN_NIC, address, PREFIX)?;
            hosts.push((host, address));
        }

        let bridge = Self { client, hosts };
        for index in 0..bridge.hosts.len() {
            bridge.set_plugged(index, true)?;
        }
        Ok(bridge)
    }

    /// Connects or disconnects the host with this `index`. Its interface keeps its carrier.
    ///
    /// # Errors
    /// The bridge cannot be changed.
    pub fn set_plugged(&self, index: usize, plugged: bool) -> Result<()> {
        let port = self.hosts[index].0.name();
        let master = if plugged { "master lan" } else { "nomaster" };
        self.client
            .bash(&format!("ip link set dev {port} {master} up"))
            .map(drop)
    }
}
