//! Lease sessions: opening, fencing and ending them.

use super::error::{CommandError, Result};
use super::grants::{promote_after_session, take_successor};
use super::groups::remove_candidate;
use super::types::{AppliedFence, Grant, Session, State};
use crate::cause::{FenceCause, ReleaseCause};
use crate::command::{GateId, GroupName, Leadership, NodeId, Outcome, Role, SessionId};
use std::sync::Arc;

impl State {
    /// Whether `node` has a session, and so may still be serving VIPs.
    pub fn has_session(&self, node: NodeId) -> bool {
        self.sessions.values().any(|session| session.node == node)
    }

    /// Whether `node` has a session that is not fenced.
    pub fn has_live_session(&self, node: NodeId) -> bool {
        self.sessions
            .values()
            .any(|session| session.node == node && !session.is_fenced())
    }

    /// Whether a voter change may be proposed. It must wait until every fenced session has expired.
    pub fn may_change_voters(&self) -> bool {
        self.sessions.values().all(|session| !session.is_fenced())
    }

    /// Returns the node that opened `sid`, unless that session has ended.
    pub fn session_node(&self, sid: SessionId) -> Option<NodeId> {
        self.sessions.get(&sid).map(|session| session.node)
    }

    /// The name of the node that opened `sid`, for messages.
    pub fn session_owner(&self, sid: SessionId) -> String {
        match self.session_node(sid) {
            Some(node) => self.node_name(node),
            None => "an ended session".to_owned(),
        }
    }

    pub(super) fn open_session(
        &mut self,
        sid: SessionId,
        session: Session,
        closed_gate: Option<GateId>,
    ) -> Result {
        let member = self
            .members
            .get_mut(&session.node)
            .ok_or(CommandError::UnknownMember)?;
        if session.incarnation != member.incarnation || session.attempt <= member.attempt {
            return Err(CommandError::StaleSessionRequest {
                node: member.name.clone(),
            });
        }
        if member.role != Role::Director {
            return Err(CommandError::NotDirector {
                node: member.name.clone(),
            });
        }
        if session.promise < session.ttl || session.ttl.is_zero() {
            return Err(CommandError::InvalidLeaseTiming);
        }

        member.attempt = session.attempt;

        // The ID of a session is the log index of the entry that opens it.
        let SessionId(index) = sid;

        // The node's sessions on the gate that it has closed no longer serve, and need not expire.
        let superseded: Vec<_> = self
            .sessions
            .iter()
            .filter(|(_, s)| s.node == session.node && Some(s.gate) == closed_gate)
            .map(|(sid, s)| (*sid, s.incarnation))
            .collect();
        for (old, incarnation) in superseded {
            let cause = if incarnation == session.incarnation {
                ReleaseCause::RenewalFailed
            } else {
                ReleaseCause::Restarted
            };
            self.end_session(old, cause, index)?;
        }

        self.sessions.insert(sid, session);
        Ok(Outcome::Opened(sid))
    }

    pub(super) fn close_session(
        &mut self,
        sid: SessionId,
        grants: &[(GroupName, SessionId)],
        index: u64,
    ) -> Result {
        self.end_session(sid, ReleaseCause::Stopped, index)?;
        Ok(self.grant_if_possible(grants, index))
    }

    pub(super) fn fence(&mut self, sid: SessionId, cause: FenceCause, index: u64) -> Result {
        let session = self
            .sessions
            .get_mut(&sid)
            .ok_or(CommandError::SessionEnded)?;
        session.fenced.get_or_insert(AppliedFence { index, cause });

        for group in self.groups.values_mut() {
            remove_candidate(group, sid, session.node);
        }

        self.remove_empty_groups();
        Ok(Outcome::Done)
    }

    pub(super) fn expire(
        &mut self,
        sid: SessionId,
        measured_by: Leadership,
        leadership: Leadership,
        grants: &[(GroupName, SessionId)],
        index: u64,
    ) -> Result {
        if measured_by != leadership {
            return Err(CommandError::LeadershipChanged);
        }

        let session = self.sessions.get(&sid).ok_or(CommandError::SessionEnded)?;
        let Some(fence) = session.fenced else {
            return Err(CommandError::SessionNotFenced {
                node: self.session_owner(sid),
            });
        };

        self.end_session(sid, ReleaseCause::Fenced(fence.cause), index)?;
        Ok(self.grant_if_possible(grants, index))
    }

    /// Ends a session and its grants. The cause of a Fence takes precedence over `cause`, because
    /// the Fence ended the lease first.
    fn end_session(&mut self, sid: SessionId, cause: ReleaseCause, index: u64) -> Result<()> {
        let session = self
            .sessions
            .remove(&sid)
            .ok_or(CommandError::SessionEnded)?;

        let cause = match session.fenced {
            Some(fence) => ReleaseCause::Fenced(fence.cause),
            None => cause,
        };
        let grants: Vec<_> = self
            .held_by(sid)
            .map(|(name, holder)| (name.clone(), holder.token))
            .collect();
        for (name, token) in grants {
            self.releases.record(index, name, token, cause);
        }
        self.releases.forget_old(index);

        let is_own =
            |holder: &Option<Grant>| holder.as_ref().is_some_and(|holder| holder.sid == sid);
        for group in self.groups.values_mut() {
            remove_candidate(group, sid, session.node);
            if is_own(&group.successor) {
                take_successor(Arc::make_mut(group));
            }
            if is_own(&group.holder) {
                promote_after_session(Arc::make_mut(group), index);
            }
        }

        self.remove_empty_groups();
        Ok(())
    }
}
