//! Finds changes of lease holders in the replicated state, and determines their causes, without
//! I/O.
//!
//! The state shows that a holder released a lease, but only the holder knows why. A change
//! therefore stays pending for a short time, in which the holder's report can arrive. A release and
//! the grant that follows also become one event.

use super::event::{NewEvent, Severity, Transfer, TransferCause};
use super::handle::ProblemReport;
use super::problem::Problem;
use crate::cluster::leases::{has_other_holder, lease_mode};
use chrono::{DateTime, TimeDelta, Utc};
use hamesh_config::VipMode;
use hamesh_state::command::{GroupName, NodeId};
use hamesh_state::state::{Grant, Group, State};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The longest time from the leader's decision to preempt a holder to the release, including a
/// withdrawal delay.
const PREEMPTION_WINDOW: TimeDelta = TimeDelta::seconds(3);

/// Remembers the groups whose holder was outranked a moment ago.
///
/// A transfer completes even if the priorities change back after the leader has decided on it.
#[derive(Default)]
pub(super) struct RecentPreemptors(BTreeMap<GroupName, OutrankedGroup>);

/// The last version of a group in which a candidate could preempt the holder.
struct OutrankedGroup {
    group: Arc<Group>,
    until: DateTime<Utc>,
}

impl RecentPreemptors {
    /// Call this with each pair of successive states, before [`find_changes`].
    pub(super) fn update(&mut self, before: &State, after: &State, time: DateTime<Utc>) {
        self.0
            .retain(|_, outranked| time - outranked.until < PREEMPTION_WINDOW);

        for name in after.changed_groups(before) {
            if let Some(group) = before.groups.get(name)
                && has_preemptor(group)
            {
                let outranked = OutrankedGroup {
                    group: group.clone(),
                    until: time,
                };
                self.0.insert(name.clone(), outranked);
            }
        }
    }

    /// The remembered version of a group, if its holder is still that of `state`.
    fn get(&self, name: &str, state: &State) -> Option<Arc<Group>> {
        let group = &self.0.get(name)?.group;
        (group.holder.as_ref()?.token == state.holder(name)?.token).then(|| group.clone())
    }
}

fn has_preemptor(group: &Group) -> bool {
    let Some(holder) = group
        .holder
        .as_ref()
        .and_then(|grant| group.candidates.get(&grant.sid))
    else {
        return false;
    };

    let is_yielding = holder.priority == 0;
    group
        .candidates
        .values()
        .any(|other| other.priority > holder.priority && (other.preempt || is_yielding))
}

/// One change of the holder of a group.
pub(super) struct HolderChange {
    pub(super) group: GroupName,
    time: DateTime<Utc>,
    released_at: DateTime<Utc>,
    /// The group when the previous holder was last outranked, if that was shortly before the
    /// release.
    outranked: Option<Arc<Group>>,
    /// The last state with the previous holder.
    before: Arc<State>,
    /// The first state without it.
    released: Arc<State>,
    /// The first state with the next holder, or `released` if there is none yet.
    after: Arc<State>,
}

/// Adds the changes between two successive states to `pending`.
pub(super) fn find_changes(
    pending: &mut Vec<HolderChange>,
    before: &Arc<State>,
    after: &Arc<State>,
    time: DateTime<Utc>,
    preemptors: &RecentPreemptors,
) {
    let token = |state: &State, group: &str| state.holder(group).map(|grant| grant.token);
    let groups = after.changed_groups(before).into_iter();
    let mut changed: BTreeSet<_> = groups
        .filter(|group| token(before, group) != token(after, group))
        .collect();

    // A grant completes the pending release of its group.
    for change in pending.iter_mut() {
        let is_vacant =
            change.after.holder(&change.group).is_none() && before.holder(&change.group).is_none();
        if is_vacant && changed.contains(&change.group) {
            changed.remove(&change.group);
            change.after = after.clone();
            change.time = time;
        }
    }

    pending.extend(changed.into_iter().map(|group| HolderChange {
        group: group.clone(),
        time,
        released_at: time,
        outranked: preemptors.get(group, before),
        before: before.clone(),
        released: after.clone(),
        after: after.clone(),
    }));
}

/// Information about the previous holder that is not in the replicated state.
#[derive(Default)]
pub(super) struct Circumstances<'a> {
    /// Its reports from about the time of the change, newest first.
    pub(super) reports: &'a [Arc<ProblemReport>],
    /// Whether it reloaded its configuration at about that time.
    pub(super) has_reloaded: bool,
}

impl HolderChange {
    pub(super) fn time(&self) -> DateTime<Utc> {
        self.time
    }

    pub(super) fn released_at(&self) -> DateTime<Utc> {
        self.released_at
    }

    pub(super) fn previous_holder(&self) -> Option<NodeId> {
        self.before.holder_node(&self.group)
    }

    /// Describes the change. `vips` are the VIPs that the group's lease covers.
    pub(super) fn into_event(
        self,
        vips: Vec<String>,
        circumstances: &Circumstances<'_>,
    ) -> Option<NewEvent> {
        let old = self.before.holder(&self.group);
        let new = self.after.holder(&self.group);
        let from = old.map(|grant| self.before.session_owner(grant.sid));
        let to = new.map(|grant| self.after.session_owner(grant.sid));
        let latest = new.or(old)?;
        let mode = lease_mode(&self.group, &latest.definition);
        let is_anycast = mode == VipMode::Anycast;

        let (cause, reason) = match old {
            Some(old) => self.release_cause(old, mode, &vips, circumstances),
            None if is_anycast => (
                TransferCause::Available,
                format!("{} became available", to.as_deref()?),
            ),
            None => (
                TransferCause::Available,
                format!("{} was the best available director", to.as_deref()?),
            ),
        };

        let without_outage = if is_failure(cause) {
            Severity::Warning
        } else {
            Severity::Info
        };
        let (code, severity) = match (&from, &to) {
            (_, Some(_)) if is_anycast => ("vip_announced", without_outage),
            (None, _) => ("vip_acquired", Severity::Info),
            (Some(_), Some(_)) => ("vip_moved", without_outage),
            (Some(_), None) if has_other_holder(&self.after, &self.group) => {
                ("vip_withdrawn", without_outage)
            }
            (Some(_), None)
                if matches!(
                    cause,
                    TransferCause::ExternalRouter | TransferCause::Reloaded
                ) =>
            {
                ("vip_lost", Severity::Warning)
            }
            (Some(_), None) => ("vip_lost", Severity::Critical),
        };

        let transfer = Transfer::new(from, to, latest.token.0, cause, reason);
        let event = NewEvent::transfer(code, severity, &self.group, mode, transfer);
        Some(event.with_vips(vips).at(self.time))
    }

    /// The priorities of the previous holder and of `successor`, if the latter was higher at or
    /// shortly before the release.
    fn preemption_priorities(&self, old: &Grant, successor: NodeId) -> Option<(u8, u8)> {
        let successor = self.after.candidate_on(&self.group, successor)?;
        let priorities = |earlier: &Arc<Group>, later: &Arc<Group>| {
            let low = earlier.candidates.get(&old.sid)?.priority;
            let high = later.candidates.get(&successor)?.priority;
            (low < high).then_some((low, high))
        };

        let recent = self
            .outranked
            .as_ref()
            .and_then(|group| priorities(group, group));
        recent.or_else(|| {
            priorities(
                self.before.groups.get(&self.group)?,
                self.after.groups.get(&self.group)?,
            )
        })
    }

    /// The conditions are tested from the most certain to the least.
    fn release_cause(
        &self,
        old: &Grant,
        mode: VipMode,
        vips: &[String],
        circumstances: &Circumstances<'_>,
    ) -> (TransferCause, String) {
        use TransferCause::*;
        let Self {
            group,
            before,
            released,
            after,
            ..
        } = self;
        let node = self.previous_holder().unwrap_or_default();
        let name = before.session_owner(old.sid);

        let problems = circumstances
            .reports
            .iter()
            .flat_map(|report| &report.problems)
            .filter(|problem| vips.iter().any(|vip| problem.concerns(vip)));
        let problem = |code: &str| problems.clone().find(|problem| problem.code == code);

        if let Some(cause) = self.session_cause(old, node, &name, circumstances) {
            return cause;
        }

        let planned = self.planned_successor(node);
        let is_drained = released
            .members
            .get(&node)
            .is_some_and(|member| member.drained);
        if is_drained && (planned.is_some() || mode == VipMode::Anycast) {
            return (Drained, format!("an operator drained {name}"));
        }

        if let Some(fault) = problems.clone().find(|problem| problem.fault) {
            return (Fault, format!("{name} entered FAULT: {}", fault.message));
        }
        if planned.is_some_and(|successor| released.is_pinned(group, successor)) {
            return (Moved, "an operator moved it".to_owned());
        }
        if let Some(failure) = problem(Problem::CLAIM_FAILED) {
            return (Fault, format!("{name} {}", failure.message));
        }
        if let Some(path) = problem(Problem::PATH_DEGRADED) {
            return (PathDegraded, format!("{name} {}", path.message));
        }

        let external =
            problem(Problem::EXTERNAL_MASTER).or_else(|| problem(Problem::FOREIGN_MASTER));
        // A standby that has not noticed the external router yet can receive the lease for a
        // moment.
        if let Some(router) = external
            && planned.is_none()
        {
            return (
                ExternalRouter,
                format!("{name} yielded: {}", router.message),
            );
        }

        if let Some(successor) = planned {
            if let Some((low, high)) = self.preemption_priorities(old, successor) {
                // Only a degraded path lowers a priority to 0.
                if low == 0 {
                    return (
                        PathDegraded,
                        format!("{name} {}", Problem::PATH_DEGRADED_MESSAGE),
                    );
                }

                let tracker = problem(Problem::TRACKER_DOWN)
                    .map(|tracker| format!(". On {name}, {}", tracker.message))
                    .unwrap_or_default();
                let successor = after.node_name(successor);
                return (
                    Preempted,
                    format!(
                        "{successor} has priority {high}, higher than {low} on {name}{tracker}"
                    ),
                );
            }

            // The leader has no other reason to name a successor.
            if mode == VipMode::Vrrp && !circumstances.has_reloaded {
                return (
                    LanUnreachable,
                    format!("the other directors could not reach {name} on the LAN"),
                );
            }
        }

        if circumstances.has_reloaded {
            return (
                Reloaded,
                format!("a reload on {name} changed or removed it"),
            );
        }
        if released.holder_node(group) == Some(node) {
            return (
                LeaseExpired,
                format!("{name} could not renew its lease in time"),
            );
        }

        (Released, format!("{name} released it"))
    }

    /// Returns the cause if the session of the previous holder `node` has ended or is stopping.
    fn session_cause(
        &self,
        old: &Grant,
        node: NodeId,
        name: &str,
        circumstances: &Circumstances<'_>,
    ) -> Option<(TransferCause, String)> {
        use TransferCause::{LeaseExpired, Restarted, Stopped};
        let released = &self.released;
        let old_session = self.before.sessions.get(&old.sid);
        let has_ended = !released.sessions.contains_key(&old.sid);

        let was_fenced = old_session.is_some_and(|session| session.fenced.is_some());
        if has_ended && was_fenced {
            return Some((LeaseExpired, format!("{name} stopped renewing its lease")));
        }

        let has_new_session = released
            .sessions
            .iter()
            .any(|(sid, session)| session.node == node && *sid > old.sid);
        if has_ended && has_new_session {
            let incarnation = released.members.get(&node).map(|member| member.incarnation);
            if old_session.map(|session| session.incarnation) != incarnation {
                return Some((Restarted, format!("hamesh restarted on {name}")));
            }

            let detail = circumstances
                .reports
                .iter()
                .flat_map(|report| &report.problems)
                .find(|problem| problem.code == Problem::LEASE_PORT_BLOCKED)
                .map(|problem| format!(": it {}", problem.message))
                .unwrap_or_default();
            let reason = format!("{name} could not renew its lease in time{detail}");
            return Some((LeaseExpired, reason));
        }

        if has_ended || circumstances.reports.iter().any(|report| report.stopping) {
            return Some((Stopped, format!("hamesh was stopped on {name}")));
        }

        None
    }

    /// Returns the next holder if the leader has named it as the successor of `previous`.
    fn planned_successor(&self, previous: NodeId) -> Option<NodeId> {
        let successor = self.after.holder_node(&self.group)?;
        if successor == previous {
            return None;
        }

        // A successor receives its token when the leader names it, before it becomes the holder.
        let new = self.released.holder(&self.group)?;
        (new.token < self.released.token_at(new.since)).then_some(successor)
    }
}

fn is_failure(cause: TransferCause) -> bool {
    use TransferCause::*;
    match cause {
        LeaseExpired | Restarted | Fault | PathDegraded | LanUnreachable | ExternalRouter
        | Released => true,
        Available | Stopped | Preempted | Moved | Drained | Reloaded => false,
    }
}

#[cfg(test)]
mod tests;
