//! Which commands a member may propose. The leader checks this before it appends a command.

use hamesh_config::MAX_LEASE_TTL;
use hamesh_state::ClusterView;
use hamesh_state::batch::fits_one_batch;
use hamesh_state::command::{Command, NodeId, Release, Role, SessionId};
use std::time::Duration;

/// A session's promise must be shorter than this, because the VIPs of a failed node are unreachable
/// until it ends. A valid promise is only slightly longer than its lease.
const PROMISE_LIMIT: Duration = MAX_LEASE_TTL.saturating_mul(2);

/// Whether the member `origin` may propose `command` to `leader`, whose state is `view`.
///
/// In general, a member may change only its own registration, sessions and leases.
pub(super) fn is_authorised(
    view: &ClusterView,
    leader: NodeId,
    origin: NodeId,
    command: &Command,
) -> bool {
    let state = &view.state;
    let owns = |sid: &SessionId| {
        state
            .sessions
            .get(sid)
            .is_none_or(|session| session.node == origin)
    };
    let is_director = state
        .members
        .get(&origin)
        .is_some_and(|member| member.role == Role::Director);

    match command {
        Command::Register { node, .. }
        | Command::Rejoin { node, .. }
        | Command::AnnounceStop { node, .. }
        | Command::ReplaceKey { node, .. } => *node == origin,
        Command::OpenSession { node, promise, .. } => *node == origin && *promise < PROMISE_LIMIT,
        Command::CloseSession { sid, .. }
        | Command::ShortenLease { sid, .. }
        | Command::DeclareCandidacy { sid, .. }
        | Command::WithdrawCandidacy { sid, .. }
        | Command::PrepareTransfer { sid, .. } => owns(sid),
        Command::Release(releases) => {
            let may_release = |Release { group, token, .. }: &Release| {
                let mut grants = state
                    .holder(group)
                    .into_iter()
                    .chain(state.successor(group));
                // A later token could belong to another node by the time this is applied.
                *token <= state.token_at(view.applied)
                    && grants.all(|grant| grant.token != *token || owns(&grant.sid))
            };
            // The leader ranks the candidates of each item under the lease thread's lock.
            fits_one_batch(releases) && releases.iter().all(may_release)
        }
        Command::Amend { group, since, .. } => {
            *since <= view.applied
                && state
                    .holder(group)
                    .is_none_or(|grant| grant.since != *since || owns(&grant.sid))
        }
        // Operators can run these on any node.
        Command::Invite { .. }
        | Command::RevokeInvitation { .. }
        | Command::Join { .. }
        | Command::Pin { .. }
        | Command::Drain { .. }
        | Command::Remove { .. }
        | Command::RaiseFormatLevel(_)
        | Command::OverrideRealServer { .. } => true,
        // Any member can encounter another log of the cluster, and a later epoch
        // revokes no lease.
        Command::AdvanceEpoch { .. } => true,
        Command::StartTrial(_)
        | Command::SetTieBreaker { .. }
        | Command::ChangePool { .. }
        | Command::AddSealedKey(_)
        | Command::Merge(_) => is_director,
        // The leader ends a trial, even if it is a witness.
        Command::EndTrial { .. } => origin == leader || is_director,
        Command::Bootstrap { .. } => origin == leader,
        // Reserved for the leader's grantor.
        Command::Fence { .. } | Command::Expire { .. } | Command::Grant { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::batch::MAX_BATCH_BYTES;
    use hamesh_state::cause::ReleaseCause;
    use hamesh_state::command::{Family, FencingToken, GroupDefinition};

    const APPLIED: u64 = 10;

    fn may_propose(command: &Command) -> bool {
        let view = ClusterView {
            applied: APPLIED,
            ..ClusterView::default()
        };
        is_authorised(&view, NodeId(1), NodeId(2), command)
    }

    fn release(token: u64) -> Release {
        Release {
            group: "web".into(),
            token: FencingToken(token),
            to: None,
            cause: ReleaseCause::Drained,
        }
    }

    #[test]
    fn release_of_an_unissued_token_is_refused() {
        assert!(may_propose(&Command::Release(vec![release(APPLIED)])));

        let batch = vec![release(APPLIED), release(APPLIED + 1)];
        assert!(!may_propose(&Command::Release(batch)));
    }

    #[test]
    fn release_of_more_than_one_batch_is_refused() {
        let oversized = vec![release(APPLIED); MAX_BATCH_BYTES];
        assert!(!may_propose(&Command::Release(oversized)));
    }

    #[test]
    fn amendment_of_a_future_grant_is_refused() {
        let amend = |since| Command::Amend {
            group: "web".into(),
            since,
            definition: GroupDefinition {
                family: Family::V4,
                vrid: 1,
                addresses: Vec::new(),
                zones: Vec::new(),
            },
        };

        assert!(may_propose(&amend(APPLIED)));
        assert!(!may_propose(&amend(APPLIED + 1)));
    }
}
