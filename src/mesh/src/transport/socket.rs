//! Combines one UDP socket per link into a single socket for QUIC.
//!
//! Every datagram to a member is sent on all links, as in the Parallel Redundancy Protocol (IEC
//! 62439-3). QUIC discards the duplicates (RFC 9000 section 12.3) and sees one path. The failure of
//! a link therefore loses no datagram, and needs neither detection nor failover.
//!
//! Datagrams are marked as network control, so that a flood of client traffic cannot delay them.

use super::quic::{BindMode, SocketSource, bind_socket};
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

/// The number of [`DialBackRoute`]s that are kept, far more than a director needs at once.
const MAX_DIAL_BACK_ROUTES: usize = 64;
/// DSCP CS6, the class of network control (RFC 4594 section 3.2).
const TRAFFIC_CLASS: u32 = 0xc0;
/// `TC_PRIO_INTERACTIVE`, the highest transmit priority that needs no privilege.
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

/// An error from [`bind_links`].
#[derive(Debug)]
pub struct LinkBindError {
    /// The address that could not be bound.
    pub address: SocketAddr,
    /// The cause.
    pub source: io::Error,
}

/// Binds a socket to each address.
///
/// The host may lack some of the addresses. Such a socket starts to work once its address is
/// assigned to an interface.
///
/// # Errors
/// Fails if a port is unavailable, or if the host has none of the addresses.
pub fn bind_links(addresses: &[SocketAddr]) -> Result<Vec<UdpSocket>, LinkBindError> {
    bind_links_with(addresses, bind_socket)
}

fn bind_links_with(
    addresses: &[SocketAddr],
    bind: SocketSource,
) -> Result<Vec<UdpSocket>, LinkBindError> {
    let mut missing = 0;
    let mut sockets = Vec::new();
    for &address in addresses {
        let may_be_missing = missing + 1 < addresses.len();
        let result = match bind(address, BindMode::Assigned) {
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable && may_be_missing => {
                missing += 1;
                bind(address, BindMode::Free)
            }
            result => result,
        };
        sockets.push(result.map_err(|source| LinkBindError { address, source })?);
    }

    Ok(sockets)
}

/// The link on which a joining node is dialled back.
#[derive(Debug)]
struct DialBackRoute {
    destination: SocketAddr,
    link: usize,
}

/// The [`PathTable`] of an endpoint, which its socket and its connection manager share.
///
/// Only a change of an address takes the write lock.
#[derive(Debug)]
pub(super) struct SharedPaths {
    table: RwLock<PathTable>,
    /// The routes of the latest dial-backs, newest first.
    dial_backs: Mutex<VecDeque<DialBackRoute>>,
    /// The origin of the times in `table`.
    created: Instant,
}

impl SharedPaths {
    pub fn new(table: PathTable) -> Self {
        Self {
            table: RwLock::new(table),
            dial_backs: Mutex::default(),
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
    pub fn route_dial_back(&self, destination: SocketAddr, link: usize) {
        let mut routes = lock(&self.dial_backs);
        routes.push_front(DialBackRoute { destination, link });
        routes.truncate(MAX_DIAL_BACK_ROUTES);
    }

    fn dial_back_link(&self, destination: SocketAddr) -> Option<usize> {
        lock(&self.dial_backs)
            .iter()
            .find(|route| route.destination == destination)
            .map(|route| route.link)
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
    /// Sends without quinn's wrapper, which would overwrite the traffic class of each packet with
    /// its ECN bits. QUIC then detects that the path has no ECN (RFC 9000 section 13.4.2).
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

    /// Sends a datagram, or drops it after any error. Waiting for space in a full buffer would
    /// delay the other links.
    fn send(&self, destination: SocketAddr, datagram: &[u8]) {
        if let Err(error) = self.sender.send_to(datagram, destination) {
            tracing::trace!(%destination, %error, "datagram not sent");
        }
    }
}

/// The socket that quinn uses. It sends on all links, and receives from any of them.
#[derive(Debug)]
pub(super) struct RedundantSocket {
    /// The sockets, in the order of `node.listen`. There is at least one.
    links: Vec<LinkSocket>,
    paths: Arc<SharedPaths>,
    /// The link to read first. It rotates, so that a flood on one link cannot starve the others.
    next_receiver: AtomicUsize,
}

impl RedundantSocket {
    /// Opens the sockets on the current runtime. `addresses` must not be empty.
    pub fn bind(
        addresses: &[SocketAddr],
        bind: SocketSource,
        paths: Arc<SharedPaths>,
    ) -> Result<Self, BindError> {
        let sockets = bind_links_with(addresses, bind)
            .map_err(|LinkBindError { address, source }| BindError::Socket { address, source })?;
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

        // The destination is not a member. A reply leaves on the link of the request, a dial-back
        // on its selected link, and anything else on the first link.
        let request_link = self
            .links
            .iter()
            .position(|link| Some(link.address) == transmit.src_ip);
        let link = request_link
            .or_else(|| self.paths.dial_back_link(transmit.destination))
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

/// A poller that is always ready, because [`LinkSocket::send`] never blocks.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
