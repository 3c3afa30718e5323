//! A real server for direct routing: a host on the LAN with an HTTP server that replies with the
//! host's name.

use crate::host::Host;
use crate::switch::Port;
use crate::topology::Topology;
use crate::{LAN_NIC, PREFIX, VIP};
use anyhow::{Context, Result, ensure};
use axum::Router;
use axum::routing::get;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};

pub(super) const HTTP_PORT: u16 = 80;

/// The last byte of a server's IP and MAC addresses is this plus the server's number.
const HOST_NUMBER_OFFSET: u8 = 20;

pub(super) struct WebServer {
    host: Host,
    pub(super) address: SocketAddr,
    pub(super) lan: Port,
    /// Dropping it closes the listener and all connections.
    runtime: Option<Runtime>,
}

impl WebServer {
    /// Creates the host `webNUMBER` and starts its HTTP server.
    pub(super) fn new(topology: &Topology, number: u8) -> Result<Self> {
        let host = Host::new(&format!("web{number}"), &topology.dir)?;
        let host_number = HOST_NUMBER_OFFSET + number;
        let ip = Ipv4Addr::new(10, 77, 0, host_number);
        let lan = topology
            .lan
            .attach(&host, LAN_NIC, [2, 0, 10, 77, 0, host_number])?;
        host.add_address(LAN_NIC, ip, PREFIX)?;
        // The server must accept packets for the VIP without announcing it in ARP.
        host.netns().run(|| {
            fs::write("/proc/sys/net/ipv4/conf/all/arp_ignore", "1").context("arp_ignore")?;
            fs::write("/proc/sys/net/ipv4/conf/all/arp_announce", "2").context("arp_announce")
        })?;
        host.add_address("lo", VIP, 32)?;
        let mut server = Self {
            host,
            address: (ip, HTTP_PORT).into(),
            lan,
            runtime: None,
        };
        server.start()?;
        Ok(server)
    }

    pub(super) fn name(&self) -> &str {
        self.host.name()
    }

    pub(super) fn start(&mut self) -> Result<()> {
        ensure!(self.runtime.is_none(), "{} is already running", self.name());
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(self.name())
            .enable_all()
            .build()?;
        let bind = TcpListener::bind((Ipv4Addr::UNSPECIFIED, HTTP_PORT));
        let listener = self
            .host
            .netns()
            .run(|| runtime.block_on(bind).context("binding the HTTP port"))?;
        let router = Router::new().route("/", get(self.name().to_owned()));
        runtime.spawn(axum::serve(listener, router).into_future());
        self.runtime = Some(runtime);
        Ok(())
    }

    pub(super) fn stop(&mut self) -> Result<()> {
        self.runtime
            .take()
            .map(drop)
            .with_context(|| format!("{} is not running", self.name()))
    }
}
