//! A packet socket for ARP (IPv4) or NDP (IPv6) on one interface.

use super::sys;
use hamesh_model::address::Mac;
use hamesh_state::command::Family;
use hamesh_vrrp::neighbour::{NeighbourMessage, Tag};
use hamesh_vrrp::{arp, ndp};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, SockaddrStorage, bind};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::time::Duration;
use std::{io, thread};

const PROBE_COUNT: u32 = 3;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Bounds the work on a flooded LAN.
const MAX_MESSAGES_PER_PROBE: usize = 1024;

/// Sends and receives ARP or NDP. Sending never blocks, and this host's own packets are not
/// received.
#[derive(Debug)]
pub struct NeighbourSocket {
    socket: Socket,
    family: Family,
}

impl NeighbourSocket {
    /// Opens a socket on `interface`.
    ///
    /// # Errors
    /// `PermissionDenied` without CAP_NET_RAW; `NotFound` if the interface does not exist.
    pub fn open(interface: &str, family: Family) -> io::Result<Self> {
        let ethertype = match family {
            Family::V4 => arp::ETHERTYPE,
            Family::V6 => ndp::ETHERTYPE,
        };
        let protocol = Protocol::from(i32::from(ethertype.to_be()));
        let socket = Socket::new(
            Domain::PACKET,
            Type::RAW.nonblocking().cloexec(),
            Some(protocol),
        )?;
        if family == Family::V6 {
            socket.attach_filter(&ndp_filter())?;
        }

        // The address from getifaddrs(3) has protocol 0, so binding to it keeps the socket's
        // protocol.
        let mut entries = getifaddrs()?.filter(|entry| entry.interface_name == interface);
        let address = entries.find_map(|entry| entry.address?.as_link_addr().copied());
        bind(socket.as_raw_fd(), &address.ok_or(io::ErrorKind::NotFound)?)?;

        Ok(Self { socket, family })
    }

    /// Sends a gratuitous ARP request or an unsolicited neighbour advertisement that maps `vip` to
    /// `mac`.
    ///
    /// # Errors
    /// `ENOBUFS` if the gate is closed for the VIP or the queue is full; `InvalidInput` for the
    /// wrong address family. Also fails if the interface is down or was removed.
    pub fn announce(&self, mac: Mac, vip: IpAddr, is_router: bool) -> io::Result<()> {
        match (self.family, vip) {
            (Family::V4, IpAddr::V4(vip)) => self.send(&arp::gratuitous(mac, vip)),
            (Family::V6, IpAddr::V6(vip)) => self.send(&ndp::announcement(mac, vip, is_router)),
            (Family::V4 | Family::V6, _) => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    /// Sends an ARP request or neighbour solicitation for `target`, to `destination` or else to the
    /// whole LAN. Fails as [`Self::announce`] does.
    pub fn probe(
        &self,
        mac: Mac,
        source: IpAddr,
        destination: Option<Mac>,
        target: IpAddr,
    ) -> io::Result<()> {
        use IpAddr::{V4, V6};
        match (self.family, source, target, destination) {
            (Family::V4, V4(source), V4(target), None) => {
                self.send(&arp::probe(mac, source, target))
            }
            (Family::V6, V6(source), V6(target), None) => {
                self.send(&ndp::probe(mac, source, target))
            }
            (Family::V4, V4(source), V4(target), Some(to)) => {
                self.send(&arp::unicast_probe(mac, source, to, target))
            }
            (Family::V6, V6(source), V6(target), Some(to)) => {
                self.send(&ndp::unicast_probe(mac, source, to, target))
            }
            (Family::V4 | Family::V6, ..) => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    /// As [`Self::probe`], with a `tag` that every host on the LAN receives.
    pub fn tagged_probe(
        &self,
        mac: Mac,
        source: IpAddr,
        target: IpAddr,
        tag: Tag,
    ) -> io::Result<()> {
        use IpAddr::{V4, V6};
        match (self.family, source, target) {
            (Family::V4, V4(source), V4(target)) => {
                self.send(&arp::tagged_probe(mac, source, target, tag))
            }
            (Family::V6, V6(source), V6(target)) => {
                self.send(&ndp::tagged_probe(mac, source, target, tag))
            }
            (Family::V4 | Family::V6, ..) => Err(io::ErrorKind::InvalidInput.into()),
        }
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
        let mut frame = [0; 128];
        loop {
            let length = rustix::io::read(&self.socket, &mut frame[..])?;
            let frame = &frame[..length];
            let message = match self.family {
                Family::V4 => arp::parse(frame),
                Family::V6 => ndp::parse(frame),
            };
            if let Some(message) = message {
                return Ok(message);
            }
        }
    }
}

/// A BPF program that passes only NDP, so that load-balanced IPv6 traffic does not wake the
/// receiver.
fn ndp_filter() -> [SockFilter; 7] {
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    const NEXT_HEADER: u32 = 20;
    const ICMP_TYPE: u32 = 54;

    let instruction = SockFilter::new;
    [
        instruction(LOAD_BYTE, 0, 0, NEXT_HEADER),
        instruction(JUMP_IF_EQUAL, 0, 4, ndp::PROTOCOL.into()),
        instruction(LOAD_BYTE, 0, 0, ICMP_TYPE),
        instruction(JUMP_IF_EQUAL, 1, 0, ndp::SOLICITATION.into()),
        instruction(JUMP_IF_EQUAL, 0, 1, ndp::ADVERTISEMENT.into()),
        instruction(RETURN, 0, 0, u32::MAX),
        instruction(RETURN, 0, 0, 0),
    ]
}

/// Probes the LAN of `interface`, and returns the MAC address of each host that uses one of
/// `targets`. Blocks for 0.3 s.
///
/// # Errors
/// As [`NeighbourSocket::open`] and [`NeighbourSocket::probe`]. `source` must have the family of
/// `targets`.
pub fn find_users(
    interface: &str,
    source: IpAddr,
    targets: &BTreeSet<IpAddr>,
) -> io::Result<BTreeMap<IpAddr, Mac>> {
    let mut users = BTreeMap::new();
    let mut entries = getifaddrs()?.filter(|entry| entry.interface_name == interface);
    let Some(mac) = entries.find_map(|entry| entry.address?.as_link_addr()?.addr()) else {
        return Ok(users);
    };
    let socket = NeighbourSocket::open(interface, Family::of(source))?;

    for _ in 0..PROBE_COUNT {
        for target in targets {
            match socket.probe(mac, source, None, *target) {
                // Thousands of probes can fill the queue.
                Err(error)
                    if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::ENOBUFS)) => {}
                result => result?,
            }
        }
        thread::sleep(PROBE_INTERVAL);

        let messages =
            std::iter::from_fn(|| socket.try_receive().ok()).take(MAX_MESSAGES_PER_PROBE);
        let claims = messages.filter(|message| targets.contains(&message.claimed));
        users.extend(claims.map(|message| (message.claimed, message.mac)));
    }

    Ok(users)
}

/// Whether `mac` belongs to an interface of this host.
pub fn is_local_mac(mac: Mac) -> io::Result<bool> {
    let has_mac = |address: Option<&LinkAddr>| address.and_then(LinkAddr::addr) == Some(mac);
    Ok(getifaddrs()?.any(|interface| {
        let address = interface.address.as_ref();
        has_mac(address.and_then(SockaddrStorage::as_link_addr))
    }))
}
