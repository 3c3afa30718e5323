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
/// Every member may change its own registration. A director may also change its own sessions and
/// leases, and propose an operator's commands.
pub(super) fn is_authorised(
    view: &ClusterView,
    leader: NodeId,
    origin: NodeId,
    command: &Command,
) -> bool {
    let state = &view.state;
    let is_director = state.has_role(origin, Role::Director);
    // An unknown session may be one that the leader has appended, but not applied yet.
    let owns = |sid: &SessionId| {
        is_director
            && state
                .sessions
                .get(sid)
                .is_none_or(|session| session.node == origin)
    };

    match command {
        Command::Register { node, .. }
        | Command::Rejoin { node, .. }
        | Command::AnnounceStop { node, .. } => *node == origin,
        // With another member's key, the next rotation would record that key as revoked.
        Command::ReplaceKey { node, key } => {
            let mut members = state.members.iter();
            *node == origin && members.all(|(id, member)| id == node || member.key != *key)
        }
        Command::OpenSession { node, promise, .. } => {
            is_director && *node == origin && *promise < PROMISE_LIMIT
        }
        Command::CloseSession { sid, .. }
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
            is_director && fits_one_batch(releases) && releases.iter().all(may_release)
        }
        Command::Amend { group, since, .. } => {
            is_director
                && *since <= view.applied
                && state
                    .holder(group)
                    .is_none_or(|grant| grant.since != *since || owns(&grant.sid))
        }
        // Any member can encounter another log of the cluster, and a later epoch
        // revokes no lease.
        Command::AdvanceEpoch { .. } => true,
        Command::Invite { .. }
        | Command::RevokeInvitation { .. }
        | Command::Join { .. }
        | Command::Pin { .. }
        | Command::Drain { .. }
        | Command::Remove { .. }
        | Command::RaiseFormatLevel(_)
        | Command::OverrideRealServer { .. }
        | Command::StartTrial(_)
        | Command::SetTieBreaker { .. }
        | Command::ChangePool { .. }
        | Command::AddSealedKey(_)
        | Command::Revoke(_)
        | Command::Merge(_) => is_director,
        // The leader ends a trial, even if it is a witness.
        Command::EndTrial { .. } => origin == leader || is_director,
        Command::Bootstrap { .. } => origin == leader,
        // Reserved for the leader's grantor.
        Command::Fence { .. }
        | Command::Expire { .. }
        | Command::Grant { .. }
        | Command::ChooseHeirs(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_state::address::Family;
    use hamesh_state::batch::MAX_BATCH_BYTES;
    use hamesh_state::cause::ReleaseCause;
    use hamesh_state::command::{
        FencingToken, GateId, GroupDefinition, InvitationId, NewMember, RealServerOverride,
    };
    use hamesh_state::pool::PoolChange;
    use hamesh_state::state::State;
    use std::net::SocketAddr;
    use std::sync::Arc;

    const APPLIED: u64 = 10;
    const LEADER: NodeId = NodeId(1);
    const DIRECTOR: NodeId = NodeId(2);
    const WITNESS: NodeId = NodeId(3);
    const LEASE: Duration = Duration::from_secs(1);

    /// Its key consists of the byte `number`.
    fn new_member(number: u8, role: Role) -> NewMember {
        NewMember {
            name: format!("node{number}"),
            role,
            rack: String::new(),
            address: SocketAddr::from(([10, 0, 0, number], 7112)).into(),
            key: [number; 32],
        }
    }

    fn may_propose_as(origin: NodeId, command: &Command) -> bool {
        let mut state = State::default();
        for (number, role) in [(1, Role::Director), (2, Role::Director), (3, Role::Witness)] {
            let member = new_member(number, role);
            state.members.insert(NodeId(number.into()), member.into());
        }

        let view = ClusterView {
            applied: APPLIED,
            state: Arc::new(state),
            ..ClusterView::default()
        };
        is_authorised(&view, LEADER, origin, command)
    }

    fn may_propose(command: &Command) -> bool {
        may_propose_as(DIRECTOR, command)
    }

    fn amend(since: u64) -> Command {
        Command::Amend {
            group: "web".into(),
            since,
            definition: GroupDefinition {
                family: Family::V4,
                vrid: 1,
                addresses: Vec::new(),
                zones: Vec::new(),
            },
        }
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
        assert!(may_propose(&amend(APPLIED)));
        assert!(!may_propose(&amend(APPLIED + 1)));
    }

    #[test]
    fn operator_commands_of_a_witness_are_refused() {
        let invitation = InvitationId(1);
        let commands = [
            Command::Invite {
                id: invitation,
                secret_hash: [0; 32],
                role: Role::Witness,
                expires_at: Duration::MAX,
                count: 1,
                pins: None,
            },
            Command::RevokeInvitation { id: invitation },
            Command::Join {
                invitation,
                member: new_member(4, Role::Witness),
                at: Duration::ZERO,
            },
            Command::Pin {
                group: "web".into(),
                node: Some(DIRECTOR),
            },
            Command::Drain {
                node: DIRECTOR,
                drained: true,
            },
            Command::Remove { node: DIRECTOR },
            Command::Remove { node: WITNESS },
            Command::RaiseFormatLevel(2),
            Command::OverrideRealServer {
                service: "web".into(),
                server: ([10, 0, 5, 11], 80).into(),
                setting: Some(RealServerOverride::Disable.into()),
            },
            Command::ChangePool {
                service: "web".into(),
                change: PoolChange::Reset,
            },
            Command::SetTieBreaker { address: None },
            Command::AddSealedKey(Vec::new()),
            Command::Revoke([0; 32]),
            Command::EndTrial {
                revision: 1,
                failure: None,
            },
        ];

        for command in &commands {
            assert!(may_propose_as(DIRECTOR, command), "{command:?}");
            assert!(!may_propose_as(WITNESS, command), "{command:?}");
        }
    }

    #[test]
    fn lease_commands_of_a_witness_are_refused() {
        for (origin, expected) in [(DIRECTOR, true), (WITNESS, false)] {
            // The next entry may open this session for a director.
            let sid = SessionId(APPLIED + 1);
            let commands = [
                Command::OpenSession {
                    node: origin,
                    incarnation: 1,
                    attempt: 1,
                    ttl: LEASE,
                    promise: LEASE,
                    gate: GateId(1),
                    closed_gate: None,
                },
                Command::CloseSession {
                    sid,
                    grants: Vec::new(),
                },
                Command::DeclareCandidacy {
                    sid,
                    declarations: Vec::new(),
                },
                Command::WithdrawCandidacy {
                    sid,
                    groups: Vec::new(),
                },
                Command::PrepareTransfer {
                    sid,
                    successors: Vec::new(),
                },
                Command::Release(vec![release(APPLIED)]),
                amend(APPLIED),
            ];

            for command in &commands {
                assert_eq!(may_propose_as(origin, command), expected, "{command:?}");
            }
        }
    }

    #[test]
    fn key_of_another_member_cannot_be_replaced_or_adopted() {
        let may_replace = |node, byte| {
            may_propose_as(
                WITNESS,
                &Command::ReplaceKey {
                    node,
                    key: [byte; 32],
                },
            )
        };

        assert!(may_replace(WITNESS, 3), "its current key");
        assert!(may_replace(WITNESS, 9), "a new key");
        assert!(!may_replace(WITNESS, 2), "the director's key");
        assert!(!may_replace(DIRECTOR, 9));
    }
}
