//! Accepts connections, and limits the number of concurrent handshakes.

use super::{ConnectError, ConnectionManager, Direction, State, connection_info};
use crate::transport::close::CloseReason;
use crate::transport::connectivity::PeerConnectivity;
use crate::transport::failure::{ConnectFailure, FailureCause};
use crate::transport::handshake::{self, HandshakeError, Hello, PeerCertificate};
use crate::transport::quic;
use hamesh_state::command::NodeId;
use quinn::Connection;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// The maximum number of concurrent incoming handshakes.
const MAX_HANDSHAKES: usize = 64;
/// The number of these handshakes that are reserved for the addresses of members.
const RESERVED_HANDSHAKES: usize = MAX_HANDSHAKES / 2;
/// The time limit for an incoming handshake. A longer connect timeout takes precedence.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// An incoming connection that has completed its handshakes.
enum Accepted {
    Member {
        certificate: Box<PeerCertificate>,
        connection: Connection,
        hello: Hello,
    },
    NonMember(Connection),
}

impl ConnectionManager {
    /// Accepts connections until the endpoint closes, with at most [`MAX_HANDSHAKES`] handshakes in
    /// progress at a time.
    pub(super) async fn accept(self: Arc<Self>) {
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
