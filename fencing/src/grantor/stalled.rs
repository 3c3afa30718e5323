//! Moves groups away from a holder that renews its lease but is cut off from the log (V14).

use super::{Action, Grantor, KNOWN_WITHIN};
use crate::clock::LeaseInstant;
use crate::message::{GrantChange, RelayedProposal};
use hamesh_raft::command::{Command, NodeId, SessionId};
use hamesh_raft::state::Session;
use std::cell::OnceCell;

impl Grantor {
    /// Proposes a change on behalf of `from`, unless it has taken effect or concerns another node's grant.
    pub(super) fn propose_relayed(&self, from: NodeId, RelayedProposal { group, token, change }: RelayedProposal) -> Option<Action> {
        let leadership = self.leadership?;
        let mut grants = self.state.holder(&group).into_iter().chain(self.state.successor(&group));
        let sid = grants.find(|grant| grant.token == token)?.sid;
        self.state.sessions.get(&sid).filter(|session| session.node == from)?;
        let command = match change {
            // No successor is named here. One Grant then covers all the groups that became free.
            GrantChange::Release { to } => {
                Command::Release { group, token, to: to.filter(|to| *to == sid && self.replicating.contains(&from)) }
            }
            GrantChange::Priority(priority) => {
                let old = self.state.groups.get(&group)?.candidates.get(&sid).filter(|old| old.priority != priority)?;
                Command::DeclareCandidacy { sid, group, definition: old.definition.clone(), priority, preempt: old.preempt }
            }
        };
        Some(Action::Propose(leadership, command))
    }

    /// The index of an entry that moves a group to or from `sid`, if the session is to be fenced for not applying it.
    pub(super) fn overdue_handover(&self, now: LeaseInstant, sid: SessionId, session: &Session) -> Option<u64> {
        let index = if self.replication.is_stalled(now, session.node) {
            *self.latest.get(&sid)?
        } else {
            let timeout = session.ttl.max(KNOWN_WITHIN) + self.replication.allowance(now);
            let named = self.state.held_by(sid).filter_map(|(group, _)| self.groups.get(group)?.successor_named);
            named.filter(|(_, at)| now.since(*at) >= timeout).map(|(index, _)| index).max()?
        };
        self.is_worth_fencing(sid).then_some(index)
    }

    /// A Fence ends all grants of a session. A planned move must not take down a VIP that no other node can serve.
    fn is_worth_fencing(&self, sid: SessionId) -> bool {
        let taken = OnceCell::new();
        let candidates = |group| self.candidates(group, &self.state, &taken);
        self.state.held_by(sid).all(|(group, holder)| candidates(group).others(holder).next().is_some())
            || self.state.held_by(sid).any(|(group, _)| candidates(group).unheard_holder().is_some())
    }
}
