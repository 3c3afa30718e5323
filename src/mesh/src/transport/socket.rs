//! Combines one UDP socket per link into a single socket for QUIC.
//!
//! Every datagram to a member is sent on all links, as in the Parallel Redundancy Protocol (IEC
//! 62439-3). QUIC discards the duplicates (RFC 9000 section 12.3) and sees one path. The failure of
//! a link therefore loses no datagram, and needs neither detection nor failover.
//!
//! All datagrams are marked as network control, so that a flood of client traffic does not delay
//! them.

use super::quic::bind_socket;
use crate::pki::tls::TlsError;
use hamesh_kernel::thread::lock;
use hamesh_state::command::NodeId;
use hamesh_state::paths::{LinkState, PathTable};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use socket2::SockRef;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::task::{Context, Poll};
use std::time::Instant;

/// Far more joining nodes than a director probes at once.
const MAX_PROBE_ROUTES: usize = 64;
/// DSCP CS6, the class of network control (RFC 4594 section 3.2).
const TRAFFIC_CLASS: u32 = 0xc0;
/// `TC_PRIO_INTERACTIVE`, the highest priority in the local transmit queues that needs no
/// privilege.
const SOCKET_PRIORITY: u32 = 6;

/// An error while opening an endpoint.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum BindError {
    #[error(
        "cannot listen on {address}/udp: {source}: \
         check `listen`, and that no other hamesh runs here"
    )]
    Socket {
        address: SocketAddr,
        source: io::Error,
    },
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Binds a socket to each address. A socket whose address is missing starts to work when the
/// address is assigned.
///
/// # Errors
/// Returns the address and the cause if a port is unavailable, or if the host has none of the
/// addresses.
pub fn bind_links(addresses: &[SocketAddr]) -> Result<Vec<UdpSocket>, (SocketAddr, io::Error)> {
    let mut missing = 0;
    let mut sockets = Vec::new();
    for &address in addresses {
        let result = match bind_socket(address, false) {
            Err(error)
                if error.kind() == ErrorKind::AddrNotAvailable && missing + 1 < addresses.len() =>
            {
                missing += 1;
                bind_socket(address, true)
            }
            result => result,
        };
        sockets.push(result.map_err(|error| (address, error))?);
    }

    Ok(sockets)
}

/// The [`PathTable`] of an endpoint, with its clock. Only a change of an address takes the write
/// lock.
#[derive(Debug)]
pub(super) struct SharedPaths {
    table: RwLock<PathTable>,
    /// The destinations of the latest probes, each with its link. The newest is first.
    probes: Mutex<VecDeque<(SocketAddr, usize)>>,
    created: Instant,
}

impl SharedPaths {
    pub fn new(table: PathTable) -> Self {
        Self {
            table: RwLock::new(table),
            probes: Mutex::default(),
            created: Instant::now(),
        }
    }

    pub fn read(&self) -> RwLockReadGuard<'_, PathTable> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn write(&self) -> RwLockWriteGuard<'_, PathTable> {
        self.table.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Selects the link for a connection to `destination`, which is not a member.
    pub fn route_probe(&self, destination: SocketAddr, link: usize) {
        let mut probes = lock(&self.probes);
        probes.push_front((destination, link));
        probes.truncate(MAX_PROBE_ROUTES);
    }

    fn probe_link(&self, destination: SocketAddr) -> Option<usize> {
        lock(&self.probes)
            .iter()
            .find(|(probed, _)| *probed == destination)
            .map(|(_, link)| *link)
    }

    pub fn links(&self) -> BTreeMap<NodeId, Vec<LinkState>> {
        self.read().links(self.created.elapsed())
    }
}

/// Two handles to the socket of one link.
#[derive(Debug)]
struct LinkSocket {
    address: IpAddr,
    receiver: Arc<dyn AsyncUdpSocket>,
    /// quinn overwrites the traffic class of each packet with its ECN bits, so sending bypasses it.
    /// QUIC then detects that the path has no ECN (RFC 9000 section 13.4.2).
    sender: UdpSocket,
}

impl LinkSocket {
    fn new(address: IpAddr, socket: UdpSocket) -> io::Result<Self> {
        let options = SockRef::from(&socket);
        // An IPv6 socket uses this option for IPv4-mapped destinations.
        options.set_tos_v4(TRAFFIC_CLASS)?;
        if address.is_ipv6() {
            options.set_tclass_v6(TRAFFIC_CLASS)?;
        }
        // Must follow IP_TOS, which overwrites the priority.
        options.set_priority(SOCKET_PRIORITY)?;

        let sender = socket.try_clone()?;
        Ok(Self {
            address,
            receiver: TokioRuntime.wrap_udp_socket(socket)?,
            sender,
        })
    }

    /// Drops the datagram after any error. Waiting for a full buffer would delay the other links.
    fn send(&self, destination: SocketAddr, datagram: &[u8]) {
        if let Err(error) = self.sender.send_to(datagram, destination) {
            tracing::trace!(%destination, %error, "datagram not sent");
        }
    }
}

#[derive(Debug)]
pub(super) struct RedundantSocket {
    /// Never empty.
    links: Vec<LinkSocket>,
    paths: Arc<SharedPaths>,
    /// The link to read first. It rotates, so that a flood on one link cannot starve the others.
    next_receiver: AtomicUsize,
}

impl RedundantSocket {
    /// Opens the sockets on the current runtime. `addresses` must not be empty.
    pub fn bind(addresses: &[SocketAddr], paths: Arc<SharedPaths>) -> Result<Self, BindError> {
        let sockets = bind_links(addresses)
            .map_err(|(address, source)| BindError::Socket { address, source })?;
        let links = addresses.iter().zip(sockets).map(|(&address, socket)| {
            LinkSocket::new(address.ip(), socket)
                .map_err(|source| BindError::Socket { address, source })
        });

        Ok(Self {
            links: links.collect::<Result<_, BindError>>()?,
            paths,
            next_receiver: AtomicUsize::new(0),
        })
    }

    fn sockets(&self) -> impl Iterator<Item = &Arc<dyn AsyncUdpSocket>> {
        self.links.iter().map(|link| &link.receiver)
    }
}

impl AsyncUdpSocket for RedundantSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let paths = self.paths.read();
        if let Some(copies) = paths.destinations(transmit.destination) {
            for (link, destination) in copies {
                self.links[link].send(destination, transmit.contents);
            }
            return Ok(());
        }

        // A reply to any other address leaves on the link of the request.
        let request_link = self
            .links
            .iter()
            .position(|link| Some(link.address) == transmit.src_ip);
        let link = request_link
            .or_else(|| self.paths.probe_link(transmit.destination))
            .unwrap_or(0);

        // A joining node may have more links than this one.
        if let Some(link) = self.links.get(link) {
            link.send(transmit.destination, transmit.contents);
        }

        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let first = self.next_receiver.load(Ordering::Relaxed);
        for link in (first..self.links.len()).chain(0..first) {
            let Poll::Ready(count) = self.links[link].receiver.poll_recv(cx, buffers, meta)? else {
                continue;
            };
            self.next_receiver.store(link + 1, Ordering::Relaxed);

            let paths = self.paths.read();
            let now = self.paths.created.elapsed();
            for datagram in meta.iter_mut().take(count) {
                datagram.addr = paths.receive(datagram.addr, now);
            }

            return Poll::Ready(Ok(count));
        }

        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.links[0].receiver.local_addr()
    }

    /// [`LinkSocket::send`] does not use segmentation offload.
    fn max_transmit_segments(&self) -> usize {
        1
    }

    fn max_receive_segments(&self) -> usize {
        self.sockets()
            .map(|socket| socket.max_receive_segments())
            .max()
            .unwrap_or(1)
    }

    fn may_fragment(&self) -> bool {
        self.sockets().any(|socket| socket.may_fragment())
    }
}

/// Sending never blocks.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
