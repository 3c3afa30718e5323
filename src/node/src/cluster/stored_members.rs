//! Reads the members from the Raft log on disk, so that a starting node finds its peers before Raft
//! runs.

use super::rpc::MemberList;
use hamesh_mesh::peers;
use hamesh_mesh::pki::authority::KeyHash;
use hamesh_mesh::pki::identity::Peer;
use hamesh_raft::Store;
use hamesh_state::LogEntry;
use hamesh_state::command::{Command, NodeId};
use hamesh_state::state::State;
use std::collections::BTreeMap;

/// Returns the members that `node` contacts when it starts.
///
/// They normally come from `state`, the result of [`replay_committed`]. The list `saved`, from
/// `members.toml`, is used instead while the log does not contain `node`.
pub fn last_known_members(
    node: NodeId,
    store: &Store,
    state: &State,
    saved: BTreeMap<NodeId, Peer>,
) -> MemberList {
    let mut members = if state.members.contains_key(&node) {
        peers(state)
    } else {
        saved
    };

    if store.status().is_usable() {
        add_uncommitted_starts(&mut members, store);
    } else {
        forget_incarnations(&mut members);
    }

    // With index 0, any state from Raft that contains this node replaces the list.
    MemberList {
        applied: 0,
        members,
    }
}

/// Raises the incarnations to those in the whole log.
///
/// The stored commit index lags behind, and every registration proves a start. Without the last
/// ones, this node would accept a member that runs from an old copy of its disk.
fn add_uncommitted_starts(members: &mut BTreeMap<NodeId, Peer>, store: &Store) {
    let (_, entries) = store.whole_log();
    for (_, _, command) in entries.iter().filter_map(LogEntry::command) {
        if let Command::Register {
            node, incarnation, ..
        } = command
            && let Some(member) = members.get_mut(node)
        {
            member.incarnation = member.incarnation.max(*incarnation);
        }
    }
}

/// Maps each key of the committed `state` that the rest of the log replaces to its successor.
///
/// The stored commit index lags behind. A node uses its new key before it proposes that, so even an
/// entry that is never committed shows that the old key is obsolete.
pub fn find_newer_keys(store: &Store, state: &State) -> BTreeMap<KeyHash, KeyHash> {
    let entries = store.uncommitted_entries();
    let latest = state.replayed(entries.iter().filter_map(LogEntry::command));

    let mut keys = BTreeMap::new();
    for (node, member) in &state.members {
        if let Some(newer) = latest.members.get(node)
            && newer.key != member.key
        {
            keys.insert(member.key, newer.key);
        }
    }
    keys
}

/// Resets the known incarnation of every member, so that no member is refused as stale.
///
/// The incarnations can be too high: they may come from another log, and a member that was
/// restored from a backup continues from an older incarnation.
fn forget_incarnations(members: &mut BTreeMap<NodeId, Peer>) {
    for peer in members.values_mut() {
        peer.incarnation = 0;
    }
}

/// Returns the state after the committed entries in `store`, before Raft runs.
///
/// No entry can be skipped. Even the sessions decide whether a join or a removal is accepted.
pub fn replay_committed(store: &Store) -> State {
    let (snapshot, entries) = store.history();
    snapshot.replayed(entries.iter().filter_map(LogEntry::command))
}

#[cfg(test)]
mod tests;
