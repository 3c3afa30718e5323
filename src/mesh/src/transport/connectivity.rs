//! Connection timeouts, and the connection status of each peer.

use super::failure::ConnectFailure;
use hamesh_state::LogFault;
use hamesh_state::codec::LevelRange;
use hamesh_state::command::NodeId;
use hamesh_state::membership::VoterSummary;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The timeouts of an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionTiming {
    /// The time limit for the first connection attempt, including the handshake. It doubles with
    /// each failure, up to eight times this value, to allow for distant or congested links.
    pub connect_timeout: Duration,
    /// The delay after the first failed attempt.
    pub backoff_min: Duration,
    /// The delay doubles up to this value, or further while the attempts are refused.
    pub backoff_max: Duration,
    /// A connection is lost after this long without a packet. An idle connection can already be
    /// silent for `keepalive`, so it only survives a stall of the peer that is shorter than
    /// `idle_timeout - keepalive`.
    ///
    /// QUIC waits for at least three probe timeouts (RFC 9000 section 10.1), each of which includes
    /// the peer's delay of acknowledgements. The dialing side of a lease connection permits a delay
    /// of 3 s, and therefore waits for about 9 s.
    pub idle_timeout: Duration,
    /// One side sends a keep-alive after this long without a packet. If the keep-alive is
    /// lost, QUIC retransmits it without waiting for another interval.
    pub keepalive: Duration,
}

impl ConnectionTiming {
    /// The timeouts of the mesh endpoint.
    pub const MESH: Self = Self {
        connect_timeout: Duration::from_millis(300),
        backoff_min: Duration::from_millis(50),
        backoff_max: Duration::from_millis(500),
        idle_timeout: Duration::from_millis(1500),
        keepalive: Duration::from_millis(1000),
    };

    /// The timeouts of the lease endpoint, which reconnects faster and tolerates more loss.
    ///
    /// Its connections outlast a lease of `ttl`. The attempts to reconnect back off during a gap, so
    /// the next one could come too late for a renewal.
    pub fn for_lease(ttl: Duration) -> Self {
        const RETRANSMISSION_MARGIN: Duration = Duration::from_millis(750);

        Self {
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_millis(50),
            idle_timeout: ttl.max(Self::MESH.keepalive) + RETRANSMISSION_MARGIN,
            ..Self::MESH
        }
    }
}

/// An established connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionInfo {
    /// The peer's incarnation.
    pub incarnation: u64,
    /// The format levels that the peer supports.
    pub levels: LevelRange,
    /// Set if the peer is rejoining, and so takes no part in any quorum.
    pub log_fault: Option<LogFault>,
    /// The last membership in the peer's log at the handshake.
    pub voters: Option<VoterSummary>,
}

/// The connections between this node and one member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerConnectivity {
    /// The connection that this node dialed.
    pub outgoing: Option<ConnectionInfo>,
    /// The connection that the member dialed.
    pub incoming: Option<ConnectionInfo>,
    /// The last connection error. Cleared when both connections are up.
    pub last_error: Option<ConnectFailure>,
}

impl PeerConnectivity {
    /// Whether both connections are established.
    pub fn is_up(&self) -> bool {
        self.outgoing.is_some() && self.incoming.is_some()
    }

    /// Whether this node dials the member, and no attempt has failed since the last connection.
    pub fn is_connecting(&self) -> bool {
        self.outgoing.is_none() && self.last_error.is_none()
    }

    /// The member's incarnation, if both connections are established and lead to the same one.
    pub(crate) fn incarnation(&self) -> Option<u64> {
        let incarnation = self.outgoing?.incarnation;
        (self.incoming?.incarnation == incarnation).then_some(incarnation)
    }

    /// Returns the [connected](Self::connected_peers) members that can be part of a quorum.
    pub fn participating_peers(members: &BTreeMap<NodeId, Self>) -> BTreeSet<NodeId> {
        members
            .iter()
            .filter(|(_, peer)| peer.is_up() && !peer.is_rejoining())
            .map(|(node, _)| *node)
            .collect()
    }

    /// Whether the member has connected with an unusable log.
    fn is_rejoining(&self) -> bool {
        self.outgoing
            .iter()
            .chain(&self.incoming)
            .any(|connection| connection.log_fault.is_some())
    }

    /// Returns the members for which [`Self::is_up`] holds.
    pub fn connected_peers(members: &BTreeMap<NodeId, Self>) -> BTreeSet<NodeId> {
        members
            .iter()
            .filter(|(_, peer)| peer.is_up())
            .map(|(node, _)| *node)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_connection_outlasts_the_lease_and_the_keepalive() {
        for ttl in [400, 1_000, 2_400, 8_000].map(Duration::from_millis) {
            let timing = ConnectionTiming::for_lease(ttl);
            assert!(timing.idle_timeout > ttl);
            assert!(timing.idle_timeout > timing.keepalive);
        }
    }
}
