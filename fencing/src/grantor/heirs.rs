//! Chooses the heir of a held group, and decides when to dismiss it.
//!
//! The heir is the standby that would receive the group if it became free. An heir that stops
//! following the log is kept, because it can still serve the group.

use super::candidates::{Candidates, Challenger};
use hamesh_state::command::{HeirChoice, SessionId};
use hamesh_state::state::{Grant, Group, State, Succession};
use std::collections::BTreeSet;

/// The change to propose for the heir of a group. The group is due to move to `challenger`, if
/// there is one.
///
/// `is_reported` is true once the holder has reported its grant. Until then, its session may
/// outlast its lease (rule "reported grant").
pub(super) fn choose_heir(
    candidates: &Candidates<'_, '_>,
    challenger: Option<Challenger>,
    is_reported: bool,
) -> Option<HeirChoice> {
    let state = candidates.state;
    let group = state.groups.get(candidates.group)?;
    let holder = group.holder.as_ref()?;

    match group.succession {
        None if is_reported && challenger.is_none() && may_have_heir(state, group, holder) => {
            let heir = candidates.successors(holder).next()?;
            Some(HeirChoice {
                group: candidates.group.to_owned(),
                token: holder.token,
                heir: Some(heir),
            })
        }
        Some(Succession::Heir) => {
            let heir = group.heir()?;
            let is_replaceable = challenger.is_none() && is_outranked(candidates, holder, heir);
            let must_go = is_replaceable || is_blocked_by_heir(state, group, challenger);
            must_go.then(|| HeirChoice {
                group: candidates.group.to_owned(),
                token: heir.token,
                heir: None,
            })
        }
        None | Some(Succession::DismissedHeir | Succession::Transfer(_)) => None,
    }
}

/// Whether the heir of `group` must go before the group can move to `challenger`, or before its
/// holder can change the grant.
pub(super) fn is_blocked_by_heir(
    state: &State,
    group: &Group,
    challenger: Option<Challenger>,
) -> bool {
    let Some(holder) = &group.holder else {
        return false;
    };
    let Some(heir) = group.heir() else {
        return false;
    };

    challenger.is_some_and(|to| to.sid != heir.sid) || !may_have_heir(state, group, holder)
}

/// False if an heir would keep the holder from amending its grant or exchanging its token.
///
/// A pair has no heirs either. Its only voter is usually the holder, and a takeover replaces the
/// log that has issued the heir's token.
fn may_have_heir(state: &State, group: &Group, holder: &Grant) -> bool {
    let wanted = group.candidates.get(&holder.sid);
    let is_amending = wanted.is_some_and(|wanted| wanted.definition != holder.definition);

    state.members.len() > 2 && !is_amending && !state.is_superseded(holder.token)
}

/// Whether `heir` is no longer eligible, or follows the log and is not the best standby.
fn is_outranked(candidates: &Candidates<'_, '_>, holder: &Grant, heir: &Grant) -> bool {
    if !candidates.may_inherit(holder, heir.sid) {
        return true;
    }

    candidates.responsive.contains(&heir.sid)
        && candidates.successors(holder).next() != Some(heir.sid)
}

pub(super) fn dismissed_heirs(state: &State) -> BTreeSet<SessionId> {
    let groups = state.groups.values();
    groups
        .filter_map(|group| Some(group.successor_as(Succession::DismissedHeir)?.sid))
        .collect()
}
