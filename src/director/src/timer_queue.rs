//! One timer per VRRP instance, ordered by deadline.

use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::InstanceName;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// The two clocks of a [`LeaseInstant`]. The first counts time in suspend, so the order also holds
/// across a suspend.
type Slot = (Duration, Duration);

/// Every advertisement postpones a BACKUP's timer, so postponing is lazy: the timer stays in its
/// old slot and moves when that slot expires.
#[derive(Debug, Default)]
pub(super) struct TimerQueue {
    slots: BTreeMap<Slot, Vec<InstanceName>>,
    timers: HashMap<InstanceName, Timer>,
}

#[derive(Debug, Default)]
struct Timer {
    deadline: Option<LeaseInstant>,
    /// Entries for this timer in any other slot are stale.
    slot: Option<Slot>,
}

impl TimerQueue {
    /// Sets an instance's timer, or cancels it with `None`.
    pub(super) fn set(&mut self, name: &str, deadline: Option<LeaseInstant>) {
        let timer = match self.timers.get_mut(name) {
            Some(timer) => timer,
            None => self.timers.entry(name.to_owned()).or_default(),
        };
        timer.deadline = deadline;

        match deadline.map(LeaseInstant::to_parts) {
            Some(slot) if timer.slot.is_none_or(|current| slot < current) => {
                timer.slot = Some(slot);
                self.slots.entry(slot).or_default().push(name.to_owned());
            }
            Some(_) => {}
            None => {
                self.timers.remove(name);
            }
        }
    }

    /// No timer expires before this instant.
    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        self.slots
            .keys()
            .next()
            .map(|&(with_suspend, raw)| LeaseInstant::from_parts(with_suspend, raw))
    }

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

                timer.slot = None;
                match timer.deadline {
                    Some(deadline) if now.reached(deadline) => expired.push(name),
                    postponed => self.set(&name, postponed),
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

    #[test]
    fn time_in_suspend_counts() {
        let mut timers = TimerQueue::default();
        timers.set("a", Some(at(110)));
        timers.set("b", Some(after_suspend(50, 105)));
        assert_eq!(timers.take_expired(after_suspend(50, 102)), ["a"]);
    }
}
