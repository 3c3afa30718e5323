//! The ping probe: an echo request over ICMP (RFC 792) or ICMPv6 (RFC 4443).

use super::error::ProbeError;
use super::socket::{set_interface_and_mark, source_address};
use hamesh_config::ConnectOptions;
use hamesh_vrrp::checksum;
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use std::io::Error;
use std::net::{IpAddr, SocketAddr};
use tokio::net::UdpSocket;

const HEADER_LEN: usize = 8;
/// The payload is random, which identifies the matching reply.
const PAYLOAD_LEN: usize = 16;

/// Uses a raw socket, because `net.ipv4.ping_group_range` disables ping sockets by default.
pub(super) async fn echo(address: IpAddr, options: &ConnectOptions) -> Result<(), ProbeError> {
    // `UdpSocket` can drive any connected datagram socket.
    let socket = open(address, options)
        .and_then(|socket| UdpSocket::from_std(socket.into()))
        .map_err(ProbeError::skipped)?;
    socket.connect(SocketAddr::new(address, 0)).await?;

    let mut message = [0; HEADER_LEN + PAYLOAD_LEN];
    message[4..].fill_with(|| fastrand::u8(..));
    message[0] = if address.is_ipv4() { 8 } else { 128 };
    // The kernel computes the ICMPv6 checksum itself.
    if address.is_ipv4() {
        let sum = checksum::plain(&message);
        message[2..4].copy_from_slice(&sum.to_be_bytes());
    }

    socket.send(&message).await?;

    loop {
        let mut buffer = [0; 512];
        let length = socket.recv(&mut buffer).await?;
        if is_reply(address.is_ipv6(), &message, &buffer[..length]) {
            return Ok(());
        }
    }
}

/// Whether a packet is the reply to a request.
pub fn is_reply(is_ipv6: bool, request: &[u8], packet: &[u8]) -> bool {
    // Raw IPv4 sockets also deliver the IP header.
    let (header_len, reply_type) = match packet.first() {
        Some(first) if !is_ipv6 => (usize::from(first & 0x0f) * 4, 0),
        Some(_) => (0, 129),
        None => return false,
    };

    let icmp = packet.get(header_len..).unwrap_or_default();
    icmp.first() == Some(&reply_type)
        && icmp
            .get(4..)
            .is_some_and(|icmp| request.get(4..) == Some(icmp))
}

fn open(address: IpAddr, options: &ConnectOptions) -> Result<Socket, Error> {
    let (domain, protocol) = match address {
        IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4),
        IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6),
    };
    let socket = Socket::new(domain, Type::RAW.nonblocking().cloexec(), Some(protocol))?;

    set_interface_and_mark(SockRef::from(&socket), options)?;
    if options.source.is_some() {
        let source = source_address(address, options).ip();
        socket.bind(&SocketAddr::new(source, 0).into())?;
    }

    Ok(socket)
}
