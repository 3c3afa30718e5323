//! Finds the members that have changed their addresses, and passes them to [`Relocations`].
//!
//! While a node lacks a connection to a member, it does two things:
//!
//! - It broadcasts a [`Hint`] on the LAN of its first link, and receives those of the others. A hint
//!   is not authenticated, so it only causes a dial. The key at that address identifies the member.
//! - It sends its address to each member that it reaches, but that does not connect back. This also
//!   works across routers, and corrects a wrong address that a relayed dial has left there.

use super::relocation::Relocations;
use crate::cluster::handle::ClusterHandle;
use hamesh_mesh::transport::{Mesh, PeerConnectivity};
use hamesh_state::address::{LinkAddress, MeshAddress};
use hamesh_state::command::{ClusterId, NodeId};
use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;
use socket2::{Domain, Socket, Type};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep, sleep_until};

/// The time between two hints of one node.
const HINT_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum time between two dials that hints cause for one member.
const DIAL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two messages with this node's address. A node with a quorum has registered its
/// address before the first.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The first bytes of a hint. The last one is the version of its format.
const HINT_PREFIX: &[u8] = b"hamesh\x00\x01";
/// Longer than a hint, so that a longer datagram is not truncated to a valid one.
const RECEIVE_BUFFER_SIZE: usize = 64;
/// The link-local all-nodes address (RFC 4291 section 2.7.1).
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// The claim that `node` listens on `port` at the source address of the datagram.
///
/// On the wire, the fields follow [`HINT_PREFIX`] in network byte order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hint {
    cluster: ClusterId,
    node: NodeId,
    port: u16,
}

impl Hint {
    fn encode(self) -> Vec<u8> {
        let mut bytes = HINT_PREFIX.to_vec();
        bytes.extend(self.cluster.0.to_be_bytes());
        bytes.extend(self.node.0.to_be_bytes());
        bytes.extend(self.port.to_be_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (cluster, rest) = bytes.strip_prefix(HINT_PREFIX)?.split_first_chunk()?;
        let (node, port) = rest.split_first_chunk()?;
        Some(Self {
            cluster: ClusterId(u128::from_be_bytes(*cluster)),
            node: NodeId(u64::from_be_bytes(*node)),
            port: u16::from_be_bytes(port.try_into().ok()?),
        })
    }
}

/// Decides which hints cause a dial.
struct HintFilter {
    cluster: ClusterId,
    /// Contains only members, which bounds its size.
    last_dial: BTreeMap<NodeId, Instant>,
}

impl HintFilter {
    /// Whether to dial the sender of `hint`. If so, the dial counts against [`DIAL_INTERVAL`].
    fn admit(&mut self, hint: Hint, missing: &BTreeSet<NodeId>, now: Instant) -> bool {
        if hint.cluster != self.cluster || !missing.contains(&hint.node) {
            return false;
        }

        let last = self.last_dial.get(&hint.node);
        if last.is_some_and(|&last| now < last + DIAL_INTERVAL) {
            return false;
        }

        self.last_dial.insert(hint.node, now);
        true
    }
}

/// Sends and receives hints on the LAN of one address. It needs no privilege.
struct HintSocket {
    sender: UdpSocket,
    /// Bound to `broadcast`, so it receives nothing from beyond a router.
    receiver: UdpSocket,
    broadcast: SocketAddr,
}

impl HintSocket {
    fn open(listen: SocketAddr) -> io::Result<Self> {
        let broadcast = broadcast_address(listen)?;
        let mut source = listen;
        source.set_port(0);

        Ok(Self {
            sender: bind_shared(source)?,
            receiver: bind_shared(broadcast)?,
            broadcast,
        })
    }

    async fn send(&self, hint: Hint, port: u16) {
        let mut destination = self.broadcast;
        destination.set_port(port);

        if let Err(error) = self.sender.send_to(&hint.encode(), destination).await {
            tracing::trace!(%error, "hint not sent");
        }
    }

    /// Returns the next hint, and the address that it names.
    async fn receive(&self) -> io::Result<(Hint, SocketAddr)> {
        let mut buffer = [0; RECEIVE_BUFFER_SIZE];
        loop {
            let (len, mut source) = self.receiver.recv_from(&mut buffer).await?;
            if let Some(hint) = Hint::decode(&buffer[..len]) {
                source.set_port(hint.port);
                return Ok((hint, source));
            }
        }
    }
}

/// Binds a socket whose address other nodes on this host can bind too.
fn bind_shared(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_broadcast(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

/// Returns the address of all hosts on the LAN of `listen`, with the same port.
fn broadcast_address(listen: SocketAddr) -> io::Result<SocketAddr> {
    let SocketAddr::V6(listen) = listen else {
        // Linux sends this on the interface that has the source address.
        return Ok((Ipv4Addr::BROADCAST, listen.port()).into());
    };

    for entry in getifaddrs()? {
        let address = entry.address.as_ref().and_then(|any| any.as_sockaddr_in6());
        if address.is_some_and(|address| address.ip() == *listen.ip()) {
            let index = if_nametoindex(entry.interface_name.as_str())?;
            return Ok(SocketAddrV6::new(ALL_NODES, listen.port(), 0, index).into());
        }
    }

    Err(io::ErrorKind::AddrNotAvailable.into())
}

/// The task that searches for the members to which this node is not connected.
pub struct Discovery {
    pub cluster: ClusterHandle,
    pub cluster_id: ClusterId,
    pub relocations: Relocations,
    /// The address on which this process listens.
    pub address: MeshAddress,
}

impl Discovery {
    /// Runs until the mesh is dropped. While all members are connected, it has no socket or timer.
    pub async fn run(self) {
        let mut connectivity = self.cluster.mesh.connectivity();
        let mut filter = HintFilter {
            cluster: self.cluster_id,
            last_dial: BTreeMap::new(),
        };
        let is_complete = |peers: &BTreeMap<NodeId, PeerConnectivity>| {
            peers.values().all(PeerConnectivity::is_up)
        };

        while connectivity
            .wait_for(|peers| !is_complete(peers))
            .await
            .is_ok()
        {
            tokio::select! {
                () = self.search_lan(&mut filter) => {}
                () = self.send_address() => {}
                _ = connectivity.wait_for(is_complete) => {}
            }
        }
    }

    /// Exchanges hints until it is cancelled.
    async fn search_lan(&self, filter: &mut HintFilter) {
        loop {
            if let Err(error) = self.exchange_hints(filter).await {
                tracing::debug!(%error, "cannot search the LAN for members; retrying");
            }
            sleep(HINT_INTERVAL).await;
        }
    }

    async fn exchange_hints(&self, filter: &mut HintFilter) -> io::Result<()> {
        let listen = self.address.first().listen;
        let socket = HintSocket::open(listen)?;
        let own = Hint {
            cluster: self.cluster_id,
            node: self.cluster.node,
            port: listen.port(),
        };

        let mesh = &self.cluster.mesh;
        let mut next_hint = Instant::now();
        loop {
            tokio::select! {
                () = sleep_until(next_hint) => {
                    next_hint = Instant::now() + HINT_INTERVAL;
                    for port in missing_ports(mesh) {
                        socket.send(own, port).await;
                    }
                }
                received = socket.receive() => {
                    let (hint, address) = received?;
                    let is_admitted = filter.admit(hint, &missing_members(mesh), Instant::now());
                    if is_admitted {
                        self.spawn_dial(hint.node, address);
                    }
                }
            }
        }
    }

    /// Relocates `node` to `address` if it answers there, and not at its present address.
    fn spawn_dial(&self, node: NodeId, address: SocketAddr) {
        let cluster = self.cluster.clone();
        let relocations = self.relocations.clone();

        tokio::spawn(async move {
            if !cluster.mesh.has_moved_to(node, address).await {
                return;
            }

            let name = cluster.mesh.node_name(node);
            tracing::info!(node = name, %address, "found a member at a new address");

            let state = cluster.state();
            let registered = state.members.get(&node).map(|member| &member.address);
            relocations.insert(node, replace_first_link(registered, address));
        });
    }

    /// Sends this node's address to the members that do not connect back, until it is cancelled.
    async fn send_address(&self) {
        let mesh = &self.cluster.mesh;
        loop {
            sleep(ADDRESS_INTERVAL).await;

            let peers = mesh.connectivity().borrow().clone();
            for (node, peer) in peers {
                if peer.outgoing.is_some() && peer.incoming.is_none() {
                    Relocations::send_address(mesh, node, &self.address).await;
                }
            }
        }
    }
}

fn missing_members(mesh: &Mesh) -> BTreeSet<NodeId> {
    let connectivity = mesh.connectivity();
    let peers = connectivity.borrow();
    peers
        .iter()
        .filter(|(_, peer)| !peer.is_up())
        .map(|(node, _)| *node)
        .collect()
}

/// Returns the ports on which the missing members receive hints.
fn missing_ports(mesh: &Mesh) -> BTreeSet<u16> {
    let links = mesh.links();
    missing_members(mesh)
        .iter()
        .filter_map(|node| links.get(node)?.first())
        .map(|link| link.address.port())
        .collect()
}

/// Returns the addresses of a member whose first link is now at `address`.
fn replace_first_link(registered: Option<&MeshAddress>, address: SocketAddr) -> MeshAddress {
    let mut links = vec![LinkAddress::direct(address)];
    if let Some(registered) = registered {
        links.extend_from_slice(&registered.links()[1..]);
    }

    links.try_into().unwrap_or_else(|_| address.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::veth::{ip, with_veth_pair};

    const HINT: Hint = Hint {
        cluster: ClusterId(7),
        node: NodeId(2),
        port: 7112,
    };

    #[test]
    fn only_a_complete_hint_is_decoded() {
        let bytes = HINT.encode();
        assert_eq!(Hint::decode(&bytes), Some(HINT));

        for len in 0..bytes.len() {
            assert_eq!(Hint::decode(&bytes[..len]), None);
        }
        assert_eq!(Hint::decode(&[bytes.as_slice(), &[0]].concat()), None);
        assert_eq!(Hint::decode(&vec![0; bytes.len()]), None);
    }

    #[test]
    fn hints_cause_one_dial_per_interval_and_missing_member() {
        let mut filter = HintFilter {
            cluster: HINT.cluster,
            last_dial: BTreeMap::new(),
        };
        let missing = [NodeId(2), NodeId(3)].into();
        let from = |node| Hint {
            node: NodeId(node),
            ..HINT
        };
        let foreign = Hint {
            cluster: ClusterId(8),
            ..HINT
        };
        let now = Instant::now();

        assert!(!filter.admit(foreign, &missing, now));
        assert!(!filter.admit(from(4), &missing, now));
        assert!(filter.admit(from(2), &missing, now));
        assert!(filter.admit(from(3), &missing, now));
        assert!(!filter.admit(from(2), &missing, now + DIAL_INTERVAL / 2));
        assert!(filter.admit(from(2), &missing, now + DIAL_INTERVAL));
    }

    #[test]
    fn hint_leaves_the_other_links_unchanged() {
        let link = |network, host| LinkAddress::direct(([10, network, 0, host], 7112).into());
        let registered = MeshAddress::try_from(vec![link(0, 11), link(1, 11)]).unwrap();

        let moved = replace_first_link(Some(&registered), link(0, 31).listen);
        assert_eq!(moved.links(), [link(0, 31), link(1, 11)]);
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn hint_reaches_the_lan_without_a_default_route() {
        with_veth_pair(async |veth| {
            ip("addr add fd00::1/64 dev eth0 nodad");
            veth.on_peer(|| ip("addr add fd00::2/64 dev eth0 nodad"));
            // The kernel adds the multicast route only after it has processed the carrier.
            let route = "-6 route replace multicast ff00::/8 dev eth0 table local metric 1";
            ip(route);
            veth.on_peer(|| ip(route));

            for (local, peer) in [
                ("10.9.0.1:7112", "10.9.0.2:7200"),
                ("[fd00::1]:7112", "[fd00::2]:7200"),
            ] {
                let local: SocketAddr = local.parse().unwrap();
                let sender = HintSocket::open(local).unwrap();
                let receiver = veth.on_peer(|| HintSocket::open(peer.parse().unwrap()).unwrap());

                sender.send(HINT, 7200).await;
                assert_eq!(receiver.receive().await.unwrap(), (HINT, local));
            }
        });
    }
}
