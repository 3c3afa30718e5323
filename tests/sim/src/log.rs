//! The entries, snapshots and durable storage of the Raft model.

use hamesh_raft::command::{Command, Leadership, NodeId};
use hamesh_raft::membership::Membership;
use hamesh_raft::state::State;
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Debug)]
pub struct Entry {
    pub leadership: Leadership,
    pub payload: Payload,
}

#[derive(Clone, Debug)]
pub enum Payload {
    Blank,
    Command(Command),
    /// The voter sets and the learners.
    Membership(Vec<BTreeSet<NodeId>>, BTreeSet<NodeId>),
}

/// The replicated state after the entry at `index`.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    pub index: u64,
    pub leadership: Leadership,
    pub state: Arc<State>,
    pub membership: Membership,
}

/// The data that survives a crash.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub vote: Leadership,
    pub snapshot: Snapshot,
    /// The flushed entries after the snapshot.
    pub log: Vec<Arc<Entry>>,
}

/// The membership in `entry`, if it is a membership change.
pub fn membership_of(index: u64, entry: &Entry) -> Option<Membership> {
    match &entry.payload {
        Payload::Membership(voter_sets, learners) => Some(Membership {
            leadership: entry.leadership,
            index,
            voter_sets: voter_sets.clone(),
            learners: learners.clone(),
        }),
        Payload::Blank | Payload::Command(_) => None,
    }
}
