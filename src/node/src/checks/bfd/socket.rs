//! The UDP sockets for BFD: one receiving socket per port and address family, and one sending
//! socket per session.

use crate::host::privsep::{self, Port};
use hamesh_config::BfdConfig;
use hamesh_kernel::socket::packet_info::{self, PacketInfo};
use hamesh_state::address::Family;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// The destination port of single-hop sessions (RFC 5881 section 4).
const SINGLE_HOP_PORT: u16 = 3784;
/// The destination port of multihop sessions (RFC 5883 section 5).
const MULTIHOP_PORT: u16 = 4784;
/// The permitted source ports (RFC 5881 section 4).
const SOURCE_PORTS: RangeInclusive<u16> = 49_152..=65_535;
/// How many random source ports are tried before opening a socket fails.
const MAX_BIND_ATTEMPTS: usize = 64;
/// DSCP CS6 (network control).
const TRAFFIC_CLASS: u32 = 0xc0;

/// The wildcard address and port on which the packets of a session arrive.
pub fn listen_address(config: &BfdConfig) -> SocketAddr {
    let ip = Family::of(config.neighbour).unspecified();
    let port = if config.multihop {
        MULTIHOP_PORT
    } else {
        SINGLE_HOP_PORT
    };

    SocketAddr::new(ip, port)
}

/// Receives the packets of all sessions with the same [`listen_address`].
#[derive(Debug)]
pub(super) struct RxSocket {
    address: SocketAddr,
    socket: UdpSocket,
}

impl RxSocket {
    /// Binds a socket and registers it with the current tokio runtime.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let protocol = privsep::Protocol::Bfd;
        let socket = privsep::bind_port(Port { protocol, address })?;
        if address.is_ipv4() {
            setsockopt(&socket, sockopt::Ipv4RecvTtl, &true)?;
            setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
        } else {
            setsockopt(&socket, sockopt::Ipv6RecvHopLimit, &true)?;
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
        }

        Ok(Self {
            address,
            socket: UdpSocket::from_std(socket.into())?,
        })
    }

    pub fn is_multihop(&self) -> bool {
        self.address.port() == MULTIHOP_PORT
    }

    /// Waits until [`Self::try_receive`] may have a datagram.
    pub async fn readable(&self) {
        // The next read reports any error.
        self.socket.readable().await.ok();
    }

    /// Receives one datagram without waiting, as [`packet_info::receive`] does.
    pub fn try_receive(&self, buffer: &mut [u8]) -> io::Result<Option<PacketInfo>> {
        self.socket.try_io(Interest::READABLE, || {
            packet_info::receive(&self.socket, buffer)
        })
    }
}

/// Sends the packets of one session from a constant source port (RFC 5881 section 4).
#[derive(Debug)]
pub(super) struct TxSocket {
    config: BfdConfig,
    destination: SocketAddr,
    /// Opened on demand, because the source address or the interface may not exist yet.
    socket: Option<Socket>,
    /// Whether the last send failed. Only the first of consecutive failures is logged.
    failed: bool,
}

impl TxSocket {
    pub fn new(config: &BfdConfig) -> Self {
        let destination = SocketAddr::new(config.neighbour, listen_address(config).port());
        Self {
            config: config.clone(),
            destination,
            socket: None,
            failed: false,
        }
    }

    /// Applies new settings, keeping the source port if the endpoints are unchanged.
    pub fn reconfigure(&mut self, config: &BfdConfig) {
        if config.endpoints() != self.config.endpoints() {
            *self = Self::new(config);
            return;
        }

        let updated = match &self.socket {
            Some(socket) => set_ip_options(socket, config),
            None => Ok(()),
        };
        match updated {
            Ok(()) => self.config = config.clone(),
            Err(_) => *self = Self::new(config),
        }
    }

    /// Sends without blocking. A packet that cannot be sent is dropped.
    pub fn send(&mut self, session: &str, packet: &[u8]) {
        let result = self.try_send(packet);
        if let Err(error) = &result {
            if !self.failed {
                tracing::warn!(session, %error, "cannot send BFD packet");
            }
            if self.config.interface.is_some() {
                // The interface may have been re-created with a new index.
                self.socket = None;
            }
        }

        self.failed = result.is_err();
    }

    fn try_send(&mut self, packet: &[u8]) -> io::Result<()> {
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => self.open()?,
        };

        let socket = self.socket.insert(socket);
        socket.send_to(packet, &self.destination.into())?;
        Ok(())
    }

    /// Opens a socket on a random free source port.
    fn open(&mut self) -> io::Result<Socket> {
        let wildcard = listen_address(&self.config).ip();
        let mut source = SocketAddr::new(self.config.source.unwrap_or(wildcard), 0);

        // A link-local address needs the index of its interface.
        if let Some(interface) = &self.config.interface
            && let SocketAddr::V6(source) = &mut source
            && let SocketAddr::V6(destination) = &mut self.destination
        {
            source.set_scope_id(if_nametoindex(interface.as_str())?);
            destination.set_scope_id(source.scope_id());
        }

        let socket = udp_socket(self.destination)?;
        set_ip_options(&socket, &self.config)?;

        for _ in 0..MAX_BIND_ATTEMPTS {
            source.set_port(fastrand::u16(SOURCE_PORTS));
            match socket.bind(&source.into()) {
                Ok(()) => return Ok(socket),
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                Err(error) => return Err(error),
            }
        }

        Err(ErrorKind::AddrInUse.into())
    }
}

fn udp_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM.nonblocking().cloexec(),
        Some(Protocol::UDP),
    )?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }

    Ok(socket)
}

/// Sets the TTL and the traffic class of outgoing packets.
fn set_ip_options(socket: &Socket, config: &BfdConfig) -> io::Result<()> {
    if config.neighbour.is_ipv4() {
        socket.set_ttl_v4(config.ttl.into())?;
        socket.set_tos_v4(TRAFFIC_CLASS)
    } else {
        socket.set_unicast_hops_v6(config.ttl.into())?;
        socket.set_tclass_v6(TRAFFIC_CLASS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;
    use std::time::Duration;

    fn config(neighbour: IpAddr, source: IpAddr) -> BfdConfig {
        let defaults = crate::checks::bfd::tests::config(0, Duration::from_secs(1), 3);
        BfdConfig {
            neighbour,
            source: Some(source),
            multihop: true,
            ..defaults
        }
    }

    /// The BFD port is fixed, so this test needs its own loopback interface.
    #[test]
    #[ignore = "needs network namespaces"]
    fn datagram_arrives_with_addresses_and_ttl() {
        hamesh_testing::veth::with_veth_pair(async |_| {
            for (neighbour, source) in [("127.0.0.1", "127.0.0.7"), ("::1", "::1")] {
                let (neighbour, source): (IpAddr, IpAddr) =
                    (neighbour.parse().unwrap(), source.parse().unwrap());
                let address = listen_address(&config(neighbour, source));
                let receiver = RxSocket::bind(address).unwrap();
                let mut sender = TxSocket::new(&config(neighbour, source));
                sender.send("test", b"twelve bytes");
                let mut buffer = [0; 64];
                let info = loop {
                    receiver.readable().await;
                    match receiver.try_receive(&mut buffer) {
                        Ok(info) => break info,
                        Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
                    }
                };
                assert_eq!(
                    info,
                    Some(PacketInfo {
                        source,
                        destination: neighbour,
                        ttl: 255,
                        interface: 1,
                        length: 12
                    })
                );
                let port = sender
                    .socket
                    .unwrap()
                    .local_addr()
                    .unwrap()
                    .as_socket()
                    .unwrap()
                    .port();
                assert!(SOURCE_PORTS.contains(&port), "{port}");
                let error = RxSocket::bind(address).unwrap_err();
                assert_eq!(error.kind(), ErrorKind::AddrInUse);
            }
        });
    }

    #[test]
    fn failed_bind_is_retried_on_next_send() {
        let mut sender = TxSocket::new(&config([127, 0, 0, 1].into(), [192, 0, 2, 1].into()));
        sender.send("test", b"x");
        assert!(sender.failed && sender.socket.is_none());
        sender.config.source = None;
        sender.send("test", b"x");
        assert!(!sender.failed);
    }
}
