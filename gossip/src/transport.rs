//! chitchat's transport over a wire that others have authenticated.

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use hamesh_raft::command::NodeId;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// How gossip reaches other members. Up to 64 KiB per message, in no order, and lost ones are not missed.
pub trait GossipTransport: Send + Sync + 'static {
    /// Sends and forgets; must not block. What arrives goes to [`crate::Gossip::hear`] there.
    fn send(&self, to: NodeId, bytes: Vec<u8>);
}

/// A message as it came.
pub(crate) struct Incoming {
    pub(crate) from: NodeId,
    pub(crate) bytes: Vec<u8>,
    pub(crate) heard: Instant,
}

/// Hands chitchat its one socket.
pub(crate) struct OverWire {
    socket: Mutex<Option<WireSocket>>,
}

struct WireSocket {
    wire: Arc<dyn GossipTransport>,
    incoming: mpsc::Receiver<Incoming>,
    /// How long a message may have waited here. What it asks for has come meanwhile, and would be sent again: on a machine that
    /// does not keep up more and more.
    fresh: Duration,
}

impl OverWire {
    pub(crate) fn new(wire: Arc<dyn GossipTransport>, incoming: mpsc::Receiver<Incoming>, fresh: Duration) -> Self {
        Self { socket: Mutex::new(Some(WireSocket { wire, incoming, fresh })) }
    }
}

#[async_trait]
impl Transport for OverWire {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.socket.lock().unwrap_or_else(PoisonError::into_inner).take();
        Ok(Box::new(socket.ok_or_else(|| anyhow::anyhow!("opened twice"))?))
    }
}

#[async_trait]
impl Socket for WireSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        // Another address can only have come in a digest from a member that does not dress ids this way.
        if let Some(node) = node_at(to) {
            self.wire.send(node, message.serialize_to_vec());
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            // An error here ends chitchat for good, so only the end of the wire is one.
            let next = self.incoming.recv().await;
            let Incoming { from, bytes, heard } = next.ok_or_else(|| anyhow::anyhow!("the wire is gone"))?;
            if heard.elapsed() > self.fresh {
                tracing::debug!(%from, "gossip message that has waited for too long dropped");
                continue;
            }
            match read(&bytes) {
                Ok(message) => return Ok((address_of(from), message)),
                Err(error) => tracing::debug!(%from, %error, "malformed gossip message dropped"),
            }
        }
    }
}

pub(crate) fn read(mut bytes: &[u8]) -> anyhow::Result<ChitchatMessage> {
    let message = ChitchatMessage::deserialize(&mut bytes)?;
    anyhow::ensure!(bytes.is_empty(), "{} bytes follow it", bytes.len());
    Ok(message)
}

/// `fd` and the letters of `hamesh`: a private prefix that nothing is ever sent to.
const PREFIX: u64 = 0xfd68_616d_6573_6800;

/// A node id dressed as a socket address, for chitchat.
pub(crate) fn address_of(node: NodeId) -> SocketAddr {
    SocketAddr::new(Ipv6Addr::from((u128::from(PREFIX) << 64) | u128::from(node.0)).into(), 1)
}

/// The node id under the dress.
pub(crate) fn node_at(address: SocketAddr) -> Option<NodeId> {
    let SocketAddr::V6(v6) = address else { return None };
    let [a, b, c, d, e, f, g, h, id @ ..] = v6.ip().octets();
    let prefix = u64::from_be_bytes([a, b, c, d, e, f, g, h]);
    (prefix == PREFIX && v6.port() == 1).then(|| NodeId(u64::from_be_bytes(id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Nowhere;

    impl GossipTransport for Nowhere {
        fn send(&self, _: NodeId, _: Vec<u8>) {}
    }

    #[tokio::test]
    async fn what_has_waited_for_longer_than_an_interval_is_not_answered() {
        let (deliver, incoming) = mpsc::channel(2);
        let fresh = Duration::from_secs(10);
        let mut socket = OverWire::new(Arc::new(Nowhere), incoming, fresh).open(address_of(NodeId(1))).await.unwrap();
        let now = Instant::now();
        for (id, heard) in [(2, now.checked_sub(2 * fresh).unwrap()), (3, now)] {
            let (from, bytes) = (NodeId(id), ChitchatMessage::BadCluster.serialize_to_vec());
            deliver.try_send(Incoming { from, bytes, heard }).ok().unwrap();
        }
        assert_eq!(socket.recv().await.unwrap().0, address_of(NodeId(3)));
    }

    #[test]
    fn a_node_id_survives_its_dress() {
        for id in [0, 1, 7, u64::MAX] {
            assert_eq!(node_at(address_of(NodeId(id))), Some(NodeId(id)));
        }
        assert_eq!(node_at("127.0.0.1:1".parse().unwrap()), None);
        assert_eq!(node_at("[2001:db8::1]:1".parse().unwrap()), None);
    }
}
