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
/// They normally come from `state`, the result of [`replay_membership`]. The list `saved`, from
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

/// Maps each key of `state` that the whole log replaces to its successor.
///
/// The stored commit index lags behind. A node uses its new key before it proposes that, so even an
/// entry that is never committed shows that the old key is obsolete.
pub fn find_newer_keys(store: &Store, state: &State) -> BTreeMap<KeyHash, KeyHash> {
    let (snapshot, entries) = store.whole_log();
    let latest = replay_members(&snapshot, &entries);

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

/// Rebuilds the members and the epoch from the committed entries in `store`, before Raft runs.
///
/// The other parts of the returned state are out of date. Entries about leases are skipped, because
/// replaying them would delay a restarted daemon that must renew its lease in time.
pub fn replay_membership(store: &Store) -> State {
    let (snapshot, entries) = store.history();
    replay_members(&snapshot, &entries)
}

fn replay_members(snapshot: &State, entries: &[LogEntry]) -> State {
    let commands = entries
        .iter()
        .filter_map(LogEntry::command)
        .filter(|(_, _, command)| affects_membership(command));

    snapshot.replayed(commands)
}

/// Whether `command` is needed to reconstruct the members or the epoch.
fn affects_membership(command: &Command) -> bool {
    match command {
        Command::Bootstrap { .. }
        | Command::Invite { .. }
        | Command::RevokeInvitation { .. }
        | Command::Join { .. }
        | Command::Register { .. }
        | Command::Rejoin { .. }
        | Command::AdvanceEpoch { .. }
        | Command::ReplaceKey { .. }
        | Command::Remove { .. }
        | Command::Merge(_) => true,

        // Sessions and leases.
        Command::AnnounceStop { .. }
        | Command::OpenSession { .. }
        | Command::CloseSession { .. }
        | Command::DeclareCandidacy { .. }
        | Command::WithdrawCandidacy { .. }
        | Command::Release(_)
        | Command::PrepareTransfer { .. }
        | Command::ChooseHeirs(_)
        | Command::Amend { .. }
        | Command::Fence { .. }
        | Command::Expire { .. }
        | Command::Grant { .. } => false,

        // Settings that the mesh does not need in order to accept a peer.
        Command::Pin { .. }
        | Command::Drain { .. }
        | Command::OverrideRealServer { .. }
        | Command::ChangePool { .. }
        | Command::StartTrial(_)
        | Command::EndTrial { .. }
        | Command::SetTieBreaker { .. }
        | Command::RaiseFormatLevel(_)
        | Command::AddSealedKey(_) => false,
    }
}
