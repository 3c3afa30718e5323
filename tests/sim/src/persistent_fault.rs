//! Faults that are never repaired, and their effect on the network.

use crate::clocks::Time;
use crate::event::Message;
use PersistentFault::*;
use hamesh_state::cause::{Fault, FenceCause, ReleaseCause};
use hamesh_state::command::NodeId;

/// A fault of one node, or another reason for the VIP to leave it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PersistentFault {
    DiskFails,
    DiskHangs,
    RaftPortBlocked,
    RaftPortCannotSend,
    LeasePortCannotSend,
    LeasePortCannotReceive,
    Isolated,
    CannotReceive,
    Killed,
    Frozen,
    Stopped,
    Restarted,
    LinkDown,
    LanDropsFrames,
    PriorityLowered,
    BetterCandidate,
    Moved,
    Drained,
}

/// These cut a node off from the log but not from its lease.
pub const LOG_FAULTS: [PersistentFault; 4] =
    [DiskFails, DiskHangs, RaftPortBlocked, RaftPortCannotSend];
/// These end a node's lease and its vote.
pub const NODE_FAULTS: [PersistentFault; 7] = [
    LeasePortCannotSend,
    LeasePortCannotReceive,
    Isolated,
    CannotReceive,
    Killed,
    Frozen,
    Stopped,
];
pub const HANDOVER_REASONS: [PersistentFault; 6] = [
    LinkDown,
    LanDropsFrames,
    PriorityLowered,
    BetterCandidate,
    Moved,
    Drained,
];

/// The faults in force, each with its node and start time.
#[derive(Clone, Debug, Default)]
pub struct PersistentFaults(Vec<(PersistentFault, NodeId, Time)>);

impl PersistentFaults {
    pub fn has(&self, node: NodeId, faults: &[PersistentFault]) -> bool {
        self.0
            .iter()
            .any(|(fault, victim, _)| *victim == node && faults.contains(fault))
    }

    /// Whether a fault drops this message. A node that cannot receive Raft messages sends none
    /// either. This stands in for QUIC's flow control and openraft's pre-vote, which the model
    /// lacks.
    pub fn drops(&self, from: NodeId, to: NodeId, message: &Message) -> bool {
        if matches!(message, Message::Lease(_)) {
            self.has(from, &[Isolated, LeasePortCannotSend])
                || self.has(to, &[Isolated, CannotReceive, LeasePortCannotReceive])
        } else {
            let blocked =
                |node| self.has(node, &[Isolated, CannotReceive, RaftPortBlocked, DiskFails]);
            blocked(from) || blocked(to) || self.has(from, &[RaftPortCannotSend])
        }
    }

    pub fn can_vote(&self, node: NodeId) -> bool {
        !self.has(node, &LOG_FAULTS) && !self.has(node, &NODE_FAULTS)
    }

    pub fn may_serve(&self, node: NodeId) -> bool {
        !self.has(node, &NODE_FAULTS) && !self.has(node, &HANDOVER_REASONS)
    }

    /// Whether the faults justify a release by `holder` with this cause.
    pub fn explain(&self, holder: NodeId, cause: ReleaseCause) -> bool {
        let has = |faults: &[PersistentFault]| self.has(holder, faults);
        match cause {
            ReleaseCause::Pinned => self.includes(&[Moved]),
            ReleaseCause::Drained => has(&[Drained]),
            ReleaseCause::Preempted { .. } => self.includes(&[PriorityLowered, BetterCandidate]),
            ReleaseCause::LanUnreachable => has(&[LanDropsFrames]),
            ReleaseCause::Fault(Fault::LinkDown) => has(&[LinkDown]),
            ReleaseCause::Stopped => has(&[Stopped]),
            ReleaseCause::Restarted | ReleaseCause::TokenExchanged | ReleaseCause::NotRequested => {
                has(&[Restarted])
            }
            // A restart of another voter can interrupt the quorum.
            ReleaseCause::RenewalFailed | ReleaseCause::Fenced(FenceCause::Idle) => {
                has(&NODE_FAULTS) || self.includes(&[Restarted])
            }
            // The renewals must still arrive.
            ReleaseCause::Fenced(FenceCause::Lagging) => {
                has(&LOG_FAULTS) || has(&[LeasePortCannotReceive, CannotReceive, Restarted])
            }
            ReleaseCause::PriorityZero
            | ReleaseCause::Fault(_)
            | ReleaseCause::ClaimFailed
            | ReleaseCause::ExternalMaster { .. }
            | ReleaseCause::Reconfigured => false,
        }
    }

    pub fn includes(&self, faults: &[PersistentFault]) -> bool {
        self.0.iter().any(|(fault, ..)| faults.contains(fault))
    }

    pub fn add(&mut self, fault: PersistentFault, node: NodeId, now: Time) {
        self.0.push((fault, node, now));
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Whether the node's lease port was already blocked at `time`.
    pub fn blocked_lease_port(&self, node: NodeId, time: Time) -> bool {
        self.0.iter().any(|(fault, victim, since)| {
            matches!(fault, LeasePortCannotSend | LeasePortCannotReceive)
                && *victim == node
                && *since <= time
        })
    }
}
