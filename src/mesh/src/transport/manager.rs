//! Maintains the connections between one QUIC endpoint and all other members.
//!
//! Each pair of nodes has two connections, one dialed by each side. A node sends its requests on
//! the one that it dialed, so simultaneous dials need no tie-break.
//!
//! One task per member dials it and reconnects (`maintain_outgoing`). Another task accepts incoming
//! connections (`accept`). Both run the membership [`handshake`], and then pass the connection to
//! the endpoint's [`ConnectionHandler`].
//!
//! A *clone* is a second process with a member's key, for example from a copied disk. An *alias* is
//! the one address under which QUIC knows a member with several links; see [`PathTable`].

use super::close::CloseReason;
use super::connectivity::{ConnectionInfo, ConnectionTiming, PeerConnectivity};
use super::failure::{ConnectFailure, FailureCause};
use super::handshake::{
    self, Admission, HandshakeError, HandshakeRefusal, Hello, LocalLog, PeerCertificate,
    PeerRefusal, RefusedPeer,
};
use super::path_test::test_path;
use super::quic::{self, describe};
use super::runtime::QuicRuntime;
use super::socket::{BindError, RedundantSocket, SharedPaths};
use crate::pki::authority::{KeyHash, node_name};
use crate::pki::identity::{Identity, Peer};
use crate::pki::tls::{self, TlsError};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use hamesh_kernel::thread::lock;
use hamesh_state::address::{DialAddress, MeshAddress};
use hamesh_state::codec::{FormatLevel, LEVELS};
use hamesh_state::command::NodeId;
use hamesh_state::paths::PathTable;
use hamesh_state::paths::ResolvedNames;
use quinn::{Connection, Endpoint, TransportConfig};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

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

/// The growing timeouts and delays of the attempts to connect to one member.
struct Backoff {
    timing: ConnectionTiming,
    /// The number of attempts since the last reset.
    attempts: usize,
    /// The next delay, before jitter.
    delay: Duration,
}

impl Backoff {
    fn new(timing: ConnectionTiming) -> Self {
        Self {
            timing,
            attempts: 0,
            delay: timing.backoff_min,
        }
    }

    /// Returns to the shortest timeout and delay.
    fn reset(&mut self) {
        *self = Self::new(self.timing);
    }

    /// Returns the next of `configs`, or the last one once all have been used.
    fn next_attempt<'a>(&mut self, configs: &'a [AttemptConfig]) -> Option<&'a AttemptConfig> {
        let config = configs.get(self.attempts).or(configs.last());
        self.attempts = self.attempts.saturating_add(1);
        config
    }

    /// Returns the delay before the next attempt, after a timeout or a lost connection. Each call
    /// doubles it, up to a limit.
    fn next_delay(&mut self) -> Duration {
        self.next_delay_up_to(self.timing.backoff_max)
    }

    /// Returns the delay after a refusal, which may grow further than other delays.
    ///
    /// A refusal costs both nodes a TLS handshake, and a new node is refused by or refuses every
    /// member until its join is replicated. Frequent attempts would take the CPU from that
    /// replication. They gain nothing, because a node dials each new member at once, which ends
    /// that member's delay.
    fn next_delay_after_refusal(&mut self) -> Duration {
        self.next_delay_up_to(REFUSAL_BACKOFF_MAX.max(self.timing.backoff_max))
    }

    fn next_delay_up_to(&mut self, limit: Duration) -> Duration {
        let delay = self.delay.min(limit);
        self.delay = delay * 2;

        // A random 50 to 100 % of the delay keeps two nodes from retrying in lockstep.
        delay.mul_f64(0.5 + fastrand::f64() / 2.0)
    }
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
/// The maximum number of concurrent incoming handshakes.
const MAX_HANDSHAKES: usize = 64;
/// The number of these handshakes that are reserved for the addresses of members.
const RESERVED_HANDSHAKES: usize = MAX_HANDSHAKES / 2;
/// The time limit for an incoming handshake. A longer connect timeout takes precedence.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The connect timeout doubles up to this multiple of its initial value.
const MAX_TIMEOUT_FACTOR: u32 = 8;
/// The delay between refused attempts doubles up to this value.
const REFUSAL_BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The shortest pause between two tests of the path to a member that does not respond.
const PATH_TEST_INTERVAL: Duration = Duration::from_secs(3);
/// A test sends until it has a result, so its pause is at least this multiple of its duration.
const PATH_TEST_PAUSE_FACTOR: u32 = 4;
/// The most repeats of a test whose result changes. A member that stops causes two changes.
const PATH_TEST_REPEATS: usize = 2;
/// How long to try a member's registered address before accepting that the member has moved.
const CLONE_CHECK_TIMEOUT: Duration = Duration::from_millis(500);
const CLONE_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// How long a refused clone is reported. The clone exits, so the report must outlast it.
const CLONE_REPORT_DURATION: Duration = Duration::from_secs(300);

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
        let server = tls::server(&identity, options.alpn, transport)?;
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

    fn set_last_error(&self, node: NodeId, error: ConnectFailure) {
        self.connectivity.send_if_modified(|connectivity| {
            let Some(entry) = connectivity.get_mut(&node) else {
                return false;
            };

            if is_explained(&error, entry) || entry.last_error.as_ref() == Some(&error) {
                return false;
            }

            tracing::debug!(%node, %error, endpoint = self.options.label, "peer connection failed");
            entry.last_error = Some(error);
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

/// Outgoing connections.
impl ConnectionManager {
    /// Connects to one member, and reconnects with backoff whenever the connection is lost.
    async fn maintain_outgoing(
        self: Arc<Self>,
        node: NodeId,
        peer: Peer,
        alias: SocketAddr,
        retry_now: Arc<Notify>,
    ) {
        let mut backoff = Backoff::new(self.options.timing);

        loop {
            let Some(attempt) = backoff.next_attempt(&self.attempts) else {
                return;
            };

            // `retry_now` cancels an attempt with an extended timeout, but not the first attempt.
            let is_extended = attempt.timeout > self.options.timing.connect_timeout;
            let dial = self.dial(node, alias, &attempt.client);
            let result = tokio::select! {
                result = timeout(attempt.timeout, dial) => result,
                () = retry_now.notified(), if is_extended => {
                    backoff.reset();
                    continue;
                }
            };

            let is_refused = matches!(&result, Ok(Err(error)) if error.is_refusal());
            let is_refused_by_peer = matches!(&result, Ok(Err(error)) if error.is_peer_refusal());
            if !is_refused_by_peer {
                self.set_refused_by(node, None);
            }

            let cause = match result {
                Ok(Ok((connection, hello))) => {
                    let Some(reason) = self.run_outgoing(node, &peer, connection, &hello).await
                    else {
                        return;
                    };
                    backoff.reset();
                    FailureCause::of_connection(&reason)
                }
                Ok(Err(ConnectError::Connect(quinn::ConnectError::EndpointStopping))) => return,
                Ok(Err(error)) => error.cause(),
                Err(_) => FailureCause::TimedOut,
            };
            self.set_last_error(node, self.describe_failure(&peer, alias, cause));

            let delay = if is_refused {
                backoff.next_delay_after_refusal()
            } else {
                backoff.next_delay()
            };
            let woken = timeout(delay, retry_now.notified()).await;
            if woken.is_ok() {
                backoff.reset();
            }
        }
    }

    /// Adds the dialed address to `cause`, or reports that the member's name is unresolved.
    fn describe_failure(
        &self,
        peer: &Peer,
        alias: SocketAddr,
        cause: FailureCause,
    ) -> ConnectFailure {
        match self.paths.read().to_network(alias) {
            Some(address) => ConnectFailure {
                address: address.to_string(),
                cause,
            },
            None => ConnectFailure {
                address: peer.address.to_string(),
                cause: FailureCause::Unresolved,
            },
        }
    }

    /// Tests the path to one member while it does not respond, and publishes the reason as its
    /// last error.
    async fn explain_timeouts(self: Arc<Self>, node: NodeId, peer: Peer, alias: SocketAddr) {
        let mut connectivity = self.connectivity.subscribe();
        let is_silent = |peers: &BTreeMap<NodeId, PeerConnectivity>| {
            peers.get(&node).is_some_and(needs_path_test)
        };

        while connectivity.wait_for(is_silent).await.is_ok() {
            let started = Instant::now();
            let mut cause = self.find_path_fault(node, alias).await;
            let pause = PATH_TEST_INTERVAL.max(started.elapsed() * PATH_TEST_PAUSE_FACTOR);

            // A member that is stopping, or whose gap has just ended, responds to the test too.
            // One that stops during the test responds only to the small datagrams.
            for _ in 0..PATH_TEST_REPEATS {
                if !matches!(cause, FailureCause::OneWay | FailureCause::SmallMtu { .. }) {
                    break;
                }

                sleep(PATH_TEST_INTERVAL).await;
                let repeated = self.find_path_fault(node, alias).await;
                if repeated == cause {
                    break;
                }
                cause = repeated;
            }

            // The member may have responded during the test.
            if is_silent(&connectivity.borrow()) {
                self.set_last_error(node, self.describe_failure(&peer, alias, cause));
            }

            let has_responded = connectivity.wait_for(|peers| !is_silent(peers));
            timeout(pause, has_responded).await.ok();
        }
    }

    /// Determines why the connections to `node` time out.
    async fn find_path_fault(&self, node: NodeId, alias: SocketAddr) -> FailureCause {
        let address = self.network_address(alias);
        let source = self.endpoint.local_addr().ok().map(|local| local.ip());
        let source = source.filter(|source| source.is_ipv4() == address.is_ipv4());
        let cause = test_path(source, address).await;

        // A connection from the member shows that it is running, and where.
        let state = self.state();
        let origin = state.incoming.get(&node).map(Connection::remote_address);
        match origin {
            Some(origin) if origin != alias && origin.ip() != address.ip() => {
                FailureCause::Moved(origin)
            }
            Some(_) | None => cause,
        }
    }

    /// Registers an outgoing connection, serves it until it closes, and returns the close reason.
    /// Returns `None` at once if `peer` is no longer a member with this address and key.
    async fn run_outgoing(
        &self,
        node: NodeId,
        peer: &Peer,
        connection: Connection,
        hello: &Hello,
    ) -> Option<quinn::ConnectionError> {
        {
            let mut state = self.state();
            // Another thread may have changed the members during the handshake.
            if !state.dialers.get(&node)?.targets(peer) {
                return None;
            }
            if !state.has_same_log(hello) {
                CloseReason::OtherLog.close(&connection);
            }
            state.outgoing.insert(node, connection.clone());
        }

        connection.set_receive_window(quic::MEMBER_WINDOW);
        self.set_connection(node, Direction::Outgoing, Some(connection_info(hello)));
        self.handler
            .handle_member(node, Direction::Outgoing, connection.clone())
            .await;
        let reason = connection.closed().await;

        if let Some(dialer) = self.state().dialers.get_mut(&node) {
            dialer.stopped = CloseReason::Stopping.caused(&reason);
        }
        self.state().outgoing.remove(&node);
        self.set_connection(node, Direction::Outgoing, None);

        Some(reason)
    }

    /// Connects to `node` at `address`, runs both handshakes, and returns the peer's [`Hello`] with
    /// the connection. A refusal is recorded in [`Self::refused_by`].
    async fn dial(
        &self,
        node: NodeId,
        address: SocketAddr,
        client: &quinn::ClientConfig,
    ) -> Result<(Connection, Hello), ConnectError> {
        let cluster = self.identity.record.cluster;
        let connection = self
            .endpoint
            .connect_with(client.clone(), address, &node_name(node, cluster))?
            .await?;

        let certificate =
            PeerCertificate::of(&connection, cluster).map_err(HandshakeError::Refused)?;
        let result = handshake::initiate(&connection, &self.hello(), |hello| {
            self.check_outgoing(certificate, self.network_address(address), hello)
        })
        .await;

        match result {
            Ok(hello) => Ok((connection, hello)),
            Err(HandshakeError::RefusedByPeer(reason)) => {
                self.record_peer_refusal(node, certificate, &reason);
                Err(HandshakeError::RefusedByPeer(reason).into())
            }
            // The connection's close reason is more specific than the stream error.
            Err(error @ (HandshakeError::Connection(_) | HandshakeError::Frame(_))) => {
                Err(connection
                    .close_reason()
                    .map_or_else(|| error.into(), ConnectError::Connection))
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Incoming connections.
impl ConnectionManager {
    /// Accepts connections until the endpoint closes, with at most [`MAX_HANDSHAKES`] handshakes in
    /// progress at a time.
    async fn accept(self: Arc<Self>) {
        let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
        while let Some(incoming) = self.endpoint.accept().await {
            let Ok(permit) = handshakes.clone().try_acquire_owned() else {
                incoming.ignore();
                continue;
            };

            // Before a reserved slot is used, a QUIC Retry proves that the address is not spoofed.
            if handshakes.available_permits() < RESERVED_HANDSHAKES {
                if !incoming.remote_address_validated() {
                    // If the attempt already had a Retry token, this fails and drops it.
                    drop(incoming.retry());
                    continue;
                }

                let source = incoming.remote_address().ip();
                if !self.paths.read().is_member_ip(source) {
                    incoming.ignore();
                    continue;
                }
            }

            tokio::spawn(self.clone().serve_incoming(incoming, permit));
        }
    }

    /// Runs the handshakes, releases `permit`, and then serves the connection.
    async fn serve_incoming(
        self: Arc<Self>,
        incoming: quinn::Incoming,
        permit: OwnedSemaphorePermit,
    ) {
        let address = self.network_address(incoming.remote_address());
        let endpoint = self.options.label;

        let limit = HANDSHAKE_TIMEOUT.max(self.options.timing.connect_timeout);
        let accepted = timeout(limit, self.accept_connection(incoming)).await;
        drop(permit);

        match accepted {
            Ok(Ok(Accepted::Member {
                certificate,
                connection,
                hello,
            })) => {
                self.run_incoming(*certificate, connection, &hello).await;
            }
            Ok(Ok(Accepted::NonMember(connection))) => {
                self.handler.handle_non_member(connection).await;
            }
            Ok(Err(error)) => {
                tracing::debug!(%address, %error, endpoint, "incoming handshake failed");
            }
            Err(_) => tracing::debug!(%address, endpoint, "incoming handshake timed out"),
        }
    }

    /// Completes the TLS handshake. If the client uses the protocol for members, also runs
    /// the membership handshake.
    async fn accept_connection(&self, incoming: quinn::Incoming) -> Result<Accepted, ConnectError> {
        let connection = incoming.accept()?.await?;
        if quic::protocol(&connection).as_deref() != self.options.alpn.first().copied() {
            return Ok(Accepted::NonMember(connection));
        }

        let certificate = match PeerCertificate::of(&connection, self.identity.record.cluster) {
            Ok(certificate) => certificate,
            Err(reason) => {
                CloseReason::Refused(reason.to_string()).close(&connection);
                return Err(HandshakeError::Refused(reason).into());
            }
        };

        let source = connection.remote_address();
        let result = handshake::accept(&connection, &self.hello(), |hello| {
            self.check_incoming(certificate, hello, source)
        })
        .await;

        // While the member is connected, the failure may be a clone's, so it is not recorded.
        let connected = self
            .connectivity
            .borrow()
            .get(&certificate.node)
            .is_some_and(PeerConnectivity::is_up);
        let was_identification = connection
            .close_reason()
            .is_some_and(|error| CloseReason::Identified.caused(&error));
        if let Err(error) = &result
            && !connected
            && !was_identification
        {
            let failure = ConnectFailure {
                address: self.network_address(source).to_string(),
                cause: FailureCause::of_handshake(error),
            };
            self.set_last_error(certificate.node, failure);
        }

        Ok(Accepted::Member {
            certificate: Box::new(certificate),
            connection,
            hello: result?,
        })
    }

    /// Registers a member's incoming connection and serves it until it closes.
    async fn run_incoming(
        &self,
        certificate: PeerCertificate,
        connection: Connection,
        hello: &Hello,
    ) {
        let node = certificate.node;
        {
            let mut state = self.state();
            // The members may have changed since the handshake.
            let Some(dialer) = state
                .dialers
                .get(&node)
                .filter(|dialer| certificate.has_key(dialer.key))
            else {
                CloseReason::MemberRemoved.close(&connection);
                return;
            };
            if !state.has_same_log(hello) {
                CloseReason::OtherLog.close(&connection);
                return;
            }

            if !state.outgoing.contains_key(&node) {
                dialer.retry_now.notify_one();
            }
            if let Some(old) = state.incoming.insert(node, connection.clone()) {
                CloseReason::NewerConnection.close(&old);
            }
            self.close_outgoing_if_restarted(&state, node, hello.incarnation);
        }

        connection.set_receive_window(quic::MEMBER_WINDOW);
        self.set_connection(node, Direction::Incoming, Some(connection_info(hello)));
        self.handler
            .handle_member(node, Direction::Incoming, connection.clone())
            .await;
        connection.closed().await;

        let mut state = self.state();
        let is_current = state
            .incoming
            .get(&node)
            .is_some_and(|current| current.stable_id() == connection.stable_id());
        if is_current {
            state.incoming.remove(&node);
            drop(state);
            self.set_connection(node, Direction::Incoming, None);
        }
    }

    /// Closes the outgoing connection to `node` if it leads to a process before `incarnation`.
    fn close_outgoing_if_restarted(&self, state: &State, node: NodeId, incarnation: u64) {
        let outgoing = self.outgoing_info(node);
        if outgoing.is_some_and(|info| info.incarnation < incarnation)
            && let Some(old) = state.outgoing.get(&node)
        {
            CloseReason::PeerRestarted.close(old);
        }
    }
}

/// Admission, and the refusals in both directions.
impl ConnectionManager {
    /// Admits or refuses an incoming connection. The caller must apply a timeout.
    async fn check_incoming(
        &self,
        certificate: PeerCertificate,
        hello: Hello,
        source: SocketAddr,
    ) -> Result<(), HandshakeRefusal> {
        let origin = self.find_origin(certificate, &hello, source).await;
        let source = self.network_address(source);

        let result = match origin {
            Origin::Registered => self.state().admission.admit(certificate, &hello),
            // Do not record the incarnation. The process at the registered address may be running
            // but unreachable from here, and would then be refused as stale.
            Origin::Unregistered => self.state().admission.check(certificate, &hello),
            Origin::Clone { original } => {
                let clone = RefusedClone {
                    address: source,
                    refused_at: Instant::now(),
                };
                self.state().clones.insert(certificate.node, clone);
                Err(HandshakeRefusal::Duplicate {
                    node: self.node_name(certificate.node),
                    original,
                    clone: source,
                })
            }
        };

        self.record_admission(certificate, source, &result);
        result
    }

    /// Admits or refuses the server of an outgoing connection.
    fn check_outgoing(
        &self,
        certificate: PeerCertificate,
        address: SocketAddr,
        hello: &Hello,
    ) -> Result<(), HandshakeRefusal> {
        let result = self.state().admission.admit(certificate, hello);
        self.record_admission(certificate, address, &result);
        result
    }

    /// Records the `result` of an admission check in [`Self::refused`]. A refusal has further
    /// effects only if its reason has changed.
    fn record_admission(
        &self,
        certificate: PeerCertificate,
        address: SocketAddr,
        result: &Result<(), HandshakeRefusal>,
    ) {
        let PeerCertificate { node, role, keys } = certificate;
        let Err(reason) = result else {
            self.refused
                .send_if_modified(|refused| refused.remove(&node).is_some());
            return;
        };

        let peer = RefusedPeer {
            address,
            role,
            key: keys.current,
            reason: reason.clone(),
        };
        let is_new_reason = self.refused.send_if_modified(|refused| {
            let previous = refused.insert(node, peer);
            previous.is_none_or(|last| last.reason != *reason)
        });
        if !is_new_reason {
            return;
        }

        // Dial the peer at once after these refusals. Only the peer's response shows whether its
        // log lists this node as a member, and a former sole voter reacts only to being dialed.
        let needs_dial = matches!(
            reason,
            HandshakeRefusal::OtherLog { .. } | HandshakeRefusal::FormerSoleVoter { .. }
        );
        if needs_dial && let Some(dialer) = self.state().dialers.get(&node) {
            dialer.retry_now.notify_one();
        }

        // An unknown node is not logged: it is usually a new member that is not yet listed here.
        if *reason != HandshakeRefusal::Unknown {
            tracing::warn!(
                node = %self.node_name(node),
                %address,
                %reason,
                endpoint = self.options.label,
                "peer connection refused"
            );
        }
    }

    /// Records that the dialed `node`, which has presented `certificate`, has refused this node.
    fn record_peer_refusal(
        &self,
        node: NodeId,
        certificate: PeerCertificate,
        reason: &HandshakeRefusal,
    ) {
        if *reason == HandshakeRefusal::Unknown {
            self.refused_as_non_member.notify_waiters();
        }

        // Only a member's refusal counts. A removed node still has a valid certificate, but must
        // have no influence on this node.
        let is_member = self.state().admission.is_registered(certificate);
        let refusal = is_member.then(|| PeerRefusal {
            role: certificate.role,
            reason: reason.clone(),
        });
        self.set_refused_by(node, refusal);
    }

    /// Sets or clears the entry of `node` in [`Self::refused_by`].
    fn set_refused_by(&self, node: NodeId, refusal: Option<PeerRefusal>) {
        self.refused_by.send_if_modified(|refusals| {
            let previous = match refusal.clone() {
                Some(refusal) => refusals.insert(node, refusal),
                None => refusals.remove(&node),
            };
            previous != refusal
        });
    }
}

/// Detection of clones, and of members that have moved.
impl ConnectionManager {
    /// The address of the most recently refused clone of each member.
    pub fn recent_clones(&self) -> BTreeMap<NodeId, SocketAddr> {
        self.state()
            .clones
            .iter()
            .filter(|(_, clone)| clone.refused_at.elapsed() < CLONE_REPORT_DURATION)
            .map(|(node, clone)| (*node, clone.address))
            .collect()
    }

    /// Dials `address` until cancelled, in search of another process with this node's identity. A
    /// refusal by that process appears in [`Self::refused_by`].
    pub async fn search_clone(&self, address: SocketAddr) {
        for attempt in self.attempts.iter().cycle() {
            let dial = self.dial(self.identity.record.id, address, &attempt.client);
            drop(timeout(attempt.timeout, dial).await);
            sleep(self.options.timing.backoff_min).await;
        }
    }

    /// Returns the other member whose certificate is presented at `address`.
    pub async fn identify(&self, address: SocketAddr) -> Option<NodeId> {
        let attempt = self.attempts.last()?;
        let alias = self.paths.read().to_alias(address);
        let members: Vec<_> = self.state().dialers.keys().copied().collect();

        // TLS verifies the node name, so only the dial with the right member's name succeeds.
        let dials = members.into_iter().map(|node| async move {
            self.fetch_certificate(node, alias, attempt).await?;
            Some(node)
        });

        join_all(dials).await.into_iter().flatten().next()
    }

    /// Whether `node` presents its key at `address`, and does not answer at its known address.
    pub async fn has_moved_to(&self, node: NodeId, address: SocketAddr) -> bool {
        let dialer = self
            .state()
            .dialers
            .get(&node)
            .map(|dialer| (dialer.alias, dialer.key));
        let Some((known, key)) = dialer else {
            return false;
        };
        let alias = self.paths.read().to_alias(address);
        if alias == known {
            return false;
        }

        let is_long_enough = |attempt: &&AttemptConfig| attempt.timeout >= CLONE_CHECK_TIMEOUT;
        let Some(attempt) = self.attempts.iter().find(is_long_enough) else {
            return false;
        };
        let (found, original) = tokio::join!(
            self.fetch_certificate(node, alias, attempt),
            self.fetch_certificate(node, known, attempt),
        );

        let is_original_silent = original.is_none() && self.outgoing(node).is_none();
        is_original_silent && found.is_some_and(|certificate| certificate.has_key(key))
    }

    /// Returns the certificate of the process at `alias`, if that is `node`.
    ///
    /// This omits the membership handshake, so it also works between nodes that refuse each other,
    /// and records no incarnation.
    async fn fetch_certificate(
        &self,
        node: NodeId,
        alias: SocketAddr,
        attempt: &AttemptConfig,
    ) -> Option<PeerCertificate> {
        let cluster = self.identity.record.cluster;
        let connecting = self
            .endpoint
            .connect_with(attempt.client.clone(), alias, &node_name(node, cluster))
            .ok()?;
        let connection = timeout(attempt.timeout, connecting).await.ok()?.ok()?;

        let certificate = PeerCertificate::of(&connection, cluster).ok();
        CloseReason::Identified.close(&connection);
        certificate
    }

    /// Distinguishes a member that changed its address from a clone of a running member.
    ///
    /// Both present the member's key and a new incarnation from an unregistered address, so this
    /// waits until the registered address responds or times out. A refused clone disables itself
    /// permanently, so a refusal requires a fresh response from the original. An open connection is
    /// not enough: it outlives a killed process.
    ///
    /// A member behind NAT may always connect from an unregistered address. It is recognised
    /// because the process that responds at its advertised address has the same incarnation.
    async fn find_origin(
        &self,
        certificate: PeerCertificate,
        hello: &Hello,
        source: SocketAddr,
    ) -> Origin {
        // The peer may be a clone of this node itself.
        if certificate.node == self.identity.record.id
            && self
                .identity
                .credentials()
                .has_had_key(certificate.keys.current)
            && hello.incarnation != self.incarnation
            && let Ok(original) = self.endpoint.local_addr()
        {
            return Origin::Clone { original };
        }

        let mut check = CloneCheck {
            started: Instant::now(),
            previous_acks: None,
        };
        loop {
            if let Some(origin) = self.poll_origin(certificate, hello, source, &mut check) {
                return origin;
            }

            sleep(CLONE_CHECK_INTERVAL).await;
        }
    }

    /// Performs one step of [`Self::find_origin`], and returns `None` if the origin is undecided.
    fn poll_origin(
        &self,
        certificate: PeerCertificate,
        hello: &Hello,
        source: SocketAddr,
        check: &mut CloneCheck,
    ) -> Option<Origin> {
        let state = &mut *self.state();
        let dialer = state.dialers.get_mut(&certificate.node);
        let Some(dialer) = dialer.filter(|dialer| certificate.has_key(dialer.key)) else {
            // Not a member, so the admission check refuses it.
            return Some(Origin::Unregistered);
        };
        if source == dialer.alias || state.admission.is_known_process(hello) {
            return Some(Origin::Registered);
        }

        if let Some(connection) = state.outgoing.get(&certificate.node) {
            // Packets of a process that was just killed may still be in flight.
            if check.started.elapsed() < connection.rtt() {
                return None;
            }

            // If the previous process still runs, it acknowledges the packet. If it has restarted,
            // the new process resets the connection.
            if check.previous_acks.is_none() {
                elicit_response(connection);
            }

            let acks = connection.stats().frame_rx.acks;
            if check.previous_acks.is_some_and(|before| before < acks) {
                let original = self.network_address(dialer.alias);
                return Some(Origin::Clone { original });
            }
            check.previous_acks = Some(acks);
            return None;
        }

        // The previous process has stopped cleanly. Its successor cannot wait, because the lease
        // keeps running during a restart in place.
        if dialer.stopped {
            return Some(Origin::Unregistered);
        }

        // The timeout spans handshakes. On a slow link, a delay in each would make them all fail.
        match dialer.address_change {
            Some(change) if change.incarnation == hello.incarnation => {
                (change.since.elapsed() >= CLONE_CHECK_TIMEOUT).then_some(Origin::Unregistered)
            }
            Some(_) | None => {
                dialer.address_change = Some(AddressChange {
                    incarnation: hello.incarnation,
                    since: Instant::now(),
                });
                dialer.retry_now.notify_one();
                None
            }
        }
    }
}

/// An incoming connection that has completed its handshakes.
enum Accepted {
    Member {
        certificate: Box<PeerCertificate>,
        connection: Connection,
        hello: Hello,
    },
    NonMember(Connection),
}

/// The process behind an incoming connection.
enum Origin {
    /// At the registered address, or with a known incarnation.
    Registered,
    /// A member at a new address, whose registered address does not respond, or a non-member.
    Unregistered,
    /// At a new address, while another process responds at `original`.
    Clone { original: SocketAddr },
}

/// The progress of one [`ConnectionManager::find_origin`].
struct CloneCheck {
    started: Instant,
    /// The number of ACK frames received on the outgoing connection, as of the previous step.
    previous_acks: Option<u64>,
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
        let transport = Arc::new((options.transport)(&timing)?);
        let client = tls::client(identity, alpn, transport)?;
        attempts.push(AttemptConfig {
            timeout: timing.connect_timeout,
            client,
        });
        timing.connect_timeout *= 2;
    }

    Ok(attempts)
}

/// Sends a packet that the peer must acknowledge. quinn has no call for a ping, so this opens an
/// empty stream, which the peer ignores. If none can be opened, the next keep-alive serves instead.
fn elicit_response(connection: &Connection) {
    drop(connection.open_uni().now_or_never());
}

/// Whether this node cannot connect to `peer`, and has received no response that states the reason.
fn needs_path_test(peer: &PeerConnectivity) -> bool {
    let error = peer.last_error.as_ref();
    peer.outgoing.is_none() && error.is_some_and(|error| error.cause.is_on_path())
}

/// Whether `error` only follows from the last error of `peer`, which is the better one to report.
fn is_explained(error: &ConnectFailure, peer: &PeerConnectivity) -> bool {
    // Another timeout adds nothing to the result of a path test.
    let is_repeated_timeout = error.cause == FailureCause::TimedOut && needs_path_test(peer);

    // A daemon exits if its key is refused, and then no longer responds.
    let was_refused = peer.last_error.as_ref().is_some_and(|last| {
        matches!(last.cause, FailureCause::PeerKeyRefused(_)) && last.address == error.address
    });

    is_repeated_timeout || (was_refused && error.cause.is_on_path())
}

fn connection_info(hello: &Hello) -> ConnectionInfo {
    ConnectionInfo {
        incarnation: hello.incarnation,
        levels: hello.levels,
        log_fault: hello.log_fault,
        voters: hello.voters,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_refusals_slow_the_attempts_on_the_lease_port() {
        let timing = ConnectionTiming::for_lease(Duration::from_secs(1));
        let mut backoff = Backoff::new(timing);
        assert!(backoff.next_delay_after_refusal() <= timing.backoff_min);

        for _ in 0..10 {
            assert!(backoff.next_delay_after_refusal() <= REFUSAL_BACKOFF_MAX);
        }
        assert!(backoff.next_delay_after_refusal() >= REFUSAL_BACKOFF_MAX / 2);

        // The member has become unreachable, and must be found soon after its return.
        assert!(backoff.next_delay() <= timing.backoff_max);
    }

    #[test]
    fn refused_key_explains_only_the_silence_of_the_same_address() {
        let failure = |address: &str, cause| ConnectFailure {
            address: address.to_owned(),
            cause,
        };
        let refusal = FailureCause::PeerKeyRefused(String::new());
        let peer = PeerConnectivity {
            last_error: Some(failure("10.0.0.12:7112", refusal)),
            ..PeerConnectivity::default()
        };

        for cause in [FailureCause::TimedOut, FailureCause::PortClosed] {
            assert!(is_explained(
                &failure("10.0.0.12:7112", cause.clone()),
                &peer
            ));
            assert!(!is_explained(&failure("10.0.0.13:7112", cause), &peer));
        }

        let response = failure("10.0.0.12:7112", FailureCause::OtherCa);
        assert!(!is_explained(&response, &peer));
    }
}
