//! Receives a datagram together with its destination address, interface and TTL.

use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrIn, SockaddrIn6, recvmsg};
use std::io::{self, IoSliceMut};
use std::net::IpAddr;
use std::os::fd::AsRawFd;

/// The metadata of a received datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacketInfo {
    /// The source address.
    pub source: IpAddr,
    /// The destination address.
    pub destination: IpAddr,
    /// The TTL or hop limit on arrival.
    pub ttl: u8,
    /// The index of the receiving interface.
    pub interface: u32,
    /// The number of bytes written to the buffer.
    pub length: usize,
}

/// Receives from a socket with `IP_PKTINFO` and `IP_RECVTTL` enabled, truncating the datagram to `buffer`.
/// Returns `None` if a control message is missing, and `WouldBlock` if no datagram is queued.
pub fn receive_v4(socket: &impl AsRawFd, buffer: &mut [u8]) -> io::Result<Option<PacketInfo>> {
    let mut control_buffer = nix::cmsg_space!(libc::in_pktinfo, libc::c_int);
    let mut buffers = [IoSliceMut::new(buffer)];
    let message =
        recvmsg::<SockaddrIn>(socket.as_raw_fd(), &mut buffers, Some(&mut control_buffer), MsgFlags::empty())?;
    let (mut destination, mut ttl) = (None, None);
    for control in message.cmsgs()? {
        if let ControlMessageOwned::Ipv4PacketInfo(info) = control {
            let index = u32::try_from(info.ipi_ifindex).unwrap_or_default();
            destination = Some((IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes()), index));
        } else if let ControlMessageOwned::Ipv4Ttl(value) = control {
            ttl = u8::try_from(value).ok();
        }
    }
    Ok(packet_info(message.address.map(|source| IpAddr::V4(source.ip())), destination, ttl, message.bytes))
}

/// As [`receive_v4`], for a socket with `IPV6_RECVPKTINFO` and `IPV6_RECVHOPLIMIT` enabled.
pub fn receive_v6(socket: &impl AsRawFd, buffer: &mut [u8]) -> io::Result<Option<PacketInfo>> {
    let mut control_buffer = nix::cmsg_space!(libc::in6_pktinfo, libc::c_int);
    let mut buffers = [IoSliceMut::new(buffer)];
    let message =
        recvmsg::<SockaddrIn6>(socket.as_raw_fd(), &mut buffers, Some(&mut control_buffer), MsgFlags::empty())?;
    let (mut destination, mut ttl) = (None, None);
    for control in message.cmsgs()? {
        if let ControlMessageOwned::Ipv6PacketInfo(info) = control {
            destination = Some((IpAddr::from(info.ipi6_addr.s6_addr), info.ipi6_ifindex));
        } else if let ControlMessageOwned::Ipv6HopLimit(value) = control {
            ttl = u8::try_from(value).ok();
        }
    }
    Ok(packet_info(message.address.map(|source| IpAddr::V6(source.ip())), destination, ttl, message.bytes))
}

fn packet_info(
    source: Option<IpAddr>,
    destination: Option<(IpAddr, u32)>,
    ttl: Option<u8>,
    length: usize,
) -> Option<PacketInfo> {
    let (destination, interface) = destination?;
    Some(PacketInfo { source: source?, destination, ttl: ttl?, interface, length })
}
