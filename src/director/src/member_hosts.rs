//! Recognises a keepalived that advertises from the address of a member.
//!
//! A failed director may be rebuilt with keepalived. That router has no lease, so only VRRP's
//! election can keep it from being a second owner. Its packets are like those of hamesh, but hamesh
//! does not keep advertising while another node holds the lease.
//!
//! The exception is a holder whose clocks have stopped in a pause. It advertises again until it
//! reaches a member, and at most for the rest of its lease.

use hamesh_fencing::clock::LeaseInstant;
use hamesh_state::command::NodeId;
use std::net::IpAddr;
use std::time::Duration;

/// A holder that has resumed from a pause reaches a member within this time, if the mesh works.
const RESUME_TIME: Duration = Duration::from_millis(400);

/// The origin of an advertisement, according to its source address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sender {
    /// No director has the address.
    External,
    /// A director whose hamesh is known to run.
    Member,
    /// The host of a director that is disconnected.
    Absent(AbsentHost),
}

/// The host of a disconnected director, at the time of one advertisement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AbsentHost {
    pub(super) node: NodeId,
    /// Whether another node is known to hold the lease, or has yielded it to an external router.
    pub(super) has_other_holder: bool,
    /// One lease if the director's hamesh has recently shown itself in a handshake, and otherwise
    /// zero.
    pub(super) extra_wait: Duration,
}

/// The advertisements from the host of a disconnected director, since it was last silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbsentAdvert {
    /// Their source address.
    pub source: IpAddr,
    /// When the last one arrived.
    pub received_at: LeaseInstant,
    program: Program,
}

/// The program that sends them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    /// The director may have the lease.
    Hamesh,
    /// Another node has held the lease at each advertisement since this time.
    Suspect(LeaseInstant),
    /// This outlasts the other node's lease. Otherwise the cluster would take the VIP back as soon
    /// as it has yielded.
    Keepalived,
}

impl AbsentAdvert {
    pub(super) fn new(now: LeaseInstant, source: IpAddr) -> Self {
        Self {
            source,
            received_at: now,
            program: Program::Hamesh,
        }
    }

    /// Records an advertisement of a MASTER that sends one per `interval`.
    pub(super) fn record(&mut self, now: LeaseInstant, interval: Duration, host: AbsentHost) {
        // The last packets of a former holder can leave a queue together.
        let wait = RESUME_TIME.max(interval / 2) + host.extra_wait;

        self.received_at = now;
        self.program = match self.program {
            Program::Keepalived => Program::Keepalived,
            Program::Hamesh | Program::Suspect(_) if !host.has_other_holder => Program::Hamesh,
            Program::Hamesh => Program::Suspect(now),
            Program::Suspect(since) if now.since(since) < wait => Program::Suspect(since),
            Program::Suspect(_) => Program::Keepalived,
        };
    }

    /// Whether the sender counts as an external router.
    pub fn is_keepalived(&self) -> bool {
        self.program == Program::Keepalived
    }
}
