//! Names the heir of each held group, and dismisses an heir that should no longer be one.
//!
//! The heir is the standby that would receive the group if it became free. An heir that stops
//! following the log is kept, because it can still serve the group.

use super::Grantor;
use super::candidates::Challenger;
use crate::clock::LeaseInstant;
use hamesh_state::command::{GroupName, HeirChoice, SessionId};
use hamesh_state::state::{Grant, Group, Succession};
use std::cell::OnceCell;

impl Grantor {
    /// The change to propose for the heir of group `name`, which is due to move to `challenger`.
    pub(super) fn choose_heir(
        &self,
        now: LeaseInstant,
        name: &GroupName,
        challenger: Option<Challenger>,
    ) -> Option<HeirChoice> {
        let group = self.state.groups.get(name)?;
        let holder = group.holder.as_ref()?;
        if self.is_failing(holder.sid) || self.groups.get(name)?.is_transferring(now) {
            return None;
        }

        match group.succession {
            None if challenger.is_none() && self.may_have_heir(group, holder) => {
                if !self.ends_with_its_lease(holder) {
                    return None;
                }

                let held_addresses = OnceCell::new();
                let candidates = self.candidates(name, &self.state, &held_addresses);
                let heir = candidates.successors(holder).next()?;
                Some(HeirChoice {
                    group: name.clone(),
                    token: holder.token,
                    heir: Some(heir),
                })
            }
            Some(Succession::Heir) => {
                let heir = group.heir()?;
                let blocks_transfer = challenger.is_some_and(|to| to.sid != heir.sid);
                let is_replaceable = challenger.is_none() && self.is_outranked(name, holder, heir);

                let must_go =
                    blocks_transfer || is_replaceable || !self.may_have_heir(group, holder);
                must_go.then(|| HeirChoice {
                    group: name.clone(),
                    token: heir.token,
                    heir: None,
                })
            }
            None | Some(Succession::DismissedHeir | Succession::Transfer(_)) => None,
        }
    }

    /// Whether the session has stopped renewing. The heirs of its groups may be about to serve.
    fn is_failing(&self, sid: SessionId) -> bool {
        self.state.sessions.get(&sid).is_none_or(|session| {
            session.is_fenced() || self.time_until_stale(sid, session).is_none()
        })
    }

    /// Whether the holder has reported its grant, so that a lapse is final (rule "reported grant").
    fn ends_with_its_lease(&self, holder: &Grant) -> bool {
        self.local_activity
            .get(&holder.sid)
            .is_some_and(|activity| activity.acted_index >= holder.since)
    }

    /// False if an heir would keep the holder from amending its grant or exchanging its token.
    ///
    /// A pair has no heirs either. Its only voter is usually the holder, and a takeover replaces
    /// the log that has issued the heir's token.
    fn may_have_heir(&self, group: &Group, holder: &Grant) -> bool {
        let wanted = group.candidates.get(&holder.sid);
        let is_amending = wanted.is_some_and(|wanted| wanted.definition != holder.definition);

        self.state.members.len() > 2 && !is_amending && !self.state.is_superseded(holder.token)
    }

    /// Whether `heir` is no longer eligible, or follows the log and is not the best standby.
    fn is_outranked(&self, name: &str, holder: &Grant, heir: &Grant) -> bool {
        let held_addresses = OnceCell::new();
        let candidates = self.candidates(name, &self.state, &held_addresses);
        if !candidates.may_succeed(holder, heir.sid) {
            return true;
        }

        self.responsive.contains(&heir.sid)
            && candidates.successors(holder).next() != Some(heir.sid)
    }
}
