//! Conversions from this crate's types to openraft's.

use super::types::{Proposal, TypeConfig};
use hamesh_state::command::Leadership;
use hamesh_state::entry::{EntryPayload, LogEntry, LogId, Snapshot, Vote};
use hamesh_state::membership::Membership;
use hamesh_state::state::State;
use openraft::EmptyNode;
use openraft::alias::{
    EntryOf, LeaderIdOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use std::sync::Arc;

pub(crate) fn leader_id(leadership: Leadership) -> LeaderIdOf<TypeConfig> {
    LeaderIdOf::<TypeConfig> {
        term: leadership.term,
        node_id: leadership.node.0,
    }
}

pub(crate) fn log_id(id: LogId) -> LogIdOf<TypeConfig> {
    LogIdOf::<TypeConfig>::new(leader_id(id.leadership), id.index)
}

pub(crate) fn vote(vote: Vote) -> VoteOf<TypeConfig> {
    VoteOf::<TypeConfig> {
        leader_id: leader_id(vote.leadership),
        committed: vote.committed,
    }
}

pub(crate) fn entry(entry: LogEntry) -> EntryOf<TypeConfig> {
    let log_id = log_id(entry.log_id());
    let payload = match entry.payload {
        EntryPayload::Blank => openraft::EntryPayload::Blank,
        EntryPayload::Command(command) => openraft::EntryPayload::Normal(Proposal(command)),
        EntryPayload::Membership(members) => {
            openraft::EntryPayload::Membership(membership(&members))
        }
    };

    EntryOf::<TypeConfig> { log_id, payload }
}

pub(crate) fn snapshot(snapshot: &Snapshot) -> SnapshotOf<TypeConfig, Arc<State>> {
    let last_membership = stored_membership(&snapshot.membership);
    let meta = SnapshotMetaOf::<TypeConfig> {
        last_log_id: snapshot.last.map(log_id),
        last_membership,
    };

    SnapshotOf::<TypeConfig, _> {
        meta,
        snapshot: snapshot.state.clone(),
    }
}

/// The ID of the entry that set `members`. `None` for the empty membership of a new node.
pub(crate) fn membership_log_id(members: &Membership) -> Option<LogIdOf<TypeConfig>> {
    if *members == Membership::default() {
        return None;
    }

    Some(log_id(LogId {
        leadership: members.leadership,
        index: members.index,
    }))
}

pub(crate) fn stored_membership(members: &Membership) -> StoredMembershipOf<TypeConfig> {
    StoredMembershipOf::<TypeConfig>::new(membership_log_id(members), membership(members))
}

fn membership(members: &Membership) -> openraft::Membership<u64, EmptyNode> {
    let voter_sets = members
        .voter_sets
        .iter()
        .map(|set| set.iter().map(|node| node.0).collect())
        .collect();
    let learners = members.learners.iter().map(|node| node.0);

    openraft::Membership::new_with_defaults(voter_sets, learners)
}
