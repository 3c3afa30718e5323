//! The mesh endpoint: calls, one-way messages and join requests, each on its own QUIC stream.
//!
//! [`Mesh`] sends on the connections that this node has dialed. `StreamHandler` reads the streams
//! of incoming connections, and passes their contents to the application's [`MeshHandler`].

use super::close::CloseReason;
use super::connectivity::{ConnectionTiming, PeerConnectivity};
use super::failure::ConnectFailure;
use super::frame::{
    self, Frame, FrameError, JOIN_KIND, JOIN_REQUEST_LIMIT, JOIN_RESPONSE_LIMIT, MessageKind,
};
use super::handshake::{LocalLog, PeerRefusal, RefusedPeer};
use super::lease::LeaseEndpoint;
use super::manager::{
    ConnectError, ConnectionHandler, ConnectionManager, Direction, EndpointOptions,
};
use super::quic::{self, describe};
use super::resolver::{Resolver, resolve};
use super::socket::{BindError, SharedPaths};
use crate::pki::authority::KeyHash;
use crate::pki::identity::{Identity, Peer};
use crate::pki::tls;
use futures_util::future::{BoxFuture, join_all};
use hamesh_gossip::{Connections, GossipTransport};
use hamesh_raft::{RaftTransport, Unreachable};
use hamesh_state::address::{LinkAddress, MeshAddress};
use hamesh_state::codec::FormatLevel;
use hamesh_state::command::{NodeId, Role};
use hamesh_state::paths::LinkState;
use quinn::{Connection, RecvStream, SendStream, VarInt};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

/// An error from a request handler. The peer receives its text.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

/// Handles incoming requests. A `NodeId` argument is always an authenticated member.
pub trait MeshHandler: Send + Sync + 'static {
    /// Responds to a call. The caller receives an error as [`CallError::Remote`].
    fn handle_call(
        &self,
        from: NodeId,
        kind: MessageKind,
        body: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, HandlerError>>;
    /// Handles a one-way message. Must not block.
    fn handle_message(&self, from: NodeId, kind: MessageKind, body: Vec<u8>);
    /// Responds to a join request from an unauthenticated client.
    fn handle_join(&self, from: SocketAddr, body: Vec<u8>) -> BoxFuture<'static, Vec<u8>>;
    /// Serves the connection of a host that wants to join with a secret. The default drops it.
    fn handle_applicant(&self, _connection: Connection) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

/// An error from [`Mesh::call`].
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum CallError {
    /// There is no connection, so the request was not sent.
    #[error(
        "{node} is not connected{}",
        last_error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default()
    )]
    NotConnected {
        node: String,
        last_error: Option<ConnectFailure>,
    },
    /// The call timed out. The peer may have processed the request.
    #[error("{node} did not respond within {limit:.1?}")]
    Timeout { node: String, limit: Duration },
    /// The request exceeds [`MessageKind::limit`] and was not sent.
    #[error("request of {len} bytes exceeds the limit of {limit}")]
    TooLong { len: usize, limit: usize },
    /// The connection ended before the response. The peer may have processed the request.
    #[error("lost the connection to {node}: {reason}")]
    ConnectionLost { node: String, reason: String },
    /// The peer responded with this error.
    #[error("{0}")]
    Remote(String),
}

/// The role and key in the certificate with which a peer has connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertifiedPeer {
    /// The role that the CA has certified.
    pub role: Role,
    /// SHA-256 of the peer's public key.
    pub key: KeyHash,
}

/// A cloneable handle to the mesh endpoint, which runs until [`Mesh::close`].
#[derive(Clone)]
pub struct Mesh {
    manager: Arc<ConnectionManager>,
    /// Limits the one-way messages that are being sent.
    message_slots: Arc<Semaphore>,
    resolver: Arc<Resolver>,
    /// The paths of the lease endpoint, once [`Self::attach`] has been called.
    lease_paths: Arc<OnceLock<Arc<SharedPaths>>>,
}

/// The maximum number of one-way messages that are being sent. Further ones are dropped.
const MAX_MESSAGES_IN_FLIGHT: usize = 256;
/// The maximum number of concurrent unauthenticated connections.
const MAX_NON_MEMBERS: usize = 32;
/// The time that an unauthenticated client has to send its request.
const JOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of join requests processed concurrently. Further ones wait.
const MAX_JOINS: usize = 4;
/// The time limit for sending or receiving a one-way message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit for handling a join: its wait, the dial-back, the Raft commit and the response.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The time limit for [`Mesh::dial_back`].
const DIAL_BACK_TIMEOUT: Duration = Duration::from_secs(2);
/// The largest body that fits into one packet on any path, with its headers (RFC 9000 section 14).
const SINGLE_PACKET_SIZE: usize = 1100;
/// The TLS server name of a dial-back. The joining node is authenticated by its pinned key.
const JOINER_SERVER_NAME: &str = "joiner.hamesh.internal";

/// The reset code for the stream of a cancelled call.
const CANCELLED: VarInt = VarInt::from_u32(3);

// The frame kinds of a response. The body of an error is its text.
const STATUS_OK: u8 = 0;
const STATUS_ERROR: u8 = 1;

impl Mesh {
    /// Opens the endpoint on the current runtime. It accepts only join requests until
    /// [`Mesh::set_members`] is called.
    pub fn bind(
        address: &MeshAddress,
        identity: Arc<Identity>,
        incarnation: u64,
        timing: ConnectionTiming,
        handler: Arc<dyn MeshHandler>,
    ) -> Result<Self, BindError> {
        Self::bind_with(
            quic::bind_socket,
            address,
            identity,
            incarnation,
            timing,
            handler,
        )
    }

    /// Like [`Self::bind`], but calls `sockets` to get each UDP socket. The daemon uses this for
    /// the ports that its supervisor keeps bound.
    pub fn bind_with(
        sockets: quic::SocketSource,
        address: &MeshAddress,
        identity: Arc<Identity>,
        incarnation: u64,
        timing: ConnectionTiming,
        handler: Arc<dyn MeshHandler>,
    ) -> Result<Self, BindError> {
        let options = EndpointOptions {
            label: "mesh",
            alpn: &[tls::ALPN_MEMBER, tls::ALPN_JOIN, tls::ALPN_SECRET],
            timing,
            transport: quic::transport_config,
            address: |listen| listen,
            explains_timeouts: true,
            has_late_acks: false,
        };
        let handler = Arc::new(StreamHandler {
            handler,
            non_member_slots: Arc::new(Semaphore::new(MAX_NON_MEMBERS)),
            join_slots: Arc::new(Semaphore::new(MAX_JOINS)),
        });
        let manager =
            ConnectionManager::bind(sockets, address, identity, incarnation, options, handler)?;

        let resolver = Arc::new(Resolver::default());
        manager.follow_names(resolver.names.subscribe());

        Ok(Self {
            manager,
            message_slots: Arc::new(Semaphore::new(MAX_MESSAGES_IN_FLIGHT)),
            resolver,
            lease_paths: Arc::default(),
        })
    }

    /// Shares this endpoint's name resolution with `lease`, whose thread must not block. Also
    /// includes the lease endpoint in [`Self::links`].
    pub fn attach(&self, lease: &LeaseEndpoint) {
        lease.manager.follow_names(self.resolver.names.subscribe());
        self.lease_paths.get_or_init(|| lease.manager.paths.clone());
    }

    /// Sets the nodes to connect to. Connections from other nodes, or with other keys, are refused.
    pub fn set_members(&self, members: BTreeMap<NodeId, Peer>) {
        self.resolver.set_links(
            members.values().flat_map(|peer| peer.address.links()),
            &self.manager.runtime,
        );
        self.manager.set_members(members);
    }

    /// Makes later member lists use each value of `keys` in place of its key, which it replaces.
    pub fn set_newer_keys(&self, keys: BTreeMap<KeyHash, KeyHash>) {
        self.manager.set_newer_keys(keys);
    }

    /// Sets the keys of the members whose removal is committed. Such a node stops when it is refused.
    pub fn set_removed_keys(&self, keys: BTreeSet<KeyHash>) {
        self.manager.set_removed_keys(keys);
    }

    /// The log that this node presents in handshakes.
    pub fn log(&self) -> LocalLog {
        self.manager.log()
    }

    /// Sets the log for future handshakes. Its fault must be set before the first connection.
    pub fn set_log(&self, log: LocalLog) {
        self.manager.set_log(log);
    }

    /// Closes all connections and notifies the peers.
    pub async fn close(&self) {
        self.resolver.set_links([], &self.manager.runtime);
        self.manager.close().await;
    }
}

/// Requests and messages to members.
impl Mesh {
    /// Returns the format level for requests to a member: the highest that both nodes support.
    pub fn format_level(&self, to: NodeId) -> FormatLevel {
        self.manager.format_level(to)
    }

    /// Sends a request and waits up to `limit` for the response. Fails immediately if the member is
    /// not connected.
    pub async fn call(
        &self,
        to: NodeId,
        kind: MessageKind,
        body: Vec<u8>,
        limit: Duration,
    ) -> Result<Vec<u8>, CallError> {
        if body.len() > kind.limit() {
            return Err(CallError::TooLong {
                len: body.len(),
                limit: kind.limit(),
            });
        }

        let Some(connection) = self.manager.outgoing(to) else {
            let last_error = self
                .manager
                .connectivity
                .borrow()
                .get(&to)
                .and_then(|peer| peer.last_error.clone());
            return Err(CallError::NotConnected {
                node: self.manager.node_name(to),
                last_error,
            });
        };

        match timeout(limit, call_on(&connection, kind, &body)).await {
            Ok(Ok(response)) if response.kind == STATUS_OK => Ok(response.body),
            Ok(Ok(response)) => Err(CallError::Remote(
                String::from_utf8_lossy(&response.body).into_owned(),
            )),
            Ok(Err(error)) => {
                let reason = connection
                    .close_reason()
                    .map_or_else(|| error.to_string(), |reason| describe(&reason));
                Err(CallError::ConnectionLost {
                    node: self.manager.node_name(to),
                    reason,
                })
            }
            Err(_) => Err(CallError::Timeout {
                node: self.manager.node_name(to),
                limit,
            }),
        }
    }

    /// Sends a one-way message. Drops it if it is too long, the member is not connected, or too
    /// many are in flight.
    pub fn send_message(&self, to: NodeId, kind: MessageKind, body: Vec<u8>) {
        let Some(connection) = self.manager.outgoing(to) else {
            return;
        };
        let Ok(permit) = self.message_slots.clone().try_acquire_owned() else {
            return;
        };
        if body.len() > kind.limit() {
            tracing::warn!(
                %kind,
                len = body.len(),
                limit = kind.limit(),
                "mesh message dropped: too long"
            );
            return;
        }

        self.manager.runtime.spawn(async move {
            let sent = timeout(MESSAGE_TIMEOUT, send_on(&connection, kind, &body)).await;
            drop(permit);
            if !matches!(sent, Ok(Ok(()))) {
                tracing::debug!(%to, ?kind, result = ?sent, "cannot send mesh message");
            }
        });
    }
}

/// The state of the members and of their connections.
impl Mesh {
    /// Returns the links to each other member, in the order of `node.listen`.
    ///
    /// A link is up if it works on both the mesh port and the lease port. A datagram on either
    /// ends its silence.
    pub fn links(&self) -> BTreeMap<NodeId, Vec<LinkState>> {
        let mut links = self.manager.paths.links();
        let Some(lease_paths) = self.lease_paths.get() else {
            return links;
        };

        for (node, lease_links) in lease_paths.links() {
            let Some(mesh_links) = links.get_mut(&node) else {
                continue;
            };
            for (link, lease_link) in mesh_links.iter_mut().zip(lease_links) {
                link.up &= lease_link.up;
                link.silence = link.silence.into_iter().chain(lease_link.silence).min();
            }
        }

        links
    }

    /// The address that a member advertises on `link`, or the address that it binds while its name
    /// is unresolved.
    pub fn address_of(&self, link: &LinkAddress) -> SocketAddr {
        self.resolver
            .names
            .borrow()
            .address_of(link)
            .unwrap_or(link.listen)
    }

    /// Returns the role and key in the certificate of a peer, or `None` if it has not connected
    /// since this node started.
    ///
    /// A witness can forge the replicated state, but not these values. The role never changes.
    pub fn certified(&self, peer: NodeId) -> Option<CertifiedPeer> {
        self.manager
            .peer_certificate(peer)
            .map(|certificate| CertifiedPeer {
                role: certificate.role,
                key: certificate.keys.current,
            })
    }

    /// Whether `peer` has connected with a director's certificate. False for this node itself.
    pub fn is_director(&self, peer: NodeId) -> bool {
        self.certified(peer)
            .is_some_and(|certified| certified.role == Role::Director)
    }

    /// Watches the connections to the other members.
    pub fn connectivity(&self) -> watch::Receiver<BTreeMap<NodeId, PeerConnectivity>> {
        self.manager.connectivity.subscribe()
    }

    /// The name of a member, for messages.
    pub fn node_name(&self, node: NodeId) -> String {
        self.manager.node_name(node)
    }
}

/// Refusals, and the search for clones.
impl Mesh {
    /// Watches the members whose latest response to this node was a refusal.
    pub fn refused_by(&self) -> watch::Receiver<BTreeMap<NodeId, PeerRefusal>> {
        self.manager.refused_by.subscribe()
    }

    /// Watches the peers that this node has refused. An entry is removed once the peer is admitted.
    pub fn refused(&self) -> watch::Receiver<BTreeMap<NodeId, RefusedPeer>> {
        self.manager.refused.subscribe()
    }

    /// Waits until a member refuses a connection because this node is not in its member list, or
    /// because its key is revoked.
    pub async fn refused_as_non_member(&self) {
        self.manager.refused_as_non_member.notified().await;
    }

    /// The address of each member's clone that this node refused in the last few minutes.
    pub fn recent_clones(&self) -> BTreeMap<NodeId, SocketAddr> {
        self.manager.recent_clones()
    }

    /// Waits up to `limit`, so that the members have time to refuse this process.
    ///
    /// `vacated` are the addresses at which this node is registered but no longer listens. They are
    /// dialled to find another process with this node's identity. If there are none, the wait ends
    /// as soon as every member has accepted this process.
    ///
    /// The refusals appear in [`Self::refused_by`]. A refusal by a process at a vacated address is
    /// stored under this node's own ID.
    pub async fn contact_members(&self, vacated: &[&LinkAddress], limit: Duration) {
        let mut connectivity = self.connectivity();
        let searches = vacated.iter().map(|link| async move {
            if let Ok(address) = resolve(link).await {
                self.manager.search_clone(address).await;
            }
        });
        let search = async {
            join_all(searches.collect::<Vec<_>>()).await;
            std::future::pending::<()>().await;
        };

        // After an address change, the members also dial the old address. They may need the whole
        // time to report a clone.
        let may_end_early = vacated.is_empty();
        let all_accepted =
            connectivity.wait_for(|peers| peers.values().all(|peer| peer.outgoing.is_some()));
        tokio::select! {
            _ = all_accepted, if may_end_early => {}
            _ = timeout(limit, search) => {}
        }
    }

    /// Returns the other member that listens at `address`, whichever address it has registered.
    pub async fn identify(&self, address: SocketAddr) -> Option<NodeId> {
        self.manager.identify(address).await
    }

    /// Whether `node` presents its key at `address`, and does not answer at the address from
    /// [`Self::set_members`]. This can take about 0.6 s.
    pub async fn has_moved_to(&self, node: NodeId, address: SocketAddr) -> bool {
        self.manager.has_moved_to(node, address).await
    }

    /// Checks that a joining node with `key` is reachable at `address`.
    ///
    /// The connection uses the socket of the link with the index `link`, so it passes the same
    /// routes and firewall rules as later traffic.
    pub async fn dial_back(
        &self,
        link: usize,
        address: SocketAddr,
        key: KeyHash,
    ) -> Result<(), ConnectError> {
        let transport = quic::transport_config(&ConnectionTiming::MESH)?;
        let client = tls::pinned_client(vec![key], tls::ALPN_DIAL_BACK, Arc::new(transport))?;

        // A node that repeats its join is already a member, which QUIC knows under an alias.
        let address = self.manager.paths.read().to_alias(address);
        self.manager.paths.route_dial_back(address, link);

        let endpoint = &self.manager.endpoint;
        let connecting = endpoint.connect_with(client, address, JOINER_SERVER_NAME)?;
        let connection = timeout(DIAL_BACK_TIMEOUT, connecting).await??;
        CloseReason::JoinDone.close(&connection);
        Ok(())
    }
}

impl RaftTransport for Mesh {
    fn call(
        &self,
        to: NodeId,
        request: Vec<u8>,
        limit: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>> {
        let mesh = self.clone();
        Box::pin(async move {
            let response = mesh.call(to, MessageKind::Raft, request, limit).await;
            response.map_err(|error| Unreachable(error.to_string()))
        })
    }

    fn format_level(&self, to: NodeId) -> FormatLevel {
        self.manager.format_level(to)
    }
}

impl GossipTransport for Mesh {
    fn send(&self, to: NodeId, bytes: Vec<u8>) {
        self.send_message(to, MessageKind::Gossip, bytes);
    }

    fn connections(&self) -> watch::Receiver<Connections> {
        let mut connectivity = self.connectivity();
        connectivity.mark_changed();

        let (sender, receiver) = watch::channel(Connections::new());
        self.manager.runtime.spawn(async move {
            while connectivity.changed().await.is_ok() && !sender.is_closed() {
                let current: Connections = connectivity
                    .borrow_and_update()
                    .iter()
                    .filter_map(|(node, peer)| Some((*node, peer.incarnation()?)))
                    .collect();
                if *sender.borrow() != current {
                    sender.send_replace(current);
                }
            }
        });

        receiver
    }
}

/// The sending half of a call. Dropping it discards the unsent part of a cancelled request, which
/// would otherwise delay all later requests on a slow link.
struct RequestStream {
    send: SendStream,
    /// Whether to reset the stream. A request that fits into one packet is not reset, because it
    /// has already been sent and is useful even if it arrives late.
    reset_on_drop: bool,
}

impl Drop for RequestStream {
    fn drop(&mut self) {
        if self.reset_on_drop {
            // This has no effect once the peer has received everything.
            self.send.reset(CANCELLED).ok();
        }
    }
}

/// Sends a request on a new stream and returns the response, whose kind is the status.
pub(crate) async fn call_on(
    connection: &Connection,
    kind: MessageKind,
    body: &[u8],
) -> Result<Frame, FrameError> {
    let (send, mut recv) = connection
        .open_bi()
        .await
        .map_err(quinn::WriteError::from)?;
    let mut request = RequestStream {
        send,
        reset_on_drop: body.len() > SINGLE_PACKET_SIZE,
    };
    let send = &mut request.send;
    send.set_priority(kind.priority()).ok();

    // A peer that rejects the request stops the stream, and explains the reason in its response.
    let sent = frame::write_last(send, kind.byte(), body).await;
    let response = frame::read_last(&mut recv, |status| match status {
        STATUS_OK | STATUS_ERROR => Ok(kind.limit()),
        other => Err(FrameError::Kind(other)),
    })
    .await?;
    if response.kind == STATUS_OK {
        sent?;
    }

    Ok(response)
}

/// Sends a one-way message on a new stream.
pub(crate) async fn send_on(
    connection: &Connection,
    kind: MessageKind,
    body: &[u8],
) -> Result<(), FrameError> {
    let mut send = connection
        .open_uni()
        .await
        .map_err(quinn::WriteError::from)?;
    send.set_priority(kind.priority()).ok();
    frame::write_last(&mut send, kind.byte(), body).await
}

/// Passes the streams of incoming connections to a [`MeshHandler`].
struct StreamHandler {
    handler: Arc<dyn MeshHandler>,
    /// Limits the connections to [`MAX_NON_MEMBERS`].
    non_member_slots: Arc<Semaphore>,
    /// Limits the join requests in progress to [`MAX_JOINS`].
    join_slots: Arc<Semaphore>,
}

impl ConnectionHandler for StreamHandler {
    fn handle_member(
        &self,
        member: NodeId,
        direction: Direction,
        connection: Connection,
    ) -> BoxFuture<'static, ()> {
        let handler = self.handler.clone();
        Box::pin(async move {
            // An outgoing connection carries only this node's calls, and each reads its response.
            if direction == Direction::Incoming {
                serve_member(member, &connection, &handler).await;
            }
        })
    }

    fn handle_non_member(&self, connection: Connection) -> BoxFuture<'static, ()> {
        let handler = self.handler.clone();
        let non_member_slots = self.non_member_slots.clone();
        let join_slots = self.join_slots.clone();

        Box::pin(async move {
            let Ok(_slot) = non_member_slots.try_acquire() else {
                CloseReason::TooManyNonMembers.close(&connection);
                return;
            };

            if quic::protocol(&connection).as_deref() == Some(tls::ALPN_SECRET) {
                handler.handle_applicant(connection).await;
            } else {
                serve_join(&connection, &*handler, &join_slots).await;
            }
        })
    }
}

/// Spawns a task for each stream that `member` opens, until the connection closes.
pub(crate) async fn serve_member(
    member: NodeId,
    connection: &Connection,
    handler: &Arc<dyn MeshHandler>,
) {
    loop {
        let handler = handler.clone();
        tokio::select! {
            stream = connection.accept_bi() => {
                let Ok((send, recv)) = stream else { return };
                tokio::spawn(serve_call(member, handler, send, recv));
            }
            stream = connection.accept_uni() => {
                let Ok(recv) = stream else { return };
                tokio::spawn(serve_message(member, handler, recv));
            }
        }
    }
}

async fn serve_message(member: NodeId, handler: Arc<dyn MeshHandler>, mut recv: RecvStream) {
    match timeout(MESSAGE_TIMEOUT, read_message(&mut recv)).await {
        Ok(Ok((kind, body))) => handler.handle_message(member, kind, body),
        Ok(Err(error)) => tracing::debug!(%member, %error, "cannot receive mesh message"),
        Err(_) => tracing::debug!(%member, "timed out receiving mesh message"),
    }
}

async fn read_message(recv: &mut RecvStream) -> Result<(MessageKind, Vec<u8>), FrameError> {
    let limit = |kind| MessageKind::from_byte(kind).map(MessageKind::limit);
    let message = frame::read_last(recv, limit).await?;
    Ok((MessageKind::from_byte(message.kind)?, message.body))
}

/// Reads a request, passes it to `handler`, and writes the response or the error.
async fn serve_call(
    member: NodeId,
    handler: Arc<dyn MeshHandler>,
    mut send: SendStream,
    mut recv: RecvStream,
) {
    let (status, response) = match answer_call(member, &*handler, &mut send, &mut recv).await {
        Ok(response) => (STATUS_OK, response),
        Err(error) => (STATUS_ERROR, error.to_string().into_bytes()),
    };

    if let Err(error) = frame::write_last(&mut send, status, &response).await {
        tracing::debug!(%member, %error, "cannot send response");
    }
}

/// Reads a request, gives `send` the priority of its kind, and returns the response of `handler`.
async fn answer_call(
    member: NodeId,
    handler: &dyn MeshHandler,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<Vec<u8>, HandlerError> {
    let (kind, body) = read_message(recv).await?;
    send.set_priority(kind.priority()).ok();

    let response = handler.handle_call(member, kind, body).await?;
    if response.len() > kind.limit() {
        return Err(format!("response of {} bytes is too long", response.len()).into());
    }

    Ok(response)
}

/// Responds to one join request, and closes the connection.
async fn serve_join(connection: &Connection, handler: &dyn MeshHandler, join_slots: &Semaphore) {
    let request = timeout(JOIN_REQUEST_TIMEOUT, read_join_request(connection)).await;
    let (mut send, body) = match request {
        Ok(Ok(request)) => request,
        Ok(Err(error)) => {
            CloseReason::JoinFailed(error.to_string()).close(connection);
            return;
        }
        Err(_) => {
            CloseReason::NoJoinRequest.close(connection);
            return;
        }
    };

    let responding = async {
        // The caller limits the number of waiting requests. The semaphore is never closed.
        let slot = join_slots.acquire().await;
        let response = handler.handle_join(connection.remote_address(), body).await;
        // Free the slot before waiting for the client to read the response.
        drop(slot);
        write_join_response(&mut send, &response).await
    };
    match timeout(JOIN_TIMEOUT, responding).await {
        Ok(Ok(())) => CloseReason::JoinDone.close(connection),
        Ok(Err(error)) => CloseReason::JoinFailed(error.to_string()).close(connection),
        Err(_) => CloseReason::JoinTimedOut.close(connection),
    }
}

/// Reads a client's join request. Returns the stream for the response, and the request's body.
async fn read_join_request(connection: &Connection) -> Result<(SendStream, Vec<u8>), FrameError> {
    let (send, mut recv) = connection
        .accept_bi()
        .await
        .map_err(quinn::WriteError::from)?;
    let request = frame::read_last(&mut recv, frame::only(JOIN_KIND, JOIN_REQUEST_LIMIT)).await?;
    Ok((send, request.body))
}

async fn write_join_response(send: &mut SendStream, response: &[u8]) -> Result<(), FrameError> {
    if response.len() > JOIN_RESPONSE_LIMIT {
        return Err(FrameError::TooLong {
            len: response.len(),
            limit: JOIN_RESPONSE_LIMIT,
        });
    }

    frame::write_last(send, JOIN_KIND, response).await?;
    // Wait for delivery, because closing the connection discards unsent data.
    send.stopped().await.ok();
    Ok(())
}
