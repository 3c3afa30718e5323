//! VRRP: one raw socket for each interface, family and IP protocol.

use super::arrived::{PacketInfo, receive_v6};
use super::sys;
use crate::model::address::Interface;
use crate::vrrp::{PROTOCOL, MULTICAST_V4, MULTICAST_V6, TTL};
use hamesh_raft::command::Family;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover, set_socket_recv_buffer_size_force};
use socket2::{Domain, InterfaceIndexOrAddress, Protocol, SockAddr, Socket, Type};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, SocketAddrV6};

/// Internetwork control (CS6), as keepalived sends.
const CLASS: u32 = 0xc0;
/// `TC_PRIO_CONTROL`: before all else in our own queues.
const PRIORITY: u32 = 7;

/// Bytes that wait to be read: the 255 virtual routers of a LAN may speak at once, and the kernel counts up to 2 KiB for each advert.
const ROOM: usize = 512 << 10;

/// What the IP header says that our packets carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encapsulation {
    /// VRRP itself.
    Plain,
    /// An authentication header, and behind it VRRP (RFC 2338 section 5.3.6.3).
    Ah,
}

impl Encapsulation {
    fn protocol(self) -> Protocol {
        match self {
            Self::Plain => Protocol::from(i32::from(PROTOCOL)),
            Self::Ah => Protocol::from(51),
        }
    }
}

/// A packet that came in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceivedPacket<'a> {
    /// The whole IPv4 header: an authentication header covers it. Empty for IPv6, whose header the kernel keeps.
    pub header: &'a [u8],
    /// What is behind the IP header.
    pub payload: &'a [u8],
    /// The sender.
    pub source: IpAddr,
    /// All routers, or this host for an advert by unicast.
    pub destination: IpAddr,
    /// What is left of the TTL or hop limit.
    pub ttl: u8,
    /// The index of the interface.
    pub interface: u32,
}

/// A raw socket on one interface. Receives what is sent to all VRRP routers and to this host, not what this host sends.
#[derive(Debug)]
pub struct VrrpSocket {
    socket: Socket,
    family: Family,
    interface: u32,
}

impl VrrpSocket {
    /// Opens a socket, in a tokio runtime.
    ///
    /// # Errors
    /// Without CAP_NET_RAW and CAP_NET_ADMIN; when the interface is gone; when the kernel has no such family.
    pub fn open(interface: &Interface, family: Family, carries: Encapsulation) -> io::Result<Self> {
        let socket = raw(interface, family, carries)?;
        match family {
            Family::V4 => {
                socket.join_multicast_v4_n(&MULTICAST_V4, &InterfaceIndexOrAddress::Index(interface.index))?;
                socket.set_multicast_all_v4(false)?;
                sends_v4(&socket)?;
                // An authentication header covers the IP header: who makes the one makes the other.
                socket.set_header_included_v4(carries == Encapsulation::Ah)?;
            }
            Family::V6 => {
                socket.join_multicast_v6(&MULTICAST_V6, interface.index)?;
                setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
                setsockopt(&socket, sockopt::Ipv6RecvHopLimit, &true)?;
                sends_v6(&socket)?;
            }
        }
        // More than the machine's limit, which not everybody may pass: in a user namespace that is what there is.
        set_socket_recv_buffer_size_force(&socket, ROOM).or_else(|_| socket.set_recv_buffer_size(ROOM))?;
        // The last: setting the TOS changes it.
        socket.set_priority(PRIORITY)?;
        Ok(Self { socket, family, interface: interface.index })
    }

    /// Hears what is sent to these routers of the LAN, too.
    ///
    /// # Errors
    /// `InvalidInput` for a group of the other family; the interface is gone.
    pub fn join(&self, group: IpAddr) -> io::Result<()> {
        let socket = &self.socket;
        let joined = match (self.family, group) {
            (Family::V4, IpAddr::V4(group)) => {
                socket.join_multicast_v4_n(&group, &InterfaceIndexOrAddress::Index(self.interface))
            }
            (Family::V6, IpAddr::V6(group)) => socket.join_multicast_v6(&group, self.interface),
            (Family::V4 | Family::V6, _) => Err(io::ErrorKind::InvalidInput.into()),
        };
        // It is in that group already.
        joined.or_else(|error| if error.kind() == io::ErrorKind::AddrInUse { Ok(()) } else { Err(error) })
    }

    /// Opens a socket that only sends, on a device with a virtual MAC: from the addresses of its parent.
    ///
    /// # Errors
    /// As [`VrrpSocket::open`].
    pub fn open_send_only(device: &Interface, family: Family, carries: Encapsulation) -> io::Result<Self> {
        let socket = raw(device, family, carries)?;
        match family {
            Family::V4 => {
                sends_v4(&socket)?;
                socket.set_header_included_v4(carries == Encapsulation::Ah)?;
            }
            Family::V6 => sends_v6(&socket)?,
        }
        // It is never read: what is sent to this host by unicast need not wait in it.
        socket.set_recv_buffer_size(0)?;
        socket.set_priority(PRIORITY)?;
        Ok(Self { socket, family, interface: device.index })
    }

    /// Sends packets in their order, at once. `ttl` counts for unicast; all VRRP routers are sent 255. Returns how many were sent:
    /// behind those is one that is refused, and the next call says why.
    ///
    /// # Errors
    /// Of the first packet: `PermissionDenied` when the gate is shut for the advert's virtual router; `WouldBlock` when the queue is
    /// full; the interface is down or gone. `InvalidInput` for an address of the other family.
    pub fn send(&self, source: IpAddr, destination: IpAddr, ttl: u8, packets: &[Vec<u8>]) -> io::Result<usize> {
        let hops = i32::from(ttl).to_ne_bytes();
        let interface = self.interface.to_ne_bytes();
        let control = match (self.family, source, destination) {
            (Family::V4, IpAddr::V4(source), IpAddr::V4(_)) => {
                // `in_pktinfo`: the interface, the source, and what only a received packet has.
                let information = [interface, source.octets(), [0; 4]].concat();
                [(libc::IP_PKTINFO, &information[..]), (libc::IP_TTL, &hops[..])]
                    .map(|of| control(libc::IPPROTO_IP, of))
            }
            (Family::V6, IpAddr::V6(source), IpAddr::V6(_)) => {
                let information = [&source.octets()[..], &interface].concat();
                [(libc::IPV6_PKTINFO, &information[..]), (libc::IPV6_HOPLIMIT, &hops[..])]
                    .map(|of| control(libc::IPPROTO_IPV6, of))
            }
            (Family::V4 | Family::V6, _, _) => return Err(io::ErrorKind::InvalidInput.into()),
        };
        let to: SockAddr = match destination {
            IpAddr::V4(to) => SocketAddrV4::new(to, 0).into(),
            IpAddr::V6(to) => SocketAddrV6::new(to, 0, 0, self.interface).into(),
        };
        sys::send_all(&self.socket, &to, &control.concat(), packets)
    }

    /// Sends a whole IPv4 packet, of a socket for [`Carries::Authenticated`], at once or not at all.
    ///
    /// # Errors
    /// As [`VrrpSocket::send`].
    pub fn send_packet(&self, destination: Ipv4Addr, packet: &[u8]) -> io::Result<()> {
        self.socket.send_to(packet, &SocketAddrV4::new(destination, 0).into())?;
        Ok(())
    }

    /// The next packet. A buffer of 65,535 bytes holds every packet.
    ///
    /// # Errors
    /// The socket's: the interface is down or gone. Outside a tokio runtime.
    pub async fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<ReceivedPacket<'a>> {
        let (header, arrived) = loop {
            match self.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => sys::readable(&self.socket).await?,
                read => break read?,
            }
        };
        Ok(received(buffer, header, arrived))
    }

    /// A packet that is there already.
    ///
    /// # Errors
    /// `WouldBlock` where there is none; otherwise as [`VrrpSocket::receive`].
    pub fn try_receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<ReceivedPacket<'a>> {
        let (header, arrived) = self.read(buffer)?;
        Ok(received(buffer, header, arrived))
    }

    /// How long the IP header in the buffer is, and what came.
    fn read(&self, buffer: &mut [u8]) -> io::Result<(usize, PacketInfo)> {
        let interface = self.interface;
        loop {
            match self.family {
                Family::V4 => {
                    let length = rustix::io::read(&self.socket, &mut *buffer)?;
                    // The kernel gives whole, checked headers; what is not one is none of ours.
                    if let [first, _, _, _, _, _, _, _, ttl, _, _, _, s0, s1, s2, s3, d0, d1, d2, d3, ..] =
                        buffer[..length]
                        && usize::from(first & 0xf) * 4 <= length
                    {
                        let [source, destination] = [[s0, s1, s2, s3], [d0, d1, d2, d3]].map(IpAddr::from);
                        let arrived = PacketInfo { source, destination, ttl, interface, length };
                        return Ok((usize::from(first & 0xf) * 4, arrived));
                    }
                }
                // The kernel gives no header, and what of it is asked for beside the payload.
                Family::V6 => {
                    if let Some(arrived) = receive_v6(&self.socket, buffer)? {
                        return Ok((0, arrived));
                    }
                }
            }
        }
    }
}

/// A control message as the kernel reads it: a `cmsghdr`, and what it announces, filled up to whole words.
fn control(level: i32, (kind, data): (i32, &[u8])) -> Vec<u8> {
    let length = size_of::<libc::cmsghdr>() + data.len();
    let mut message = [&length.to_ne_bytes()[..], &level.to_ne_bytes(), &kind.to_ne_bytes(), data].concat();
    message.resize(length.next_multiple_of(size_of::<usize>()), 0);
    message
}

fn received(buffer: &[u8], header: usize, arrived: PacketInfo) -> ReceivedPacket<'_> {
    let PacketInfo { source, destination, ttl, interface, length } = arrived;
    let (header, payload) = buffer[..length].split_at(header);
    ReceivedPacket { header, payload, source, destination, ttl, interface }
}

fn raw(interface: &Interface, family: Family, carries: Encapsulation) -> io::Result<Socket> {
    let domain = match family {
        Family::V4 => Domain::IPV4,
        Family::V6 => Domain::IPV6,
    };
    let socket = Socket::new(domain, Type::RAW.nonblocking().cloexec(), Some(carries.protocol()))?;
    socket.bind_device(Some(interface.name.as_bytes()))?;
    Ok(socket)
}

fn sends_v4(socket: &Socket) -> io::Result<()> {
    socket.set_multicast_loop_v4(false)?;
    socket.set_multicast_ttl_v4(TTL.into())?;
    socket.set_ttl_v4(TTL.into())?;
    socket.set_tos_v4(CLASS)?;
    // The source may be nobody's here: keepalived makes the IP header itself, and asks nobody.
    socket.set_ip_transparent_v4(true)?;
    // No DF bit, as keepalived: then an advert with many VIPs can be fragmented.
    Ok(set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::DONT)?)
}

fn sends_v6(socket: &Socket) -> io::Result<()> {
    socket.set_multicast_loop_v6(false)?;
    socket.set_multicast_hops_v6(TTL.into())?;
    socket.set_unicast_hops_v6(TTL.into())?;
    // The same; and a link-local address of another interface is otherwise refused.
    socket.set_freebind_v6(true)?;
    socket.set_tclass_v6(CLASS)
}
