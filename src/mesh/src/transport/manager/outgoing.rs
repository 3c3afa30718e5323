//! Dials each member, and reconnects with backoff.

use super::{AttemptConfig, ConnectError, ConnectionManager, Direction, connection_info};
use crate::pki::authority::node_name;
use crate::pki::identity::Peer;
use crate::transport::close::CloseReason;
use crate::transport::connectivity::ConnectionTiming;
use crate::transport::failure::FailureCause;
use crate::transport::handshake::{self, HandshakeError, Hello, PeerCertificate};
use crate::transport::{late_acks, quic};
use hamesh_state::command::NodeId;
use quinn::Connection;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;

/// The delay between refused attempts doubles up to this value.
const REFUSAL_BACKOFF_MAX: Duration = Duration::from_millis(500);

impl ConnectionManager {
    /// Connects to one member, and reconnects with backoff whenever the connection is lost.
    pub(super) async fn maintain_outgoing(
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
    pub(super) async fn dial(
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
        let own_hello = self.hello();
        let exchange = handshake::initiate(&connection, &own_hello, |hello| {
            self.check_outgoing(certificate, self.network_address(address), hello)
        });
        let result = tokio::select! {
            result = exchange => result,
            never = late_acks::reveal_losses(&connection), if self.options.has_late_acks => never,
        };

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
}
