//! Conversions from openraft's types to this crate's.

use super::types::TypeConfig;
use hamesh_state::command::{Leadership, NodeId};
use hamesh_state::entry::{EntryPayload, LogEntry, LogId, Snapshot, Vote};
use hamesh_state::membership::Membership;
use hamesh_state::state::State;
use openraft::EmptyNode;
use openraft::alias::{EntryOf, LeaderIdOf, LogIdOf, SnapshotMetaOf, VoteOf};
use std::sync::Arc;

pub(crate) fn leadership(id: &LeaderIdOf<TypeConfig>) -> Leadership {
    Leadership {
        term: id.term,
        node: NodeId(id.node_id),
    }
}

pub(crate) fn log_id(id: &LogIdOf<TypeConfig>) -> LogId {
    LogId {
        leadership: leadership(id.committed_leader_id()),
        index: id.index,
    }
}

pub(crate) fn vote(vote: &VoteOf<TypeConfig>) -> Vote {
    Vote {
        leadership: leadership(&vote.leader_id),
        committed: vote.committed,
    }
}

pub(crate) fn entry(entry: EntryOf<TypeConfig>) -> LogEntry {
    let id = log_id(&entry.log_id);
    let payload = match entry.payload {
        openraft::EntryPayload::Blank => EntryPayload::Blank,
        openraft::EntryPayload::Normal(proposal) => EntryPayload::Command(proposal.0),
        openraft::EntryPayload::Membership(members) => {
            EntryPayload::Membership(membership(Some(id), &members))
        }
    };

    LogEntry {
        index: id.index,
        leadership: id.leadership,
        payload,
    }
}

pub(crate) fn snapshot(meta: &SnapshotMetaOf<TypeConfig>, state: Arc<State>) -> Snapshot {
    let stored = &meta.last_membership;
    let membership = membership(stored.log_id().as_ref().map(log_id), stored.membership());
    Snapshot {
        last: meta.last_log_id.as_ref().map(log_id),
        membership,
        state,
    }
}

/// Converts the membership that the entry `id` has set. `id` is `None` for the empty membership of
/// a new node.
fn membership(id: Option<LogId>, members: &openraft::Membership<u64, EmptyNode>) -> Membership {
    let voter_sets = members
        .get_joint_config()
        .iter()
        .map(|set| set.iter().copied().map(NodeId).collect())
        .collect();

    Membership {
        leadership: id.map(|id| id.leadership).unwrap_or_default(),
        index: id.map_or(0, |id| id.index),
        voter_sets,
        learners: members.non_write_voter_ids().map(NodeId).collect(),
    }
}
