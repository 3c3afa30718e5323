//! Schedules bursts of gratuitous ARP and unsolicited neighbour advertisements.
//!
//! As in keepalived, a burst consists of rounds over all of an instance's addresses. Every waiting
//! burst sends its first round before any sends its second, so that hosts quickly learn all
//! addresses after a large takeover.

use crate::director::Announcement;
use hamesh_fencing::clock::LeaseInstant;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

#[derive(Default)]
pub(super) struct Announcer {
    /// The queue `None` holds the bursts that have no pause between packets.
    queues: BTreeMap<Option<String>, Queue>,
}

#[derive(Default)]
struct Queue {
    current: Option<Burst>,
    first_rounds: VecDeque<Burst>,
    later_rounds: VecDeque<Burst>,
    ready_at: LeaseInstant,
}

struct Burst {
    announcement: Announcement,
    next_address: usize,
    consecutive_drops: usize,
}

impl Queue {
    fn next_deadline(&self) -> Option<LeaseInstant> {
        let empty =
            self.current.is_none() && self.first_rounds.is_empty() && self.later_rounds.is_empty();
        (!empty).then_some(self.ready_at)
    }
}

impl Announcer {
    pub(super) fn push(&mut self, announcement: Announcement) {
        let paced = !announcement.interval.is_zero();
        let queue = self
            .queues
            .entry(paced.then(|| announcement.queue.clone()))
            .or_default();
        let mut burst = Burst {
            announcement,
            next_address: 0,
            consecutive_drops: 0,
        };
        let mut position = None;
        // A paced queue could grow without bound, so a burst replaces any that waits for the same
        // addresses.
        for waiting in [&mut queue.later_rounds, &mut queue.first_rounds]
            .into_iter()
            .filter(|_| paced)
        {
            position = waiting
                .iter()
                .position(|other| other.announcement.addresses == burst.announcement.addresses);
            if let Some(replaced) = position.and_then(|position| waiting.remove(position)) {
                burst.announcement.rounds =
                    burst.announcement.rounds.max(replaced.announcement.rounds);
            }
        }
        queue
            .first_rounds
            .insert(position.unwrap_or(queue.first_rounds.len()), burst);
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
        mut send: impl FnMut(&Announcement, IpAddr) -> bool,
    ) {
        for queue in self
            .queues
            .values_mut()
            .filter(|queue| now.reached(queue.ready_at))
        {
            let next = queue
                .current
                .take()
                .or_else(|| queue.first_rounds.pop_front());
            let Some(mut burst) = next.or_else(|| queue.later_rounds.pop_front()) else {
                continue;
            };
            let count = burst.announcement.addresses.len();
            let sent = send(
                &burst.announcement,
                burst.announcement.addresses[burst.next_address],
            );
            burst.consecutive_drops = if sent { 0 } else { burst.consecutive_drops + 1 };
            // A few drops indicate a full transmit queue. A whole round of them indicates a closed
            // gate.
            if burst.consecutive_drops >= count {
                continue;
            }
            queue.ready_at = now + burst.announcement.interval;
            burst.next_address = (burst.next_address + 1) % count;
            if burst.next_address > 0 {
                queue.current = Some(burst);
            } else if burst.announcement.rounds > 1 {
                burst.announcement.rounds -= 1;
                queue.later_rounds.push_back(burst);
            }
        }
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

    /// Runs the bursts, given as hosts and rounds. Returns the attempted packets and the time of
    /// the last.
    fn run(
        bursts: &[(&[u8], u8)],
        interval: Duration,
        passes: impl Fn(IpAddr) -> bool,
    ) -> (Vec<IpAddr>, Duration) {
        let mut announcer = Announcer::default();
        for &(hosts, rounds) in bursts {
            let (interface, queue) = ("eth0".to_owned(), "eth0".to_owned());
            let addresses = hosts.iter().copied().map(address).collect();
            announcer.push(Announcement {
                interface,
                mac: [2; 6],
                addresses,
                router: false,
                rounds,
                interval,
                queue,
            });
        }
        let (mut attempts, mut elapsed) = (Vec::new(), Duration::ZERO);
        while let Some(now) = announcer.next_deadline() {
            elapsed = now.since(LeaseInstant::default());
            announcer.poll(now, |_, address| {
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
