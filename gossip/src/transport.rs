//! Adapts an authenticated transport to chitchat's socket interface.

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use hamesh_state::command::NodeId;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// The encoded length of a delta without changes, in bytes.
const EMPTY_DELTA_LEN: usize = 1;

/// Carries messages of up to 64 KiB between members. Messages may be lost or reordered.
pub trait GossipTransport: Send + Sync + 'static {
    /// Sends without blocking. The recipient passes the message to [`crate::Gossip::receive`].
    fn send(&self, to: NodeId, bytes: Vec<u8>);
}

/// A received message that waits for chitchat to read it.
pub(crate) struct Incoming {
    pub(crate) from: NodeId,
    pub(crate) bytes: Vec<u8>,
    pub(crate) received_at: Instant,
}

/// Provides the single socket that chitchat opens.
pub(crate) struct TransportAdapter(pub(crate) Mutex<Option<SocketAdapter>>);

/// The socket that chitchat uses. It sends through `transport`, and receives from `incoming`.
pub(crate) struct SocketAdapter {
    pub(crate) transport: Arc<dyn GossipTransport>,
    pub(crate) incoming: mpsc::Receiver<Incoming>,
    /// Messages that have waited longer than this are dropped. Replying to them would resend data,
    /// which makes an overload worse.
    pub(crate) max_age: Duration,
}

#[async_trait]
impl Transport for TransportAdapter {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        let socket = socket.ok_or_else(|| anyhow::anyhow!("socket already opened"))?;
        Ok(Box::new(socket))
    }
}

#[async_trait]
impl Socket for SocketAdapter {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        // In an idle cluster, every third message would be an empty acknowledgement, which has no
        // effect.
        if let ChitchatMessage::Ack { delta } = &message
            && delta.serialized_len() == EMPTY_DELTA_LEN
        {
            return Ok(());
        }

        if let Some(node) = node_at(to) {
            self.transport.send(node, message.serialize_to_vec());
        }

        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            // Any error stops chitchat, so invalid messages are skipped instead.
            let next = self.incoming.recv().await;
            let Incoming {
                from,
                bytes,
                received_at,
            } = next.ok_or_else(|| anyhow::anyhow!("gossip has stopped"))?;
            if received_at.elapsed() > self.max_age {
                tracing::debug!(%from, "stale gossip message dropped");
                continue;
            }

            match decode(&bytes) {
                Ok(message) => return Ok((address_of(from), message)),
                Err(error) => tracing::debug!(%from, %error, "malformed gossip message dropped"),
            }
        }
    }
}

/// Decodes exactly one message.
pub(crate) fn decode(mut bytes: &[u8]) -> anyhow::Result<ChitchatMessage> {
    let message = ChitchatMessage::deserialize(&mut bytes)?;
    anyhow::ensure!(bytes.is_empty(), "{} trailing bytes", bytes.len());
    Ok(message)
}

/// The unique local prefix of [`address_of`]: `fd` followed by "hamesh" in ASCII. No packet is ever
/// sent to it.
const PREFIX: u64 = 0xfd68_616d_6573_6800;
/// The arbitrary port of every such address.
const PORT: u16 = 1;

/// The placeholder address by which chitchat identifies `node`.
///
/// It is derived from the node ID, so it stays the same when the real address changes.
pub(crate) fn address_of(node: NodeId) -> SocketAddr {
    let ip = Ipv6Addr::from((u128::from(PREFIX) << 64) | u128::from(node.0));
    SocketAddr::new(ip.into(), PORT)
}

/// The inverse of [`address_of`].
pub(crate) fn node_at(address: SocketAddr) -> Option<NodeId> {
    let SocketAddr::V6(v6) = address else {
        return None;
    };

    let node = NodeId(u64::from_be_bytes(*v6.ip().octets().last_chunk()?));
    (address_of(node) == address).then_some(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records the recipient of each message.
    #[derive(Default)]
    struct Recorder(Mutex<Vec<NodeId>>);

    impl GossipTransport for Recorder {
        fn send(&self, to: NodeId, _: Vec<u8>) {
            self.0.lock().unwrap().push(to);
        }
    }

    #[tokio::test]
    #[expect(
        clippy::default_trait_access,
        reason = "chitchat does not export the types of deltas and digests"
    )]
    async fn empty_acknowledgement_is_not_sent() {
        let recorder = Arc::new(Recorder::default());
        let mut socket = SocketAdapter {
            transport: recorder.clone(),
            incoming: mpsc::channel(1).1,
            max_age: Duration::MAX,
        };
        let ack = ChitchatMessage::Ack {
            delta: Default::default(),
        };
        let syn_ack = ChitchatMessage::SynAck {
            digest: Default::default(),
            delta: Default::default(),
        };
        socket.send(address_of(NodeId(2)), ack).await.unwrap();
        socket.send(address_of(NodeId(3)), syn_ack).await.unwrap();
        assert_eq!(*recorder.0.lock().unwrap(), [NodeId(3)]);
    }

    #[tokio::test]
    async fn stale_message_is_dropped() {
        let (inbox, incoming) = mpsc::channel(2);
        let max_age = Duration::from_secs(10);
        let mut socket = SocketAdapter {
            transport: Arc::new(Recorder::default()),
            incoming,
            max_age,
        };
        let now = Instant::now();
        for (id, received_at) in [(2, now.checked_sub(2 * max_age).unwrap()), (3, now)] {
            let (from, bytes) = (NodeId(id), ChitchatMessage::BadCluster.serialize_to_vec());
            inbox
                .try_send(Incoming {
                    from,
                    bytes,
                    received_at,
                })
                .ok()
                .unwrap();
        }
        assert_eq!(socket.recv().await.unwrap().0, address_of(NodeId(3)));
    }

    #[test]
    fn node_id_round_trips_through_address() {
        for id in [0, 1, 7, u64::MAX] {
            assert_eq!(node_at(address_of(NodeId(id))), Some(NodeId(id)));
        }
        assert_eq!(node_at("127.0.0.1:1".parse().unwrap()), None);
        assert_eq!(node_at("[2001:db8::1]:1".parse().unwrap()), None);
    }
}
