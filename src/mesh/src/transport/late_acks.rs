//! Lets the accepting side of a connection acknowledge many packets at once.
//!
//! Datagrams are never retransmitted, so their QUIC acknowledgements only show that the connection
//! is alive. One for each datagram would double the packets and the wake-ups of an idle node.
//!
//! quinn requests a delay of more than 25 ms only from a peer that announces it as its minimum
//! (draft-ietf-quic-ack-frequency, section 3), and has no setting for that announcement.
//!
//! The dialing side then detects a loss only after [`ACK_DELAY`]. The accepting side, whose packets
//! are acknowledged at once, therefore sends the keep-alives.

use super::connectivity::ConnectionTiming;
use bytes::Bytes;
use quinn::crypto::{Keys, ServerConfig, Session, UnsupportedVersion};
use quinn::{AckFrequencyConfig, Connection, ConnectionId, Side, TransportConfig, VarInt};
use quinn_proto::coding::Codec;
use quinn_proto::transport_parameters::TransportParameters;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The longest time that an acknowledgement waits for other data.
const ACK_DELAY: Duration = Duration::from_secs(3);
/// This many packets may remain unacknowledged. An idle pair sends one more within [`ACK_DELAY`],
/// so no timer expires.
const MAX_UNACKNOWLEDGED: u32 = 19;
/// The transport parameter `max_ack_delay`, in milliseconds (RFC 9000 section 18.2).
const MAX_ACK_DELAY_ID: VarInt = VarInt::from_u32(0x0b);
/// The transport parameter `min_ack_delay`, in microseconds.
const MIN_ACK_DELAY_ID: VarInt = VarInt::from_u32(0xff04_de1b);
/// The time between two packets of [`reveal_losses`].
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// Makes `server` offer late acknowledgements. `transport` replaces its transport parameters.
pub(super) fn offer(
    server: &mut quinn::ServerConfig,
    mut transport: TransportConfig,
    timing: &ConnectionTiming,
) {
    transport.keep_alive_interval(Some(timing.keepalive));
    server.transport_config(Arc::new(transport));
    server.crypto = Arc::new(LateAckServer(server.crypto.clone()));
}

/// Makes a client request late acknowledgements.
pub(super) fn request(transport: &mut TransportConfig, timing: &ConnectionTiming) {
    let mut acknowledgements = AckFrequencyConfig::default();
    acknowledgements.ack_eliciting_threshold(MAX_UNACKNOWLEDGED.into());
    transport.ack_frequency_config(Some(acknowledgements));

    // This expires only if the server's keep-alive is missing. A server that has lost the
    // connection then resets it.
    transport.keep_alive_interval(Some(timing.keepalive + timing.keepalive / 8));
}

/// Sends empty datagrams until it is cancelled, so that lost stream data is retransmitted promptly.
///
/// The server acknowledges at once when it finds a gap in the packet numbers.
pub(super) async fn reveal_losses(connection: &Connection) -> ! {
    loop {
        sleep(PROBE_INTERVAL).await;
        connection.send_datagram(Bytes::new()).ok();
    }
}

/// Announces [`ACK_DELAY`] in the handshakes of another configuration.
struct LateAckServer(Arc<dyn ServerConfig>);

impl ServerConfig for LateAckServer {
    fn initial_keys(&self, version: u32, id: &ConnectionId) -> Result<Keys, UnsupportedVersion> {
        self.0.initial_keys(version, id)
    }

    fn retry_tag(&self, version: u32, id: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.0.retry_tag(version, id, packet)
    }

    fn start_session(
        self: Arc<Self>,
        version: u32,
        parameters: &TransportParameters,
    ) -> Box<dyn Session> {
        // Without the announcement, the connection only needs more packets.
        let parameters = announce_delay(parameters).unwrap_or(*parameters);
        self.0.clone().start_session(version, &parameters)
    }
}

/// Returns a server's `parameters` with [`ACK_DELAY`] as both limits. Their fields are private, so
/// this edits their encoding.
fn announce_delay(parameters: &TransportParameters) -> Option<TransportParameters> {
    let mut original = Vec::new();
    parameters.write(&mut original);

    let edited = replace_limits(&original)?;
    TransportParameters::read(Side::Client, &mut edited.as_slice()).ok()
}

/// Returns the encoded parameters in `original`, with [`ACK_DELAY`] as both limits. No parameter
/// may occur twice (RFC 9000 section 7.4).
fn replace_limits(mut original: &[u8]) -> Option<Vec<u8>> {
    let mut edited = Vec::new();
    while !original.is_empty() {
        let id = VarInt::decode(&mut original).ok()?;
        let length = VarInt::decode(&mut original).ok()?;
        let value = original.split_off(..usize::try_from(length.into_inner()).ok()?)?;

        if id != MAX_ACK_DELAY_ID && id != MIN_ACK_DELAY_ID {
            append_parameter(&mut edited, id, value)?;
        }
    }

    let limits = [
        (MAX_ACK_DELAY_ID, ACK_DELAY.as_millis()),
        (MIN_ACK_DELAY_ID, ACK_DELAY.as_micros()),
    ];
    for (id, limit) in limits {
        let mut value = Vec::new();
        VarInt::try_from(limit).ok()?.encode(&mut value);
        append_parameter(&mut edited, id, &value)?;
    }
    Some(edited)
}

/// Encodes one transport parameter (RFC 9000 section 18).
fn append_parameter(bytes: &mut Vec<u8>, id: VarInt, value: &[u8]) -> Option<()> {
    id.encode(bytes);
    VarInt::try_from(value.len()).ok()?.encode(bytes);
    bytes.extend(value);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_replaced_and_other_parameters_stay() {
        let max_idle_timeout = [0x01, 2, 0x43, 0xe8];
        let max_ack_delay = [0x0b, 1, 30];
        let min_ack_delay = [0xc0, 0, 0, 0, 0xff, 0x04, 0xde, 0x1b, 2, 0x43, 0xe8];
        let original = [&max_ack_delay[..], &max_idle_timeout, &min_ack_delay].concat();

        let edited = replace_limits(&original).unwrap();

        let limits = replace_limits(&[]).unwrap();
        assert_eq!(edited, [&max_idle_timeout[..], &limits].concat());
        TransportParameters::read(Side::Client, &mut edited.as_slice()).unwrap();
    }
}
