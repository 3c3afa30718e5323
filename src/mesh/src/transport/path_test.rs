//! Tests the path to a node's mesh port, to find out why connections to it time out.
//!
//! A QUIC endpoint responds to a packet for an unknown connection with a stateless reset (RFC 9000
//! section 10.3), so the test needs neither keys nor privileges. It uses a connected UDP socket,
//! which receives the ICMP errors that QUIC ignores.

use super::failure::FailureCause;
use hamesh_kernel::neighbour::is_arp_unanswered;
use hamesh_state::address::Family;
use nix::errno::Errno;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

/// The first byte of a QUIC packet with a short header.
const SHORT_HEADER: u8 = 0x40;
/// The IPv4 and UDP headers, in bytes.
const HEADERS_V4: u32 = 28;
/// The IPv6 and UDP headers, in bytes.
const HEADERS_V6: u32 = 48;
/// Covers the three seconds after which Linux gives up on ARP or neighbour discovery.
const HOST_TIMEOUT: Duration = Duration::from_millis(3500);

/// A series of equal datagrams, which ends with the first response.
struct Series {
    /// The UDP payload, in bytes.
    size: u16,
    count: usize,
    interval: Duration,
}

/// Datagrams that fit every path, but are large enough to get a stateless reset.
///
/// Linux sends a host one ICMP error per second, and the failing connection attempts compete for
/// it. These datagrams must be much more frequent than those.
const SMALL: Series = Series {
    size: 64,
    count: 160,
    interval: Duration::from_millis(20),
};

/// Datagrams with the size of QUIC's handshake (RFC 9000 section 14). The mesh sends none larger.
const FULL_SIZE: Series = Series {
    size: 1200,
    count: 8,
    interval: Duration::from_millis(300),
};

/// Returns the reason why connections to `peer` time out. Takes up to 6 s.
///
/// The datagrams leave from an ephemeral port on `source`, or on the address of the route to
/// `peer`. If the path works, the result is [`FailureCause::OneWay`].
pub async fn test_path(source: Option<IpAddr>, peer: SocketAddr) -> FailureCause {
    let source = SocketAddr::new(source.unwrap_or(unspecified_for(peer)), 0);

    // Both start at once, because each takes seconds if nothing responds.
    let host = tokio::spawn(test_host(source, peer));
    let cause = match test_port(source, peer).await {
        Ok(cause) => cause,
        Err(error) => classify(&error, peer),
    };
    if cause != FailureCause::Silent {
        host.abort();
        return cause;
    }

    let cause = host.await.unwrap_or(FailureCause::Silent);
    if cause != FailureCause::Dropped && is_arp_unanswered(peer.ip()) {
        return FailureCause::NoArpReply;
    }
    cause
}

/// The wildcard address in the family of `peer`.
pub(crate) fn unspecified_for(peer: SocketAddr) -> IpAddr {
    Family::of(peer.ip()).unspecified()
}

async fn test_port(source: SocketAddr, peer: SocketAddr) -> io::Result<FailureCause> {
    if !responds(source, peer, &SMALL).await? {
        return Ok(FailureCause::Silent);
    }
    if !responds(source, peer, &FULL_SIZE).await? {
        return Ok(small_mtu(peer));
    }
    Ok(FailureCause::OneWay)
}

/// Whether `peer` responds to a datagram of `series`.
async fn responds(source: SocketAddr, peer: SocketAddr, series: &Series) -> io::Result<bool> {
    // A new socket receives no late responses to the previous series.
    let socket = UdpSocket::bind(source).await?;
    socket.connect(peer).await?;
    forbid_fragmentation(&socket, peer)?;

    let mut datagram = vec![SHORT_HEADER; series.size.into()];
    fastrand::fill(&mut datagram[1..]);

    for _ in 0..series.count {
        // Both calls can fail with the ICMP error that an earlier datagram has caused.
        socket.send(&datagram).await?;
        if let Ok(received) = timeout(series.interval, socket.recv(&mut [0])).await {
            return received.map(|_| true);
        }
    }

    Ok(false)
}

/// Makes a datagram that exceeds the MTU fail, as QUIC's datagrams do.
fn forbid_fragmentation(socket: &UdpSocket, peer: SocketAddr) -> io::Result<()> {
    use rustix::net::sockopt::{
        Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
    };

    match peer {
        SocketAddr::V4(_) => set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::DO)?,
        SocketAddr::V6(_) => set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::DO)?,
    }
    Ok(())
}

/// Explains the silence of a UDP port by connecting to the same TCP port. A host that is up refuses
/// that connection, unless its firewall drops everything.
async fn test_host(source: SocketAddr, peer: SocketAddr) -> FailureCause {
    let connect = async {
        let socket = match peer {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        socket.bind(source)?;
        socket.connect(peer).await
    };

    match timeout(HOST_TIMEOUT, connect).await {
        Ok(Ok(_)) => FailureCause::Dropped,
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => FailureCause::Dropped,
        Ok(Err(error)) if error.kind() == io::ErrorKind::HostUnreachable => FailureCause::HostDown,
        Ok(Err(_)) | Err(_) => FailureCause::Silent,
    }
}

/// Interprets the error of a UDP socket. Linux reports only permanent ICMP errors to it, so
/// `EHOSTUNREACH` stands for "administratively prohibited" and never for a failure of ARP.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the other errors are reported as they are"
)]
fn classify(error: &io::Error, peer: SocketAddr) -> FailureCause {
    match Errno::from_raw(error.raw_os_error().unwrap_or_default()) {
        Errno::ECONNREFUSED => FailureCause::PortClosed,
        Errno::EHOSTUNREACH | Errno::EACCES => FailureCause::Rejected,
        Errno::EPERM => FailureCause::BlockedLocally,
        Errno::ENETUNREACH | Errno::EADDRNOTAVAIL => FailureCause::NoRoute,
        Errno::EMSGSIZE => small_mtu(peer),
        _ => FailureCause::Other(error.to_string()),
    }
}

fn small_mtu(peer: SocketAddr) -> FailureCause {
    let headers = match peer {
        SocketAddr::V4(_) => HEADERS_V4,
        SocketAddr::V6(_) => HEADERS_V6,
    };
    FailureCause::SmallMtu {
        required: u32::from(FULL_SIZE.size) + headers,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::address;

    /// Tests the path to a socket that responds to datagrams of up to `limit` bytes.
    async fn test_responder(limit: usize) -> FailureCause {
        let peer = address();
        let socket = UdpSocket::bind(peer).await.unwrap();
        tokio::spawn(async move {
            let mut buffer = [0; 2048];
            while let Ok((length, sender)) = socket.recv_from(&mut buffer).await {
                if length <= limit {
                    socket.send_to(b"reset", sender).await.unwrap();
                }
            }
        });

        test_path(None, peer).await
    }

    #[tokio::test]
    async fn closed_silent_and_narrow_paths_are_distinguished() {
        let causes = tokio::join!(
            test_path(None, address()),
            test_responder(0),
            test_responder(1100),
            test_responder(1200),
        );
        assert_eq!(
            causes,
            (
                FailureCause::PortClosed,
                FailureCause::Dropped,
                FailureCause::SmallMtu { required: 1228 },
                FailureCause::OneWay
            )
        );
    }
}
