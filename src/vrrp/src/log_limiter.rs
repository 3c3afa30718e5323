//! Limits the log lines and status entries that received packets can cause.
//!
//! The limits are needed because any host on the LAN can send a flood.

use hamesh_fencing::clock::LeaseInstant;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// How long a key is suppressed after it has been logged.
const LOG_WINDOW: Duration = Duration::from_hours(24);
/// The number of distinct keys logged per [`LOG_WINDOW`].
const MAX_LOGGED: usize = 16;

/// Allows one log line per key and day, for a bounded number of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLimiter<T>(BTreeMap<T, LeaseInstant>);

impl<T> Default for LogLimiter<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Ord> LogLimiter<T> {
    /// Returns whether to log `key` now, and records it if so.
    pub fn allow(&mut self, now: LeaseInstant, key: T) -> bool {
        self.0
            .retain(|_, logged_at| now.since(*logged_at) < LOG_WINDOW);
        if self.0.len() >= MAX_LOGGED || self.0.contains_key(&key) {
            return false;
        }

        self.0.insert(key, now);
        true
    }

    /// Allows all keys again.
    pub fn reset(&mut self) {
        self.0.clear();
    }
}

/// The capacity of [`RecentSenders`].
const MAX_SENDERS: usize = 8;

/// The latest value from each of the eight most recent senders.
#[derive(Clone, Debug)]
pub struct RecentSenders<T>(BTreeMap<IpAddr, Entry<T>>);

#[derive(Clone, Debug)]
struct Entry<T> {
    recorded_at: LeaseInstant,
    value: T,
}

impl<T> Default for RecentSenders<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> RecentSenders<T> {
    /// Stores `value`, evicting the least recent sender if the table is full.
    pub fn record(&mut self, now: LeaseInstant, source: IpAddr, value: T) {
        if self.0.len() == MAX_SENDERS && !self.0.contains_key(&source) {
            let oldest = self
                .0
                .iter()
                .min_by_key(|(_, entry)| entry.recorded_at.to_parts());
            if let Some((&oldest, _)) = oldest {
                self.0.remove(&oldest);
            }
        }

        let entry = Entry {
            recorded_at: now,
            value,
        };
        self.0.insert(source, entry);
    }

    /// The latest value from `source`, of any age.
    pub fn get(&self, source: IpAddr) -> Option<&T> {
        Some(&self.0.get(&source)?.value)
    }

    /// Removes the entries for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(IpAddr, &T) -> bool) {
        self.0.retain(|source, entry| keep(*source, &entry.value));
    }

    /// The entries that are younger than `max_age`.
    pub fn within(
        &self,
        now: LeaseInstant,
        max_age: Duration,
    ) -> impl Iterator<Item = (IpAddr, &T)> {
        self.0
            .iter()
            .filter(move |(_, entry)| now.since(entry.recorded_at) < max_age)
            .map(|(source, entry)| (*source, &entry.value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_key_is_logged_once_per_window() {
        let (mut limiter, at) = (
            LogLimiter::default(),
            LeaseInstant::from_parts(Duration::from_secs(9), Duration::from_secs(9)),
        );
        let count_allowed = |limiter: &mut LogLimiter<usize>, at| {
            (0..20).filter(|value| limiter.allow(at, *value)).count()
        };
        assert_eq!(
            (
                count_allowed(&mut limiter, at),
                count_allowed(&mut limiter, at)
            ),
            (MAX_LOGGED, 0)
        );
        assert_eq!(count_allowed(&mut limiter, at + LOG_WINDOW), MAX_LOGGED);
        limiter.reset();
        assert_eq!(count_allowed(&mut limiter, at + LOG_WINDOW), MAX_LOGGED);
    }

    #[test]
    fn full_table_evicts_least_recent_sender() {
        let at = |seconds| LeaseInstant::default() + Duration::from_secs(seconds);
        let mut senders = RecentSenders::default();
        for last in 0..9 {
            senders.record(
                at(last),
                IpAddr::from([10, 0, 0, u8::try_from(last).unwrap()]),
                last,
            );
        }
        senders.record(at(9), IpAddr::from([10, 0, 0, 1]), 9);
        assert_eq!(
            senders
                .within(at(9), LOG_WINDOW)
                .map(|(_, value)| *value)
                .collect::<Vec<_>>(),
            [9, 2, 3, 4, 5, 6, 7, 8]
        );
        assert_eq!(
            senders
                .within(at(9), Duration::from_secs(2))
                .map(|(_, value)| *value)
                .collect::<Vec<_>>(),
            [9, 8]
        );
    }
}
