//! The lease endpoint: small QUIC datagrams on the port after the mesh port.
//!
//! Renewals must never queue, so congestion control is disabled and a new datagram displaces older
//! unsent ones. Datagrams may be lost, duplicated or delayed. A lost connection does not prove that
//! the peer has failed.

use super::close::CloseReason;
use super::connectivity::{ConnectionTiming, PeerConnectivity};
use super::manager::{ConnectionHandler, ConnectionManager, Direction, EndpointOptions};
use super::ports::lease_address;
use super::quic;
use super::socket::BindError;
use crate::pki::identity::{Identity, Peer};
use crate::pki::tls::{self, TlsError};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use hamesh_state::address::MeshAddress;
use hamesh_state::codec::FormatLevel;
use hamesh_state::command::NodeId;
use hamesh_state::log_choice::FollowedLog;
use quinn::congestion::{Controller, ControllerFactory};
use quinn::{Connection, TransportConfig};
use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{broadcast, mpsc, watch};

/// The maximum payload of a datagram, in bytes.
pub const DATAGRAM_LIMIT: usize = 512;
/// The number of received datagrams that can be queued. Further ones are dropped.
const RECEIVE_QUEUE_CAPACITY: usize = 1024;
/// The number of handshakes that can be queued. A further one displaces the oldest.
const HANDSHAKE_QUEUE_CAPACITY: usize = 16;
/// The fixed congestion window in bytes, far more than lease traffic ever has in flight.
const CONGESTION_WINDOW: u64 = 1 << 20;
/// The size of quinn's buffer for received datagrams, in bytes.
const RECEIVE_BUFFER_SIZE: usize = 1 << 16;
/// The size of quinn's buffer for unsent datagrams, in bytes. It holds one datagram of maximum size
/// with quinn's overhead, or a few short ones.
const SEND_BUFFER_SIZE: usize = DATAGRAM_LIMIT + 64;

/// A datagram received from a member.
#[derive(Debug)]
pub struct Datagram {
    /// The authenticated sender.
    pub from: NodeId,
    /// The path for [`LeaseEndpoint::reply`].
    pub via: ReplyPath,
    /// The payload.
    pub bytes: Bytes,
}

/// A handshake with a member. It has failed if the member has another log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberHandshake {
    /// The authenticated member.
    pub member: NodeId,
    /// The log that it has presented.
    pub log: FollowedLog,
}

/// The connection on which a datagram arrived.
#[derive(Clone, Debug)]
pub struct ReplyPath(Connection);

/// A datagram could not be queued for sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// There is no connection to the node now.
    #[error("not connected")]
    NotConnected,
    /// Longer than [`DATAGRAM_LIMIT`].
    #[error("longer than {DATAGRAM_LIMIT} bytes")]
    TooLong,
}

/// Extends the common transport parameters with datagrams and a constant congestion window.
fn transport(timing: &ConnectionTiming) -> Result<TransportConfig, TlsError> {
    let mut transport = quic::transport_config(timing)?;
    transport
        .datagram_receive_buffer_size(Some(RECEIVE_BUFFER_SIZE))
        .datagram_send_buffer_size(SEND_BUFFER_SIZE)
        .congestion_controller_factory(Arc::new(ConstantWindow));
    Ok(transport)
}

/// A cloneable handle to the lease endpoint, which runs until its runtime shuts down.
#[derive(Clone)]
pub struct LeaseEndpoint {
    pub(super) manager: Arc<ConnectionManager>,
    handler: Arc<DatagramHandler>,
}

impl LeaseEndpoint {
    /// Opens the endpoint on the current runtime, and returns it with the incoming datagrams.
    ///
    /// It listens at the [`lease_address`] of each link, and refuses all connections until
    /// [`Self::set_peers`] is called.
    pub fn bind(
        address: &MeshAddress,
        identity: Arc<Identity>,
        incarnation: u64,
        timing: ConnectionTiming,
    ) -> Result<(Self, mpsc::Receiver<Datagram>), BindError> {
        Self::bind_with(quic::bind_socket, address, identity, incarnation, timing)
    }

    /// Like [`Self::bind`], but calls `sockets` to get each UDP socket. The daemon uses this for
    /// the ports that its supervisor keeps bound.
    pub fn bind_with(
        sockets: quic::SocketSource,
        address: &MeshAddress,
        identity: Arc<Identity>,
        incarnation: u64,
        timing: ConnectionTiming,
    ) -> Result<(Self, mpsc::Receiver<Datagram>), BindError> {
        let (sender, datagrams) = mpsc::channel(RECEIVE_QUEUE_CAPACITY);
        let options = EndpointOptions {
            label: "lease",
            alpn: &[tls::ALPN_LEASE],
            timing,
            transport,
            address: lease_address,
            explains_timeouts: false,
            has_late_acks: true,
        };
        let handler = Arc::new(DatagramHandler {
            sender,
            handshakes: broadcast::Sender::new(HANDSHAKE_QUEUE_CAPACITY),
        });
        let manager = ConnectionManager::bind(
            sockets,
            address,
            identity,
            incarnation,
            options,
            handler.clone(),
        )?;

        Ok((Self { manager, handler }, datagrams))
    }

    /// Sets the nodes to exchange datagrams with.
    pub fn set_peers(&self, members: BTreeMap<NodeId, Peer>) {
        self.manager.set_members(members);
    }

    /// Sets the log that a peer must follow too. Another origin closes all connections.
    pub fn set_log(&self, followed: FollowedLog) {
        let mut log = self.manager.log();
        log.summary.origin = followed.origin;
        log.summary.epoch = followed.epoch;
        self.manager.set_log(log);
    }

    /// Subscribes to the handshakes with members, in both directions.
    pub fn handshakes(&self) -> broadcast::Receiver<MemberHandshake> {
        self.handler.handshakes.subscribe()
    }

    /// Returns the format level for datagrams to a member: the highest that both nodes support.
    pub fn format_level(&self, to: NodeId) -> FormatLevel {
        self.manager.format_level(to)
    }

    /// Sends a datagram on the outgoing connection to a member.
    pub fn send(&self, to: NodeId, bytes: Bytes) -> Result<(), SendError> {
        let connection = self.manager.outgoing(to).ok_or(SendError::NotConnected)?;
        self.reply(&ReplyPath(connection), bytes)
    }

    /// Sends a datagram on the connection on which an earlier one arrived.
    pub fn reply(&self, via: &ReplyPath, bytes: Bytes) -> Result<(), SendError> {
        if bytes.len() > DATAGRAM_LIMIT {
            return Err(SendError::TooLong);
        }

        match via.0.send_datagram(bytes) {
            Err(quinn::SendDatagramError::TooLarge) => Err(SendError::TooLong),
            result => result.map_err(|_| SendError::NotConnected),
        }
    }

    /// Watches the connections to the other members.
    pub fn connectivity(&self) -> watch::Receiver<BTreeMap<NodeId, PeerConnectivity>> {
        self.manager.connectivity.subscribe()
    }

    /// Closes all connections and notifies the peers.
    #[cfg(test)]
    pub async fn close(&self) {
        self.manager.close().await;
    }

    #[cfg(test)]
    pub(crate) fn stats(&self, to: NodeId) -> Option<quinn::ConnectionStats> {
        Some(self.manager.outgoing(to)?.stats())
    }
}

/// Forwards the datagrams of all connections to one queue, and their handshakes to another.
struct DatagramHandler {
    sender: mpsc::Sender<Datagram>,
    handshakes: broadcast::Sender<MemberHandshake>,
}

impl ConnectionHandler for DatagramHandler {
    fn handle_member(
        &self,
        member: NodeId,
        _direction: Direction,
        connection: Connection,
    ) -> BoxFuture<'static, ()> {
        let sender = self.sender.clone();
        Box::pin(async move {
            while let Ok(bytes) = connection.read_datagram().await {
                // See `late_acks::reveal_losses`.
                if bytes.is_empty() {
                    continue;
                }

                let datagram = Datagram {
                    from: member,
                    via: ReplyPath(connection.clone()),
                    bytes,
                };
                match sender.try_send(datagram) {
                    Ok(()) => {}
                    Err(mpsc::error::TrySendError::Full(_)) => {
                        tracing::debug!(%member, "lease datagram dropped: queue full");
                    }
                    Err(mpsc::error::TrySendError::Closed(_)) => return,
                }
            }
        })
    }

    fn handle_non_member(&self, connection: Connection) -> BoxFuture<'static, ()> {
        CloseReason::UnsupportedProtocol.close(&connection);
        Box::pin(std::future::ready(()))
    }

    fn on_handshake(&self, member: NodeId, log: FollowedLog) {
        // This fails only without a subscriber.
        self.handshakes.send(MemberHandshake { member, log }).ok();
    }
}

/// A congestion controller that ignores loss. Lease traffic is a few hundred bytes per second, and
/// delaying it can take a VIP down.
#[derive(Clone, Copy, Debug)]
struct ConstantWindow;

impl ControllerFactory for ConstantWindow {
    fn build(self: Arc<Self>, _now: Instant, _mtu: u16) -> Box<dyn Controller> {
        Box::new(Self)
    }
}

impl Controller for ConstantWindow {
    fn on_congestion_event(
        &mut self,
        _now: Instant,
        _sent: Instant,
        _persistent: bool,
        _lost: u64,
    ) {
    }

    fn on_mtu_update(&mut self, _mtu: u16) {}

    fn window(&self) -> u64 {
        CONGESTION_WINDOW
    }

    fn initial_window(&self) -> u64 {
        CONGESTION_WINDOW
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(*self)
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
