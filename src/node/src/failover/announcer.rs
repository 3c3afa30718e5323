//! Schedules bursts of gratuitous ARP and unsolicited neighbour advertisements.
//!
//! As in keepalived, a burst consists of rounds over all of an instance's addresses. Every waiting
//! burst sends its first round before any sends its second, so that hosts quickly learn all
//! addresses after a large takeover.
//!
//! Small bursts also wait for the [budget](hamesh_vrrp::lan::budget) of their port.

use hamesh_director::{Announcement, ProbeScheduler};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_vrrp::lan::budget::Packet;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

/// Holds the unfinished bursts, and decides which packet is sent when.
#[derive(Default)]
pub(super) struct Announcer {
    queues: BTreeMap<QueueId, Queue>,
}

impl Announcer {
    /// Queues a burst for `announcement`.
    pub(super) fn push(
        &mut self,
        now: LeaseInstant,
        budgets: &mut ProbeScheduler,
        announcement: Announcement,
    ) {
        let is_budgeted = budgets.begin_burst(now, &announcement);
        let id = if !announcement.interval.is_zero() {
            QueueId::Paced(announcement.queue.clone())
        } else if is_budgeted {
            QueueId::Budgeted(announcement.interface.clone())
        } else {
            QueueId::Unpaced
        };
        let is_slow = id != QueueId::Unpaced;
        let queue = self.queues.entry(id).or_default();

        let burst = Burst {
            announcement,
            is_budgeted,
            packet: Packet::Announcement,
            next_address: 0,
            consecutive_drops: 0,
        };
        if is_slow {
            // The queue could otherwise grow without bound.
            queue.replace(burst);
        } else {
            queue.first_rounds.push_back(burst);
        }

        // The budget may allow a first round while it delays a later one.
        queue.budget_at = now;
    }

    /// Delays the repetitions until `until`, or until their queue receives a new burst.
    pub(super) fn delay_repetitions(&mut self, until: LeaseInstant) {
        for queue in self.queues.values_mut() {
            if queue.has_only_repetitions() {
                queue.budget_at = queue.budget_at.later(until);
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        self.queues
            .values()
            .filter_map(Queue::next_deadline)
            .reduce(LeaseInstant::earlier)
    }

    /// Sends one packet from each queue that is due. `send` returns false if the packet was
    /// dropped.
    pub(super) fn poll(
        &mut self,
        now: LeaseInstant,
        budgets: &mut ProbeScheduler,
        mut send: impl FnMut(&Announcement, IpAddr) -> bool,
    ) {
        for queue in self.queues.values_mut() {
            if queue.next_deadline().is_some_and(|time| now.reached(time)) {
                queue.send_next(now, budgets, &mut send);
            }
        }
    }
}

/// Selects the queue of a burst.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum QueueId {
    /// Shared by all bursts that have neither a pause between packets nor a budget.
    Unpaced,
    /// Shared by the other bursts without a pause on this interface.
    Budgeted(String),
    /// Shared by the bursts that have a pause and this [`Announcement::queue`].
    Paced(String),
}

/// Bursts that send one round at a time, in turn.
#[derive(Default)]
struct Queue {
    /// The burst that is in the middle of a round.
    current: Option<Burst>,
    /// The bursts that have not sent anything yet.
    first_rounds: VecDeque<Burst>,
    /// The bursts that have finished a round and wait for their next one.
    later_rounds: VecDeque<Burst>,
    /// The end of the pause after the previous packet.
    ready_at: LeaseInstant,
    /// When the budgets of packets and of CPU time allow the next packet.
    budget_at: LeaseInstant,
}

impl Queue {
    fn next_deadline(&self) -> Option<LeaseInstant> {
        let empty =
            self.current.is_none() && self.first_rounds.is_empty() && self.later_rounds.is_empty();
        (!empty).then_some(self.ready_at.later(self.budget_at))
    }

    fn has_only_repetitions(&self) -> bool {
        let mut bursts = self.current.iter().chain(&self.first_rounds);
        bursts.all(|burst| burst.packet == Packet::Repetition)
    }

    /// Queues `burst`, and merges any waiting burst for the same addresses into it.
    ///
    /// If the replaced burst was waiting for its first round, `burst` takes its position.
    fn replace(&mut self, mut burst: Burst) {
        burst.absorb_from(&mut self.later_rounds);
        match burst.absorb_from(&mut self.first_rounds) {
            Some(position) => self.first_rounds.insert(position, burst),
            None => self.first_rounds.push_back(burst),
        }
    }

    fn pop(&mut self) -> Option<Burst> {
        self.current
            .take()
            .or_else(|| self.first_rounds.pop_front())
            .or_else(|| self.later_rounds.pop_front())
    }

    /// Sends the next packet, and requeues its burst unless that has finished or is abandoned.
    fn send_next(
        &mut self,
        now: LeaseInstant,
        budgets: &mut ProbeScheduler,
        mut send: impl FnMut(&Announcement, IpAddr) -> bool,
    ) {
        let Some(mut burst) = self.pop() else { return };
        if burst.is_budgeted
            && let Err(time) = budgets.spend(now, &burst.announcement.interface, burst.packet)
        {
            self.budget_at = time;
            if burst.packet == Packet::Announcement {
                self.first_rounds.push_front(burst);
            } else {
                self.later_rounds.push_front(burst);
            }
            return;
        }

        let addresses = &burst.announcement.addresses;
        let count = addresses.len();

        let was_sent = send(&burst.announcement, addresses[burst.next_address]);
        if was_sent {
            burst.consecutive_drops = 0;
        } else {
            burst.consecutive_drops += 1;
        }

        // A few drops indicate a full transmit queue. A whole round of them indicates a closed
        // gate.
        if burst.consecutive_drops >= count {
            return;
        }

        self.ready_at = now + burst.announcement.interval;
        burst.next_address = (burst.next_address + 1) % count;
        if burst.next_address > 0 {
            self.current = Some(burst);
        } else if burst.announcement.rounds > 1 {
            burst.announcement.rounds -= 1;
            burst.packet = Packet::Repetition;
            self.later_rounds.push_back(burst);
        }
    }
}

/// An announcement and its progress. `announcement.rounds` counts the remaining rounds.
struct Burst {
    announcement: Announcement,
    /// Whether each packet waits for the budget.
    is_budgeted: bool,
    /// The kind of the packets in this round.
    packet: Packet,
    /// An index into `announcement.addresses`.
    next_address: usize,
    consecutive_drops: usize,
}

impl Burst {
    /// Removes the burst for the same addresses from `waiting`, and returns its position. `self`
    /// keeps the higher of the two round counts.
    fn absorb_from(&mut self, waiting: &mut VecDeque<Self>) -> Option<usize> {
        let position = waiting
            .iter()
            .position(|other| other.announcement.addresses == self.announcement.addresses)?;
        let replaced = waiting.remove(position)?;
        self.announcement.rounds = self.announcement.rounds.max(replaced.announcement.rounds);
        Some(position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const INTERVAL: Duration = Duration::from_millis(20);

    fn address(host: u8) -> IpAddr {
        IpAddr::from([10, 9, 0, host])
    }

    fn announcement(hosts: &[u8], rounds: u8, interval: Duration) -> Announcement {
        Announcement {
            interface: "eth0".to_owned(),
            mac: [2; 6],
            addresses: hosts.iter().copied().map(address).collect(),
            router: false,
            rounds,
            interval,
            queue: "eth0".to_owned(),
        }
    }

    /// Runs the bursts, given as hosts and rounds. Returns the attempted packets and the time of
    /// the last.
    fn run(
        bursts: &[(&[u8], u8)],
        interval: Duration,
        passes: impl Fn(IpAddr) -> bool,
    ) -> (Vec<IpAddr>, Duration) {
        let mut announcer = Announcer::default();
        let mut budgets = ProbeScheduler::default();
        let start = LeaseInstant::default();

        // After a large burst the budget does not apply.
        budgets.begin_burst(start, &announcement(&[0], 100, interval));
        for &(hosts, rounds) in bursts {
            announcer.push(start, &mut budgets, announcement(hosts, rounds, interval));
        }
        let (mut attempts, mut elapsed) = (Vec::new(), Duration::ZERO);
        while let Some(now) = announcer.next_deadline() {
            elapsed = now.since(LeaseInstant::default());
            announcer.poll(now, &mut budgets, |_, address| {
                attempts.push(address);
                passes(address)
            });
        }
        (attempts, elapsed)
    }

    #[test]
    fn all_first_rounds_precede_any_second_round() {
        for interval in [Duration::ZERO, INTERVAL] {
            let expected = [1, 2, 3, 1, 2, 3, 1, 2].map(address).to_vec();
            assert_eq!(
                run(&[(&[1, 2], 3), (&[3], 2)], interval, |_| true),
                (expected, interval * 7)
            );
        }
    }

    #[test]
    fn budget_delays_only_the_repetitions_of_small_bursts() {
        let mut announcer = Announcer::default();
        let mut budgets = ProbeScheduler::default();
        let start = LeaseInstant::default();

        let mut sent = Vec::new();
        for (hosts, end) in [(&[1, 2][..], Duration::ZERO), (&[3], Duration::MAX)] {
            announcer.push(start, &mut budgets, announcement(hosts, 5, Duration::ZERO));
            while let Some(now) = announcer.next_deadline()
                && now.since(start) <= end
            {
                announcer.poll(now, &mut budgets, |_, address| {
                    sent.push((address, now.since(start).as_secs()));
                    true
                });
            }
        }

        let at_once = sent.iter().filter(|(_, second)| *second == 0);
        let at_once: Vec<_> = at_once.map(|(address, _)| *address).collect();
        assert_eq!(at_once, [1, 2, 1, 2, 1, 3].map(address));
        assert_eq!(sent.len(), 15);
    }

    #[test]
    fn delay_of_repetitions_holds_up_no_first_round() {
        let mut announcer = Announcer::default();
        let mut budgets = ProbeScheduler::default();
        let start = LeaseInstant::default();
        let later = start + INTERVAL;

        announcer.push(
            start,
            &mut budgets,
            announcement(&[1, 2], 100, Duration::ZERO),
        );
        for _ in [1, 2] {
            announcer.delay_repetitions(later);
            assert_eq!(announcer.next_deadline(), Some(start));
            announcer.poll(start, &mut budgets, |_, _| true);
        }

        announcer.delay_repetitions(later);
        assert_eq!(announcer.next_deadline(), Some(later));

        announcer.push(start, &mut budgets, announcement(&[3], 100, Duration::ZERO));
        assert_eq!(announcer.next_deadline(), Some(start));
    }

    #[test]
    fn paced_burst_replaces_its_duplicate() {
        assert_eq!(
            run(&[(&[1], 2), (&[2], 1), (&[1], 1)], INTERVAL, |_| true).0,
            [1, 2, 1].map(address)
        );
    }

    #[test]
    fn burst_ends_after_a_whole_round_of_drops() {
        let (attempts, _) = run(&[(&[1, 2], 200), (&[3, 4], 2)], INTERVAL, |sent| {
            sent == address(4)
        });
        assert_eq!(attempts, [1, 2, 3, 4, 3, 4].map(address));
    }
}
