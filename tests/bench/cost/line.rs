//! A client, a director and a server in a line.

use crate::routers::{self, host_addresses};
use anyhow::Result;
use hamesh_lab::host::Host;
use std::net::Ipv4Addr;
use std::path::Path;

/// The addresses of the director and of the server on the link between them.
pub const BACKEND: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 5, 0, 1), Ipv4Addr::new(10, 5, 0, 2)];

pub struct Line {
    pub client: Host,
    pub director: Host,
    pub server: Host,
}

impl Line {
    pub fn new(dir: &Path) -> Result<Self> {
        let client = Host::new("client", dir)?;
        let director = Host::new("lb1", dir)?;
        let server = Host::new("server", dir)?;

        routers::connect(&director, &client)?;
        director.connect("backend", &server, "eth0")?;
        director.add_address("backend", BACKEND[0], 24)?;
        server.add_address("eth0", BACKEND[1], 24)?;

        director.bash("sysctl -qw net.ipv4.ip_forward=1")?;
        let gateway = host_addresses(0)[0];
        client.bash(&format!("ip route add default via {gateway}"))?;

        Ok(Self {
            client,
            director,
            server,
        })
    }
}
