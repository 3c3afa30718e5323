//! Probes a member's mesh port to find out why there is no connection to it.
//!
//! A QUIC endpoint responds to a packet for an unknown connection with a stateless reset (RFC 9000
//! section 10.3). The probe therefore needs neither keys nor privileges.

use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

/// The size of QUIC's handshake datagrams (RFC 9000 section 14). The mesh sends no larger ones.
const FULL_SIZE: usize = 1200;
/// A datagram size that fits every path, but is large enough to get a stateless reset.
const SMALL_SIZE: usize = 64;
/// The first byte of a QUIC packet with a short header.
const SHORT_HEADER: u8 = 0x40;
/// The number of datagrams of each size to send before giving up.
const ATTEMPTS: usize = 3;
const REPLY_TIMEOUT: Duration = Duration::from_millis(300);

/// The MTU for a datagram of [`FULL_SIZE`] with an IPv4 header (20 bytes) and a UDP header (8).
const REQUIRED_MTU_V4: u32 = 1228;
/// The MTU for a datagram of [`FULL_SIZE`] with an IPv6 header (40 bytes) and a UDP header (8).
const REQUIRED_MTU_V6: u32 = 1248;

/// How a member's mesh port reacted to the probes.
#[derive(Debug)]
pub enum ProbeResult {
    /// The member responds to datagrams of full size.
    Responds,
    /// The member responds only to small datagrams.
    SmallOnly,
    /// The local route has this MTU, which is too small.
    RouteMtu(u32),
    /// An ICMP error reports that the port is closed.
    Refused,
    /// Neither a reply nor an ICMP error arrived.
    Silent,
    /// The probe could not be sent, or caused another error.
    Error(io::Error),
}

/// Returns the MTU that the path to `peer` needs, including the IP and UDP headers.
pub fn required_mtu(peer: SocketAddr) -> u32 {
    if peer.is_ipv4() {
        REQUIRED_MTU_V4
    } else {
        REQUIRED_MTU_V6
    }
}

/// Probes `peer` from the IP address of `local` and an ephemeral port. Blocks for up to 2 seconds.
pub fn probe(local: SocketAddr, peer: SocketAddr) -> ProbeResult {
    match send_probes(local, peer) {
        Ok(result) => result,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => ProbeResult::Refused,
        Err(error) => ProbeResult::Error(error),
    }
}

fn send_probes(local: SocketAddr, peer: SocketAddr) -> io::Result<ProbeResult> {
    let socket = UdpSocket::bind((local.ip(), 0))?;
    socket.connect(peer)?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;

    let mtu = if peer.is_ipv4() {
        ip_mtu(&socket)
    } else {
        ipv6_mtu(&socket)
    }?;

    Ok(if mtu < required_mtu(peer) {
        ProbeResult::RouteMtu(mtu)
    } else if responds(&socket, FULL_SIZE)? {
        ProbeResult::Responds
    } else if responds(&socket, SMALL_SIZE)? {
        ProbeResult::SmallOnly
    } else {
        ProbeResult::Silent
    })
}

/// Whether the peer replies to a datagram of `size` bytes with a random connection ID.
fn responds(socket: &UdpSocket, size: usize) -> io::Result<bool> {
    let mut datagram = vec![SHORT_HEADER; size];
    fastrand::fill(&mut datagram[1..]);

    for _ in 0..ATTEMPTS {
        socket.send(&datagram)?;
        match socket.recv(&mut [0; FULL_SIZE]) {
            Ok(_) => return Ok(true),
            // The read timeout has expired.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }

    Ok(false)
}
