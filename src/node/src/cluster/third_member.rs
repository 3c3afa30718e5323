//! Prepares the join that ends a pair with a tie-breaker.
//!
//! The only voter would commit that join alone, and then serve without a mandate. A peer that is cut
//! off before it stores the entry could still take over. Both directors therefore vote on it.

use super::durability::store_on_directors;
use super::handle::ClusterHandle;
use hamesh_state::command::{Command, NodeId};
use hamesh_state::state::State;
use std::time::Duration;
use tokio::sync::MutexGuard;
use tokio::time::timeout;

/// The time limit for giving both directors a vote.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the peer of `local`, if `command` adds a third member to a pair that has a tie-breaker.
pub(super) fn find_affected_peer(
    state: &State,
    local: NodeId,
    command: &Command,
) -> Option<NodeId> {
    let Command::Join { member, .. } = command else {
        return None;
    };
    if !state.has_tie_breaker() || state.member_named(&member.name).is_some() {
        return None;
    }

    state.peer_of(local)
}

/// The reason for refusing such a join while `peer` is absent.
pub(super) fn describe_absence(peer: &str) -> String {
    format!(
        "{peer} is unreachable, and a third member would end the pair's tie-breaker. If this node \
         replaces {peer}, run `hamesh node remove {peer}` on the other director, with --force \
         unless {peer} was shut down. Otherwise start {peer}"
    )
}

/// Gives both directors a vote, which they keep until the result is dropped. Returns `None` if
/// `peer` does not follow the Raft log.
pub(super) async fn require_both_votes(
    cluster: &ClusterHandle,
    peer: NodeId,
) -> Option<MutexGuard<'_, ()>> {
    // A voter with a stalled disk would end the holder's lease.
    if !store_on_directors(cluster).await.is_empty() {
        return None;
    }

    let guard = cluster.membership_lock.lock().await;
    let view = cluster.raft.view().borrow().clone();
    let is_rejoining = view.state.members.get(&peer).is_none_or(|it| it.rejoining);
    if is_rejoining || !view.effective.has_member(peer) || !view.state.may_change_voters() {
        return None;
    }

    let voters = [cluster.node, peer].into();
    let change = cluster.raft.change_voters(voters, &view.effective);
    timeout(CHANGE_TIMEOUT, change).await.ok()?.ok()?;
    Some(guard)
}
