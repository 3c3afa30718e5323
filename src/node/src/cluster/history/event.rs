//! The entries of the history. Their JSON field names are a stable interface.

use super::event_code::{EventCode, EventKind};
use crate::cluster::timestamp;
use crate::problem::Severity;
use hamesh_config::VipMode;
use hamesh_model::text::single_line;
use hamesh_state::command::{GroupName, split_anycast_group};
use jiff::{SignedDuration, Timestamp, Unit};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use utoipa::ToSchema;

/// An event that is further in the future than this was recorded under a wrong clock.
const MAX_FUTURE_OFFSET: SignedDuration = SignedDuration::from_mins(1);

/// An outage of this length has an event of its own. A shorter one is left to that of its failover.
pub(super) const LASTING_OUTAGE: SignedDuration = SignedDuration::from_secs(4);

/// A change in the cluster. It reads as one line: time, subject and message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// The position in the history of the node that answers, from 1. It gives the order of arrival,
    /// which can differ from the order of `time` after a partition.
    pub sequence: u64,
    /// By the clock of `node`.
    #[serde(serialize_with = "timestamp::serialize")]
    pub time: Timestamp,
    /// The node that recorded the event.
    pub node: String,
    /// The category.
    pub kind: EventKind,
    /// Identifies the type of event, such as `vip_moved` or `tracker_down`.
    #[schema(value_type = String)]
    pub code: EventCode,
    /// How much attention the event needs.
    pub severity: Severity,
    /// The name of a VIP, sync group, node or service.
    pub subject: String,
    /// One line of text, such as `lb1 -> lb2: an operator drained lb1`.
    pub message: String,
    /// The VIPs that the event concerns. Empty if it concerns a whole node.
    pub vips: Vec<String>,
    /// Set if `kind` is `vip`.
    pub transfer: Option<Transfer>,
    /// Whether the event concerns only the workings of the cluster, such as an election. Such
    /// events are listed only on request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
}

/// The fencing token and the phase of a transfer, which order the transfers of one lease.
///
/// All nodes compute the same position for the same transfer.
pub(super) type TransferPosition = (u64, TransferPhase);

/// The transfers under one fencing token, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TransferPhase {
    /// The lease was granted to a new holder.
    Granted,
    /// The holder stopped or resumed serving at this time. The holder records these events, or a
    /// survivor that has no quorum.
    Held(Timestamp),
    /// The lease ended without a new holder.
    Ended,
}

impl Event {
    /// The group whose lease a transfer concerns.
    pub(super) fn lease(&self) -> &str {
        self.transfer
            .as_ref()
            .and_then(|transfer| transfer.lease.as_deref())
            .unwrap_or(&self.subject)
    }

    /// The position among the transfers of the same lease, or `None` if this is not a transfer.
    pub(super) fn transfer_position(&self) -> Option<TransferPosition> {
        let transfer = self.transfer.as_ref()?;
        let phase = match (&self.code, &transfer.to) {
            (
                EventCode::VipInterrupted
                | EventCode::AnnouncementInterrupted
                | EventCode::VipResumed,
                _,
            ) => TransferPhase::Held(self.time),
            (EventCode::VipInterruptionRetracted, _) => return None,
            (_, Some(_)) => TransferPhase::Granted,
            (_, None) => TransferPhase::Ended,
        };

        Some((transfer.token, phase))
    }

    /// Whether a node other than the holder has recorded this interruption or resumption.
    pub(super) fn is_from_observer(&self) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| {
            let holder = transfer.to.as_ref().or(transfer.from.as_ref());
            holder.is_some_and(|holder| *holder != self.node)
        })
    }

    /// Whether this reports the silence of a holder whose grant `release` had already ended. Nodes
    /// that were off during a release learn of it only when the holder returns.
    pub(super) fn is_explained_by(&self, release: &Self) -> bool {
        let token = |event: &Self| event.transfer.as_ref().map(|transfer| transfer.token);

        self.code == EventCode::VipInterrupted
            && release.code == EventCode::VipLost
            && token(self) == token(release)
            && release.time <= self.time
    }

    /// Whether `failover`, a later transfer of the same lease, accounts for the time of this one.
    ///
    /// A holder that was frozen or cut off records the end of its lease without knowing of the
    /// failover. If it has the only vote, it even records moves that no other node learns of.
    pub(super) fn is_covered_by(&self, failover: &Self) -> bool {
        let Some(own) = &self.transfer else {
            return false;
        };
        let Some(later) = &failover.transfer else {
            return false;
        };

        let age_ms = u64::try_from((failover.time - self.time).as_millis()).unwrap_or(0);
        if failover.code != EventCode::VipMoved || age_ms > later.outage_ms.unwrap_or(0) {
            return false;
        }

        if self.code == EventCode::VipInterrupted {
            return failover.time.duration_since(self.time) < LASTING_OUTAGE;
        }

        let is_abandoned_move = later.outage_ms.is_some()
            && later.from.as_ref() == Some(&self.node)
            && own.to != later.from;
        is_abandoned_move || self.code == EventCode::VipLost
    }
}

/// A change of the holder of a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Transfer {
    /// The previous holder, if there was one.
    pub from: Option<String>,
    /// The new holder, if there is one.
    pub to: Option<String>,
    /// The fencing token of `to`. Without a new holder, the last token of `from`.
    pub token: u64,
    /// The type of cause.
    pub cause: TransferCause,
    /// The cause in words, such as `no renewal from lb1 reached a quorum`.
    pub reason: String,
    /// After a failure of `from`: for how many milliseconds before this event the recording node
    /// has seen no sign of it. A frozen host still serves until its lease ends, so its outage is
    /// shorter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage_ms: Option<u64>,
    /// The milliseconds between the last sign of `from` and the start of `outage_ms`, or else this
    /// event. The recording node was off, paused or possibly cut off during them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unknown_ms: Option<u64>,
    /// For an anycast VIP, the director's own lease, such as `web@lb1`. Otherwise absent: the
    /// subject names the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub lease: Option<GroupName>,
}

impl Transfer {
    pub(super) fn new(
        from: Option<String>,
        to: Option<String>,
        token: u64,
        cause: TransferCause,
        reason: String,
    ) -> Self {
        Self {
            from,
            to,
            token,
            cause,
            reason,
            outage_ms: None,
            unknown_ms: None,
            lease: None,
        }
    }

    pub(super) fn with_gap(self, outage_ms: Option<u64>, unknown_ms: Option<u64>) -> Self {
        Self {
            outage_ms,
            unknown_ms,
            ..self
        }
    }
}

/// Why the holder of a lease changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TransferCause {
    /// There was no holder, and a director became available.
    Available,
    /// The holder crashed, was paused or lost its connection to the quorum.
    LeaseExpired,
    /// hamesh was stopped on the holder.
    Stopped,
    /// hamesh was restarted on the holder.
    Restarted,
    /// A tracker or an interface put the holder into FAULT, or the holder could not bring the VIP
    /// up.
    Fault,
    /// The holder could not reach real servers that other directors reach.
    PathDegraded,
    /// The other directors could not reach the holder on the VIP's LAN.
    LanUnreachable,
    /// A director with a higher priority took over.
    Preempted,
    /// `hamesh vip move`.
    Moved,
    /// `hamesh node drain`.
    Drained,
    /// The holder yielded to a VRRP router outside the cluster.
    ExternalRouter,
    /// A reload on the holder removed or replaced the VIP.
    Reloaded,
    /// The holder released the lease for another reason.
    Released,
}

/// An event that has not been recorded yet. Recording it fills in `sequence` and `node`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewEvent(pub(super) Event);

impl NewEvent {
    /// Describes something that happens now. The texts are cut and stripped of control characters.
    pub fn new(
        code: EventCode,
        severity: Severity,
        subject: &str,
        message: impl AsRef<str>,
    ) -> Self {
        Self(Event {
            sequence: 0,
            time: timestamp::truncate(Timestamp::now(), Unit::Millisecond),
            node: String::new(),
            kind: code.kind(),
            code,
            severity,
            subject: single_line(subject),
            message: single_line(message.as_ref()),
            vips: Vec::new(),
            transfer: None,
            internal: false,
        })
    }

    /// Describes a change of the holder of `group`.
    ///
    /// The subject is the group, or for an anycast VIP the director, as in `lb2 announces web`.
    pub(super) fn transfer(
        code: EventCode,
        severity: Severity,
        group: &str,
        mode: VipMode,
        transfer: Transfer,
    ) -> Self {
        let anycast = if mode == VipMode::Anycast {
            split_anycast_group(group)
        } else {
            None
        };
        let (vip, subject) = anycast.unwrap_or((group, group));

        let change = describe_change(&transfer, mode, vip);
        let message = match describe_gap(&transfer) {
            Some(gap) => format!("{change}; {gap}"),
            None => change,
        };

        let Self(event) = Self::new(code, severity, subject, message);
        Self(Event {
            transfer: Some(Transfer {
                lease: anycast.map(|_| group.to_owned()),
                ..transfer
            }),
            ..event
        })
    }

    /// Sets the VIPs that the event concerns.
    pub fn with_vips(self, vips: impl IntoIterator<Item = String>) -> Self {
        Self(Event {
            vips: vips.into_iter().collect(),
            ..self.0
        })
    }

    /// Marks the event as [`Event::internal`].
    pub fn internal(self) -> Self {
        Self(Event {
            internal: true,
            ..self.0
        })
    }

    /// Sets the time at which the event happened, if that was before it was detected.
    pub fn at(self, time: Timestamp) -> Self {
        Self(Event {
            time: timestamp::truncate(time, Unit::Millisecond),
            ..self.0
        })
    }
}

/// States [`Transfer::outage_ms`] and [`Transfer::unknown_ms`].
fn describe_gap(transfer: &Transfer) -> Option<String> {
    let outage = transfer.outage_ms.map(format_ms);
    let unknown = transfer.unknown_ms.map(format_ms);

    match (outage, unknown) {
        (Some(outage), Some(unknown)) => Some(format!(
            "down for at least {outage}, and unknown for {unknown} before that"
        )),
        (None, Some(unknown)) => Some(format!("its service is unknown for the last {unknown}")),
        // Without a next holder, the outage has not ended.
        (Some(outage), None) if transfer.to.is_some() => Some(format!("down for up to {outage}")),
        (_, None) => None,
    }
}

/// Formats a duration as `1.9 s`, or from a minute on as `2h 5m 10s`.
fn format_ms(milliseconds: u64) -> String {
    let duration = Duration::from_millis(milliseconds);
    if duration < Duration::from_mins(1) {
        return format!("{:.1} s", duration.as_secs_f64());
    }

    humantime::format_duration(Duration::from_secs(duration.as_secs())).to_string()
}

/// Describes `transfer` in the terms of the VIP's mode: holders, routes or announcements.
fn describe_change(transfer: &Transfer, mode: VipMode, vip: &str) -> String {
    let Transfer {
        from, to, reason, ..
    } = transfer;

    match (mode, from.as_deref(), to.as_deref()) {
        (VipMode::Vrrp, Some(from), Some(to)) if from == to => {
            format!("{to} holds it again: {reason}")
        }
        (VipMode::Vrrp, from, to) => format!(
            "{} -> {}: {reason}",
            from.unwrap_or("none"),
            to.unwrap_or("none")
        ),
        (VipMode::Routed, Some(from), Some(to)) if from == to => {
            format!("{to} announces the route again: {reason}")
        }
        (VipMode::Routed, Some(from), Some(to)) => {
            format!("route moved from {from} to {to}: {reason}")
        }
        (VipMode::Routed, None, Some(to)) => format!("route announced by {to}: {reason}"),
        (VipMode::Routed, from, None) => {
            format!("route withdrawn by {}: {reason}", from.unwrap_or("none"))
        }
        (VipMode::Anycast, Some(_), Some(_)) => format!("announces {vip} again: {reason}"),
        (VipMode::Anycast, None, Some(_)) => format!("announces {vip}"),
        (VipMode::Anycast, _, None) => format!("withdrew {vip}: {reason}"),
    }
}

/// Selects events. The default selects all that concern an operator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    /// Only events at or after this time.
    pub since: Option<Timestamp>,
    /// Only events with a greater [`Event::sequence`].
    pub after: Option<u64>,
    /// Only events that concern this VIP or sync group.
    pub vip: Option<String>,
    /// Only events of this kind.
    pub kind: Option<EventKind>,
    /// Only this many of the matching events, those that arrived last.
    pub limit: Option<usize>,
    /// Also the internal events, and the interruptions that a failover's event describes too.
    pub verbose: bool,
}

impl EventFilter {
    /// Applies all conditions except `after`, `limit` and `verbose`.
    pub(super) fn matches(&self, event: &Event) -> bool {
        let concerns = |vip: &String| {
            event.vips.contains(vip) || (event.transfer.is_some() && event.lease() == vip)
        };

        self.since.is_none_or(|since| event.time >= since)
            && self.kind.is_none_or(|kind| event.kind == kind)
            && self.vip.as_ref().is_none_or(concerns)
    }
}

/// Sorts `events`, which are in the order of their arrival, from the oldest to the newest.
///
/// An event that lies far ahead of `now` stays behind the one that arrived before it. By its own
/// time, it would hide the latest events for as long as the clock was wrong.
pub fn sort_by_time(events: &mut Vec<Arc<Event>>, now: Timestamp) {
    let mut time = Timestamp::MIN;
    let mut timed = Vec::new();
    for event in events.drain(..) {
        if event.time <= now + MAX_FUTURE_OFFSET {
            time = event.time;
        }
        timed.push((time, event));
    }

    timed.sort_by_key(|(time, _)| *time);
    events.extend(timed.into_iter().map(|(_, event)| event));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_from_the_future_keeps_its_place_of_arrival() {
        let now = Timestamp::now();
        let event = |minutes: i64| {
            let event = NewEvent::new(EventCode::NodeJoined, Severity::Info, "lb1", "");
            Arc::new(event.at(now + SignedDuration::from_mins(minutes)).0)
        };
        let mut events = [-5, -9, 600, -2].map(event).to_vec();

        sort_by_time(&mut events, now);
        assert_eq!(events, [-9, 600, -5, -2].map(event));
    }
}
