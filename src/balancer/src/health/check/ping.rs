//! The ping check: an echo request over ICMP (RFC 792) or ICMPv6 (RFC 4443).

use super::error::CheckError;
use super::socket::{set_interface_and_mark, source_address};
use hamesh_config::ConnectOptions;
use hamesh_vrrp::checksum;
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use std::io::Error;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use tokio::net::UdpSocket;

const ICMP_ECHO_REQUEST: u8 = 8;
const ICMP_ECHO_REPLY: u8 = 0;
const ICMPV6_ECHO_REQUEST: u8 = 128;
const ICMPV6_ECHO_REPLY: u8 = 129;

/// The length of an echo header: type, code, checksum, identifier and sequence number.
const HEADER_LEN: usize = 8;
/// The position of the checksum in the header.
const CHECKSUM: Range<usize> = 2..4;
/// The offset of the part that a reply repeats: identifier, sequence number and payload.
const ECHOED_OFFSET: usize = 4;
/// The length of the random payload, which identifies the matching reply.
const PAYLOAD_LEN: usize = 16;
/// The longest IPv4 header, which precedes a reply.
const MAX_IPV4_HEADER_LEN: usize = 60;

/// Sends an echo request to `address`, and waits for the reply. The caller applies the timeout.
///
/// Uses a raw socket, because `net.ipv4.ping_group_range` disables ping sockets by default.
pub(super) async fn echo(address: IpAddr, options: &ConnectOptions) -> Result<(), CheckError> {
    echo_with_length(address, options, HEADER_LEN + PAYLOAD_LEN).await
}

/// Like the ping check, with an ICMP message of `length` bytes, at least 8.
pub async fn echo_with_length(
    address: IpAddr,
    options: &ConnectOptions,
    length: usize,
) -> Result<(), CheckError> {
    // `UdpSocket` can drive any connected datagram socket.
    let socket = open(address, options)
        .and_then(|socket| UdpSocket::from_std(socket.into()))
        .map_err(CheckError::skipped)?;
    socket.connect(SocketAddr::new(address, 0)).await?;

    let message = build_request(address, length);
    socket.send(&message).await?;

    // Longer packets are unrelated, and may be truncated.
    let mut buffer = vec![0; MAX_IPV4_HEADER_LEN + length];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if is_reply(address.is_ipv6(), &message, &buffer[..length]) {
            return Ok(());
        }
    }
}

/// Builds an echo request with random contents, in the address family of `destination`.
fn build_request(destination: IpAddr, length: usize) -> Vec<u8> {
    let mut message = vec![0; length];
    message[ECHOED_OFFSET..].fill_with(|| fastrand::u8(..));

    if destination.is_ipv4() {
        message[0] = ICMP_ECHO_REQUEST;
        let sum = checksum::plain(&message);
        message[CHECKSUM].copy_from_slice(&sum.to_be_bytes());
    } else {
        // The kernel computes the ICMPv6 checksum itself.
        message[0] = ICMPV6_ECHO_REQUEST;
    }

    message
}

/// Whether `packet`, as received from a raw socket, is the echo reply to `request`.
pub fn is_reply(is_ipv6: bool, request: &[u8], packet: &[u8]) -> bool {
    let (icmp, reply_type) = if is_ipv6 {
        (packet, ICMPV6_ECHO_REPLY)
    } else {
        (skip_ipv4_header(packet), ICMP_ECHO_REPLY)
    };
    let Some(echoed) = icmp.get(ECHOED_OFFSET..) else {
        return false;
    };

    icmp.first() == Some(&reply_type) && request.get(ECHOED_OFFSET..) == Some(echoed)
}

/// Returns the payload of an IPv4 packet, or an empty slice if the header is truncated.
fn skip_ipv4_header(packet: &[u8]) -> &[u8] {
    let Some(first) = packet.first() else {
        return &[];
    };

    // The low four bits are the header length in 32-bit words.
    let header_len = usize::from(first & 0x0f) * 4;
    packet.get(header_len..).unwrap_or_default()
}

/// Opens a raw ICMP socket with the interface, firewall mark and source address of `options`.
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
