//! Distinguishes a member that has moved from a clone.
//!
//! A *clone* is a second process with a member's key, for example from a copied disk.

use super::{AddressChange, AttemptConfig, ConnectionManager};
use crate::pki::authority::node_name;
use crate::transport::close::CloseReason;
use crate::transport::handshake::{Hello, PeerCertificate};
use futures_util::FutureExt;
use futures_util::future::join_all;
use hamesh_state::command::NodeId;
use quinn::Connection;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How long to try a member's registered address before accepting that the member has moved.
const CLONE_CHECK_TIMEOUT: Duration = Duration::from_millis(500);
const CLONE_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// How long a refused clone is reported. The clone exits, so the report must outlast it.
const CLONE_REPORT_DURATION: Duration = Duration::from_mins(5);

/// The process behind an incoming connection.
pub(super) enum Origin {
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
    pub(super) async fn find_origin(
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
            // the new process resets the connection. On the lease port, the acknowledgement can
            // take longer than the clone waits. It is then refused on the mesh port.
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

/// Sends a packet that the peer must acknowledge. quinn has no call for a ping, so this opens an
/// empty stream, which the peer ignores. If none can be opened, the next keep-alive serves instead.
fn elicit_response(connection: &Connection) {
    drop(connection.open_uni().now_or_never());
}
