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
/// Fits every path, and is long enough to get a stateless reset.
const SMALL_SIZE: usize = 64;
/// The first byte of a short header.
const SHORT_HEADER: u8 = 0x40;
const ATTEMPTS: usize = 3;
const REPLY_TIMEOUT: Duration = Duration::from_millis(300);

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
    Silent,
    Error(io::Error),
}

/// Returns the MTU that the path to `peer` needs, including the IP and UDP headers.
pub fn required_mtu(peer: SocketAddr) -> u32 {
    if peer.is_ipv4() { 1228 } else { 1248 }
}

/// Sends from the IP address of `local`, and an ephemeral port. Blocks for up to two seconds.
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

fn responds(socket: &UdpSocket, size: usize) -> io::Result<bool> {
    let mut datagram = vec![SHORT_HEADER; size];
    fastrand::fill(&mut datagram[1..]);

    for _ in 0..ATTEMPTS {
        socket.send(&datagram)?;
        match socket.recv(&mut [0; FULL_SIZE]) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            result => return result.map(|_| true),
        }
    }

    Ok(false)
}
