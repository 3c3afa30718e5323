//! One timer per VRRP instance, ordered by deadline.

use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::InstanceName;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// A position in the queue: a [`LeaseInstant`] in a form that has a total order.
///
/// The clock that includes suspend is compared first, so the order also holds across a suspend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Slot {
    with_suspend: Duration,
    raw: Duration,
}

impl Slot {
    fn at(instant: LeaseInstant) -> Self {
        let (with_suspend, raw) = instant.to_parts();
        Self { with_suspend, raw }
    }

    /// A slot after `now` and not after `deadline`, which timers with similar deadlines share.
    fn shared(now: LeaseInstant, deadline: LeaseInstant) -> Self {
        // A power of two between a quarter and half of the remaining time.
        let step = match (now.until(deadline) / 2).as_millis().checked_ilog2() {
            Some(exponent) => Duration::from_millis(2u64.saturating_pow(exponent)),
            None => return Self::at(deadline),
        };
        Self::at(deadline.round_down(LeaseInstant::default(), step))
    }

    fn instant(self) -> LeaseInstant {
        LeaseInstant::from_parts(self.with_suspend, self.raw)
    }
}

/// A priority queue of timers, each identified by the name of its instance.
///
/// Every advertisement postpones a BACKUP's timer, so postponing must be cheap. A postponed timer
/// stays in its old slot, and only moves when that slot expires. It then moves to a
/// [shared slot](Slot::shared), because it will probably be postponed again.
#[derive(Debug, Default)]
pub(super) struct TimerQueue {
    /// The timers to examine when each slot expires.
    slots: BTreeMap<Slot, Vec<InstanceName>>,
    timers: HashMap<InstanceName, Timer>,
}

#[derive(Debug, Default)]
struct Timer {
    /// When the timer expires. This is later than `slot` if the timer was postponed.
    deadline: LeaseInstant,
    /// The slot in which the timer is queued. Its entries in any other slot are stale.
    slot: Option<Slot>,
}

impl TimerQueue {
    /// Sets an instance's timer, or cancels it with `None`.
    pub(super) fn set(&mut self, name: &str, deadline: Option<LeaseInstant>) {
        let Some(deadline) = deadline else {
            self.timers.remove(name);
            return;
        };

        // Looking the name up first avoids allocating a key for an existing timer.
        let timer = match self.timers.get_mut(name) {
            Some(timer) => timer,
            None => self.timers.entry(name.to_owned()).or_default(),
        };
        timer.deadline = deadline;

        let slot = Slot::at(deadline);
        if timer.slot.is_none_or(|current| slot < current) {
            timer.slot = Some(slot);
            self.slots.entry(slot).or_default().push(name.to_owned());
        }
    }

    /// When to call [`Self::take_expired`]. No timer expires earlier, though all may expire later.
    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        let first = self.slots.keys().next()?;
        Some(first.instant())
    }

    /// Returns the instances whose timers have expired, and requeues postponed timers.
    pub(super) fn take_expired(&mut self, now: LeaseInstant) -> Vec<InstanceName> {
        let mut expired = Vec::new();
        while let Some(next) = self.next_deadline()
            && now.reached(next)
        {
            let Some((slot, names)) = self.slots.pop_first() else {
                break;
            };

            for name in names {
                let Some(timer) = self.timers.get_mut(&name) else {
                    continue;
                };
                if timer.slot != Some(slot) {
                    continue;
                }

                if now.reached(timer.deadline) {
                    timer.slot = None;
                    expired.push(name);
                } else {
                    let slot = Slot::shared(now, timer.deadline);
                    timer.slot = Some(slot);
                    self.slots.entry(slot).or_default().push(name);
                }
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> LeaseInstant {
        after_suspend(0, millis)
    }

    fn after_suspend(suspended: u64, millis: u64) -> LeaseInstant {
        LeaseInstant::from_parts(
            Duration::from_millis(millis + suspended),
            Duration::from_millis(millis),
        )
    }

    #[test]
    fn timers_expire_in_order_and_only_at_their_latest_deadline() {
        let mut timers = TimerQueue::default();
        timers.set("a", Some(at(30)));
        timers.set("b", Some(at(20)));
        timers.set("a", Some(at(10)));
        assert_eq!(timers.next_deadline(), Some(at(10)));
        assert_eq!(timers.take_expired(at(10)), ["a"]);
        timers.set("a", None);
        assert!(timers.take_expired(at(19)).is_empty());
        assert_eq!(timers.take_expired(at(20)), ["b"]);
        assert!(timers.take_expired(at(30)).is_empty());
        assert_eq!(timers.next_deadline(), None);
    }

    #[test]
    fn postponed_timer_expires_once() {
        let mut timers = TimerQueue::default();
        (30..40).for_each(|millis| timers.set("a", Some(at(millis))));
        assert!(timers.take_expired(at(38)).is_empty());
        assert_eq!(timers.next_deadline(), Some(at(39)));
        assert_eq!(timers.take_expired(at(39)), ["a"]);
        assert!(timers.take_expired(at(40)).is_empty());
        timers.set("a", Some(at(39)));
        assert_eq!(
            timers.take_expired(at(41)),
            ["a"],
            "the same deadline was set again"
        );
        timers.set("a", Some(at(60)));
        timers.set("a", Some(at(50)));
        assert_eq!(timers.take_expired(at(50)), ["a"]);
        timers.set("a", Some(at(60)));
        assert_eq!(
            timers.take_expired(at(60)),
            ["a"],
            "the slot lists the timer twice"
        );
        assert_eq!(timers.next_deadline(), None);
    }

    /// A hundred BACKUPs with an interval of 100 ms, whose MASTER stops after ten seconds.
    #[test]
    fn postponed_timers_share_wake_ups_and_expire_on_time() {
        let mut timers = TimerQueue::default();
        let mut wake_ups = 0;
        for millis in 0..10_000 {
            timers.set(&(millis % 100).to_string(), Some(at(millis + 360)));
            if timers.next_deadline() == Some(at(millis)) {
                assert!(timers.take_expired(at(millis)).is_empty());
                wake_ups += 1;
            }
        }
        assert!(wake_ups < 300, "{wake_ups}");

        for millis in 10_000..10_260 {
            assert!(timers.take_expired(at(millis)).is_empty());
        }
        for router in 0..100 {
            assert_eq!(
                timers.take_expired(at(10_260 + router)),
                [router.to_string()]
            );
        }
    }

    #[test]
    fn time_in_suspend_counts() {
        let mut timers = TimerQueue::default();
        timers.set("a", Some(at(110)));
        timers.set("b", Some(after_suspend(50, 105)));
        assert_eq!(timers.take_expired(after_suspend(50, 102)), ["a"]);
    }
}
