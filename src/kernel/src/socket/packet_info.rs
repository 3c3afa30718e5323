//! Receives a datagram together with its destination address, interface and TTL.

use crate::address::ip_address;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg};
use std::io::{self, IoSliceMut};
use std::net::IpAddr;
use std::os::fd::AsRawFd;

/// The metadata of a received datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacketInfo {
    /// The source address in the IP header.
    pub source: IpAddr,
    /// The destination address in the IP header, which can be a multicast group.
    pub destination: IpAddr,
    /// The TTL or hop limit on arrival.
    pub ttl: u8,
    /// The index of the receiving interface.
    pub interface: u32,
    /// The number of bytes written to the buffer.
    pub length: usize,
}

/// Receives one datagram into `buffer`, truncating it if necessary, and returns its metadata.
///
/// The socket needs `IP_PKTINFO` and `IP_RECVTTL`, or their IPv6 equivalents. Returns `None` if a
/// control message is missing, and `WouldBlock` if no datagram is queued.
pub fn receive(socket: &impl AsRawFd, buffer: &mut [u8]) -> io::Result<Option<PacketInfo>> {
    let mut control_buffer = nix::cmsg_space!(libc::in6_pktinfo, libc::c_int);
    let mut buffers = [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrStorage>(
        socket.as_raw_fd(),
        &mut buffers,
        Some(&mut control_buffer),
        MsgFlags::empty(),
    )?;

    let mut destination = None;
    let mut interface = 0;
    let mut ttl = None;
    for control in message.cmsgs()? {
        if let ControlMessageOwned::Ipv4PacketInfo(info) = control {
            destination = Some(IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes()));
            interface = u32::try_from(info.ipi_ifindex).unwrap_or_default();
        } else if let ControlMessageOwned::Ipv6PacketInfo(info) = control {
            destination = Some(IpAddr::from(info.ipi6_addr.s6_addr));
            interface = info.ipi6_ifindex;
        } else if let ControlMessageOwned::Ipv4Ttl(value)
        | ControlMessageOwned::Ipv6HopLimit(value) = control
        {
            ttl = u8::try_from(value).ok();
        }
    }

    let Some(source) = message.address.and_then(ip_address) else {
        return Ok(None);
    };
    let Some(destination) = destination else {
        return Ok(None);
    };
    let Some(ttl) = ttl else {
        return Ok(None);
    };

    Ok(Some(PacketInfo {
        source,
        destination,
        ttl,
        interface,
        length: message.bytes,
    }))
}
