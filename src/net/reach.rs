//! How long a plane tries to reach its members, and how far it reaches.

use hamesh_raft::command::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The spans of a plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionTiming {
    /// The first try to connect, hello included. The next is twice as long, up to [`LONGEST`] times as long, and says no more than
    /// the first: a line that is far, or full of such tries, answers later.
    pub connect_timeout: Duration,
    /// The pause after the first failed try.
    pub backoff_min: Duration,
    /// The pause doubles up to this.
    pub backoff_max: Duration,
    /// A connection that hears nothing for this long is lost. Milliseconds; at least three times `keepalive`.
    pub idle_timeout: Duration,
    /// How often a silent connection says something, at the end that has dialed.
    pub keepalive: Duration,
}

/// How many times its first length a try to connect lasts at most.
pub(super) const LONGEST: u32 = 8;

impl ConnectionTiming {
    /// What a round trip is taken for until one was measured. QUIC says everything again after 3, 9 and 21 of these, so a try says it
    /// four times, however long it lasts.
    pub(super) fn round_trip(&self) -> Duration {
        self.connect_timeout / 30
    }

    /// Of the mesh.
    pub const MESH: Self = Self {
        connect_timeout: Duration::from_millis(300),
        backoff_min: Duration::from_millis(50),
        backoff_max: Duration::from_millis(500),
        idle_timeout: Duration::from_millis(700),
        keepalive: Duration::from_millis(200),
    };

    /// Of the lease plane: it comes back at once, and a lossy path does not cut it.
    pub const LEASE: Self = Self {
        connect_timeout: Duration::from_millis(300),
        backoff_min: Duration::from_millis(10),
        backoff_max: Duration::from_millis(50),
        idle_timeout: Duration::from_millis(1000),
        keepalive: Duration::from_millis(250),
    };
}

/// A connection that counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionInfo {
    /// Since when it counts.
    pub since: Instant,
    /// The round trip measured when it came up.
    pub rtt: Duration,
    /// How far the two wall clocks are apart, up to a round trip.
    pub clock_skew: Duration,
    /// The other end's incarnation.
    pub incarnation: u64,
}

/// What there is between this node and a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerConnectivity {
    /// The connection that this node dialed.
    pub outgoing: Option<ConnectionInfo>,
    /// The connection that the member dialed.
    pub incoming: Option<ConnectionInfo>,
    /// Why the last try failed, in words; gone once both are there.
    pub last_error: Option<String>,
}

impl PeerConnectivity {
    /// Whether it is connected, both ways.
    pub fn is_up(&self) -> bool {
        self.outgoing.is_some() && self.incoming.is_some()
    }

    /// Which of the members are.
    pub fn connected_peers(members: &BTreeMap<NodeId, Self>) -> BTreeSet<NodeId> {
        members.iter().filter(|(_, reach)| reach.is_up()).map(|(node, _)| *node).collect()
    }
}
