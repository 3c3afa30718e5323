//! Admits or refuses peers, and records the refusals in both directions.

use super::clones::Origin;
use super::{ConnectionManager, RefusedClone};
use crate::transport::handshake::{
    HandshakeRefusal, Hello, PeerCertificate, PeerRefusal, RefusedPeer,
};
use hamesh_state::command::NodeId;
use hamesh_state::log_choice::Listing;
use std::net::SocketAddr;
use std::time::Instant;

impl ConnectionManager {
    /// Admits or refuses an incoming connection. The caller must apply a timeout.
    pub(super) async fn check_incoming(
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

        self.record_admission(certificate, source, &hello, &result);
        result
    }

    /// Admits or refuses the server of an outgoing connection.
    pub(super) fn check_outgoing(
        &self,
        certificate: PeerCertificate,
        address: SocketAddr,
        hello: &Hello,
    ) -> Result<(), HandshakeRefusal> {
        let result = self.state().admission.admit(certificate, hello);
        self.record_admission(certificate, address, hello, &result);
        result
    }

    /// Records the `result` of an admission check in [`Self::refused`]. A refusal has further
    /// effects only if its reason has changed.
    fn record_admission(
        &self,
        certificate: PeerCertificate,
        address: SocketAddr,
        hello: &Hello,
        result: &Result<(), HandshakeRefusal>,
    ) {
        let PeerCertificate { node, role, keys } = certificate;
        if let Ok(())
        | Err(HandshakeRefusal::OtherLog {
            listing: Listing::Member,
            ..
        }) = result
        {
            self.handler.on_handshake(node, hello.log.followed());
        }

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
        let is_removed = self.state().admission.removed_keys.contains(&keys.current);
        if is_removed {
            tracing::warn!(%address, "refused a connection from a removed node; stop hamesh there");
        } else if *reason != HandshakeRefusal::Unknown {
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
    pub(super) fn record_peer_refusal(
        &self,
        node: NodeId,
        certificate: PeerCertificate,
        reason: &HandshakeRefusal,
    ) {
        // A peer that has applied this node's removal has also revoked its key.
        if matches!(
            reason,
            HandshakeRefusal::Unknown | HandshakeRefusal::RevokedKey(_)
        ) {
            self.refused_as_non_member.notify_waiters();
        }

        // Only a member's refusal counts. A removed node still has a valid certificate, but must
        // have no influence on this node.
        let is_member = self.state().admission.is_registered(certificate);
        if is_member && let HandshakeRefusal::OtherLog { expected, .. } = reason {
            self.handler.on_handshake(node, expected.followed());
        }

        let refusal = is_member.then(|| PeerRefusal {
            role: certificate.role,
            reason: reason.clone(),
        });
        self.set_refused_by(node, refusal);
    }

    /// Sets or clears the entry of `node` in [`Self::refused_by`].
    pub(super) fn set_refused_by(&self, node: NodeId, refusal: Option<PeerRefusal>) {
        self.refused_by.send_if_modified(|refusals| {
            let previous = match refusal.clone() {
                Some(refusal) => refusals.insert(node, refusal),
                None => refusals.remove(&node),
            };
            previous != refusal
        });
    }
}
