//! A raw VRRP socket for one interface, address family and IP protocol.

use super::packet_info::{self, PacketInfo};
use super::sys;
use crate::bpf::{
    ACCEPT, DROP, JUMP_IF_EQUAL, LOAD_IP_HEADER_LEN, LOAD_U8_AFTER_IP_HEADER, RETURN,
};
use hamesh_model::address::Interface;
use hamesh_state::address::Family;
use hamesh_vrrp::{PROTOCOL, TTL, ah, multicast_group};
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, set_ip_mtu_discover, set_socket_recv_buffer_size_force,
};
use socket2::{Domain, InterfaceIndexOrAddress, Protocol, SockAddr, SockFilter, Socket, Type};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, SocketAddrV6};

/// DSCP CS6 (network control), which keepalived also uses.
const TRAFFIC_CLASS: u32 = 0xc0;
/// `TC_PRIO_CONTROL`, the highest priority in the local transmit queues.
const SOCKET_PRIORITY: u32 = 7;
/// The size of the receive buffer, which holds one advertisement from each of 255 virtual routers.
/// The kernel charges up to 2 KiB per packet.
const RECEIVE_BUFFER_BYTES: usize = 512 << 10;

/// Selects the IP protocol of a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encapsulation {
    /// VRRP directly after the IP header.
    Plain,
    /// VRRP inside an IPsec authentication header (RFC 2338 section 5.3.6.3).
    Ah,
}

/// A received IP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceivedPacket<'a> {
    /// The IPv4 header, which AH authenticates. Empty for IPv6.
    pub header: &'a [u8],
    /// The IP payload.
    pub payload: &'a [u8],
    /// The source address.
    pub source: IpAddr,
    /// The multicast group, or a local address for unicast.
    pub destination: IpAddr,
    /// The TTL or hop limit on arrival.
    pub ttl: u8,
}

/// Sends and receives advertisements.
///
/// Sending never blocks, and this host's own multicast is not received.
#[derive(Debug)]
pub struct VrrpSocket {
    socket: Socket,
    family: Family,
    /// The index of the interface that the socket is bound to.
    interface_index: u32,
}

impl VrrpSocket {
    /// Opens a socket and joins the standard VRRP multicast group.
    ///
    /// # Errors
    /// Fails without CAP_NET_RAW and CAP_NET_ADMIN, or if the interface or address family is
    /// unavailable.
    pub fn open(
        interface: &Interface,
        family: Family,
        encapsulation: Encapsulation,
    ) -> io::Result<Self> {
        let this = Self::open_raw(interface, family, encapsulation)?;
        let socket = &this.socket;
        match family {
            Family::V4 => socket.set_multicast_all_v4(false)?,
            Family::V6 => {
                setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?;
                setsockopt(socket, sockopt::Ipv6RecvHopLimit, &true)?;
            }
        }

        if encapsulation == Encapsulation::Ah {
            socket.attach_filter(&vrrp_in_ah_filter())?;
        }

        // The fallback is for a user namespace, which may not exceed net.core.rmem_max.
        set_socket_recv_buffer_size_force(socket, RECEIVE_BUFFER_BYTES)
            .or_else(|_| socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES))?;

        this.join(multicast_group(family))?;
        Ok(this)
    }

    /// Opens a socket that only sends, from the virtual MAC `device`. Its packets may have a source
    /// address of the parent interface.
    pub fn open_send_only(
        device: &Interface,
        family: Family,
        encapsulation: Encapsulation,
    ) -> io::Result<Self> {
        let this = Self::open_raw(device, family, encapsulation)?;
        // The socket is never read, so minimise the memory that incoming unicast can occupy.
        this.socket.set_recv_buffer_size(0)?;
        Ok(this)
    }

    /// Opens a socket on `interface`, with the options for sending.
    fn open_raw(
        interface: &Interface,
        family: Family,
        encapsulation: Encapsulation,
    ) -> io::Result<Self> {
        let is_ah = encapsulation == Encapsulation::Ah;
        let domain = if family == Family::V4 {
            Domain::IPV4
        } else {
            Domain::IPV6
        };
        let protocol = Protocol::from(i32::from(if is_ah { ah::AH } else { PROTOCOL }));
        let socket = Socket::new(domain, Type::RAW.nonblocking().cloexec(), Some(protocol))?;

        socket.bind_device(Some(interface.name.as_bytes()))?;
        match family {
            Family::V4 => {
                set_send_options_v4(&socket)?;
                // AH authenticates the IP header, so the caller has to build it.
                socket.set_header_included_v4(is_ah)?;
            }
            Family::V6 => set_send_options_v6(&socket)?,
        }
        // Must follow IP_TOS, which overwrites the priority.
        socket.set_priority(SOCKET_PRIORITY)?;

        Ok(Self {
            socket,
            family,
            interface_index: interface.index,
        })
    }

    /// Joins another multicast group. Joining a group twice is not an error.
    ///
    /// # Errors
    /// Fails if the group has the wrong address family or the interface was removed.
    pub fn join(&self, group: IpAddr) -> io::Result<()> {
        let socket = &self.socket;
        let joined = match (self.family, group) {
            (Family::V4, IpAddr::V4(group)) => socket.join_multicast_v4_n(
                &group,
                &InterfaceIndexOrAddress::Index(self.interface_index),
            ),
            (Family::V6, IpAddr::V6(group)) => {
                socket.join_multicast_v6(&group, self.interface_index)
            }
            (Family::V4 | Family::V6, _) => Err(io::ErrorKind::InvalidInput.into()),
        };

        match joined {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(()),
            result => result,
        }
    }

    /// Sends `packets` in order until one fails, and returns the number sent.
    ///
    /// # Errors
    /// Fails only if the first packet does: `PermissionDenied` if the gate is closed for its
    /// virtual router, `WouldBlock` if the queue is full, `InvalidInput` for the wrong address
    /// family, or an interface error.
    pub fn send(
        &self,
        source: IpAddr,
        destination: IpAddr,
        ttl: u8,
        packets: &[Vec<u8>],
    ) -> io::Result<usize> {
        let interface = self.interface_index.to_ne_bytes();
        let (mut control, ttl_level, ttl_kind) = match (self.family, source, destination) {
            (Family::V4, IpAddr::V4(source), IpAddr::V4(_)) => {
                // `in_pktinfo`: the interface, the source and a field that sending ignores.
                let info = [interface, source.octets(), [0; 4]].concat();
                let message = control_message(libc::IPPROTO_IP, libc::IP_PKTINFO, &info);
                (message, libc::IPPROTO_IP, libc::IP_TTL)
            }
            (Family::V6, IpAddr::V6(source), IpAddr::V6(_)) => {
                // `in6_pktinfo`: the source and the interface.
                let info = [&source.octets()[..], &interface].concat();
                let message = control_message(libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, &info);
                (message, libc::IPPROTO_IPV6, libc::IPV6_HOPLIMIT)
            }
            (Family::V4 | Family::V6, _, _) => return Err(io::ErrorKind::InvalidInput.into()),
        };

        // The usual TTL is a socket option. With a second control message, the kernel allocates a
        // buffer for each IPv4 packet.
        if ttl != TTL {
            let hops = i32::from(ttl).to_ne_bytes();
            control.extend(control_message(ttl_level, ttl_kind, &hops));
        }

        let to: SockAddr = match destination {
            IpAddr::V4(to) => SocketAddrV4::new(to, 0).into(),
            IpAddr::V6(to) => SocketAddrV6::new(to, 0, 0, self.interface_index).into(),
        };
        sys::send_batch(&self.socket, &to, &control, packets)
    }

    /// As [`Self::send`], for a packet that includes its IPv4 header. The socket must use
    /// [`Encapsulation::Ah`].
    pub fn send_with_ip_header(&self, destination: Ipv4Addr, packet: &[u8]) -> io::Result<()> {
        self.socket
            .send_to(packet, &SocketAddrV4::new(destination, 0).into())?;
        Ok(())
    }

    /// Waits for the next packet. A buffer of 65,535 bytes is never too small.
    ///
    /// # Errors
    /// Fails if the interface is down or was removed.
    pub async fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<ReceivedPacket<'a>> {
        let layout = loop {
            match self.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    sys::readable(&self.socket).await?;
                }
                read => break read?,
            }
        };

        Ok(layout.split(buffer))
    }

    /// As [`Self::receive`], but fails with `WouldBlock` instead of waiting.
    pub fn try_receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<ReceivedPacket<'a>> {
        let layout = self.read(buffer)?;
        Ok(layout.split(buffer))
    }

    /// Reads one packet into `buffer`, skipping any whose IP header fields are unavailable.
    fn read(&self, buffer: &mut [u8]) -> io::Result<PacketLayout> {
        loop {
            match self.family {
                Family::V4 => {
                    let length = rustix::io::read(&self.socket, &mut *buffer)?;
                    if let Some(parsed) = parse_ipv4_header(&buffer[..length], self.interface_index)
                    {
                        return Ok(parsed);
                    }
                }
                // Raw IPv6 sockets deliver the header fields as control messages.
                Family::V6 => {
                    if let Some(info) = packet_info::receive(&self.socket, buffer)? {
                        return Ok(PacketLayout {
                            header_len: 0,
                            info,
                        });
                    }
                }
            }
        }
    }
}

/// A socket filter for IPv4 that drops the AH packets of other protocols, such as an IPsec tunnel.
fn vrrp_in_ah_filter() -> [SockFilter; 5] {
    // The authentication header begins with the protocol that follows it.
    [
        SockFilter::new(LOAD_IP_HEADER_LEN, 0, 0, 0),
        SockFilter::new(LOAD_U8_AFTER_IP_HEADER, 0, 0, 0),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, PROTOCOL.into()),
        SockFilter::new(RETURN, 0, 0, ACCEPT),
        SockFilter::new(RETURN, 0, 0, DROP),
    ]
}

/// Describes a packet in a receive buffer, without borrowing the buffer.
struct PacketLayout {
    /// The length of the IP header at the start of the buffer. Zero for IPv6.
    header_len: usize,
    info: PacketInfo,
}

impl PacketLayout {
    /// Splits the packet in `buffer` into its header and payload.
    fn split(self, buffer: &[u8]) -> ReceivedPacket<'_> {
        let (header, payload) = buffer[..self.info.length].split_at(self.header_len);
        ReceivedPacket {
            header,
            payload,
            source: self.info.source,
            destination: self.info.destination,
            ttl: self.info.ttl,
        }
    }
}

/// Parses the IPv4 header of `packet` (RFC 791 section 3.1), which the kernel has validated.
/// Returns `None` if the header is truncated.
fn parse_ipv4_header(packet: &[u8], interface: u32) -> Option<PacketLayout> {
    const MIN_HEADER_LEN: usize = 20;
    const TTL_OFFSET: usize = 8;
    const SOURCE_OFFSET: usize = 12;
    const DESTINATION_OFFSET: usize = 16;

    let header: &[u8; MIN_HEADER_LEN] = packet.first_chunk()?;
    // The low four bits are the header length in 32-bit words.
    let header_len = usize::from(header[0] & 0xf) * 4;
    if header_len > packet.len() {
        return None;
    }

    let source: [u8; 4] = *header[SOURCE_OFFSET..].first_chunk()?;
    let destination: [u8; 4] = *header[DESTINATION_OFFSET..].first_chunk()?;
    let info = PacketInfo {
        source: IpAddr::from(source),
        destination: IpAddr::from(destination),
        ttl: header[TTL_OFFSET],
        interface,
        length: packet.len(),
    };
    Some(PacketLayout { header_len, info })
}

/// Encodes a `cmsghdr` followed by `data`, padded to the word size.
fn control_message(level: i32, kind: i32, data: &[u8]) -> Vec<u8> {
    let length = size_of::<libc::cmsghdr>() + data.len();
    let mut message = [
        &length.to_ne_bytes()[..],
        &level.to_ne_bytes(),
        &kind.to_ne_bytes(),
        data,
    ]
    .concat();
    message.resize(length.next_multiple_of(size_of::<usize>()), 0);
    message
}

fn set_send_options_v4(socket: &Socket) -> io::Result<()> {
    socket.set_multicast_loop_v4(false)?;
    socket.set_multicast_ttl_v4(TTL.into())?;
    socket.set_ttl_v4(TTL.into())?;
    socket.set_tos_v4(TRAFFIC_CLASS)?;
    // Like keepalived, allow a source address that is not assigned to this host.
    socket.set_ip_transparent_v4(true)?;
    // Like keepalived, clear the DF bit, so that an advertisement with many VIPs can be fragmented.
    Ok(set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::DONT)?)
}

fn set_send_options_v6(socket: &Socket) -> io::Result<()> {
    socket.set_multicast_loop_v6(false)?;
    socket.set_multicast_hops_v6(TTL.into())?;
    socket.set_unicast_hops_v6(TTL.into())?;
    // Allow a source address that is unassigned, or link-local on another interface.
    socket.set_freebind_v6(true)?;
    socket.set_tclass_v6(TRAFFIC_CLASS)
}
