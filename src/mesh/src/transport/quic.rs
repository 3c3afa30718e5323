//! QUIC transport parameters, endpoint settings and sockets.

use super::connectivity::ConnectionTiming;
use crate::pki::authority::{AuthorityError, PrivateKey};
use crate::pki::tls::TlsError;
use hamesh_kernel::random;
use quinn::{
    AckFrequencyConfig, ConnectionError, ConnectionId, ConnectionIdGenerator, EndpointConfig,
    IdleTimeout, TransportConfig, VarInt,
};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The receive window in bytes, until the peer is known to be a member.
const UNAUTHENTICATED_WINDOW: VarInt = VarInt::from_u32(64 << 10);
/// The receive window of a member's connection, in bytes.
pub(crate) const MEMBER_WINDOW: VarInt = VarInt::from_u32(8 << 20);
/// The receive window of each stream, in bytes.
const STREAM_WINDOW: VarInt = VarInt::from_u32(1 << 20);
/// The number of streams of each type that a peer may have open.
const MAX_STREAMS: VarInt = VarInt::from_u32(256);
/// The connect timeout as a multiple of the initial RTT estimate. QUIC retransmits after 3, 9 and
/// 21 times that estimate, so an attempt sends its packets at most four times.
const RTTS_PER_CONNECT_TIMEOUT: u32 = 30;

/// Returns the transport parameters that all connections share.
pub(crate) fn transport_config(timing: &ConnectionTiming) -> Result<TransportConfig, TlsError> {
    // Most packets have no successor to share an acknowledgement with. A delayed one would only
    // cost another wake-up.
    let mut acknowledgements = AckFrequencyConfig::default();
    acknowledgements.ack_eliciting_threshold(VarInt::from_u32(0));

    let mut transport = TransportConfig::default();
    transport
        .ack_frequency_config(Some(acknowledgements))
        .max_idle_timeout(Some(IdleTimeout::try_from(timing.idle_timeout)?))
        .keep_alive_interval(Some(timing.keepalive))
        .initial_rtt(timing.connect_timeout / RTTS_PER_CONNECT_TIMEOUT)
        // Every QUIC path carries 1200 bytes. MTU probes would saturate a slow link when all
        // members connect at once.
        .mtu_discovery_config(None)
        .max_concurrent_bidi_streams(MAX_STREAMS)
        .max_concurrent_uni_streams(MAX_STREAMS)
        .stream_receive_window(STREAM_WINDOW)
        .receive_window(UNAUTHENTICATED_WINDOW)
        .datagram_receive_buffer_size(None);
    Ok(transport)
}

/// Configures an endpoint so that peers quickly detect a restart of this node.
///
/// The endpoint responds to packets for the previous process with a stateless reset. Its reset
/// tokens are derived from `key` and `label`, so they survive a restart. quinn's default connection
/// IDs are signed per process, which would make it drop those packets without a reset.
pub(crate) fn endpoint_config(key: &PrivateKey, label: &str) -> Result<EndpointConfig, TlsError> {
    let secret = random::bytes::<32>().map_err(AuthorityError::Random)?;
    let id_key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &secret);

    let mut config = EndpointConfig::new(Arc::new(key.derive(label)));
    config.cid_generator(move || {
        Box::new(OpaqueIdGenerator {
            id_key: id_key.clone(),
            next: 0,
        })
    });
    Ok(config)
}

/// Generates unpredictable connection IDs without a signature.
struct OpaqueIdGenerator {
    id_key: ring::hmac::Key,
    next: u64,
}

const CONNECTION_ID_LEN: usize = 8;

impl ConnectionIdGenerator for OpaqueIdGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        self.next = self.next.wrapping_add(1);
        let tag = ring::hmac::sign(&self.id_key, &self.next.to_be_bytes());
        ConnectionId::new(&tag.as_ref()[..CONNECTION_ID_LEN])
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_LEN
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// The addresses that a socket may be bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BindMode {
    /// Only an address that the host has.
    Assigned,
    /// Also an address that the host does not have yet (`IP_FREEBIND`).
    Free,
}

/// A function that returns a UDP socket bound to the given address, such as [`bind_socket`].
pub type SocketSource = fn(SocketAddr, BindMode) -> io::Result<std::net::UdpSocket>;

/// Binds a UDP socket with buffers large enough for bursts.
pub fn bind_socket(listen: SocketAddr, mode: BindMode) -> io::Result<std::net::UdpSocket> {
    const BUFFER_SIZE: usize = 1 << 20;

    let domain = socket2::Domain::for_address(listen);
    let socket = socket2::Socket::new(domain, socket2::Type::DGRAM, None)?;
    socket.set_recv_buffer_size(BUFFER_SIZE)?;
    socket.set_send_buffer_size(BUFFER_SIZE)?;
    socket.set_nonblocking(true)?;
    if mode == BindMode::Free {
        match listen {
            SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
            SocketAddr::V6(_) => socket.set_freebind_v6(true)?,
        }
    }

    socket.bind(&listen.into())?;
    Ok(socket.into())
}

/// Describes the cause of a lost connection for operators.
pub(crate) fn describe(error: &ConnectionError) -> String {
    match error {
        ConnectionError::TimedOut => "timed out".into(),
        // The peer has no state for the connection, after a restart or its own idle timeout.
        ConnectionError::Reset => "reset by the peer".into(),
        ConnectionError::LocallyClosed => "closed by this node".into(),
        ConnectionError::ApplicationClosed(close) => {
            let reason = String::from_utf8_lossy(&close.reason);
            format!("closed by the peer: {reason}")
        }
        ConnectionError::ConnectionClosed(close) => close.to_string(),
        ConnectionError::TransportError(_)
        | ConnectionError::VersionMismatch
        | ConnectionError::CidsExhausted => error.to_string(),
    }
}

/// The ALPN protocol that `connection` has negotiated.
pub(crate) fn protocol(connection: &quinn::Connection) -> Option<Vec<u8>> {
    let data = connection.handshake_data()?;
    data.downcast::<quinn::crypto::rustls::HandshakeData>()
        .ok()?
        .protocol
}
