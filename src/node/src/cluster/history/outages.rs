//! Estimates since when each VIP has been down, from this node's evidence and without I/O.
//!
//! A holder that has died reports nothing, and the replicated state changes only when the failover
//! is complete. Each node therefore notes the last sign of life of each holder. That time dates the
//! outage in the event of the failover. If no failover comes, the node records the outage itself.
//!
//! While this node is off, paused or possibly cut off, the lack of a sign proves nothing. That time
//! counts neither as service nor as an outage, but as unknown. A restart loses the evidence, so the
//! event of a failover also considers the outages that the history has recorded.
//!
//! A node that reaches its gateway but no director cannot distinguish their failure from a
//! partition. The holder therefore retracts each outage during which it has served with a quorum.

use super::event::{Event, LASTING_OUTAGE, NewEvent, Transfer, TransferCause};
use super::event_code::EventCode;
use crate::problem::Severity;
use hamesh_config::VipMode;
use hamesh_state::command::{GroupName, NodeId, SessionId};
use jiff::{SignedDuration, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;

/// A silence counts for at most this long while the node itself may be the one that is cut off. A
/// router with the default interval declares its MASTER down before that.
const MAX_UNCONFIRMED_SILENCE: SignedDuration = SignedDuration::from_secs(5);
/// With a long lease, a silence counts for the lease and this time, which a failover may need.
const FAILOVER_MARGIN: Duration = Duration::from_secs(2);
/// A [`ServicePeriod`] outlasts an election of this length, but no outage that is recorded.
const MAX_PROOF_INTERVAL: SignedDuration = SignedDuration::from_secs(3);
/// Two nodes can date the same end of service this far apart.
const MAX_DISAGREEMENT: SignedDuration = SignedDuration::from_secs(1);
/// A shorter time without a sign of the holder is no evidence of an outage.
const MIN_GAP_MS: u64 = 100;

/// This node's knowledge about the service of one granted group, at one instant.
#[derive(Clone, Debug)]
pub struct Evidence {
    /// The fencing token of the grant.
    pub token: u64,
    /// The name of the holder.
    pub holder: String,
    /// The holder.
    pub node: NodeId,
    /// Whether the holder is this node.
    pub is_local: bool,
    /// The session that has the grant.
    pub sid: SessionId,
    /// The duration of that session's lease.
    pub ttl: Duration,
    /// Until when this node has seen the VIPs served: by an advertisement, or by its own lease.
    pub served_at: Option<Timestamp>,
    /// A time at which the holder already served: that of an advertisement, or of this node's claim.
    pub serving_since: Option<Timestamp>,
    /// When another director last advertised the VIPs. An heir does so before the log names it.
    pub replaced_at: Option<Timestamp>,
    /// When the last packet arrived on the mesh from the peer's process that has the grant.
    pub heard_at: Option<Timestamp>,
    /// Whether the holder is connected on neither port.
    pub is_absent: bool,
    /// Whether the replicated state is current.
    pub has_quorum: bool,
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

    /// The longest silence that counts as an outage without further evidence.
    fn max_silence(&self) -> Duration {
        (self.ttl + FAILOVER_MARGIN).max(MAX_UNCONFIRMED_SILENCE.unsigned_abs())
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
    /// Until when the VIPs were certainly served. A packet on the mesh alone does not prove that.
    pub(super) proven_at: Option<Timestamp>,
    /// Whether the holder has shown any sign under this grant. The log also promotes a dead heir.
    pub(super) has_sign: bool,
    /// The latest unbroken service, if the holder is this node.
    pub(super) own_service: Option<ServicePeriod>,
}

/// A time in which this node has served as MASTER, with a valid lease and a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ServicePeriod {
    pub(super) start: Timestamp,
    pub(super) end: Timestamp,
}

impl ServicePeriod {
    /// Returns the retraction of `interruption`, if this period covers the silence that has
    /// confirmed it. `holder` is the name of this node.
    pub(super) fn retract(&self, interruption: &Event, holder: &str) -> Option<NewEvent> {
        let time = interruption.time;
        if time < self.start || self.end.duration_since(time) < LASTING_OUTAGE {
            return None;
        }

        let transfer = Transfer::new(
            Some(holder.to_owned()),
            Some(holder.to_owned()),
            interruption.transfer.as_ref()?.token,
            TransferCause::Available,
            format!("there was no outage, and {} was cut off", interruption.node),
        );
        let group = interruption.lease();
        let event = NewEvent::transfer(
            EventCode::VipInterruptionRetracted,
            Severity::Info,
            group,
            VipMode::Vrrp,
            transfer,
        );
        Some(
            event
                .with_vips(interruption.vips.clone())
                .internal()
                .at(time),
        )
    }
}

impl LastService {
    pub(super) fn new(token: u64, seen_at: Timestamp, silent_since: Timestamp) -> Self {
        Self {
            token,
            seen_at,
            silent_since,
            replaced_at: None,
            proven_at: None,
            has_sign: false,
            own_service: None,
        }
    }

    /// The end of the service according to `event`, a transfer without a next holder.
    pub(super) fn from_event(event: &Event) -> Option<Self> {
        let transfer = event.transfer.as_ref()?;
        let outage = Duration::from_millis(transfer.outage_ms.unwrap_or(0));
        let unknown = Duration::from_millis(transfer.unknown_ms.unwrap_or(0));

        let silent_since = event.time.checked_sub(outage).ok()?;
        let seen_at = silent_since.checked_sub(unknown).ok()?;
        Some(Self::new(transfer.token, seen_at, silent_since))
    }

    /// Moves the start of the outage back to that of `recorded`, unless this node has seen the VIPs
    /// served since. `recorded` can concern an earlier grant, because the log also promotes a dead heir.
    pub(super) fn extend_to(&mut self, recorded: &Self) {
        let has_resumed = self
            .proven_at
            .is_some_and(|at| at.duration_since(recorded.silent_since) > MAX_DISAGREEMENT);

        if recorded.token <= self.token && recorded.silent_since < self.silent_since && !has_resumed
        {
            self.seen_at = recorded.seen_at;
            self.silent_since = recorded.silent_since;
        }
    }

    fn record_sign(&mut self, time: Timestamp) {
        self.seen_at = self.seen_at.max(time);
        self.record_blindness(time);
    }

    /// Notes that this node may have missed the holder's signs until `time`.
    fn record_blindness(&mut self, time: Timestamp) {
        self.silent_since = self.silent_since.max(time);
    }

    /// Notes that another holder served at `time`. An earlier time than the last sign is ignored.
    fn record_replacement(&mut self, time: Timestamp) {
        if time > self.seen_at {
            self.replaced_at = Some(self.replaced_at.map_or(time, |known| known.min(time)));
        }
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
    node: NodeId,
    sid: SessionId,
    /// Whether the holder was connected at the previous sample, without a pause of this node since.
    was_connected: bool,
    /// The last sample without a quorum, or else the first.
    quorum_since: Timestamp,
    /// Whether this node has recorded an outage that has not ended.
    is_reported: bool,
}

/// The results of one sample.
#[derive(Default)]
pub struct Findings {
    /// The outages that have begun or ended.
    pub events: Vec<NewEvent>,
    /// The grants that have ended since the previous sample, and then the current ones.
    pub grants: Vec<(GroupName, LastService)>,
}

/// Turns successive samples into [`Findings`].
pub struct OutageTracker {
    grants: BTreeMap<GroupName, ObservedGrant>,
    /// `None` before the first sample.
    sampled_at: Option<Timestamp>,
    previous_run: Option<Timestamp>,
}

impl OutageTracker {
    /// `previous_run` is the last time at which the previous process knew the holders. It is the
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

    /// Takes the evidence at `time` for each group that has a holder.
    ///
    /// `last_packet_of` returns [`Evidence::heard_at`] for a session whose grant has ended, and
    /// `vips_of` lists the VIPs of a group.
    pub fn update(
        &mut self,
        time: Timestamp,
        sample: BTreeMap<GroupName, Evidence>,
        last_packet_of: impl Fn(NodeId, SessionId) -> Option<Timestamp>,
        vips_of: impl Fn(&str) -> Vec<String>,
    ) -> Findings {
        let mut previous = std::mem::take(&mut self.grants);
        let sampled_at = self.sampled_at.replace(time);
        if sampled_at.is_some_and(|at| time - at > MAX_UNCONFIRMED_SILENCE) {
            // This node was paused.
            for grant in previous.values_mut().filter(|grant| !grant.is_reported) {
                grant.last.record_blindness(time);
                grant.was_connected = false;
            }
        }

        let granted_at = self.previous_run.unwrap_or(time).min(time);

        let mut findings = Findings::default();
        for (group, mut grant) in previous {
            let next = sample.get(&group);
            if next.is_some_and(|next| next.token == grant.last.token) {
                self.grants.insert(group, grant);
            } else {
                grant.end(time, last_packet_of(grant.node, grant.sid), next);
                findings.grants.push((group, grant.last));
            }
        }

        for (group, evidence) in sample {
            let grant = self
                .grants
                .entry(group.clone())
                .or_insert_with(|| ObservedGrant::new(&evidence, granted_at, time));

            if let Some(event) = grant.update(time, &group, &evidence) {
                findings.events.push(event.with_vips(vips_of(&group)));
            }
            findings.grants.push((group, grant.last));
        }
        findings
    }
}

impl ObservedGrant {
    fn new(evidence: &Evidence, granted_at: Timestamp, time: Timestamp) -> Self {
        Self {
            last: LastService::new(evidence.token, granted_at, time),
            node: evidence.node,
            sid: evidence.sid,
            was_connected: false,
            quorum_since: time,
            is_reported: false,
        }
    }

    /// Returns an event if an unattended outage has begun or ended.
    fn update(&mut self, time: Timestamp, group: &str, evidence: &Evidence) -> Option<NewEvent> {
        self.record_proof(time, evidence);
        self.record_own_service(time, evidence);

        // A holder that is back on the mesh does not serve yet, so only the LAN ends the outage.
        if self.is_reported {
            // The time of one advertisement varies slightly between samples.
            let is_new = |at: &Timestamp| gap_ms(self.last.silent_since, *at).is_some();
            let served_at = evidence.served_at.filter(is_new)?;
            self.last.record_sign(served_at);
            self.is_reported = false;
            return Some(describe_resumption(group, evidence).at(served_at));
        }

        self.record_signs(evidence);
        if !evidence.is_down {
            self.last.record_blindness(time - evidence.max_silence());
        }

        let is_lasting = time - self.last.silent_since >= LASTING_OUTAGE;
        if !(evidence.is_down && evidence.is_unattended && is_lasting) {
            return None;
        }

        self.is_reported = true;
        let event = describe_outage(group, evidence, self.last.unknown_ms());
        Some(event.at(self.last.silent_since))
    }

    /// Updates [`LastService::proven_at`] and [`LastService::has_sign`].
    fn record_proof(&mut self, time: Timestamp, evidence: &Evidence) {
        self.last.has_sign |= evidence.last_sign() > Some(time - evidence.ttl);
        self.last.proven_at = self.last.proven_at.max(evidence.served_at);

        // A quorum soon ends the grant of a holder that does not renew its lease.
        if !evidence.has_quorum {
            self.quorum_since = time;
        } else if !evidence.is_down && time - evidence.max_silence() > self.quorum_since {
            self.last.proven_at = self.last.proven_at.max(evidence.heard_at);
        }
    }

    /// Extends [`LastService::own_service`] to `time`, or begins it again after a break.
    fn record_own_service(&mut self, time: Timestamp, evidence: &Evidence) {
        let Some(claimed_at) = evidence.serving_since else {
            return;
        };
        let has_lease = evidence.is_local && evidence.served_at > Some(time);
        if !has_lease || !evidence.has_quorum {
            return;
        }

        let start = match self.last.own_service {
            Some(period) if time.duration_since(period.end) <= MAX_PROOF_INTERVAL => {
                period.start.max(claimed_at)
            }
            Some(_) | None => time,
        };
        self.last.own_service = Some(ServicePeriod { start, end: time });
    }

    fn record_signs(&mut self, evidence: &Evidence) {
        if let Some(served_at) = evidence.served_at {
            self.last.record_sign(served_at);
            self.last.replaced_at.take_if(|at| *at < served_at);
        }
        if let Some(replaced_at) = evidence.replaced_at {
            self.last.record_replacement(replaced_at);
        }

        // A packet from a holder that has no connection is the handshake of its next process.
        if self.was_connected || !evidence.is_absent {
            self.record_packet(evidence.heard_at);
        }
        self.was_connected = !evidence.is_absent;
    }

    /// Counts a packet on the mesh as a sign of service, unless the holder has been replaced. A
    /// frozen holder sends packets again before it notices that.
    fn record_packet(&mut self, heard_at: Option<Timestamp>) {
        if let Some(heard_at) = heard_at
            && self.last.replaced_at.is_none_or(|at| heard_at < at)
        {
            self.last.record_sign(heard_at);
        }
    }

    /// Completes the evidence of a grant that has ended by `time`. `next` describes its successor.
    fn end(&mut self, time: Timestamp, heard_at: Option<Timestamp>, next: Option<&Evidence>) {
        if let Some(since) = next.and_then(|next| next.serving_since) {
            self.last.record_replacement(since);
        }

        // A short lease can end between two samples.
        if self.was_connected && !self.is_reported {
            self.record_packet(heard_at);
        }

        if next.is_some() {
            self.last.replaced_at.get_or_insert(time);
        }
    }
}

fn describe_outage(group: &str, evidence: &Evidence, unknown_ms: Option<u64>) -> NewEvent {
    let holder = &evidence.holder;
    let transfer = Transfer::new(
        Some(holder.clone()),
        None,
        evidence.token,
        TransferCause::LeaseExpired,
        format!("{holder} stopped responding, and no node replaced it"),
    );

    // Only advertisements give evidence of an outage without a quorum.
    NewEvent::transfer(
        EventCode::VipInterrupted,
        Severity::Critical,
        group,
        VipMode::Vrrp,
        transfer.with_gap(None, unknown_ms),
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

    NewEvent::transfer(
        EventCode::VipResumed,
        Severity::Info,
        group,
        VipMode::Vrrp,
        transfer,
    )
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
            node: NodeId(1),
            is_local: false,
            sid: SessionId(1),
            ttl: Duration::from_secs(1),
            served_at: Some(at(1)),
            serving_since: None,
            replaced_at: None,
            heard_at: None,
            is_absent: false,
            has_quorum: false,
            is_down,
            is_unattended: true,
        }
    }

    /// Samples `evidence` at each of `seconds`, and returns the times and codes of the events.
    fn observe(
        tracker: &mut OutageTracker,
        seconds: impl IntoIterator<Item = i64>,
        evidence: &Evidence,
    ) -> Vec<(i64, EventCode)> {
        let mut events = Vec::new();
        for second in seconds {
            let sample = [("web".to_owned(), evidence.clone())].into();
            let findings = tracker.update(at(second), sample, |_, _| None, |_| Vec::new());
            for NewEvent(event) in findings.events {
                events.push((event.time.as_second(), event.code));
            }
        }
        events
    }

    /// Ends the grant at `second`. Returns the seconds at which its service and the unknown time end.
    fn end_grant(tracker: &mut OutageTracker, second: i64) -> (i64, i64) {
        let findings = tracker.update(at(second), BTreeMap::new(), |_, _| None, |_| Vec::new());
        let (_, last) = findings.grants[0];
        (last.seen_at.as_second(), last.silent_since.as_second())
    }

    /// Shows the heir as the holder at `second`. Returns the seconds of the outage's start and end.
    fn promote_heir(
        tracker: &mut OutageTracker,
        second: i64,
        serving_since: Option<i64>,
        last_packet: Option<i64>,
    ) -> (i64, i64) {
        let heir = Evidence {
            token: 8,
            serving_since: serving_since.map(at),
            ..silent(false)
        };
        let sample = [("web".to_owned(), heir)].into();
        let last_packet_of = |_, _| last_packet.map(at);
        let findings = tracker.update(at(second), sample, last_packet_of, |_| Vec::new());

        let (_, last) = findings.grants[0];
        let replaced_at = last.replaced_at.unwrap();
        (last.silent_since.as_second(), replaced_at.as_second())
    }

    /// The heir has advertised at `second`, and the state still names lb1.
    fn replaced(second: i64) -> Evidence {
        Evidence {
            served_at: None,
            replaced_at: Some(at(second)),
            ..silent(false)
        }
    }

    /// Only the mesh shows lb1, as on a witness or for a routed VIP.
    fn heard(second: i64) -> Evidence {
        Evidence {
            served_at: None,
            heard_at: Some(at(second)),
            ..silent(false)
        }
    }

    #[test]
    fn first_advertisement_of_the_heir_ends_the_outage_before_the_log_does() {
        let tracker = &mut OutageTracker::new(None);
        observe(tracker, 0..3, &silent(false));
        observe(tracker, [3], &replaced(3));
        observe(tracker, [4], &replaced(4));
        assert_eq!(promote_heir(tracker, 5, Some(5), None), (1, 3));
    }

    #[test]
    fn outage_ends_with_the_claim_of_the_heir_and_not_with_the_next_sample() {
        let tracker = &mut OutageTracker::new(None);
        observe(tracker, 0..3, &silent(false));
        assert_eq!(promote_heir(tracker, 4, Some(3), None), (1, 3));
    }

    #[test]
    fn advertisement_of_another_director_is_no_replacement_if_the_holder_continues() {
        let tracker = &mut OutageTracker::new(None);
        observe(tracker, [0], &replaced(-1));
        observe(tracker, [1], &replaced(1));
        let serving = Evidence {
            served_at: Some(at(2)),
            ..silent(false)
        };
        observe(tracker, 2..5, &serving);
        assert_eq!(promote_heir(tracker, 5, None, None), (2, 5));
    }

    #[test]
    fn packets_of_a_thawed_holder_do_not_erase_its_outage() {
        let tracker = &mut OutageTracker::new(None);
        observe(tracker, 0..3, &silent(false));
        observe(tracker, [3], &replaced(3));
        observe(tracker, [4], &heard(4));
        assert_eq!(promote_heir(tracker, 5, None, Some(5)), (1, 3));
    }

    #[test]
    fn outage_between_two_samples_begins_with_the_last_packet() {
        let tracker = &mut OutageTracker::new(None);
        observe(tracker, [0], &heard(0));
        assert_eq!(promote_heir(tracker, 2, None, Some(1)), (1, 2));
    }

    #[test]
    fn handshake_of_the_holders_next_process_is_no_service() {
        let absent = |second| Evidence {
            is_absent: true,
            ..heard(second)
        };
        let tracker = &mut OutageTracker::new(None);
        observe(tracker, [0], &heard(0));
        observe(tracker, [2], &absent(1));
        observe(tracker, [4], &absent(4));
        assert_eq!(promote_heir(tracker, 5, None, Some(4)), (1, 5));
    }

    #[test]
    fn failover_after_a_long_lease_has_no_unknown_time() {
        let evidence = Evidence {
            ttl: Duration::from_secs(20),
            ..silent(false)
        };
        let tracker = &mut OutageTracker::new(None);
        observe(tracker, 0..=21, &evidence);
        assert_eq!(end_grant(tracker, 22), (1, 1));
    }

    #[test]
    fn evidence_is_available_before_a_sample_shows_the_end_of_the_grant() {
        let sample = [("web".to_owned(), silent(false))].into();
        let findings = OutageTracker::new(None).update(at(1), sample, |_, _| None, |_| Vec::new());
        assert_eq!(findings.grants[0].1.seen_at, at(1));
    }

    #[test]
    fn packets_prove_service_only_after_a_lasting_quorum() {
        let proven_at = |has_quorum, until| {
            let mut tracker = OutageTracker::new(None);
            for second in 0..=until {
                let evidence = Evidence {
                    has_quorum,
                    ..heard(second)
                };
                observe(&mut tracker, [second], &evidence);
            }
            tracker.grants["web"].last.proven_at
        };

        assert_eq!(proven_at(false, 10), None);
        assert_eq!(proven_at(true, 3), None);
        assert_eq!(proven_at(true, 10), Some(at(10)));
    }

    #[test]
    fn holder_that_was_silent_for_a_lease_before_its_grant_has_no_sign() {
        for (last_packet, has_sign) in [(1, false), (60, true)] {
            let mut tracker = OutageTracker::new(None);
            observe(&mut tracker, [60], &heard(last_packet));
            assert_eq!(tracker.grants["web"].last.has_sign, has_sign);
        }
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
        assert_eq!(events, [(1, EventCode::VipInterrupted)]);

        let mut evidence = silent(false);
        evidence.served_at = Some(at(1) + SignedDuration::from_millis(2));
        evidence.heard_at = Some(at(50));
        assert_eq!(observe(tracker, [50], &evidence), []);

        evidence.served_at = Some(at(51));
        let events = observe(tracker, 51..53, &evidence);
        assert_eq!(events, [(51, EventCode::VipResumed)]);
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
        tracker.update(at(49), BTreeMap::new(), |_, _| None, |_| Vec::new());
        observe(tracker, 50..53, &no_sign);
        assert_eq!(end_grant(tracker, 53), (10, 50));

        tracker.on_caught_up();
        observe(tracker, [54], &no_sign);
        assert_eq!(end_grant(tracker, 55), (54, 54));
    }

    #[test]
    fn own_service_outlasts_an_election_but_no_longer_lack_of_a_quorum() {
        let start = |is_local, without_quorum: std::ops::Range<i64>| {
            let mut tracker = OutageTracker::new(None);
            for second in 0..20 {
                let evidence = Evidence {
                    is_local,
                    served_at: Some(at(second + 1)),
                    serving_since: Some(at(0)),
                    has_quorum: !without_quorum.contains(&second),
                    ..silent(false)
                };
                observe(&mut tracker, [second], &evidence);
            }
            let period = tracker.grants["web"].last.own_service;
            period.map(|period| period.start.as_second())
        };

        assert_eq!(start(true, 5..7), Some(0));
        assert_eq!(start(true, 5..10), Some(10));
        assert_eq!(start(false, 5..7), None);
    }

    #[test]
    fn recorded_outage_continues_under_the_grant_of_a_dead_heir() {
        let recorded = LastService::new(7, at(10), at(10));

        let mut dead_heir = LastService::new(8, at(9), at(40));
        dead_heir.extend_to(&recorded);
        assert_eq!(dead_heir.silent_since, at(10));

        let mut serving_heir = LastService {
            proven_at: Some(at(30)),
            ..LastService::new(8, at(30), at(30))
        };
        serving_heir.extend_to(&recorded);
        assert_eq!(serving_heir.silent_since, at(30));
    }
}
