//! The entries, snapshots and durable storage of the Raft model.

use hamesh_state::LogFault;
use hamesh_state::command::{Command, Leadership, NodeId};
use hamesh_state::log_choice::FollowedLog;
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
    /// Why the log is unusable, if it is.
    pub fault: Option<LogFault>,
}

impl Disk {
    /// A log that begins with `state` at `index`, and in which `voter` has the only vote. `term` is
    /// the last one of the previous log.
    pub fn with_new_log(state: State, index: u64, voter: NodeId, term: u64) -> Self {
        let leadership = Leadership {
            term: term + 1,
            node: voter,
        };
        let members = state.members.keys().copied();
        let membership = Membership::with_sole_voter(leadership, index, voter, members);

        Self {
            vote: leadership,
            snapshot: Snapshot {
                index,
                leadership,
                state: Arc::new(state),
                membership,
            },
            ..Self::default()
        }
    }

    /// The log and the epoch of the snapshot.
    pub fn followed_log(&self) -> FollowedLog {
        let cluster = self.snapshot.state.cluster.as_ref();
        let cluster = cluster.expect("the cluster exists");
        FollowedLog {
            origin: cluster.log_origin,
            epoch: cluster.epoch,
        }
    }

    /// The membership of the snapshot, and those in the log.
    pub fn memberships(&self) -> impl Iterator<Item = Membership> {
        let changes = (self.snapshot.index + 1..)
            .zip(&self.log)
            .filter_map(|(index, entry)| membership_of(index, entry));
        std::iter::once(self.snapshot.membership.clone()).chain(changes)
    }
}

/// The state after `entries`, the first of which follows the entry at `index`.
pub fn replay(state: &State, index: u64, entries: &[Arc<Entry>]) -> State {
    let commands = (index + 1..).zip(entries).filter_map(|(index, entry)| {
        if let Payload::Command(command) = &entry.payload {
            Some((index, entry.leadership, command))
        } else {
            None
        }
    });
    state.replayed(commands)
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
