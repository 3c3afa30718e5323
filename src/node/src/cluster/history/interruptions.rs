//! Finds the times at which this node holds a lease but does not serve, without I/O.
//!
//! Without a quorum, the end of a lease cannot be committed, so the replicated state shows no
//! change of holder. The holder therefore records each lapse of its gate, with the times that the
//! director has noted. Samples of its leases show the other reasons why it does not serve one.

use super::event::{NewEvent, Transfer, TransferCause};
use super::event_code::EventCode;
use super::outages::gap_ms;
use crate::problem::Severity;
use hamesh_config::VipMode;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_state::command::GroupName;
use jiff::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;

/// The time for which a valid lease must be released to count as interrupted.
///
/// A planned move closes the gate shortly before the state changes, and must not be reported.
const HANDOVER_TIME: Duration = Duration::from_secs(1);

/// The leases that the replicated state assigns to this node, at one instant.
pub struct LeaseSample {
    /// The leases, by group.
    pub groups: BTreeMap<GroupName, HeldGroup>,
    /// Whether they have time remaining.
    pub is_valid: bool,
    /// The last time that they have ended while this node served.
    pub lapse: Option<Lapse>,
    /// The lease duration.
    pub ttl: Duration,
}

/// A time in which the gate has blocked the VIPs, because the lease had ended.
pub struct Lapse {
    /// When the gate closed.
    pub start: LeaseInstant,
    /// When it was armed again.
    pub end: Option<LeaseInstant>,
    /// The leases that were served until `start`, except those that another node has now.
    pub groups: BTreeMap<GroupName, HeldGroup>,
}

/// One lease of this node.
pub struct HeldGroup {
    /// Its fencing token.
    pub token: u64,
    /// Whether this node serves the VIPs. With `quorum_loss = "serve"`, that needs no valid lease.
    pub is_served: bool,
    /// How its VIPs are announced.
    pub mode: VipMode,
    /// Whether another director also announced the VIP in the last state that this node received.
    pub has_other_holder: bool,
    /// The VIPs that it covers.
    pub vips: Vec<String>,
}

/// Turns successive samples into events.
pub struct InterruptionTracker {
    /// The name of this node.
    node: String,
    /// Whether the previous process ended without a stop.
    follows_crash: bool,
    /// The last evidence that the previous process was running.
    previous_run: Option<Timestamp>,
    /// The leases in the previous sample. `None` before the first sample.
    leases: Option<BTreeMap<LeaseId, ServingState>>,
    /// The start of the last lapse that has been recorded.
    recorded_lapse: Option<LeaseInstant>,
    /// The last end of a lapse that a sample has shown.
    seen_end: Option<LeaseInstant>,
}

/// Identifies one grant of a group's lease.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LeaseId {
    group: GroupName,
    token: u64,
}

/// Whether this node serves the VIPs of a lease.
#[derive(Clone, Copy)]
enum ServingState {
    /// The lease was granted, and its VIPs have not been served yet.
    New,
    Served,
    /// The VIPs are not served, but no interruption has been reported yet.
    Uncertain {
        /// The time at which the gate may have closed.
        since: Timestamp,
        /// The time from which this counts as an interruption.
        confirmed_at: LeaseInstant,
        /// Whether the lease was granted to a previous process.
        is_inherited: bool,
    },
    /// An interruption has been reported.
    Interrupted,
}

impl InterruptionTracker {
    /// Creates a tracker for the node called `node`.
    ///
    /// `follows_crash` is true if the previous process ended without a stop. `previous_run` is
    /// the last evidence that it was running.
    pub fn new(node: &str, follows_crash: bool, previous_run: Option<Timestamp>) -> Self {
        Self {
            node: node.to_owned(),
            follows_crash,
            previous_run,
            leases: None,
            recorded_lapse: None,
            seen_end: None,
        }
    }

    /// Compares `sample` with the previous one, and returns the resulting events.
    ///
    /// `now` and `time` are the instant of the sample, on the lease clock and on the wall clock.
    pub fn update(
        &mut self,
        now: LeaseInstant,
        time: Timestamp,
        sample: LeaseSample,
    ) -> Vec<NewEvent> {
        let mut events = Vec::new();
        let mut resumed_at = time;
        if let Some(lapse) = sample.lapse {
            if let Some(end) = lapse.end
                && self.seen_end != Some(end)
            {
                self.seen_end = Some(end);
                resumed_at = time - now.since(end);
            }
            events = self.record_lapse(now, time, lapse);
        }

        let previous = self.leases.take();
        let mut leases = BTreeMap::new();

        for (group, held) in sample.groups {
            let key = LeaseId {
                group,
                token: held.token,
            };
            let state = match &previous {
                Some(previous) => previous.get(&key).copied().unwrap_or(ServingState::New),
                // The gate of the previous process can stay open for one more lease duration.
                None => ServingState::Uncertain {
                    since: time,
                    confirmed_at: now + sample.ttl,
                    is_inherited: true,
                },
            };

            let lease = OwnLease {
                node: &self.node,
                group: &key.group,
                held: &held,
                is_valid: sample.is_valid,
            };

            let next = if held.is_served {
                if let Some(event) = self.describe_return(&lease, state, time) {
                    events.push(event.at(resumed_at));
                }
                ServingState::Served
            } else {
                match state {
                    ServingState::Served => ServingState::Uncertain {
                        since: time,
                        confirmed_at: now + HANDOVER_TIME,
                        is_inherited: false,
                    },
                    ServingState::Uncertain {
                        since,
                        confirmed_at,
                        is_inherited,
                    } if now.reached(confirmed_at) => {
                        let unknown_ms = self.unknown_ms(since).filter(|_| is_inherited);
                        let event = lease.describe_interruption(is_inherited, unknown_ms);
                        events.push(event.at(since));
                        ServingState::Interrupted
                    }
                    ServingState::New
                    | ServingState::Uncertain { .. }
                    | ServingState::Interrupted => state,
                }
            };
            leases.insert(key, next);
        }

        self.leases = Some(leases);
        events
    }

    /// Returns the interruptions of `lapse`, unless they are recorded or too short so far.
    fn record_lapse(&mut self, now: LeaseInstant, time: Timestamp, lapse: Lapse) -> Vec<NewEvent> {
        let start = time - now.since(lapse.start);
        let end = time - now.since(lapse.end.unwrap_or(now));
        if self.recorded_lapse == Some(lapse.start) || gap_ms(start, end).is_none() {
            return Vec::new();
        }
        self.recorded_lapse = Some(lapse.start);

        let mut events = Vec::new();
        for (group, held) in lapse.groups {
            let lease = OwnLease {
                node: &self.node,
                group: &group,
                held: &held,
                is_valid: false,
            };
            events.push(lease.describe_interruption(false, None).at(start));

            let token = held.token;
            let leases = self.leases.get_or_insert_default();
            leases.insert(LeaseId { group, token }, ServingState::Interrupted);
        }
        events
    }

    /// Returns the event for a served `lease`, if its `previous` state may have been an outage.
    fn describe_return(
        &self,
        lease: &OwnLease<'_>,
        previous: ServingState,
        time: Timestamp,
    ) -> Option<NewEvent> {
        match previous {
            ServingState::Interrupted => Some(lease.describe_resumption()),
            ServingState::Uncertain { is_inherited, .. } if is_inherited && self.follows_crash => {
                Some(lease.describe_crash_recovery(self.unknown_ms(time)))
            }
            ServingState::New | ServingState::Served | ServingState::Uncertain { .. } => None,
        }
    }

    /// The time from the previous process's last evidence `until` this one's first.
    fn unknown_ms(&self, until: Timestamp) -> Option<u64> {
        gap_ms(self.previous_run?, until)
    }
}

/// Creates the events about one lease of this node.
struct OwnLease<'a> {
    node: &'a str,
    group: &'a str,
    held: &'a HeldGroup,
    /// Whether the lease has time remaining.
    is_valid: bool,
}

impl OwnLease<'_> {
    fn describe_resumption(&self) -> NewEvent {
        let node = self.node;
        let reason = if self.is_valid {
            format!("{node} renewed its lease and serves again")
        } else {
            format!("{node} serves again, without a lease")
        };

        let transfer = Transfer::new(
            None,
            Some(node.to_owned()),
            self.held.token,
            TransferCause::Available,
            reason,
        );
        self.describe(EventCode::VipResumed, Severity::Info, transfer)
    }

    fn describe_crash_recovery(&self, unknown_ms: Option<u64>) -> NewEvent {
        let node = self.node;
        let reason = if self.is_valid {
            format!(
                "{node} resumed its lease after a crash, which was an outage if it outlasted the \
                 lease"
            )
        } else {
            format!("{node} serves again after a crash, without a lease")
        };

        let transfer = Transfer::new(
            Some(node.to_owned()),
            Some(node.to_owned()),
            self.held.token,
            TransferCause::Restarted,
            reason,
        );
        self.describe(
            EventCode::VipResumed,
            Severity::Warning,
            transfer.with_gap(None, unknown_ms),
        )
    }

    fn describe_interruption(&self, is_inherited: bool, unknown_ms: Option<u64>) -> NewEvent {
        let node = self.node;
        let (cause, reason) = match (is_inherited, self.is_valid) {
            (true, true) => (
                TransferCause::Restarted,
                "restarted and did not resume serving",
            ),
            (true, false) => (
                TransferCause::LeaseExpired,
                "restarted and could not renew its lease",
            ),
            (false, true) => (
                TransferCause::Released,
                "stopped serving, and did not hand over its lease",
            ),
            (false, false) => (
                TransferCause::LeaseExpired,
                "stopped serving, and could neither renew nor hand over its lease",
            ),
        };
        let (code, severity) = if self.held.has_other_holder {
            (EventCode::AnnouncementInterrupted, Severity::Warning)
        } else {
            (EventCode::VipInterrupted, Severity::Critical)
        };

        let transfer = Transfer::new(
            Some(node.to_owned()),
            None,
            self.held.token,
            cause,
            format!("{node} {reason}"),
        );
        self.describe(code, severity, transfer.with_gap(None, unknown_ms))
    }

    fn describe(&self, code: EventCode, severity: Severity, transfer: Transfer) -> NewEvent {
        NewEvent::transfer(code, severity, self.group, self.held.mode, transfer)
            .with_vips(self.held.vips.iter().cloned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::history::event::Event;
    use jiff::SignedDuration;

    /// 40 s before the first sample.
    const PREVIOUS_RUN: Timestamp = Timestamp::constant(-40, 0);

    /// Each sample is a time in seconds and the token with its gate, if there is a lease.
    type Samples<'a> = &'a [(u32, Option<(u64, bool)>)];

    fn track(
        follows_crash: bool,
        mode: VipMode,
        has_other_holder: bool,
        samples: Samples<'_>,
    ) -> Vec<Event> {
        let mut tracker = InterruptionTracker::new("lb1", follows_crash, Some(PREVIOUS_RUN));
        let name = if mode == VipMode::Anycast {
            "web@lb1"
        } else {
            "web"
        };
        let events = samples.iter().flat_map(|&(seconds, lease)| {
            let group = lease.map(|(token, is_served)| {
                (
                    name.into(),
                    HeldGroup {
                        token,
                        is_served,
                        mode,
                        has_other_holder,
                        vips: Vec::new(),
                    },
                )
            });
            let now = LeaseInstant::default() + Duration::from_secs(seconds.into());
            let time = Timestamp::UNIX_EPOCH + SignedDuration::from_secs(seconds.into());
            tracker.update(
                now,
                time,
                LeaseSample {
                    groups: group.into_iter().collect(),
                    is_valid: true,
                    lapse: None,
                    ttl: Duration::from_secs(3),
                },
            )
        });
        events.map(|NewEvent(event)| event).collect()
    }

    /// Returns the times and texts of the events of a VRRP VIP.
    fn events(follows_crash: bool, samples: Samples<'_>) -> Vec<(i64, String)> {
        let events = track(follows_crash, VipMode::Vrrp, false, samples).into_iter();
        events
            .map(|event| {
                (
                    event.time.as_second(),
                    event.message.split(':').next().unwrap().into(),
                )
            })
            .collect()
    }

    const OPEN: Option<(u64, bool)> = Some((7, true));
    const CLOSED: Option<(u64, bool)> = Some((7, false));

    /// Returns the times in milliseconds and the codes of the events for a lapse from 2,000 ms to
    /// `end_ms`. Each sample is a time, and the token that is then served.
    fn track_lapse(end_ms: u64, samples: &[(u64, Option<u64>)]) -> Vec<(i64, EventCode)> {
        let at = |ms| LeaseInstant::default() + Duration::from_millis(ms);
        let groups = |token, is_served| {
            let held = HeldGroup {
                token,
                is_served,
                mode: VipMode::Vrrp,
                has_other_holder: false,
                vips: Vec::new(),
            };
            BTreeMap::from([("web".to_owned(), held)])
        };

        let mut tracker = InterruptionTracker::new("lb1", false, None);
        let mut events = Vec::new();
        for &(ms, served) in samples {
            let lapse = Lapse {
                start: at(2000),
                end: (ms >= end_ms).then(|| at(end_ms)),
                groups: groups(7, false),
            };
            let sample = LeaseSample {
                groups: groups(served.unwrap_or(7), served.is_some()),
                is_valid: served.is_some(),
                lapse: (ms >= 2000).then_some(lapse),
                ttl: VALID,
            };
            let time = Timestamp::UNIX_EPOCH + Duration::from_millis(ms);
            events.extend(tracker.update(at(ms), time, sample));
        }

        let describe = |NewEvent(event): NewEvent| (event.time.as_millisecond(), event.code);
        events.into_iter().map(describe).collect()
    }

    #[test]
    fn lapse_has_its_exact_times_whenever_the_samples_fall() {
        let expected = [
            (2000, EventCode::VipInterrupted),
            (2300, EventCode::VipResumed),
        ];
        for samples in [
            &[(1900, Some(7)), (2600, Some(7)), (3300, Some(7))][..],
            &[(1500, Some(7)), (2200, None), (2900, Some(7))],
            &[(1300, Some(7)), (2010, None), (2700, Some(7))],
        ] {
            assert_eq!(track_lapse(2300, samples), expected, "{samples:?}");
        }
    }

    #[test]
    fn lapse_that_ends_with_a_new_grant_leaves_its_end_to_that() {
        let events = track_lapse(2500, &[(1900, Some(7)), (2600, Some(8))]);
        assert_eq!(events, [(2000, EventCode::VipInterrupted)]);
    }

    #[test]
    fn lapse_of_milliseconds_is_no_outage() {
        assert_eq!(track_lapse(2020, &[(1900, Some(7)), (2600, Some(7))]), []);
    }

    #[test]
    fn release_without_a_handover_is_an_interruption() {
        let samples = [
            (0, None),
            (1, OPEN),
            (5, CLOSED),
            (6, CLOSED),
            (7, CLOSED),
            (8, OPEN),
            (9, OPEN),
        ];
        assert_eq!(
            events(false, &samples),
            [(5, "lb1 -> none".into()), (8, "none -> lb1".into())]
        );
    }

    #[test]
    fn lost_quorum_interrupts_an_anycast_vip_only_on_its_last_director() {
        let samples = [(0, None), (1, OPEN), (5, CLOSED), (6, CLOSED), (8, OPEN)];
        for (has_other_holder, expected) in [
            (
                true,
                (EventCode::AnnouncementInterrupted, Severity::Warning),
            ),
            (false, (EventCode::VipInterrupted, Severity::Critical)),
        ] {
            let [withdrawn, resumed] =
                &track(false, VipMode::Anycast, has_other_holder, &samples)[..]
            else {
                unreachable!("expected exactly two events")
            };
            assert_eq!((withdrawn.code.clone(), withdrawn.severity), expected);
            assert!(
                withdrawn.message.starts_with("withdrew web: "),
                "{withdrawn:?}"
            );
            assert!(withdrawn.transfer_position() < resumed.transfer_position());
        }
    }

    #[test]
    fn slow_claim_planned_move_and_restart_in_place_are_no_interruptions() {
        assert_eq!(
            events(
                true,
                &[
                    (0, None),
                    (1, CLOSED),
                    (9, CLOSED),
                    (10, OPEN),
                    (11, CLOSED),
                    (12, None)
                ]
            ),
            []
        );
        assert_eq!(events(false, &[(0, CLOSED), (2, CLOSED), (3, OPEN)]), []);
    }

    #[test]
    fn lease_that_outlives_a_crash_is_recorded() {
        assert_eq!(
            events(true, &[(0, CLOSED), (1, OPEN), (2, OPEN)]),
            [(1, "lb1 holds it again".into())]
        );
        let without_quorum = [(0, CLOSED), (3, CLOSED), (9, OPEN)];
        assert_eq!(
            events(true, &without_quorum),
            [(0, "lb1 -> none".into()), (9, "none -> lb1".into())]
        );
    }

    #[test]
    fn time_since_the_previous_run_is_unknown_only_for_an_inherited_lease() {
        let unknown_ms = |samples| {
            let events = track(true, VipMode::Vrrp, false, samples);
            events[0].transfer.as_ref().unwrap().unknown_ms
        };

        assert_eq!(unknown_ms(&[(0, CLOSED), (3, CLOSED)]), Some(40_000));
        assert_eq!(unknown_ms(&[(0, CLOSED), (1, OPEN)]), Some(41_000));
        assert_eq!(
            unknown_ms(&[(0, None), (1, OPEN), (5, CLOSED), (6, CLOSED)]),
            None
        );
    }

    /// Returns the reasons of the events. Each sample is a time in seconds, whether the VIP is
    /// served, and the remaining time of the lease.
    fn reasons(follows_crash: bool, samples: &[(u32, bool, Duration)]) -> Vec<String> {
        let mut tracker = InterruptionTracker::new("lb1", follows_crash, Some(PREVIOUS_RUN));
        let mut reasons = Vec::new();
        for &(seconds, is_served, remaining) in samples {
            let held = HeldGroup {
                token: 7,
                is_served,
                mode: VipMode::Anycast,
                has_other_holder: false,
                vips: Vec::new(),
            };
            let sample = LeaseSample {
                groups: [("web@lb1".into(), held)].into(),
                is_valid: !remaining.is_zero(),
                lapse: None,
                ttl: VALID,
            };

            let now = LeaseInstant::default() + Duration::from_secs(seconds.into());
            for NewEvent(event) in tracker.update(now, Timestamp::UNIX_EPOCH, sample) {
                reasons.push(event.transfer.unwrap().reason);
            }
        }
        reasons
    }

    const VALID: Duration = Duration::from_secs(1);
    const EXPIRED: Duration = Duration::ZERO;

    #[test]
    fn service_without_a_lease_is_no_renewal() {
        let samples = [(0, false, EXPIRED), (1, false, EXPIRED), (2, true, EXPIRED)];
        assert_eq!(
            reasons(false, &samples)[1],
            "lb1 serves again, without a lease"
        );
        assert_eq!(
            reasons(true, &[(0, false, EXPIRED), (1, true, EXPIRED)]),
            ["lb1 serves again after a crash, without a lease"]
        );
    }

    #[test]
    fn interruption_blames_the_renewal_only_if_the_lease_has_expired() {
        let stop_with = |remaining| {
            let samples = [
                (0, true, VALID),
                (1, false, remaining),
                (2, false, remaining),
            ];
            reasons(false, &samples)
        };
        assert_eq!(
            stop_with(VALID),
            ["lb1 stopped serving, and did not hand over its lease"]
        );
        assert_eq!(
            stop_with(EXPIRED),
            ["lb1 stopped serving, and could neither renew nor hand over its lease"]
        );
    }
}
