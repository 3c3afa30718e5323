//! How a group goes from one session to the next while both live.

use super::orders::leave;
use super::{Group, Grant, State};
use crate::command::{GroupName, Outcome, SessionId, FencingToken};
use std::sync::Arc;

/// The holder has it no more: its heir does, if there is one.
pub(super) fn pass_on(group: &mut Group, index: u64) {
    group.holder = group.successor.take().map(|heir| Grant { since: index, ..heir });
}

impl State {
    /// An heir that is named stays one until it gives the group up itself or its session is over: the holder may have ceded
    /// the group to it already.
    pub(super) fn bequeath(&mut self, sid: SessionId, heirs: &[(GroupName, SessionId)], index: u64) -> Result<Outcome, String> {
        let (token, mut named) = (self.token(index), false);
        for (name, to) in heirs {
            // It will have the addresses that the holder has: no other group holds them.
            let able = *to != sid && self.ineligible_reason_with(name, *to, |_| None).is_none();
            let Some(group) = self.groups.get_mut(name).filter(|group| able && group.successor.is_none()) else { continue };
            let held = group.holder.as_ref().filter(|holder| holder.sid == sid).map(|holder| &holder.definition);
            let definition = group.candidates.get(to).map(|candidate| &candidate.definition);
            if let Some(definition) = definition.filter(|definition| held == Some(definition)).cloned() {
                Arc::make_mut(group).successor = Some(Grant { sid: *to, token, since: index, definition });
                named = true;
            }
        }
        if named { Ok(Outcome::Done) } else { Err(format!("session {sid} holds nothing that these could take over")) }
    }

    pub(super) fn release(
        &mut self,
        name: &GroupName,
        token: FencingToken,
        to: Option<SessionId>,
        index: u64,
    ) -> Result<Outcome, String> {
        let group = self.groups.get_mut(name).ok_or("no such group")?;
        let has = |holder: &Option<Grant>| holder.as_ref().filter(|holder| holder.token == token).map(|h| h.sid);
        let (holder, heir) = (has(&group.holder), has(&group.successor));
        let sid = holder.or(heir).ok_or_else(|| format!("token {token} is not in force"))?;
        let to = to.filter(|_| holder.is_some() && group.successor.is_none());
        if holder.is_some() {
            pass_on(Arc::make_mut(group), index);
        } else {
            Arc::make_mut(group).successor = None;
        }
        if to != Some(sid)
            && let Some(session) = self.sessions.get(&sid)
        {
            leave(group, sid, session.node);
        }
        let granted = to.map_or_else(|| Ok(Outcome::Done), |sid| self.grant_one(name, sid, index));
        self.forget_empty_groups();
        // The release stands also when its grantee is gone: the group then waits for a Grant.
        Ok(granted.unwrap_or(Outcome::Done))
    }
}
