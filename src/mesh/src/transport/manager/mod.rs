//! Maintains the connections between one QUIC endpoint and all other members.
//!
//! Each pair of nodes has two connections, one dialed by each side. A node sends its requests on
//! the one that it dialed, so simultaneous dials need no tie-break.
//!
//! One task per member dials it and reconnects ([`outgoing`]). Another task accepts connections
//! ([`incoming`]). Both run the membership handshake, and then pass the connection to the endpoint's
//! [`ConnectionHandler`]. [`refusals`] and [`clones`] decide on the peer of a handshake, and
//! [`failures`] reports why a member is unreachable.
//!
//! An *alias* is the one address under which QUIC knows a member with several links; see
//! [`PathTable`].

mod clones;
mod failures;
mod incoming;
mod outgoing;
mod refusals;

use super::close::CloseReason;
use super::connectivity::{ConnectionInfo, ConnectionTiming, PeerConnectivity};
use super::failure::FailureCause;
use super::handshake::{
    Admission, HandshakeError, HandshakeRefusal, Hello, LocalLog, PeerCertificate, PeerRefusal,
    RefusedPeer,
};
use super::late_acks;
use super::quic::{self, describe};
use super::runtime::QuicRuntime;
use super::socket::{BindError, RedundantSocket, SharedPaths};
use crate::pki::authority::KeyHash;
use crate::pki::identity::{Identity, Peer};
use crate::pki::tls::{self, TlsError};
use futures_util::future::BoxFuture;
use hamesh_kernel::thread::lock;
use hamesh_state::address::{DialAddress, MeshAddress};
use hamesh_state::codec::{FormatLevel, LEVELS};
use hamesh_state::command::NodeId;
use hamesh_state::log_choice::FollowedLog;
use hamesh_state::paths::{PathTable, ResolvedNames};
use quinn::{Connection, Endpoint, TransportConfig};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::timeout;

/// A failed connection attempt.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum ConnectError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("cannot connect: {0}")]
    Connect(#[from] quinn::ConnectError),
    #[error("{}", describe(.0))]
    Connection(#[from] quinn::ConnectionError),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error("timed out")]
    Timeout(#[from] tokio::time::error::Elapsed),
}

impl ConnectError {
    fn is_peer_refusal(&self) -> bool {
        matches!(self, Self::Handshake(HandshakeError::RefusedByPeer(_)))
    }

    fn cause(&self) -> FailureCause {
        match self {
            Self::Timeout(_) => FailureCause::TimedOut,
            Self::Connection(error) => FailureCause::of_connection(error),
            Self::Handshake(error) => FailureCause::of_handshake(error),
            Self::Tls(_) | Self::Connect(_) => FailureCause::Other(self.to_string()),
        }
    }

    /// Whether either side has refused the other.
    fn is_refusal(&self) -> bool {
        self.is_peer_refusal() || matches!(self, Self::Handshake(HandshakeError::Refused(_)))
    }
}

/// The application protocol of an endpoint.
pub(super) trait ConnectionHandler: Send + Sync + 'static {
    /// Serves a connection that has completed the membership handshake.
    fn handle_member(
        &self,
        member: NodeId,
        direction: Direction,
        connection: Connection,
    ) -> BoxFuture<'static, ()>;
    /// Serves a connection that negotiated another ALPN protocol. The peer may be unauthenticated.
    fn handle_non_member(&self, connection: Connection) -> BoxFuture<'static, ()>;
    /// Called when a member has presented `log` in a handshake, even if the logs differ.
    fn on_handshake(&self, _member: NodeId, _log: FollowedLog) {}
}

/// Whether this node has dialed a connection or accepted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Outgoing,
    Incoming,
}

/// The settings that differ between the mesh endpoint and the lease endpoint.
pub(super) struct EndpointOptions {
    /// The name of the endpoint in logs. The key for stateless resets also depends on it.
    pub label: &'static str,
    /// The protocol for members, followed by any protocols for non-members.
    pub alpn: &'static [&'static [u8]],
    pub timing: ConnectionTiming,
    /// Builds the QUIC transport parameters.
    pub transport: fn(&ConnectionTiming) -> Result<TransportConfig, TlsError>,
    /// Maps a mesh address to the address of this kind of endpoint.
    pub address: fn(SocketAddr) -> SocketAddr,
    /// Whether to test the path to a member that does not respond, in order to report the reason.
    pub explains_timeouts: bool,
    /// Whether to use [`late_acks`], which suit only datagrams.
    pub has_late_acks: bool,
}

/// A QUIC endpoint, and its connections to the other members.
pub(super) struct ConnectionManager {
    pub endpoint: Endpoint,
    pub paths: Arc<SharedPaths>,
    identity: Arc<Identity>,
    incarnation: u64,
    options: EndpointOptions,
    /// The settings of successive connection attempts. The last one repeats.
    attempts: Vec<AttemptConfig>,
    handler: Arc<dyn ConnectionHandler>,
    /// The endpoint's runtime. Callers may run outside it.
    pub runtime: tokio::runtime::Handle,
    state: Mutex<State>,

    /// The status of the connections to each other member.
    pub connectivity: watch::Sender<BTreeMap<NodeId, PeerConnectivity>>,
    /// The members whose latest response to this node was a refusal.
    pub refused_by: watch::Sender<BTreeMap<NodeId, PeerRefusal>>,
    /// Notified when a member refuses this node as a non-member.
    pub refused_as_non_member: Notify,
    /// The nodes that this node has refused. Only nodes with a valid certificate are listed, which
    /// bounds the size of the map.
    pub refused: watch::Sender<BTreeMap<NodeId, RefusedPeer>>,
}

/// The members and their connections, which are changed under one lock.
struct State {
    admission: Admission,
    dialers: BTreeMap<NodeId, Dialer>,
    outgoing: BTreeMap<NodeId, Connection>,
    incoming: BTreeMap<NodeId, Connection>,
    /// The last refused clone of each member.
    clones: BTreeMap<NodeId, RefusedClone>,
}

impl State {
    /// Whether the sender of `hello` has this node's log, which may have changed since its
    /// handshake.
    fn has_same_log(&self, hello: &Hello) -> bool {
        hello.log.origin == self.admission.log.summary.origin
    }
}

struct RefusedClone {
    address: SocketAddr,
    refused_at: Instant,
}

/// The settings of one connection attempt.
struct AttemptConfig {
    timeout: Duration,
    client: quinn::ClientConfig,
}

/// The task that maintains the outgoing connection to one member.
struct Dialer {
    /// The first advertised address. A change of the others leaves the connections open.
    address: DialAddress,
    /// The address under which QUIC knows the member.
    alias: SocketAddr,
    key: KeyHash,
    /// Ends the backoff, for example because the member has connected to this node.
    retry_now: Arc<Notify>,
    task: AbortHandle,
    /// The last connection ended because the member stopped cleanly.
    stopped: bool,
    /// Set once the member has connected from an unregistered address.
    address_change: Option<AddressChange>,
}

/// A process that connects from an unregistered address while the registered one is being tried.
#[derive(Clone, Copy)]
struct AddressChange {
    incarnation: u64,
    /// When the attempts to reach the registered address began.
    since: Instant,
}

impl Dialer {
    /// Whether this dialer is for the current address and key of `peer`.
    fn targets(&self, peer: &Peer) -> bool {
        self.address == peer.address.first().advertise && self.key == peer.key
    }
}

/// How long [`ConnectionManager::close`] waits for the peers to be notified.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The connect timeout doubles up to this multiple of its initial value.
const MAX_TIMEOUT_FACTOR: u32 = 8;

impl ConnectionManager {
    /// Opens the endpoint on the current runtime.
    pub fn bind(
        sockets: quic::SocketSource,
        address: &MeshAddress,
        identity: Arc<Identity>,
        incarnation: u64,
        options: EndpointOptions,
        handler: Arc<dyn ConnectionHandler>,
    ) -> Result<Arc<Self>, BindError> {
        let transport = (options.transport)(&options.timing)?;
        let mut server = tls::server(&identity, options.alpn, transport)?;
        if options.has_late_acks {
            let transport = (options.transport)(&options.timing)?;
            late_acks::offer(&mut server, transport, &options.timing);
        }
        let attempts = configure_attempts(&identity, &options)?;

        let listen: Vec<_> = address.listen().map(options.address).collect();
        let table = PathTable::new(identity.record.id, listen.clone(), options.address);
        let paths = Arc::new(SharedPaths::new(table));
        let socket = Arc::new(RedundantSocket::bind(&listen, sockets, paths.clone())?);

        let config = quic::endpoint_config(&identity.credentials().key, options.label)?;
        let endpoint =
            Endpoint::new_with_abstract_socket(config, Some(server), socket, Arc::new(QuicRuntime))
                .map_err(|source| BindError::Socket {
                    address: listen[0],
                    source,
                })?;

        let record = &identity.record;
        let state = State {
            admission: Admission::new(record.id, record.cluster, LocalLog::new(record)),
            dialers: BTreeMap::new(),
            outgoing: BTreeMap::new(),
            incoming: BTreeMap::new(),
            clones: BTreeMap::new(),
        };
        let manager = Arc::new(Self {
            endpoint,
            paths,
            incarnation,
            options,
            attempts,
            handler,
            runtime: tokio::runtime::Handle::current(),
            state: Mutex::new(state),
            connectivity: watch::Sender::new(BTreeMap::new()),
            refused_by: watch::Sender::new(BTreeMap::new()),
            refused_as_non_member: Notify::new(),
            refused: watch::Sender::new(BTreeMap::new()),
            identity,
        });

        tokio::spawn(manager.clone().accept());
        Ok(manager)
    }

    /// Connects to new members, disconnects from removed ones, and reconnects to those whose
    /// address or key has changed.
    pub fn set_members(self: &Arc<Self>, members: BTreeMap<NodeId, Peer>) {
        let me = self.identity.record.id;
        let mut state = self.state();

        let addresses = members
            .iter()
            .map(|(node, peer)| (*node, peer.address.clone()))
            .collect();
        if !self.paths.read().has_members(&addresses) {
            self.paths.write().set_members(addresses);
        }

        let is_unchanged = |node: &NodeId, dialer: &Dialer| {
            members.get(node).is_some_and(|peer| dialer.targets(peer))
        };
        let removed: Vec<NodeId> = state
            .dialers
            .iter()
            .filter(|(node, dialer)| !is_unchanged(node, dialer))
            .map(|(node, _)| *node)
            .collect();
        for node in &removed {
            self.disconnect_member(&mut state, *node);
        }

        for (&node, peer) in members.iter().filter(|(node, _)| **node != me) {
            state
                .dialers
                .entry(node)
                .or_insert_with(|| self.spawn_dialer(node, peer));
        }

        self.publish_members(&state, &removed);
        state.admission.set_members(members);
    }

    /// Drops the `removed` members from [`Self::connectivity`], and adds an empty entry for each
    /// dialer without one. A member whose address or key has changed thereby starts afresh.
    fn publish_members(&self, state: &State, removed: &[NodeId]) {
        self.connectivity.send_if_modified(|connectivity| {
            connectivity.retain(|node, _| !removed.contains(node));
            let kept = connectivity.len();
            for node in state.dialers.keys() {
                connectivity.entry(*node).or_default();
            }
            !removed.is_empty() || connectivity.len() != kept
        });
    }

    fn disconnect_member(&self, state: &mut State, node: NodeId) {
        if let Some(dialer) = state.dialers.remove(&node) {
            dialer.task.abort();
        }
        self.set_refused_by(node, None);

        let connections = [state.outgoing.remove(&node), state.incoming.remove(&node)];
        for connection in connections.into_iter().flatten() {
            CloseReason::MemberChanged.close(&connection);
        }
    }

    fn spawn_dialer(self: &Arc<Self>, node: NodeId, peer: &Peer) -> Dialer {
        let retry_now = Arc::new(Notify::new());
        let address = peer.address.first().advertise.clone();
        let alias = self.paths.read().alias(node, &peer.address);

        let maintain = self
            .clone()
            .maintain_outgoing(node, peer.clone(), alias, retry_now.clone());
        let explain = self.clone().explain_timeouts(node, peer.clone(), alias);
        let explains_timeouts = self.options.explains_timeouts;
        let task = self.runtime.spawn(async move {
            tokio::select! {
                () = maintain => {}
                () = explain, if explains_timeouts => {}
            }
        });

        Dialer {
            address,
            alias,
            key: peer.key,
            retry_now,
            task: task.abort_handle(),
            stopped: false,
            address_change: None,
        }
    }

    /// See [`Admission::newer_keys`].
    pub fn set_newer_keys(&self, keys: BTreeMap<KeyHash, KeyHash>) {
        self.state().admission.newer_keys = keys;
    }

    /// See [`Admission::removed_keys`].
    pub fn set_removed_keys(&self, keys: BTreeSet<KeyHash>) {
        self.state().admission.removed_keys = keys;
    }

    /// The log that this node presents in handshakes.
    pub fn log(&self) -> LocalLog {
        self.state().admission.log
    }

    /// Sets the log for future handshakes. Members that have refused this node for its log are
    /// dialed again at once, so that they learn of the change.
    ///
    /// A log with another origin closes all connections.
    pub fn set_log(&self, log: LocalLog) {
        let mut state = self.state();
        if state.admission.log == log {
            return;
        }

        let previous = std::mem::replace(&mut state.admission.log, log);
        if previous.summary.origin != log.summary.origin {
            for connection in state.outgoing.values().chain(state.incoming.values()) {
                CloseReason::OtherLog.close(connection);
            }
        }

        for (node, refusal) in self.refused_by.borrow().iter() {
            if matches!(refusal.reason, HandshakeRefusal::OtherLog { .. })
                && let Some(dialer) = state.dialers.get(node)
            {
                dialer.retry_now.notify_one();
            }
        }
    }

    /// Applies the results of name resolution until the resolver is dropped.
    pub fn follow_names(&self, mut names: watch::Receiver<ResolvedNames>) {
        let paths = self.paths.clone();
        names.mark_changed();

        self.runtime.spawn(async move {
            while names.changed().await.is_ok() {
                let names = names.borrow_and_update().clone();
                paths.write().set_names(names);
            }
        });
    }

    /// Replaces an alias with a network address, for messages.
    fn network_address(&self, address: SocketAddr) -> SocketAddr {
        self.paths.read().to_network(address).unwrap_or(address)
    }

    /// The name of `node` for messages.
    pub fn node_name(&self, node: NodeId) -> String {
        let record = &self.identity.record;
        if node == record.id {
            return record.name.clone();
        }

        self.state()
            .admission
            .name(node)
            .unwrap_or("an unknown node")
            .to_owned()
    }

    /// The certificate with which `node` last connected.
    pub fn peer_certificate(&self, node: NodeId) -> Option<PeerCertificate> {
        self.state().admission.certificate(node)
    }

    /// Returns the established outgoing connection to a member.
    pub fn outgoing(&self, to: NodeId) -> Option<Connection> {
        self.state().outgoing.get(&to).cloned()
    }

    /// Returns the format level of the outgoing connection to a member. Without a connection,
    /// returns the oldest supported level.
    pub fn format_level(&self, to: NodeId) -> FormatLevel {
        self.outgoing_info(to)
            .and_then(|connection| LEVELS.highest_common(connection.levels))
            .unwrap_or(LEVELS.oldest)
    }

    fn outgoing_info(&self, node: NodeId) -> Option<ConnectionInfo> {
        self.connectivity.borrow().get(&node)?.outgoing
    }

    /// Closes all connections, and waits up to 500 ms for the peers to be notified.
    /// The socket is released shortly after the last handle is dropped.
    pub async fn close(&self) {
        let dialers = std::mem::take(&mut self.state().dialers);
        for dialer in dialers.values() {
            dialer.task.abort();
        }

        CloseReason::Stopping.close_all(&self.endpoint);
        let drained = timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle()).await;
        if drained.is_err() {
            tracing::debug!(
                endpoint = self.options.label,
                "timed out while closing connections"
            );
        }
    }

    /// Publishes that a connection to `node` is established or, with `None`, closed.
    fn set_connection(&self, node: NodeId, direction: Direction, info: Option<ConnectionInfo>) {
        self.connectivity.send_if_modified(|connectivity| {
            let Some(entry) = connectivity.get_mut(&node) else {
                return false;
            };

            match direction {
                Direction::Outgoing => entry.outgoing = info,
                Direction::Incoming => entry.incoming = info,
            }

            let error = entry.last_error.as_ref();
            let is_path_repaired =
                entry.outgoing.is_some() && error.is_some_and(|error| error.cause.is_on_path());
            if entry.is_up() || is_path_repaired {
                entry.last_error = None;
            }
            true
        });
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn hello(&self) -> Hello {
        let record = &self.identity.record;
        let log = self.log();
        Hello {
            levels: LEVELS,
            cluster: record.cluster,
            log: log.summary,
            log_fault: log.fault,
            voters: log.voters,
            node: record.id,
            incarnation: self.incarnation,
        }
    }
}

/// Returns the settings of successive connection attempts, with a timeout that doubles each time.
fn configure_attempts(
    identity: &Arc<Identity>,
    options: &EndpointOptions,
) -> Result<Vec<AttemptConfig>, BindError> {
    let alpn = options.alpn.first().copied().unwrap_or_default();
    let mut attempts = Vec::new();
    let mut timing = options.timing;
    while timing.connect_timeout <= options.timing.connect_timeout * MAX_TIMEOUT_FACTOR {
        let mut transport = (options.transport)(&timing)?;
        if options.has_late_acks {
            late_acks::request(&mut transport, &timing);
        }

        let client = tls::client(identity, alpn, Arc::new(transport))?;
        attempts.push(AttemptConfig {
            timeout: timing.connect_timeout,
            client,
        });
        timing.connect_timeout *= 2;
    }

    Ok(attempts)
}

fn connection_info(hello: &Hello) -> ConnectionInfo {
    ConnectionInfo {
        incarnation: hello.incarnation,
        levels: hello.levels,
        log_fault: hello.log_fault,
        voters: hello.voters,
    }
}
