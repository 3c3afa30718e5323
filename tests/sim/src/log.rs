//! The entries, snapshots and durable storage of the Raft model.

use hamesh_state::LogStatus;
use hamesh_state::command::{Command, Leadership, NodeId};
use hamesh_state::membership::Membership;
use hamesh_state::state::State;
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
    pub status: LogStatus,
}

impl Disk {
    /// False from the loss of the log until the node has caught up again.
    pub fn may_vote(&self) -> bool {
        self.snapshot.index + self.log.len() as u64 >= self.status.votes_from()
    }

    /// The membership of the snapshot, and those in the log.
    pub fn memberships(&self) -> impl Iterator<Item = Membership> {
        let changes = (self.snapshot.index + 1..)
            .zip(&self.log)
            .filter_map(|(index, entry)| membership_of(index, entry));
        std::iter::once(self.snapshot.membership.clone()).chain(changes)
    }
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
