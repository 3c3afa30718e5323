//! Limits the ARP and NDP packets that a director sends through one port, with all of its VLANs.
//!
//! A switch with dynamic ARP inspection disables a port that sends more than 15 ARP packets in a
//! second. The probes therefore share one budget, and announcements are delayed to fit in beside
//! them.
//!
//! The kernel's packets count too, and cannot be delayed. Its replies are counted by the requests
//! that cause them. Its own requests are not visible, so the limits leave room for them.
//!
//! First announcements and the probes of a takeover cannot wait for room. Repetitions and
//! rehearsals therefore leave it free in advance.

use super::deadline::Deadline;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::tie_breaker::{self, PortLoad};
use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

/// The time over which ARP inspection counts packets.
pub const SWITCH_PERIOD: Duration = Duration::from_secs(1);
/// The default limit of ARP inspection.
pub(super) const SWITCH_LIMIT: usize = 15;
/// The shortest pause between packets that keeps them within [`SWITCH_LIMIT`].
const SWITCH_LIMIT_INTERVAL: Duration = interval_for(SWITCH_LIMIT);
/// The variation of the time that a packet takes to or from the switch.
const JITTER: Duration = Duration::from_millis(20);
/// All limits apply to any span of this length.
const WINDOW: Duration = SWITCH_PERIOD.saturating_add(JITTER);
/// Requests are counted in spans of this length, so that a client with one a second counts once.
const REQUEST_SPAN: Duration = SWITCH_PERIOD.saturating_sub(JITTER);
/// Requests are remembered for this long, so that the pause between two batches is no room.
const REQUEST_MEMORY: Duration = WINDOW.saturating_mul(2);
/// More requests than this within [`REQUEST_MEMORY`] exceed the switch's limit in some span.
const MAX_REMEMBERED_REQUESTS: usize = 3 * SWITCH_LIMIT;

/// The most probes while all peers reply.
pub(super) const IDLE_PROBES: usize = 3;
/// The most probes at any other time. Beside a takeover, the other probes keep their idle rate.
const MAX_PROBES: usize = IDLE_PROBES + MAX_TIE_BREAKER_PROBES;
/// The most probes of the tie-breaker.
const MAX_TIE_BREAKER_PROBES: usize = 5;
/// The shortest time between two other probes. A burst would make the tie-breaker wait for a
/// whole window.
const PROBE_SPACING: Duration = interval_for(MAX_PROBES);

/// A first announcement waits while the port has sent this many packets, without its replies.
const TOTAL_FOR_ANNOUNCEMENT: usize = 13;
/// A probe waits while the port has sent this many packets, including its replies.
const TOTAL_FOR_PROBE: usize = 11;
/// A repeated announcement waits while the port has sent this many, including its replies.
const TOTAL_FOR_REPETITION: usize = 10;
/// Further replies delay no probe, so that other hosts cannot starve the probes.
const MAX_COUNTED_REPLIES: usize = 5;
/// A client with one request a second sometimes has two in the second that the switch counts.
const EARLY_REPLIES: usize = 1;
/// Announcements are repeated only while there are fewer than this many.
const MAX_REPETITIONS: usize = 5;
/// The room that a rehearsal leaves for the kernel's own requests.
pub(super) const KERNEL_REQUESTS: usize = 1;
/// The most probes of a port that also sends [`MAX_COUNTED_REPLIES`].
const MAX_PROBES_BESIDE_REPLIES: usize = TOTAL_FOR_PROBE - MAX_COUNTED_REPLIES;
/// The most replies that fit in beside a rehearsal.
const REPLIES_BESIDE_REHEARSAL: usize =
    SWITCH_LIMIT - MAX_PROBES_BESIDE_REPLIES - KERNEL_REQUESTS - EARLY_REPLIES;
/// The most replies that fit in beside a rehearsal and announcements.
const REPLIES_BESIDE_BOTH: usize = SWITCH_LIMIT - MAX_PROBES - MAX_REPETITIONS;
/// One probe in this many goes to the request that has waited longest, whatever its priority.
const FAIR_TURN_PERIOD: u32 = 4;

const _: () = {
    // The tie-breaker's own rates fit into its shares.
    assert!(fits(&[tie_breaker::PROBE_INTERVAL], MAX_TIE_BREAKER_PROBES));
    assert!(fits(
        &[tie_breaker::IDLE_PROBE_INTERVAL],
        TieBreakerShare::Idle.probes()
    ));

    // Each kind of packet leaves room for the more urgent kinds, and all leave room for replies.
    assert!(TOTAL_FOR_REPETITION < TOTAL_FOR_PROBE);
    assert!(TOTAL_FOR_PROBE < TOTAL_FOR_ANNOUNCEMENT);
    assert!(TOTAL_FOR_ANNOUNCEMENT < SWITCH_LIMIT);

    // The replies and the tie-breaker's share leave room for the other probes.
    assert!(MAX_COUNTED_REPLIES + MAX_TIE_BREAKER_PROBES < TOTAL_FOR_PROBE);
    assert!(TieBreakerShare::Idle.probes() < IDLE_PROBES);
};

/// Whether periodic probes with these `periods` average at most `limit` per [`WINDOW`].
pub(super) const fn fits(mut periods: &[Duration], limit: usize) -> bool {
    let mut probes = 0.0;
    while let [period, rest @ ..] = periods {
        probes += WINDOW.div_duration_f64(*period);
        periods = rest;
    }
    probes <= limit as f64
}

/// The pause that gives at most `packets` per [`SWITCH_PERIOD`], in whole milliseconds.
const fn interval_for(packets: usize) -> Duration {
    let period_ms = SWITCH_PERIOD.as_secs() * 1000;
    Duration::from_millis(period_ms.div_ceil(packets as u64))
}

/// A kind of packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packet {
    /// A probe of the tie-breaker. It takes precedence over all other packets.
    TieBreakerProbe,
    /// Any other probe.
    Probe,
    /// The first announcement of an address in a burst.
    Announcement,
    /// A later announcement of that address.
    Repetition,
}

impl Packet {
    fn is_probe(self) -> bool {
        matches!(self, Self::TieBreakerProbe | Self::Probe)
    }
}

/// The part of a port's budget that is kept free for the tie-breaker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TieBreakerShare {
    /// No tie-breaker is behind the port.
    #[default]
    None,
    /// One probe a second, while the tie-breaker is only monitored.
    Idle,
    /// Five probes a second, while the peer is absent, and before and during a rehearsal.
    Full,
}

impl TieBreakerShare {
    const fn probes(self) -> usize {
        match self {
            Self::None => 0,
            Self::Idle => 1,
            Self::Full => MAX_TIE_BREAKER_PROBES,
        }
    }
}

/// The order in which due probes are sent, from first to last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// The probe helps to decide a suspected failure. The value is the time at which the suspicion
    /// began, so that the oldest is decided first.
    Suspicion(Duration),
    /// There is another sign of a fault.
    Doubt,
    /// A periodic probe.
    Routine,
}

/// A request to send a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeRequest {
    /// When the probe is due.
    pub deadline: Deadline,
    /// Its rank among the due probes.
    pub priority: Priority,
}

/// The announcements of one instance's addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Burst {
    /// The first of the addresses, which identifies the list.
    pub first_address: IpAddr,
    /// The number of announcements in all rounds.
    pub packets: usize,
    /// The pause after each announcement.
    pub interval: Duration,
}

/// The recent packets of one port, and the limits that apply to it.
#[derive(Clone, Debug, Default)]
pub struct PortBudget {
    /// The packets of the last [`WINDOW`], oldest first.
    sent: VecDeque<(LeaseInstant, Packet)>,
    /// The times of the kernel's latest replies in the last [`WINDOW`], newest first.
    replies: VecDeque<LeaseInstant>,
    /// The times of the latest requests that this host has answered, or would answer as the
    /// holder. Those of the last [`REQUEST_MEMORY`], newest first.
    requests: VecDeque<LeaseInstant>,
    /// The bursts of announcements that began in the last [`WINDOW`], newest first.
    bursts: VecDeque<(LeaseInstant, Burst)>,
    /// Counts the calls of [`Self::select`] that have selected a probe.
    turn: u32,
    /// The part of the budget that other packets leave free.
    pub tie_breaker: TieBreakerShare,
    /// Raises the limit for probes, while a peer does not reply or a search is running.
    pub is_extended: bool,
    /// Whether a peer has just begun to miss its probes.
    pub is_locating_fault: bool,
}

impl PortBudget {
    /// The earliest time at which `packet` may be sent.
    pub fn ready_at(&self, packet: Packet) -> LeaseInstant {
        let reserved = self.tie_breaker.probes();
        let replies = self.counted_replies();

        match packet {
            Packet::TieBreakerProbe => self
                .below(MAX_TIE_BREAKER_PROBES, |sent| sent == packet)
                .later(self.below(MAX_PROBES, Packet::is_probe)),
            Packet::Probe => self
                .below(self.probe_limit() - reserved, |sent| sent == packet)
                .later(self.below(MAX_PROBES, Packet::is_probe))
                .later(self.total_below(TOTAL_FOR_PROBE - replies))
                .later(self.end_of_spacing()),
            Packet::Announcement => self.total_below(TOTAL_FOR_ANNOUNCEMENT),
            Packet::Repetition => self
                .below(self.repetition_limit(), |sent| !sent.is_probe())
                .later(self.total_below(TOTAL_FOR_REPETITION - replies)),
        }
    }

    /// Records that `packet` is sent now.
    ///
    /// # Errors
    /// Returns [`Self::ready_at`] and records nothing if the packet must wait.
    pub fn spend(&mut self, now: LeaseInstant, packet: Packet) -> Result<(), LeaseInstant> {
        self.forget_replies(now);
        let ready_at = self.ready_at(packet);
        if !now.reached(ready_at) {
            return Err(ready_at);
        }

        self.sent.retain(|(time, _)| now.since(*time) < WINDOW);
        self.sent.push_back((now, packet));
        Ok(())
    }

    /// Records that the kernel has replied to another host's request.
    pub fn record_reply(&mut self, now: LeaseInstant) {
        self.replies.truncate(SWITCH_LIMIT);
        self.replies.retain(|time| now.since(*time) < WINDOW);
        self.replies.push_front(now);
        self.record_request(now);
    }

    /// Records a client's request for a VIP of another director. The replies to such requests
    /// begin together with the first announcement, too late to make room for them.
    pub fn record_request(&mut self, now: LeaseInstant) {
        self.requests.truncate(MAX_REMEMBERED_REQUESTS);
        self.requests.push_front(now);
    }

    /// Rates the room for a rehearsal. `expects_announcements` is only called if that matters.
    pub fn load(
        &mut self,
        now: LeaseInstant,
        expects_announcements: impl FnOnce() -> bool,
    ) -> PortLoad {
        self.forget_replies(now);
        let replies = self.expected_replies();

        if replies > REPLIES_BESIDE_BOTH && expects_announcements() {
            PortLoad::Announcements
        } else if self.is_locating_fault {
            PortLoad::Search
        } else if replies > REPLIES_BESIDE_REHEARSAL {
            PortLoad::Replies
        } else {
            PortLoad::Light
        }
    }

    /// Returns the one of `requests` whose probe is to be sent now, and records that probe.
    pub fn select<T>(
        &mut self,
        now: LeaseInstant,
        requests: impl IntoIterator<Item = (T, ProbeRequest)>,
    ) -> Option<T> {
        let is_fair_turn = self.turn % FAIR_TURN_PERIOD == FAIR_TURN_PERIOD - 1;
        let (selected, _) = requests
            .into_iter()
            .filter(|(_, request)| request.deadline.is_due(now))
            .min_by_key(|(_, request)| {
                let priority = (!is_fair_turn).then_some(request.priority);
                (priority, request.deadline.latest().to_parts())
            })?;

        self.spend(now, Packet::Probe).ok()?;
        self.turn = self.turn.wrapping_add(1);
        Some(selected)
    }

    /// Records the start of `burst`, and returns whether the budget applies to its packets.
    ///
    /// It does not if one burst for each list of addresses exceeds the limit of ARP inspection, as
    /// keepalived's would. The switch then has no such limit, and a delay would only lengthen the
    /// failover.
    pub fn begin_burst(&mut self, now: LeaseInstant, burst: Burst) -> bool {
        // Each burst has at least one packet, so older ones cannot change the result.
        self.bursts.truncate(SWITCH_LIMIT + 1);
        self.bursts.retain(|(time, earlier)| {
            now.since(*time) < WINDOW && earlier.first_address != burst.first_address
        });
        self.bursts.push_front((now, burst));

        let total: usize = self.bursts.iter().map(|(_, burst)| burst.packets).sum();
        total <= SWITCH_LIMIT || burst.interval >= SWITCH_LIMIT_INTERVAL
    }

    /// If the replies alone exceed the limit of ARP inspection, the switch has no such limit.
    fn counted_replies(&self) -> usize {
        if self.replies.len() > SWITCH_LIMIT {
            return 0;
        }

        self.replies.len().min(MAX_COUNTED_REPLIES)
    }

    /// The most requests in any recent second. As in [`Self::counted_replies`], none count if they
    /// alone exceed the limit.
    fn expected_replies(&self) -> usize {
        let count_back_from = |(index, last): (usize, &LeaseInstant)| {
            let is_in_span = |time: &LeaseInstant| last.since(*time) < REQUEST_SPAN;
            self.requests.partition_point(is_in_span) - index
        };
        let counts = self.requests.iter().enumerate().map(count_back_from);
        let peak = counts.max().unwrap_or(0);

        if peak > SWITCH_LIMIT { 0 } else { peak }
    }

    fn forget_replies(&mut self, now: LeaseInstant) {
        self.replies.retain(|time| now.since(*time) < WINDOW);
        self.requests
            .retain(|time| now.since(*time) < REQUEST_MEMORY);
    }

    /// Announcements are repeated only while there are fewer than this many. At least one a window
    /// is allowed, so that every burst ends.
    fn repetition_limit(&self) -> usize {
        // The peer can be lost at any time, and the tie-breaker then needs its full share.
        let probes = match self.tie_breaker {
            TieBreakerShare::None => self.probe_limit(),
            TieBreakerShare::Idle | TieBreakerShare::Full => MAX_PROBES,
        };

        let room = TOTAL_FOR_ANNOUNCEMENT.saturating_sub(probes + self.expected_replies());
        room.clamp(1, MAX_REPETITIONS)
    }

    fn probe_limit(&self) -> usize {
        if self.is_extended || self.tie_breaker == TieBreakerShare::Full {
            MAX_PROBES
        } else {
            IDLE_PROBES
        }
    }

    /// The time from which the window has fewer than `limit` packets of any kind.
    ///
    /// The tie-breaker counts with its share, or with its probes if those are more, as at the end
    /// of a rehearsal. One other packet always fits, so that every burst ends.
    fn total_below(&self, limit: usize) -> LeaseInstant {
        let limit = limit.max(self.tie_breaker.probes() + 1);
        let unreserved = limit - self.tie_breaker.probes();
        self.below(unreserved, |sent| sent != Packet::TieBreakerProbe)
            .later(self.below(limit, |_| true))
    }

    /// The time from which the window has fewer than `limit` packets that are `counted`.
    fn below(&self, limit: usize, counted: impl Fn(Packet) -> bool) -> LeaseInstant {
        let mut newest_first = self.sent.iter().rev().filter(|(_, sent)| counted(*sent));
        let oldest_allowed = newest_first.nth(limit - 1);
        oldest_allowed.map_or_else(LeaseInstant::default, |(time, _)| *time + WINDOW)
    }

    fn end_of_spacing(&self) -> LeaseInstant {
        let last = self.sent.iter().rfind(|(_, sent)| *sent == Packet::Probe);
        last.map_or_else(LeaseInstant::default, |(time, _)| *time + PROBE_SPACING)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Packet::{Announcement, Probe, Repetition, TieBreakerProbe};

    const STEP_MS: u64 = 5;

    fn at(ms: u64) -> LeaseInstant {
        LeaseInstant::default() + Duration::from_millis(ms)
    }

    fn budget(tie_breaker: TieBreakerShare, is_extended: bool) -> PortBudget {
        PortBudget {
            tie_breaker,
            is_extended,
            ..PortBudget::default()
        }
    }

    /// Sends each of `kinds` whenever the budget allows it, and returns the packets by time.
    fn saturate(budget: &mut PortBudget, kinds: &[Packet], span: [u64; 2]) -> Vec<(u64, Packet)> {
        let mut sent = Vec::new();
        for ms in (span[0] / STEP_MS..span[1] / STEP_MS).map(|step| step * STEP_MS) {
            for &kind in kinds {
                if budget.spend(at(ms), kind).is_ok() {
                    sent.push((ms, kind));
                }
            }
        }
        sent
    }

    /// The most packets of `kinds` in any second.
    fn peak(sent: &[(u64, Packet)], kinds: &[Packet]) -> usize {
        let count_from = |start: u64| {
            let is_counted = |(ms, kind): &&(u64, Packet)| {
                (start..=start + 1000).contains(ms) && kinds.contains(kind)
            };
            sent.iter().filter(is_counted).count()
        };
        sent.iter().map(|(ms, _)| count_from(*ms)).max().unwrap()
    }

    #[test]
    fn probes_are_limited_by_the_state_of_the_peers_and_the_tie_breaker() {
        for (share, is_extended, expected) in [
            (TieBreakerShare::None, false, 3),
            (TieBreakerShare::None, true, 8),
            (TieBreakerShare::Idle, false, 2),
            (TieBreakerShare::Idle, true, 7),
            (TieBreakerShare::Full, false, 3),
            (TieBreakerShare::Full, true, 3),
        ] {
            let sent = saturate(&mut budget(share, is_extended), &[Probe], [0, 5000]);
            assert_eq!(peak(&sent, &[Probe]), expected, "{share:?}");
        }
    }

    #[test]
    fn no_kind_starves_when_all_compete() {
        let kinds = [Repetition, Probe, TieBreakerProbe];
        let sent = saturate(&mut budget(TieBreakerShare::Full, true), &kinds, [0, 5000]);
        let steady: Vec<_> = sent.into_iter().filter(|(ms, _)| *ms > 2000).collect();

        assert_eq!(peak(&steady, &[TieBreakerProbe]), 5);
        assert!(peak(&steady, &[Probe, TieBreakerProbe]) <= 8);
        assert!(peak(&steady, &[Probe]) >= 1 && peak(&steady, &[Repetition]) >= 1);
        assert!(peak(&steady, &kinds) <= TOTAL_FOR_PROBE);
    }

    #[test]
    fn tie_breaker_waits_little_after_a_search_at_the_full_rate() {
        for end in (2000..3000).step_by(50) {
            let mut budget = budget(TieBreakerShare::Idle, true);
            saturate(&mut budget, &[Probe], [0, end]);

            budget.tie_breaker = TieBreakerShare::Full;
            for ms in (end..).step_by(205).take(10) {
                assert!(at(ms + 130).reached(budget.ready_at(TieBreakerProbe)));
                let time = at(ms).later(budget.ready_at(TieBreakerProbe));
                budget.spend(time, TieBreakerProbe).unwrap();
            }
        }
    }

    #[test]
    fn tie_breaker_probes_count_after_their_share_has_ended() {
        for share in [TieBreakerShare::None, TieBreakerShare::Idle] {
            for (kinds, limit) in [
                (&[Announcement][..], TOTAL_FOR_ANNOUNCEMENT),
                (&[Repetition, Probe], TOTAL_FOR_PROBE),
            ] {
                let mut budget = budget(TieBreakerShare::Full, true);
                let before = saturate(&mut budget, &[TieBreakerProbe, Probe], [0, 500]);

                budget.tie_breaker = share;
                let after = saturate(&mut budget, kinds, [500, 1000]);

                assert!(!after.is_empty());
                assert!(before.len() + after.len() <= limit, "{share:?}: {after:?}");
            }
        }
    }

    #[test]
    fn repetitions_leave_room_for_first_announcements() {
        let mut budget = budget(TieBreakerShare::None, true);
        saturate(&mut budget, &[Probe, Repetition], [0, 3000]);

        assert_eq!(budget.spend(at(3000), Announcement), Ok(()));
    }

    #[test]
    fn replies_delay_other_packets_unless_they_alone_exceed_the_switch_limit() {
        let peak_beside = |replies_per_second: u64| {
            let mut budget = budget(TieBreakerShare::Full, true);
            let kinds = [Probe, Repetition, TieBreakerProbe];
            let period = 1000 / replies_per_second;

            let mut sent = Vec::new();
            for ms in (0..5000).step_by(period.try_into().unwrap()) {
                budget.record_reply(at(ms));
                sent.extend(saturate(&mut budget, &kinds, [ms, ms + period]));
            }
            sent.retain(|(ms, _)| *ms > 2000);
            assert!(peak(&sent, &[Probe]) >= 1);
            peak(&sent, &kinds)
        };

        // The first announcements of two VIPs wait for no reply.
        let undelayed = 5 + EARLY_REPLIES + KERNEL_REQUESTS + 2;
        assert!(peak_beside(5) + undelayed <= SWITCH_LIMIT);
        assert!(peak_beside(100) >= 10);
    }

    /// A port on which `clients` have sent their requests together, at 0 ms and at 1,000 ms.
    fn with_clients(tie_breaker: TieBreakerShare, clients: usize) -> PortBudget {
        let mut budget = budget(tie_breaker, false);
        for ms in [0, 1000] {
            for _ in 0..clients {
                budget.record_request(at(ms));
            }
        }
        budget
    }

    #[test]
    fn repetitions_leave_room_for_expected_replies_and_a_takeover() {
        for (share, clients, expected) in [
            (TieBreakerShare::None, 0, 5),
            (TieBreakerShare::None, 8, 2),
            (TieBreakerShare::Idle, 0, 5),
            (TieBreakerShare::Idle, 3, 2),
            (TieBreakerShare::Idle, 15, 1),
            (TieBreakerShare::Idle, 16, 5),
        ] {
            let mut budget = with_clients(share, clients);
            let sent = saturate(&mut budget, &[Repetition], [1000, 2000]);
            assert_eq!(sent.len(), expected, "{share:?}, {clients} clients");
        }
    }

    #[test]
    fn load_depends_on_the_requests_of_the_last_two_seconds() {
        for (clients, ms, expects_announcements, expected) in [
            (2, 1000, true, PortLoad::Light),
            (3, 1000, true, PortLoad::Announcements),
            (7, 1000, false, PortLoad::Light),
            (8, 1000, false, PortLoad::Replies),
            (8, 3000, false, PortLoad::Replies),
            (8, 3100, true, PortLoad::Light),
            (16, 1000, true, PortLoad::Light),
        ] {
            let mut budget = with_clients(TieBreakerShare::Idle, clients);
            let load = budget.load(at(ms), || expects_announcements);
            assert_eq!(load, expected, "{clients} clients at {ms} ms");
        }
    }

    #[test]
    fn requests_for_another_director_delay_no_probe() {
        let probes_beside = |clients| {
            let mut budget = with_clients(TieBreakerShare::Idle, clients);
            budget.is_extended = true;
            saturate(&mut budget, &[Probe], [1000, 3000])
        };

        assert_eq!(probes_beside(10), probes_beside(0));
    }

    #[test]
    fn bursts_are_limited_unless_they_alone_exceed_the_switch_limit() {
        let mut budget = PortBudget::default();
        let mut begin = |ms, host, packets, pause| {
            let burst = Burst {
                first_address: [10, 0, 0, host].into(),
                packets,
                interval: Duration::from_millis(pause),
            };
            budget.begin_burst(at(ms), burst)
        };

        assert!(begin(0, 1, 10, 0));
        assert!(begin(100, 2, 5, 0));
        assert!(begin(150, 1, 10, 0), "keepalived would not repeat it");
        assert!(!begin(200, 3, 5, 0));
        assert!(begin(2000, 1, 15, 0));
        assert!(!begin(4000, 1, 500, 10));
        assert!(begin(4000, 1, 500, 100));
    }

    #[test]
    fn routine_probe_gets_a_turn_beside_an_endless_suspicion() {
        let mut budget = budget(TieBreakerShare::None, true);
        let request = |ms, priority| ProbeRequest {
            deadline: Deadline::exact(at(ms)),
            priority,
        };

        let mut selected = Vec::new();
        for ms in [1000, 1200, 1400, 1600] {
            let requests = [
                ("routine", request(0, Priority::Routine)),
                ("doubt", request(ms, Priority::Doubt)),
                (
                    "suspicion",
                    request(ms, Priority::Suspicion(Duration::ZERO)),
                ),
            ];
            selected.extend(budget.select(at(ms), requests));
        }
        assert_eq!(selected, ["suspicion", "suspicion", "suspicion", "routine"]);
    }
}
