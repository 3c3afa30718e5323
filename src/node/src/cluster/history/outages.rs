//! Estimates since when each VIP has been down, from this node's evidence and without I/O.
//!
//! A holder that has died reports nothing, and the replicated state changes only when the failover
//! is complete. Each node therefore notes the last sign of life of each holder. That time dates the
//! outage in the event of the failover. If no failover comes, the node records the outage itself.

use super::event::{INTERRUPTED, NewEvent, RESUMED, Severity, Transfer, TransferCause};
use chrono::{DateTime, TimeDelta, Utc};
use hamesh_config::VipMode;
use hamesh_state::command::GroupName;
use std::collections::BTreeMap;

/// A silence counts for at most this long while the node itself may be the one that is cut off. A
/// router with the default interval declares its MASTER down before that.
const MAX_UNCONFIRMED_SILENCE: TimeDelta = TimeDelta::seconds(5);
/// A shorter outage is left to the event of its failover.
const CONFIRMATION_TIME: TimeDelta = TimeDelta::seconds(4);

/// This node's knowledge about the service of one granted group, at one instant.
#[derive(Clone, Debug)]
pub struct Evidence {
    /// The fencing token of the grant.
    pub token: u64,
    /// The name of the holder.
    pub holder: String,
    /// Until when this node has seen the VIPs served: by an advertisement, or by its own lease.
    pub served_at: Option<DateTime<Utc>>,
    /// When the last packet of another holder arrived on the mesh.
    pub heard_at: Option<DateTime<Utc>>,
    /// Whether the VIPs are known to be down.
    pub is_down: bool,
    /// Whether neither the holder nor a quorum is there to record an outage.
    pub is_unattended: bool,
}

/// The last time at which a grant seemed to be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastService {
    pub(super) token: u64,
    pub(super) time: DateTime<Utc>,
    /// Whether there was a sign of the holder at `time`. Otherwise this node could not see it before.
    pub(super) is_observed: bool,
    /// When this node first saw another holder. An heir serves before the log records the move.
    pub(super) replaced_at: Option<DateTime<Utc>>,
}

impl LastService {
    fn advance(&mut self, time: DateTime<Utc>, is_observed: bool) {
        if time > self.time {
            self.time = time;
            self.is_observed = is_observed;
        }
    }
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
#[derive(Default)]
pub struct OutageTracker {
    grants: BTreeMap<GroupName, ObservedGrant>,
    sampled_at: DateTime<Utc>,
}

impl OutageTracker {
    /// Takes the evidence at `time` for each group that has a holder. `vips_of` lists the VIPs of a
    /// group.
    pub fn update(
        &mut self,
        time: DateTime<Utc>,
        sample: BTreeMap<GroupName, Evidence>,
        vips_of: impl Fn(&str) -> Vec<String>,
    ) -> Findings {
        let mut previous = std::mem::take(&mut self.grants);
        let was_paused = time - self.sampled_at > MAX_UNCONFIRMED_SILENCE;
        self.sampled_at = time;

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
                        time,
                        is_observed: !was_paused && evidence.heard_at.is_some(),
                        replaced_at: None,
                    },
                    is_reported: false,
                },
            };

            if let Some(event) = grant.update(time, &group, &evidence, was_paused) {
                findings.events.push(event.with_vips(vips_of(&group)));
            }
            self.grants.insert(group, grant);
        }

        for (group, mut grant) in previous {
            grant.last.replaced_at = self.grants.contains_key(&group).then_some(time);

            // A paused node has missed whatever happened to the VIPs.
            if !was_paused {
                findings.ended_grants.push((group, grant.last));
            }
        }
        findings
    }
}

impl ObservedGrant {
    /// Returns an event if an unattended outage has begun or ended.
    fn update(
        &mut self,
        time: DateTime<Utc>,
        group: &str,
        evidence: &Evidence,
        was_paused: bool,
    ) -> Option<NewEvent> {
        // A holder that is back on the mesh does not serve yet, so only the LAN ends the outage.
        if self.is_reported {
            let served_at = evidence.served_at.filter(|at| *at > self.last.time)?;
            self.last.advance(served_at, true);
            self.is_reported = false;
            return Some(describe_resumption(group, evidence).at(self.last.time));
        }

        for sign in [evidence.served_at, evidence.heard_at]
            .into_iter()
            .flatten()
        {
            self.last.advance(sign, true);
        }
        if was_paused || !evidence.is_down {
            self.last.advance(time - MAX_UNCONFIRMED_SILENCE, false);
        }

        let is_lasting = time - self.last.time >= CONFIRMATION_TIME;
        if !(evidence.is_down && evidence.is_unattended && is_lasting) {
            return None;
        }

        self.is_reported = true;
        Some(describe_outage(group, evidence).at(self.last.time))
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

    fn at(seconds: i64) -> DateTime<Utc> {
        DateTime::UNIX_EPOCH + TimeDelta::seconds(seconds)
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
                events.push((event.time.timestamp(), event.code));
            }
        }
        events
    }

    /// Ends the grant at `second`, and returns the second until which it was served.
    fn end_grant(tracker: &mut OutageTracker, second: i64) -> Option<i64> {
        let findings = tracker.update(at(second), BTreeMap::new(), |_| Vec::new());
        let (_, last) = findings.ended_grants.first()?;
        Some(last.time.timestamp())
    }

    #[test]
    fn short_outage_only_dates_its_failover() {
        let tracker = &mut OutageTracker::default();
        assert_eq!(observe(tracker, 0..4, &silent(true)), []);
        assert_eq!(end_grant(tracker, 4), Some(1));
    }

    #[test]
    fn lasting_outage_is_recorded_once_and_ends_with_an_advertisement() {
        let tracker = &mut OutageTracker::default();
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
    fn node_that_was_cut_off_or_paused_claims_no_long_outage() {
        let cut_off = &mut OutageTracker::default();
        assert_eq!(observe(cut_off, 0..=50, &silent(false)), []);
        assert_eq!(end_grant(cut_off, 51), Some(45));

        let paused = &mut OutageTracker::default();
        observe(paused, [1], &silent(false));
        assert_eq!(end_grant(paused, 50), None);
    }
}
