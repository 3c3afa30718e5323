//! An echo request, and the reply to it: ICMP (RFC 792) and ICMPv6 (RFC 4443).

use super::socket::{go, here, source};
use super::{ProbeError, words};
use crate::config::ConnectOptions;
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use std::io::Error;
use std::net::{IpAddr, SocketAddr};
use tokio::net::UdpSocket;

/// Of the ICMP header.
const HEADER: usize = 8;
/// What comes back in the reply, and tells ours from others'.
const PAYLOAD: usize = 16;

/// A raw socket, because the kernel's own kind for pings is shut by default (`net.ipv4.ping_group_range`). Connected, it hears
/// `address` only.
pub(super) async fn echo(address: IpAddr, way: &ConnectOptions) -> Result<(), ProbeError> {
    // What can be connected, sent and received is the same for every kind of datagram.
    let socket = open(address, way).and_then(|socket| UdpSocket::from_std(socket.into())).map_err(here)?;
    socket.connect(SocketAddr::new(address, 0)).await.map_err(words)?;
    let mut message = [0; HEADER + PAYLOAD];
    message[4..].fill_with(|| fastrand::u8(..));
    message[0] = if address.is_ipv4() { 8 } else { 128 };
    if address.is_ipv4() {
        let sum = checksum(&message);
        message[2..4].copy_from_slice(&sum.to_be_bytes());
    }
    socket.send(&message).await.map_err(words)?;
    loop {
        let mut buffer = [0; 512];
        let length = socket.recv(&mut buffer).await.map_err(words)?;
        if is_reply(address.is_ipv6(), &message, &buffer[..length]) {
            return Ok(());
        }
    }
}

/// Whether a packet is the reply to a request.
pub fn is_reply(six: bool, request: &[u8], packet: &[u8]) -> bool {
    // Over IPv4 the kernel leaves the packet's own header, of four bytes times its low half byte, before it.
    let (skip, reply) = match packet.first() {
        Some(first) if !six => (usize::from(first & 0x0f) * 4, 0),
        Some(_) => (0, 129),
        None => return false,
    };
    let answer = packet.get(skip..).unwrap_or_default();
    answer.first() == Some(&reply) && answer.get(4..).is_some_and(|answer| request.get(4..) == Some(answer))
}

fn open(address: IpAddr, way: &ConnectOptions) -> Result<Socket, Error> {
    let (domain, protocol) = match address {
        IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4),
        IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6),
    };
    let socket = Socket::new(domain, Type::RAW.nonblocking().cloexec(), Some(protocol))?;
    go(SockRef::from(&socket), way)?;
    if way.source.is_some() {
        socket.bind(&SocketAddr::new(source(address, way).ip(), 0).into())?;
    }
    Ok(socket)
}

/// The Internet checksum (RFC 1071). For ICMPv6 the kernel makes it.
fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.chunks_exact(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]])));
    let sum: u32 = words.sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    // Twelve words: a second fold leaves 16 bits.
    !u16::try_from((folded & 0xffff) + (folded >> 16)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Check, Probe};
    use crate::health::CheckResult;
    use crate::testing::TIMEOUT;
    use std::time::Duration;

    /// The raw socket needs `CAP_NET_RAW`.
    #[test]
    #[ignore = "needs network namespaces"]
    fn this_machine_answers_itself_and_an_address_of_nobody_does_not() {
        crate::kernel::tests::with_veth_pair(async |_| {
            let interval = Duration::from_secs(1);
            let (way, timeout) = (ConnectOptions::default(), TIMEOUT);
            let check = Check {
                probe: Probe::Ping,
                connect: way,
                interval,
                retry_interval: interval,
                timeout,
                warmup: interval,
                fall: 1,
                rise: 1,
                slow: None,
                loss: None,
            };
            let ask = async |ip: &str| super::super::run(SocketAddr::new(ip.parse().unwrap(), 0), &check).await.result;
            for own in ["127.0.0.1", "127.9.9.9", "::1"] {
                assert!(matches!(ask(own).await, CheckResult::Up(_)), "{own}");
            }
            let elsewhere =
                Check { connect: ConnectOptions { interface: Some("no-such-if".to_owned()), ..check.connect.clone() }, ..check.clone() };
            let asked = super::super::run(SocketAddr::new("127.0.0.1".parse().unwrap(), 0), &elsewhere).await.result;
            assert!(matches!(asked, CheckResult::Skipped(_)), "{asked:?}");
            // It never leaves loopback, where nobody has the address.
            let nobody = Check {
                timeout: Duration::from_millis(500),
                connect: ConnectOptions { interface: Some("lo".to_owned()), ..check.connect.clone() },
                ..check.clone()
            };
            let asked = super::super::run(SocketAddr::new("192.0.2.1".parse().unwrap(), 0), &nobody).await.result;
            assert_eq!(asked, CheckResult::Down("no answer within 500ms".to_owned()));
        });
    }
}
