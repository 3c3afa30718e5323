//! Estimates since when each VIP has been down, from this node's evidence and without I/O.
//!
//! A holder that has died reports nothing, and the replicated state changes only when the failover
//! is complete. Each node therefore notes the last sign of life of each holder. That time dates the
//! outage in the event of the failover. If no failover comes, the node records the outage itself.
//!
//! While this node is off, paused or possibly cut off, the lack of a sign proves nothing. That time
//! counts neither as service nor as an outage, but as unknown.

use super::event::{INTERRUPTED, NewEvent, RESUMED, Transfer, TransferCause};
use crate::problem::Severity;
use hamesh_config::VipMode;
use hamesh_state::command::GroupName;
use jiff::{SignedDuration, Timestamp};
use std::collections::BTreeMap;

/// A silence counts for at most this long while the node itself may be the one that is cut off. A
/// router with the default interval declares its MASTER down before that.
const MAX_UNCONFIRMED_SILENCE: SignedDuration = SignedDuration::from_secs(5);
/// A shorter outage is left to the event of its failover.
const CONFIRMATION_TIME: SignedDuration = SignedDuration::from_secs(4);
/// A shorter time without a sign of the holder is no evidence of an outage.
const MIN_GAP_MS: u64 = 100;

/// This node's knowledge about the service of one granted group, at one instant.
#[derive(Clone, Debug)]
pub struct Evidence {
    /// The fencing token of the grant.
    pub token: u64,
    /// The name of the holder.
    pub holder: String,
    /// Until when this node has seen the VIPs served: by an advertisement, or by its own lease.
    pub served_at: Option<Timestamp>,
    /// When the last packet arrived on the mesh from the peer's process that has the grant.
    pub heard_at: Option<Timestamp>,
    /// Whether the VIPs are known to be down.
    pub is_down: bool,
    /// Whether neither the holder nor a quorum is there to record an outage.
    pub is_unattended: bool,
}

impl Evidence {
    /// The latest time at which the holder seemed to serve.
    pub fn last_sign(&self) -> Option<Timestamp> {
        self.served_at.max(self.heard_at)
    }
}

/// The end of the service under one grant, as far as this node has seen it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastService {
    pub(super) token: u64,
    /// The last sign of the holder.
    pub(super) seen_at: Timestamp,
    /// Since when this node would have noticed a further sign. It is never before `seen_at`.
    pub(super) silent_since: Timestamp,
    /// When this node first saw another holder. An heir serves before the log records the move.
    pub(super) replaced_at: Option<Timestamp>,
}

impl LastService {
    fn record_sign(&mut self, time: Timestamp) {
        self.seen_at = self.seen_at.max(time);
        self.record_blindness(time);
    }

    /// Notes that this node may have missed the holder's signs until `time`.
    fn record_blindness(&mut self, time: Timestamp) {
        self.silent_since = self.silent_since.max(time);
    }

    /// See [`Transfer::unknown_ms`].
    pub(super) fn unknown_ms(&self) -> Option<u64> {
        gap_ms(self.seen_at, self.silent_since)
    }
}

/// The milliseconds from `start` to `end`, if those are enough to be evidence of a gap in service.
pub(super) fn gap_ms(start: Timestamp, end: Timestamp) -> Option<u64> {
    // Events have whole milliseconds.
    let gap = u64::try_from(end.as_millisecond() - start.as_millisecond()).ok()?;
    (gap >= MIN_GAP_MS).then_some(gap)
}

#[derive(Clone, Copy)]
struct ObservedGrant {
    last: LastService,
    /// Whether this node has recorded an outage that has not ended.
    is_reported: bool,
}

/// The results of one sample.
#[derive(Default)]
pub struct Findings {
    /// The outages that have begun or ended.
    pub events: Vec<NewEvent>,
    /// The grants that have ended since the previous sample.
    pub ended_grants: Vec<(GroupName, LastService)>,
}

/// Turns successive samples into [`Findings`].
pub struct OutageTracker {
    grants: BTreeMap<GroupName, ObservedGrant>,
    /// `None` before the first sample.
    sampled_at: Option<Timestamp>,
    previous_run: Option<Timestamp>,
}

impl OutageTracker {
    /// `previous_run` is the last evidence that the previous process was running. It is also the
    /// last evidence of each grant that appears before [`Self::on_caught_up`].
    pub fn new(previous_run: Option<Timestamp>) -> Self {
        Self {
            grants: BTreeMap::new(),
            sampled_at: None,
            previous_run,
        }
    }

    /// Notes that the node has applied the log up to its start, so that further grants are new.
    pub fn on_caught_up(&mut self) {
        self.previous_run = None;
    }

    /// Takes the evidence at `time` for each group that has a holder. `vips_of` lists the VIPs of a
    /// group.
    pub fn update(
        &mut self,
        time: Timestamp,
        sample: BTreeMap<GroupName, Evidence>,
        vips_of: impl Fn(&str) -> Vec<String>,
    ) -> Findings {
        let mut previous = std::mem::take(&mut self.grants);
        let sampled_at = self.sampled_at.replace(time);
        if sampled_at.is_some_and(|at| time - at > MAX_UNCONFIRMED_SILENCE) {
            // This node was paused.
            for grant in previous.values_mut().filter(|grant| !grant.is_reported) {
                grant.last.record_blindness(time);
            }
        }

        let granted_at = self.previous_run.unwrap_or(time).min(time);

        let mut findings = Findings::default();
        for (group, evidence) in sample {
            let token = evidence.token;
            let mut grant = match previous.get(&group) {
                Some(&known) if known.last.token == token => {
                    previous.remove(&group);
                    known
                }
                Some(_) | None => ObservedGrant {
                    last: LastService {
                        token,
                        seen_at: granted_at,
                        silent_since: time,
                        replaced_at: None,
                    },
                    is_reported: false,
                },
            };

            if let Some(event) = grant.update(time, &group, &evidence) {
                findings.events.push(event.with_vips(vips_of(&group)));
            }
            self.grants.insert(group, grant);
        }

        for (group, mut grant) in previous {
            grant.last.replaced_at = self.grants.contains_key(&group).then_some(time);
            findings.ended_grants.push((group, grant.last));
        }
        findings
    }
}

impl ObservedGrant {
    /// Returns an event if an unattended outage has begun or ended.
    fn update(&mut self, time: Timestamp, group: &str, evidence: &Evidence) -> Option<NewEvent> {
        // A holder that is back on the mesh does not serve yet, so only the LAN ends the outage.
        if self.is_reported {
            let served_at = evidence
                .served_at
                .filter(|at| *at > self.last.silent_since)?;
            self.last.record_sign(served_at);
            self.is_reported = false;
            return Some(describe_resumption(group, evidence).at(served_at));
        }

        if let Some(sign) = evidence.last_sign() {
            self.last.record_sign(sign);
        }
        if !evidence.is_down {
            self.last.record_blindness(time - MAX_UNCONFIRMED_SILENCE);
        }

        let is_lasting = time - self.last.silent_since >= CONFIRMATION_TIME;
        if !(evidence.is_down && evidence.is_unattended && is_lasting) {
            return None;
        }

        self.is_reported = true;
        let event = describe_outage(group, evidence).with_gap(None, self.last.unknown_ms());
        Some(event.at(self.last.silent_since))
    }
}

fn describe_outage(group: &str, evidence: &Evidence) -> NewEvent {
    let holder = &evidence.holder;
    let transfer = Transfer::new(
        Some(holder.clone()),
        None,
        evidence.token,
        TransferCause::LeaseExpired,
        format!("{holder} stopped responding, and no node has replaced it"),
    );

    // Only advertisements give evidence of an outage without a quorum.
    NewEvent::transfer(
        INTERRUPTED,
        Severity::Critical,
        group,
        VipMode::Vrrp,
        transfer,
    )
}

fn describe_resumption(group: &str, evidence: &Evidence) -> NewEvent {
    let holder = &evidence.holder;
    let transfer = Transfer::new(
        None,
        Some(holder.clone()),
        evidence.token,
        TransferCause::Available,
        "its advertisements have resumed".to_owned(),
    );

    NewEvent::transfer(RESUMED, Severity::Info, group, VipMode::Vrrp, transfer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_secs(seconds)
    }

    /// The holder lb1 last advertised at second 1.
    fn silent(is_down: bool) -> Evidence {
        Evidence {
            token: 7,
            holder: "lb1".to_owned(),
            served_at: Some(at(1)),
            heard_at: None,
            is_down,
            is_unattended: true,
        }
    }

    /// Samples `evidence` at each of `seconds`, and returns the times and codes of the events.
    fn observe(
        tracker: &mut OutageTracker,
        seconds: impl IntoIterator<Item = i64>,
        evidence: &Evidence,
    ) -> Vec<(i64, String)> {
        let mut events = Vec::new();
        for second in seconds {
            let sample = [("web".to_owned(), evidence.clone())].into();
            let findings = tracker.update(at(second), sample, |_| Vec::new());
            for NewEvent(event) in findings.events {
                events.push((event.time.as_second(), event.code));
            }
        }
        events
    }

    /// Ends the grant at `second`. Returns the seconds at which its service and the unknown time end.
    fn end_grant(tracker: &mut OutageTracker, second: i64) -> (i64, i64) {
        let findings = tracker.update(at(second), BTreeMap::new(), |_| Vec::new());
        let (_, last) = findings.ended_grants[0];
        (last.seen_at.as_second(), last.silent_since.as_second())
    }

    #[test]
    fn short_outage_only_dates_its_failover() {
        let tracker = &mut OutageTracker::new(None);
        assert_eq!(observe(tracker, 0..4, &silent(true)), []);
        assert_eq!(end_grant(tracker, 4), (1, 1));
    }

    #[test]
    fn lasting_outage_is_recorded_once_and_ends_with_an_advertisement() {
        let tracker = &mut OutageTracker::new(None);
        let events = observe(tracker, 0..50, &silent(true));
        assert_eq!(events, [(1, INTERRUPTED.to_owned())]);

        let mut evidence = silent(false);
        evidence.heard_at = Some(at(50));
        assert_eq!(observe(tracker, [50], &evidence), []);

        evidence.served_at = Some(at(51));
        let events = observe(tracker, 51..53, &evidence);
        assert_eq!(events, [(51, RESUMED.to_owned())]);
    }

    #[test]
    fn node_that_was_cut_off_or_paused_claims_neither_service_nor_a_long_outage() {
        let cut_off = &mut OutageTracker::new(None);
        assert_eq!(observe(cut_off, 0..=50, &silent(false)), []);
        assert_eq!(end_grant(cut_off, 51), (1, 45));

        let paused = &mut OutageTracker::new(None);
        observe(paused, [1], &silent(false));
        assert_eq!(end_grant(paused, 50), (1, 50));
    }

    #[test]
    fn service_before_a_power_cut_ends_with_the_previous_run() {
        let tracker = &mut OutageTracker::new(Some(at(10)));
        let no_sign = Evidence {
            served_at: None,
            ..silent(false)
        };
        tracker.update(at(49), BTreeMap::new(), |_| Vec::new());
        observe(tracker, 50..53, &no_sign);
        assert_eq!(end_grant(tracker, 53), (10, 50));

        tracker.on_caught_up();
        observe(tracker, [54], &no_sign);
        assert_eq!(end_grant(tracker, 55), (54, 54));
    }
}
