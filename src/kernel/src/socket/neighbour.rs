//! A packet socket for ARP (IPv4) or NDP (IPv6) on one interface.
//!
//! [`NeighbourSocket`] announces VIPs and probes other hosts, with the frames that [`arp`] and
//! [`ndp`] build. It also sends and receives the frames of [`beacon`].

use super::sys;
use crate::bpf::{ACCEPT, DROP, JUMP_IF_EQUAL, JUMP_IF_SET, LOAD_U8, RETURN};
use hamesh_model::address::Mac;
use hamesh_state::address::Family;
use hamesh_vrrp::lan::beacon;
use hamesh_vrrp::neighbour::{NeighbourMessage, Tag};
use hamesh_vrrp::{arp, ndp};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::LinkAddr;
use socket2::{Domain, SockFilter, Socket, Type};
use std::io;
use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr};

/// Longer frames are truncated. The parsers need only the start of a frame.
const RECEIVE_BUFFER_BYTES: usize = 128;

/// Selects the ARP or NDP frames that a socket receives. Each frame belongs to one of the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Frames {
    /// All replies, and the requests to a broadcast or multicast MAC address.
    RepliesAndBroadcasts,
    /// The requests to a single MAC address, such as the probes of other directors.
    UnicastRequests,
}

/// The frames that a socket sends and receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Arp,
    Ndp,
    Beacon,
}

/// Sends and receives ARP, NDP or beacon frames. It never blocks on sending, nor receives this
/// host's own packets.
#[derive(Debug)]
pub struct NeighbourSocket {
    socket: Socket,
    protocol: Protocol,
}

impl NeighbourSocket {
    /// Opens a socket that receives `frames` on `interface`.
    ///
    /// # Errors
    /// `PermissionDenied` without CAP_NET_RAW; `NotFound` if the interface does not exist, or has no
    /// [`mac_address`].
    pub fn open(interface: &str, family: Family, frames: Frames) -> io::Result<Self> {
        let protocol = match family {
            Family::V4 => Protocol::Arp,
            Family::V6 => Protocol::Ndp,
        };
        Self::bind(interface, protocol, Some(&filter(family, frames)))
    }

    /// Opens a socket for the beacon frames on `interface`. Fails as [`Self::open`] does.
    pub fn open_for_beacons(interface: &str) -> io::Result<Self> {
        Self::bind(interface, Protocol::Beacon, None)
    }

    fn bind(
        interface: &str,
        protocol: Protocol,
        filter: Option<&[SockFilter]>,
    ) -> io::Result<Self> {
        let ethertype = match protocol {
            Protocol::Arp => arp::ETHERTYPE,
            Protocol::Ndp => ndp::ETHERTYPE,
            Protocol::Beacon => beacon::ETHERTYPE,
        };
        let address = link_address(interface)?.ok_or(io::ErrorKind::NotFound)?;

        // The socket gets its protocol only when it is bound. Binding one that already has a
        // protocol waits for an RCU grace period, which would delay the resumption of a lease.
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking().cloexec(), None)?;
        if let Some(filter) = filter {
            socket.attach_filter(filter)?;
        }
        sys::bind_packet_socket(&socket, &address, ethertype)?;

        Ok(Self { socket, protocol })
    }

    /// Announces that `vip` is at `mac`, by gratuitous ARP or an unsolicited neighbour
    /// advertisement. `is_router` sets the Router flag of the latter.
    ///
    /// # Errors
    /// `ENOBUFS` if the gate is closed for the VIP or the queue is full; `InvalidInput` for the
    /// wrong address family. Also fails if the interface is down or was removed.
    pub fn announce(&self, mac: Mac, vip: IpAddr, is_router: bool) -> io::Result<()> {
        match (self.protocol, vip) {
            (Protocol::Arp, IpAddr::V4(vip)) => self.send(&arp::gratuitous(mac, vip)),
            (Protocol::Ndp, IpAddr::V6(vip)) => self.send(&ndp::announcement(mac, vip, is_router)),
            (Protocol::Arp | Protocol::Ndp | Protocol::Beacon, _) => {
                Err(io::ErrorKind::InvalidInput.into())
            }
        }
    }

    /// Sends an [`arp::redirection`]. Fails as [`Self::announce`] does.
    pub fn redirect(&self, sender: Mac, owner: Option<Mac>, vip: Ipv4Addr) -> io::Result<()> {
        self.send(&arp::redirection(sender, owner, vip))
    }

    /// Sends an ARP request or neighbour solicitation for `target`, from `mac` and `source`.
    ///
    /// The frame goes to `destination`, or to the whole LAN if that is `None`. Fails in the same
    /// cases as [`Self::announce`].
    pub fn probe(
        &self,
        mac: Mac,
        source: IpAddr,
        destination: Option<Mac>,
        target: IpAddr,
    ) -> io::Result<()> {
        use IpAddr::{V4, V6};
        match (self.protocol, source, target) {
            (Protocol::Arp, V4(source), V4(target)) => self.send(&match destination {
                Some(destination) => arp::unicast_probe(mac, source, destination, target),
                None => arp::probe(mac, source, target),
            }),
            (Protocol::Ndp, V6(source), V6(target)) => self.send(&match destination {
                Some(destination) => ndp::unicast_probe(mac, source, destination, target),
                None => ndp::probe(mac, source, target),
            }),
            (Protocol::Arp | Protocol::Ndp | Protocol::Beacon, ..) => {
                Err(io::ErrorKind::InvalidInput.into())
            }
        }
    }

    /// Sends a probe for `target` to the whole LAN, with a `tag` in a field that the target
    /// ignores. Other hosts receive the tag in [`NeighbourMessage::tag`].
    pub fn tagged_probe(
        &self,
        mac: Mac,
        source: IpAddr,
        target: IpAddr,
        tag: Tag,
    ) -> io::Result<()> {
        use IpAddr::{V4, V6};
        match (self.protocol, source, target) {
            (Protocol::Arp, V4(source), V4(target)) => {
                self.send(&arp::tagged_probe(mac, source, target, tag))
            }
            (Protocol::Ndp, V6(source), V6(target)) => {
                self.send(&ndp::tagged_probe(mac, source, target, tag))
            }
            (Protocol::Arp | Protocol::Ndp | Protocol::Beacon, ..) => {
                Err(io::ErrorKind::InvalidInput.into())
            }
        }
    }

    /// Broadcasts a beacon frame from `mac`. Fails in the same cases as [`Self::announce`].
    pub fn send_beacon(&self, mac: Mac, tag: Tag) -> io::Result<()> {
        self.send(&beacon::frame(mac, tag))
    }

    /// Whether no frame is waiting to be read.
    pub fn is_empty(&self) -> bool {
        let peeked = self.socket.peek(&mut [MaybeUninit::uninit()]);
        peeked.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    fn send(&self, frame: &[u8]) -> io::Result<()> {
        self.socket.send(frame).map(drop)
    }

    /// Waits for the next valid message. Fails if the interface is down or was removed.
    pub async fn receive(&self) -> io::Result<NeighbourMessage> {
        loop {
            match self.try_receive() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    sys::readable(&self.socket).await?;
                }
                message => return message,
            }
        }
    }

    /// As [`Self::receive`], but fails with `WouldBlock` instead of waiting.
    pub fn try_receive(&self) -> io::Result<NeighbourMessage> {
        let mut frame = [0; RECEIVE_BUFFER_BYTES];
        loop {
            let length = rustix::io::read(&self.socket, &mut frame[..])?;
            let frame = &frame[..length];
            let message = match self.protocol {
                Protocol::Arp => arp::parse(frame),
                Protocol::Ndp => ndp::parse(frame),
                Protocol::Beacon => beacon::parse(frame),
            };
            if let Some(message) = message {
                return Ok(message);
            }
        }
    }
}

/// Returns the MAC address of `interface`. A layer 3 tunnel has none, and nor does a missing
/// interface.
pub fn mac_address(interface: &str) -> io::Result<Option<Mac>> {
    Ok(link_address(interface)?.and_then(|address| address.addr()))
}

/// Returns the link-layer address of `interface` from getifaddrs(3), if it is a MAC address. That of
/// a GRE or IP-in-IP tunnel is an IP address.
fn link_address(interface: &str) -> io::Result<Option<LinkAddr>> {
    let mut entries = getifaddrs()?.filter(|entry| entry.interface_name == interface);
    let address = entries.find_map(|entry| entry.address?.as_link_addr().copied());
    Ok(address.filter(|address| address.halen() == size_of::<Mac>()))
}

/// Returns a classic BPF program that accepts only `frames`.
///
/// An IPv6 socket would otherwise also receive all load-balanced traffic.
fn filter(family: Family, frames: Frames) -> Vec<SockFilter> {
    // Offsets in an Ethernet frame without IPv6 extension headers.
    const DESTINATION_MAC_OFFSET: u32 = 0;
    const ARP_OPERATION_LOW_BYTE_OFFSET: u32 = 21;
    const NEXT_HEADER_OFFSET: u32 = 20;
    const ICMP_TYPE_OFFSET: u32 = 54;

    /// Marks a broadcast or multicast MAC address, in its first byte.
    const GROUP_BIT: u32 = 1;

    // A request continues with the common part, and a reply jumps to `other_action`.
    let mut program = match family {
        Family::V4 => vec![
            SockFilter::new(LOAD_U8, 0, 0, ARP_OPERATION_LOW_BYTE_OFFSET),
            SockFilter::new(JUMP_IF_EQUAL, 0, 3, libc::ARPOP_REQUEST.into()),
        ],
        Family::V6 => vec![
            // Drop the frame unless it is ICMPv6.
            SockFilter::new(LOAD_U8, 0, 0, NEXT_HEADER_OFFSET),
            SockFilter::new(JUMP_IF_EQUAL, 0, 7, ndp::PROTOCOL.into()),
            // Drop it unless it is an advertisement or a solicitation.
            SockFilter::new(LOAD_U8, 0, 0, ICMP_TYPE_OFFSET),
            SockFilter::new(JUMP_IF_EQUAL, 4, 0, ndp::ADVERTISEMENT.into()),
            SockFilter::new(JUMP_IF_EQUAL, 0, 4, ndp::SOLICITATION.into()),
        ],
    };

    let (unicast_request_action, other_action) = match frames {
        Frames::RepliesAndBroadcasts => (DROP, ACCEPT),
        Frames::UnicastRequests => (ACCEPT, DROP),
    };
    program.extend([
        SockFilter::new(LOAD_U8, 0, 0, DESTINATION_MAC_OFFSET),
        SockFilter::new(JUMP_IF_SET, 1, 0, GROUP_BIT),
        SockFilter::new(RETURN, 0, 0, unicast_request_action),
        SockFilter::new(RETURN, 0, 0, other_action),
        SockFilter::new(RETURN, 0, 0, DROP),
    ]);
    program
}

/// Whether `mac` belongs to an interface of this host.
pub fn is_local_mac(mac: Mac) -> io::Result<bool> {
    for entry in getifaddrs()? {
        if let Some(address) = entry.address
            && let Some(link) = address.as_link_addr()
            && link.addr() == Some(mac)
        {
            return Ok(true);
        }
    }

    Ok(false)
}
