//! Finds changes of lease holders in the replicated state and describes them, without I/O.
//!
//! The state records the cause of each release. Only the previous holder knows the details, such as
//! which tracker failed. A change therefore stays pending for a short time, in which the holder's
//! report can arrive. A release and the grant that follows also become one event.

use super::event::{Event, NewEvent, Transfer, TransferCause};
use super::event_code::EventCode;
use super::handle::ProblemReport;
use super::outages::{LastService, gap_ms};
use crate::cluster::leases::{has_other_holder, lease_mode};
use crate::problem::{Problem, ProblemCode, Severity};
use hamesh_config::VipMode;
use hamesh_state::cause::{Fault, FenceCause, ReleaseCause};
use hamesh_state::command::{FencingToken, GroupName, NodeId};
use hamesh_state::state::{Grant, State};
use jiff::{SignedDuration, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long a release by a takeover waits for its grant. A director that has just booted first
/// listens for a MASTER.
const TAKEOVER_GRANT_TIMEOUT: SignedDuration = SignedDuration::from_secs(5);
/// The leader removes a dead heir at most this long after the end of its lease.
const HEIR_REMOVAL_TIME: SignedDuration = SignedDuration::from_secs(5);
/// A lease that returns later than this was not lost to a mere gap.
const REGAIN_TIMEOUT: SignedDuration = SignedDuration::from_secs(10);

/// One change of the holder of a group.
pub(super) struct HolderChange {
    pub(super) group: GroupName,
    time: Timestamp,
    released_at: Timestamp,
    /// The grant that has ended, if there was a holder.
    previous: Option<EndedGrant>,
    /// Whether the grant has ended with its log, because this node has taken over from its peer.
    is_takeover: bool,
    /// The node whose lease has just expired. If it regains the group, the event advises a longer one.
    lost_by: Option<String>,
    /// When the next holder last started or stopped.
    restarted_at: Option<Timestamp>,
    /// The failure that has left the group without a holder, if an earlier event describes it.
    failure: Option<LastService>,
    /// The outages that the history has recorded, and that no holder has ended.
    interruptions: Vec<LastService>,
    /// The cause of the first of them, with its text.
    first_cause: Option<(TransferCause, String)>,
    /// The last state with the previous holder.
    before: Arc<State>,
    /// The first state with the next holder. Until there is one, the first without the previous.
    after: Arc<State>,
}

struct EndedGrant {
    holder: String,
    token: u64,
    /// Unknown if this node's log lacks the grant, or has ended two later ones as well.
    cause: Option<ReleaseCause>,
    /// Set if this node knows the grant only from the history.
    evidence: Option<LastService>,
}

/// Whether two successive states of a running node belong to different logs.
pub(super) fn is_takeover(before: &State, after: &State) -> bool {
    let Some(before) = &before.cluster else {
        return false;
    };
    let Some(after) = &after.cluster else {
        return false;
    };
    before.log_origin != after.log_origin
}

/// Adds the changes between two successive states to `pending`.
pub(super) fn find_changes(
    pending: &mut Vec<HolderChange>,
    before: &Arc<State>,
    after: &Arc<State>,
    time: Timestamp,
) {
    let mut changed: BTreeSet<_> = after.changed_holders(before).collect();

    for change in pending.iter_mut() {
        if change.is_continued(before, after, time) && changed.contains(&change.group) {
            changed.remove(&change.group);
            change.is_takeover |= is_takeover(&change.after, after);
            change.after = after.clone();
            change.time = time;
        }
    }

    for group in changed {
        let previous = before.holder(group).map(|grant| EndedGrant {
            holder: before.session_owner(grant.sid),
            token: grant.token.0,
            cause: after.release_cause(group, grant.token),
            evidence: None,
        });
        pending.push(HolderChange {
            group: group.clone(),
            time,
            released_at: time,
            previous,
            is_takeover: is_takeover(before, after),
            lost_by: None,
            restarted_at: None,
            failure: None,
            interruptions: Vec::new(),
            first_cause: None,
            before: before.clone(),
            after: after.clone(),
        });
    }
}

impl HolderChange {
    /// Whether a change of the holder from `before` to `after` belongs to this one.
    ///
    /// A release is continued by the next grant, or by the removal of an heir that the log promoted
    /// but that never served.
    fn is_continued(&self, before: &State, after: &State, time: Timestamp) -> bool {
        match (self.after.holder(&self.group), before.holder(&self.group)) {
            (None, None) => true,
            (Some(next), Some(current)) => {
                next.token == current.token && self.was_never_served(next, after, time)
            }
            (Some(_), None) | (None, Some(_)) => false,
        }
    }

    /// Whether the grant `next`, which has ended in the state `ended` at `time`, belonged to an heir
    /// that lost its lease or withdrew together with the holder. The log promotes such an heir too.
    fn was_never_served(&self, next: &Grant, ended: &State, time: Timestamp) -> bool {
        if next.is_inherited() {
            let Some(session) = self.after.sessions.get(&next.sid) else {
                return true;
            };

            // An heir that falls silent after its promotion keeps its lease for a further TTL.
            let held_for = Duration::try_from(time - self.time).unwrap_or_default();
            let cause = ended.release_cause(&self.group, next.token);
            let failed_later = matches!(cause, Some(ReleaseCause::Fenced(_)))
                && !session.is_fenced()
                && held_for >= session.ttl;
            return !ended.sessions.contains_key(&next.sid) && !failed_later;
        }

        let group = self.after.groups.get(&self.group);
        group.is_some_and(|group| !group.candidates.contains_key(&next.sid))
    }

    pub(super) fn released_at(&self) -> Timestamp {
        self.released_at
    }

    pub(super) fn previous_holder(&self) -> Option<NodeId> {
        self.before.member_named(&self.previous.as_ref()?.holder)
    }

    /// Continues from `known`, the last transfer in the history, if this node has missed it.
    ///
    /// A node that was frozen or cut off would otherwise blame the holder that it saw last.
    pub(super) fn continue_from(&mut self, known: &Event) {
        let Some(transfer) = known.transfer.clone() else {
            return;
        };
        let has_gap = transfer.outage_ms.or(transfer.unknown_ms).is_some();
        let is_recent_loss =
            known.code == EventCode::VipLost && self.time - known.time < REGAIN_TIMEOUT;
        if known.code == EventCode::VipInterrupted || (is_recent_loss && has_gap) {
            self.failure = LastService::from_event(known);
        }

        let Transfer { to, token, .. } = transfer;
        if is_recent_loss && transfer.cause == TransferCause::LeaseExpired {
            self.lost_by = transfer.from;
        }

        let Some(new) = self.after.holder(&self.group) else {
            return;
        };
        let is_seen = self.previous.as_ref().is_some_and(|it| token <= it.token);
        if is_seen || token >= new.token.0 {
            return;
        }

        let epoch = self.after.cluster.as_ref().map(|cluster| cluster.epoch);
        let is_from_other_log = epoch.is_some_and(|epoch| token < epoch.first_token);
        self.is_takeover |= is_from_other_log && self.after.is_pair();

        self.previous = to.map(|holder| EndedGrant {
            holder,
            token,
            cause: self.after.release_cause(&self.group, FencingToken(token)),
            evidence: Some(LastService::new(
                token,
                known.time.min(self.time),
                self.time,
            )),
        });
    }

    /// Adds the recorded outages that this change ends, newest first. They may be older than this
    /// process.
    pub(super) fn add_interruptions(&mut self, events: &[Arc<Event>]) {
        let services = events.iter().filter_map(|it| LastService::from_event(it));
        self.interruptions = services.collect();

        let first = events.last().and_then(|event| event.transfer.as_ref());
        self.first_cause = first.map(|it| (it.cause, it.reason.clone()));
    }

    /// Adds the time at which the next holder last started or stopped, which `time_of` returns.
    pub(super) fn add_restart(&mut self, time_of: impl FnOnce(NodeId) -> Option<Timestamp>) {
        self.restarted_at = self.after.holder_node(&self.group).and_then(time_of);
    }

    /// Counts a failed tracker as a stop if the holder `is_stopping`. A poweroff stops the tracked
    /// service together with hamesh.
    pub(super) fn attribute_to_stop(&mut self, is_stopping: impl FnOnce() -> bool) {
        if let Some(previous) = &mut self.previous
            && previous.cause == Some(ReleaseCause::Fault(Fault::Tracker))
            && is_stopping()
        {
            previous.cause = Some(ReleaseCause::Stopped);
        }
    }

    /// Whether the grant that completes a takeover is still to be expected at `time`.
    pub(super) fn awaits_grant(&self, time: Timestamp) -> bool {
        let waited = time - self.released_at;
        self.is_takeover
            && self.after.holder(&self.group).is_none()
            && (SignedDuration::ZERO..TAKEOVER_GRANT_TIMEOUT).contains(&waited)
    }

    /// Whether the next holder is an heir that has shown no sign by `time`, and still has its grant
    /// in the `current` state. If it has died with the holder, its removal continues this change.
    pub(super) fn awaits_heir(
        &self,
        time: Timestamp,
        current: &State,
        observed_grants: &[LastService],
    ) -> bool {
        let Some(heir) = self.after.holder(&self.group) else {
            return false;
        };
        let Some(session) = current.sessions.get(&heir.sid) else {
            return false;
        };

        let holder = current.holder(&self.group);
        let is_holder = holder.is_some_and(|holder| holder.token == heir.token);
        let has_sign = observed_grants
            .iter()
            .any(|last| last.token == heir.token.0 && last.has_sign);
        let is_recent = (self.time..self.time + session.ttl + HEIR_REMOVAL_TIME).contains(&time);
        heir.is_inherited() && is_holder && !has_sign && is_recent
    }

    /// Describes the change. `vips` are the VIPs that the group's lease covers. `reports` are those
    /// of the previous holder from about the time of the release, newest first. `local` is
    /// this node, and `observed_grants` its evidence about the last grants.
    pub(super) fn into_event(
        self,
        local: NodeId,
        vips: Vec<String>,
        reports: &[Arc<ProblemReport>],
        observed_grants: &[LastService],
    ) -> Option<NewEvent> {
        let old = self.before.holder(&self.group);
        let new = self.after.holder(&self.group);
        let latest = new.or(old)?;
        let mode = lease_mode(&self.group, &latest.definition);

        let own_evidence = self.previous.as_ref().and_then(|previous| {
            let mut grants = observed_grants.iter().copied();
            grants.find(|last| last.token == previous.token)
        });

        let last_service = self.find_last_service(own_evidence, mode);

        let to = new.map(|grant| self.after.session_owner(grant.sid));
        let (mut cause, mut reason) = match &self.previous {
            Some(previous) => {
                let release = Release {
                    holder: &previous.holder,
                    next: to.as_deref(),
                    vips: &vips,
                    reports,
                };
                if self.is_takeover {
                    let peer = self.after.peer_of(local).unwrap_or(local);
                    let evidence = own_evidence.and(last_service);
                    release.describe_takeover(&self.after.node_name(peer), evidence)
                } else {
                    release.describe(self.correct_cause(previous.cause, own_evidence))
                }
            }
            None => describe_first_grant(to.as_deref()?, mode),
        };

        let from = self.previous.as_ref().map(|it| it.holder.clone());
        let has_expired = cause == TransferCause::LeaseExpired && !self.is_takeover;
        let lost_by = if has_expired { &from } else { &self.lost_by };
        if self.ends_long_outage(last_service) {
            // The log shows only how the lease has ended at last, such as by a restart.
            if let Some(first) = self.first_cause.clone().filter(|_| !self.is_takeover) {
                (cause, reason) = first;
            }
        } else if to.is_some() && to == *lost_by && !self.follows_restart(last_service) {
            reason += " (if such gaps recur, use a longer lease)";
        }

        let (code, severity) = self.classify(cause, mode);
        let mut transfer = Transfer::new(from, to, latest.token.0, cause, reason);

        let time = self.served_again_at(last_service);
        if let Some(last) = last_service.filter(|_| self.has_holder_failed()) {
            transfer = transfer.with_gap(gap_ms(last.silent_since, time), last.unknown_ms());
        }

        let event = NewEvent::transfer(code, severity, &self.group, mode, transfer);
        Some(event.with_vips(vips).at(time))
    }

    /// Counts a holder as failed, and not as lagging, if it has been silent for a whole lease. A new
    /// leader can fence a dead holder for either reason.
    fn correct_cause(
        &self,
        cause: Option<ReleaseCause>,
        evidence: Option<LastService>,
    ) -> Option<ReleaseCause> {
        let grant = self.before.holder(&self.group);
        let session = grant.and_then(|grant| self.before.sessions.get(&grant.sid));
        let is_silent = evidence
            .zip(session)
            .is_some_and(|(last, session)| last.seen_at + session.ttl <= self.released_at);

        if is_silent && cause == Some(ReleaseCause::Fenced(FenceCause::Lagging)) {
            return Some(ReleaseCause::Fenced(FenceCause::Idle));
        }
        cause
    }

    /// Whether the VIPs have been down for longer than any gap that a lease could bridge.
    fn ends_long_outage(&self, last_service: Option<LastService>) -> bool {
        self.has_holder_failed()
            && last_service.is_some_and(|last| self.time - last.silent_since >= REGAIN_TIMEOUT)
    }

    /// Whether the next holder has restarted during the gap, which a longer lease would not prevent.
    fn follows_restart(&self, last_service: Option<LastService>) -> bool {
        let recently = self.released_at - REGAIN_TIMEOUT;
        let gap_start = last_service.map_or(recently, |last| last.seen_at);
        self.restarted_at.is_some_and(|at| at >= gap_start)
    }

    /// Combines this node's evidence about the end of the previous service with the history.
    fn find_last_service(
        &self,
        own_evidence: Option<LastService>,
        mode: VipMode,
    ) -> Option<LastService> {
        // The interruption of one director's announcement says nothing about the others.
        if mode == VipMode::Anycast {
            return self.previous.as_ref()?.evidence;
        }

        let mut last = match &self.previous {
            Some(previous) => {
                let recorded = self.failure.filter(|last| last.token == previous.token);
                own_evidence.or(previous.evidence).or(recorded)?
            }
            None => self.failure?,
        };
        for interruption in &self.interruptions {
            last.extend_to(interruption);
        }
        Some(last)
    }

    /// The time of the change. An heir may have served long before the disks stored its promotion.
    fn served_again_at(&self, last_service: Option<LastService>) -> Timestamp {
        let new = self.after.holder(&self.group);
        let transfer = self.before.transfer(&self.group);
        let was_heir = new.is_some_and(|new| transfer.unwrap_or(new).is_inherited());

        let replaced_at = last_service
            .filter(|_| was_heir)
            .and_then(|last| last.replaced_at);
        replaced_at.map_or(self.time, |time| time.min(self.time))
    }

    /// Whether the previous holder's service has ended at some time before its grant.
    fn has_holder_failed(&self) -> bool {
        let Some(previous) = &self.previous else {
            return self.failure.is_some();
        };

        self.is_takeover
            || !self.interruptions.is_empty()
            || matches!(
                previous.cause,
                Some(ReleaseCause::Fenced(_) | ReleaseCause::Restarted)
            )
    }

    /// Returns the code and the severity of the event.
    fn classify(&self, cause: TransferCause, mode: VipMode) -> (EventCode, Severity) {
        let without_outage = if is_failure(cause) {
            Severity::Warning
        } else {
            Severity::Info
        };

        if self.after.holder(&self.group).is_some() {
            return if mode == VipMode::Anycast {
                (EventCode::VipAnnounced, without_outage)
            } else if self.previous.is_some() {
                (EventCode::VipMoved, without_outage)
            } else {
                (EventCode::VipAcquired, Severity::Info)
            };
        }

        if has_other_holder(&self.after, &self.group) {
            (EventCode::VipWithdrawn, without_outage)
        } else if matches!(
            cause,
            TransferCause::ExternalRouter | TransferCause::Reloaded
        ) {
            (EventCode::VipLost, Severity::Warning)
        } else {
            (EventCode::VipLost, Severity::Critical)
        }
    }
}

fn describe_first_grant(holder: &str, mode: VipMode) -> (TransferCause, String) {
    let reason = if mode == VipMode::Anycast {
        format!("{holder} became available")
    } else {
        format!("{holder} was the best available director")
    };

    (TransferCause::Available, reason)
}

/// The circumstances of a release, from which the text of its event is made.
struct Release<'a> {
    /// The name of the previous holder.
    holder: &'a str,
    /// The name of the next holder.
    next: Option<&'a str>,
    vips: &'a [String],
    reports: &'a [Arc<ProblemReport>],
}

impl Release<'_> {
    /// Returns the public category of `cause`, and a sentence for it. The reports only add details.
    fn describe(&self, cause: Option<ReleaseCause>) -> (TransferCause, String) {
        let holder = self.holder;
        let Some(cause) = cause else {
            return (
                TransferCause::Released,
                format!("the lease of {holder} ended"),
            );
        };

        match cause {
            ReleaseCause::Pinned => (TransferCause::Moved, "an operator moved it".to_owned()),
            ReleaseCause::Drained => (
                TransferCause::Drained,
                format!("an operator drained {holder}"),
            ),
            ReleaseCause::Preempted {
                holder: low,
                successor: high,
            } => (
                TransferCause::Preempted,
                self.describe_preemption(low, high),
            ),
            ReleaseCause::PriorityZero => self.describe_yield(),
            ReleaseCause::LanUnreachable => (
                TransferCause::LanUnreachable,
                format!("the other directors could not reach {holder} on the LAN"),
            ),
            ReleaseCause::Fault(Fault::OutOfService) => (
                TransferCause::Stopped,
                format!("keepalived.service has stopped on {holder}"),
            ),
            ReleaseCause::Fault(fault) => (TransferCause::Fault, self.describe_fault(fault)),
            ReleaseCause::ClaimFailed => match self.find_problem(ProblemCode::KernelError) {
                Some(failure) => (
                    TransferCause::Fault,
                    format!("{holder} {}", failure.message),
                ),
                None => (
                    TransferCause::Fault,
                    format!("{holder} could not bring the VIP up"),
                ),
            },
            ReleaseCause::ExternalMaster { source, priority } => (
                TransferCause::ExternalRouter,
                format!(
                    "{holder} yielded: the external MASTER {source} advertises priority {priority}"
                ),
            ),
            ReleaseCause::Reconfigured => (
                TransferCause::Reloaded,
                format!("a reload on {holder} replaced or removed its addresses or its router"),
            ),
            ReleaseCause::NotRequested => (
                TransferCause::Released,
                format!("{holder} no longer requested the lease"),
            ),
            ReleaseCause::TokenExchanged => (
                TransferCause::Released,
                format!("{holder} needed a newer fencing token"),
            ),
            ReleaseCause::Stopped => (
                TransferCause::Stopped,
                format!("hamesh was stopped on {holder}"),
            ),
            ReleaseCause::Restarted => (
                TransferCause::Restarted,
                format!("hamesh restarted on {holder}"),
            ),
            ReleaseCause::RenewalFailed => {
                (TransferCause::LeaseExpired, self.describe_failed_renewal())
            }
            ReleaseCause::Fenced(FenceCause::Idle) => (
                TransferCause::LeaseExpired,
                format!("no renewal from {holder} reached a quorum"),
            ),
            ReleaseCause::Fenced(FenceCause::Lagging) => (
                TransferCause::LeaseExpired,
                format!("{holder} did not act on a grant or handover in time"),
            ),
        }
    }

    /// Describes a release by a takeover from `peer`, which need not have been the holder.
    fn describe_takeover(
        &self,
        peer: &str,
        evidence: Option<LastService>,
    ) -> (TransferCause, String) {
        // While this node was off, the peer may have stopped in order.
        let has_missed_the_end = evidence.is_some_and(|last| last.unknown_ms().is_some());

        let reason = if self.holder != peer {
            format!("{} continues without {peer}", self.holder)
        } else if has_missed_the_end {
            format!("{peer} was absent")
        } else {
            format!("{peer} stopped responding")
        };
        (TransferCause::LeaseExpired, reason)
    }

    /// Why the holder has lowered its priority to 0.
    fn describe_yield(&self) -> (TransferCause, String) {
        let holder = self.holder;
        if let Some(path) = self.find_problem(ProblemCode::PathDegraded) {
            let text = format!("{holder} {}", path.message);
            return (TransferCause::PathDegraded, text);
        }
        if let Some(resource) = self.find_problem(ProblemCode::ResourceFailed) {
            let text = format!("on {holder}, {}", resource.message);
            return (TransferCause::Fault, text);
        }
        if let Some(behind) = self
            .problems()
            .find(|it| it.code == ProblemCode::ConfigBehind)
        {
            let text = format!("{holder} {}", behind.message);
            return (TransferCause::Released, text);
        }

        let text = format!("{holder} lowered its priority to 0 to hand it over");
        (TransferCause::Released, text)
    }

    fn describe_preemption(&self, low: u8, high: u8) -> String {
        let holder = self.holder;
        let next = self.next.unwrap_or("another director");
        let comparison = format!("{next} has priority {high}, higher than {low} on {holder}");

        match self.find_problem(ProblemCode::TrackerDown) {
            Some(tracker) => format!("{comparison}. On {holder}, {}", tracker.message),
            None => comparison,
        }
    }

    fn describe_fault(&self, fault: Fault) -> String {
        let reported = self.problems_of_vips().find(|problem| problem.fault);
        let detail = match (reported, fault) {
            (Some(problem), _) => &problem.message,
            (None, Fault::LinkDown) => "an interface went down or lost its address",
            (None, Fault::OffLan) => "its interface is not on the LAN of the other directors",
            (None, Fault::Tracker) => "a tracker failed",
            (None, Fault::ServicesPending) => "its health checks have no result yet",
            (None, Fault::OutOfService) => "it was taken out of service",
        };

        format!("{} entered FAULT: {detail}", self.holder)
    }

    fn describe_failed_renewal(&self) -> String {
        let failure = format!("{} could not renew its lease in time", self.holder);
        let blocked_port = self
            .problems()
            .find(|problem| problem.code == ProblemCode::LeasePortBlocked);

        match blocked_port {
            Some(problem) => format!("{failure}: it {}", problem.message),
            None => failure,
        }
    }

    /// The newest problem with this `code` that concerns one of the VIPs.
    fn find_problem(&self, code: ProblemCode) -> Option<&Problem> {
        self.problems_of_vips().find(|problem| problem.code == code)
    }

    fn problems_of_vips(&self) -> impl Iterator<Item = &Problem> {
        self.problems()
            .filter(|problem| self.vips.iter().any(|vip| problem.concerns(vip)))
    }

    fn problems(&self) -> impl Iterator<Item = &Problem> {
        self.reports.iter().flat_map(|report| &report.problems)
    }
}

pub(super) fn is_failure(cause: TransferCause) -> bool {
    use TransferCause::*;
    match cause {
        LeaseExpired | Restarted | Fault | PathDegraded | LanUnreachable | ExternalRouter
        | Released => true,
        Available | Stopped | Preempted | Moved | Drained | Reloaded => false,
    }
}

#[cfg(test)]
mod tests;
