//! Adapts an authenticated transport to chitchat's socket interface.

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Serializable};
use hamesh_state::command::NodeId;
use hamesh_state::mutex::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, watch};

/// The encoded length of a delta without changes, in bytes.
const EMPTY_DELTA_LEN: usize = 1;

/// The incarnation of each of a set of nodes.
pub type Connections = BTreeMap<NodeId, u64>;

/// Carries messages of up to 64 KiB between members. Messages may be lost or reordered.
pub trait GossipTransport: Send + Sync + 'static {
    /// Sends without blocking. The recipient passes the message to [`crate::Gossip::receive`].
    fn send(&self, to: NodeId, bytes: Vec<u8>);

    /// Watches the members that are connected in both directions.
    ///
    /// This is the only source of liveness, so the transport must remove a peer that has failed.
    fn connections(&self) -> watch::Receiver<Connections>;
}

/// How a peer's digest compares with the facts that this node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerProgress {
    /// The peer has all of them.
    UpToDate,
    /// The peer lacked some. The reply may be lost, or too small for all of them.
    Behind,
}

/// The state that the socket shares with the driver.
#[derive(Default)]
pub(crate) struct SocketMonitor {
    state: Mutex<SocketState>,
    /// Notified when chitchat has handled a message, a command or its timer. chitchat's own
    /// listeners miss deleted keys and forgotten nodes.
    pub(crate) activity: Notify,
}

#[derive(Default)]
pub(crate) struct SocketState {
    /// The result of the last exchange with each peer, until the driver takes it.
    pub(crate) progress: BTreeMap<NodeId, PeerProgress>,
    /// The peers whose response to a digest chitchat has processed, until the driver takes them.
    pub(crate) refreshed: BTreeSet<NodeId>,
    /// The incarnations that chitchat still stores, but that are not alive.
    pub(crate) dead: Vec<ChitchatId>,
}

impl SocketMonitor {
    pub(crate) fn state(&self) -> MutexGuard<'_, SocketState> {
        lock(&self.state)
    }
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
    pub(crate) connections: watch::Receiver<Connections>,
    pub(crate) monitor: Arc<SocketMonitor>,
}

impl SocketAdapter {
    /// Returns `node` if it is connected, or else a random peer that is.
    ///
    /// chitchat selects the partners of its periodic exchange among all nodes. Without this, a node
    /// with few connections would miss so many heartbeats that chitchat forgets live members.
    fn select_partner(&self, node: NodeId) -> Option<NodeId> {
        let connections = self.connections.borrow();
        if connections.contains_key(&node) {
            return Some(node);
        }

        fastrand::choice(connections.keys()).copied()
    }

    /// Records and returns the progress of `peer`, given the delta that answers its digest.
    fn record_progress(&self, peer: NodeId, delta: &impl Serializable) -> PeerProgress {
        let progress = match delta.serialized_len() {
            EMPTY_DELTA_LEN => PeerProgress::UpToDate,
            _ => PeerProgress::Behind,
        };
        self.monitor.state().progress.insert(peer, progress);
        progress
    }

    /// Decodes a message for chitchat, and completes its digest.
    fn prepare_message(&self, bytes: &[u8]) -> anyhow::Result<ChitchatMessage> {
        let mut message = decode(bytes)?;
        if let ChitchatMessage::Syn { digest, .. } | ChitchatMessage::SynAck { digest, .. } =
            &mut message
        {
            presume_known(digest, &self.monitor.state().dead)?;
        }

        Ok(message)
    }
}

/// Adds each of the `dead` incarnations that `digest` lacks, with the highest possible version.
///
/// Nodes forget an incarnation at different times. In between, chitchat would fill every reply with
/// its facts, ahead of those of live nodes, although the recipient discards them.
///
/// chitchat's digest has no public methods, so this edits its encoding: a count, then entries of
/// which the last for each incarnation applies.
fn presume_known<D>(digest: &mut D, dead: &[ChitchatId]) -> anyhow::Result<()>
where
    D: Serializable + Deserializable,
{
    if dead.is_empty() {
        return Ok(());
    }

    let original = digest.serialize_to_vec();
    let mut entries = original.as_slice();
    let count = usize::from(u16::deserialize(&mut entries)?) + dead.len();

    let heartbeat = 0;
    let last_collected_version = u64::MAX;
    let latest_version = u64::MAX;

    let mut extended = u16::try_from(count)?.serialize_to_vec();
    for id in dead {
        id.serialize(&mut extended);
        for field in [heartbeat, last_collected_version, latest_version] {
            field.serialize(&mut extended);
        }
    }
    extended.extend_from_slice(entries);

    *digest = D::deserialize(&mut extended.as_slice())?;
    Ok(())
}

#[async_trait]
impl Transport for TransportAdapter {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = lock(&self.0).take();
        let socket = socket.ok_or_else(|| anyhow::anyhow!("socket already opened"))?;
        Ok(Box::new(socket))
    }
}

#[async_trait]
impl Socket for SocketAdapter {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let Some(node) = node_at(to) else {
            return Ok(());
        };

        let recipient = match &message {
            ChitchatMessage::Syn { .. } => self.select_partner(node),
            ChitchatMessage::SynAck { delta, .. } => {
                self.record_progress(node, delta);
                Some(node)
            }
            ChitchatMessage::Ack { delta } => {
                self.monitor.state().refreshed.insert(node);

                // An empty acknowledgement has no effect, so an idle exchange takes two messages.
                match self.record_progress(node, delta) {
                    PeerProgress::UpToDate => None,
                    PeerProgress::Behind => Some(node),
                }
            }
            ChitchatMessage::BadCluster => Some(node),
        };
        if let Some(recipient) = recipient {
            self.transport.send(recipient, message.serialize_to_vec());
        }

        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        // chitchat calls this at the start of each iteration of its event loop.
        self.monitor.activity.notify_one();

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

            match self.prepare_message(&bytes) {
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
#[expect(
    clippy::default_trait_access,
    reason = "chitchat does not export the types of deltas and digests"
)]
mod tests {
    use super::*;
    use std::assert_matches;

    /// Records the recipient of each message.
    #[derive(Default)]
    struct Recorder(Mutex<Vec<NodeId>>);

    impl GossipTransport for Recorder {
        fn send(&self, to: NodeId, _: Vec<u8>) {
            self.0.lock().unwrap().push(to);
        }

        fn connections(&self) -> watch::Receiver<Connections> {
            watch::channel([(NodeId(2), 1), (NodeId(3), 1)].into()).1
        }
    }

    fn socket(recorder: &Arc<Recorder>) -> SocketAdapter {
        SocketAdapter {
            transport: recorder.clone(),
            incoming: mpsc::channel(1).1,
            max_age: Duration::MAX,
            connections: recorder.connections(),
            monitor: Arc::default(),
        }
    }

    #[tokio::test]
    async fn exchange_with_unconnected_node_is_redirected() {
        let recorder = Arc::default();
        let mut socket = socket(&recorder);
        for node in [3, 4] {
            let syn = ChitchatMessage::Syn {
                cluster_id: String::new(),
                digest: Default::default(),
            };
            socket.send(address_of(NodeId(node)), syn).await.unwrap();
        }

        let recipients = recorder.0.lock().unwrap();
        assert_matches!(recipients[..], [NodeId(3), NodeId(2 | 3)]);
    }

    #[tokio::test]
    async fn empty_acknowledgement_is_not_sent() {
        let recorder = Arc::default();
        let mut socket = socket(&recorder);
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
            incoming,
            max_age,
            ..socket(&Arc::default())
        };
        let now = Instant::now();
        for (id, received_at) in [(2, now.checked_sub(2 * max_age).unwrap()), (3, now)] {
            let from = NodeId(id);
            let bytes = ChitchatMessage::BadCluster.serialize_to_vec();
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
