//! Real servers for health checks. One listener accepts for all their addresses, and counts the
//! connections.

use anyhow::Result;
use hamesh_lab::host::Host;
use socket2::{Domain, Socket, Type};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::oneshot;

/// Contains the addresses of all real servers.
pub const NETWORK: &str = "10.32.0.0/11";
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 1);
const PORT: u16 = 80;
/// The port of the servers that can fail. Each has a listener of its own.
const SWITCHABLE_PORT: u16 = 81;
const BACKLOG: i32 = 8192;

/// The address of a server that is always up.
pub fn address(number: u32) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + number), PORT)
}

/// The address of a server that is up while the result of [`Servers::start_switchable`] exists.
pub fn switchable_address(number: u32) -> SocketAddrV4 {
    SocketAddrV4::new(*address(number).ip(), SWITCHABLE_PORT)
}

/// A host that has the addresses of all real servers.
pub struct Servers {
    host: Host,
    listener: Listener,
}

impl Servers {
    /// Connects `interface` of each director directly to a new host. Director N, from 0, has the
    /// address 10.5.N.1.
    pub fn connect<'a>(
        dir: &Path,
        directors: impl IntoIterator<Item = &'a Host>,
        interface: &str,
    ) -> Result<Self> {
        let host = Host::new("servers", dir)?;
        for (number, director) in (0..).zip(directors) {
            let gateway = Ipv4Addr::new(10, 5, number, 2);
            director.connect(interface, &host, director.name())?;
            director.add_address(interface, Ipv4Addr::new(10, 5, number, 1), 24)?;
            host.add_address(director.name(), gateway, 24)?;
            director.bash(&format!(
                "ip route add {NETWORK} via {gateway}; \
                 sysctl -qw net.ipv4.ip_local_port_range='10000 65000' net.ipv4.tcp_tw_reuse=1"
            ))?;
        }
        Self::on_host(host)
    }

    /// Makes the addresses local to an existing host.
    pub fn on_host(host: Host) -> Result<Self> {
        host.bash(&format!(
            "ip route add local {NETWORK} dev lo; sysctl -qw net.core.somaxconn={BACKLOG}"
        ))?;
        let listener = Listener::bind(&host, SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, PORT))?;
        Ok(Self { host, listener })
    }

    /// The number of connections so far, without those to switchable servers.
    pub fn checks(&self) -> u64 {
        self.listener.connections.load(Ordering::Relaxed)
    }

    pub fn start_switchable(&self, number: u32) -> Result<Listener> {
        Listener::bind(&self.host, switchable_address(number))
    }
}

/// A thread that answers each HTTP request with status 200. Dropping it closes the port.
pub struct Listener {
    connections: Arc<AtomicU64>,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Listener {
    fn bind(host: &Host, address: SocketAddrV4) -> Result<Self> {
        let socket = host
            .netns()
            .run(|| Ok(Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?))?;
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()?;
        let listener = runtime.block_on(async { TcpListener::from_std(socket.into()) })?;
        let connections = Arc::new(AtomicU64::new(0));
        runtime.spawn(serve(listener, connections.clone()));
        let (stop, stopped) = oneshot::channel();
        let thread = thread::spawn(move || runtime.block_on(stopped).unwrap_or_default());
        Ok(Self {
            connections,
            running: Some((stop, thread)),
        })
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            thread.join().ok();
        }
    }
}

async fn serve(listener: TcpListener, connections: Arc<AtomicU64>) {
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            continue;
        };
        connections.fetch_add(1, Ordering::Relaxed);
        tokio::spawn(async move {
            let mut request = [0; 512];
            if stream.read(&mut request).await.is_ok_and(|read| read > 0) {
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
                    .await
                    .ok();
            }
        });
    }
}
