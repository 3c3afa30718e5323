//! What is logged and shown of what others say: each thing once a day, and a few of them. Anybody on the LAN can repeat himself, and invent more.

use hamesh_fencing::clock::LeaseInstant;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// After this it is news again.
const REMEMBERED: Duration = Duration::from_secs(24 * 3600);

/// So many are told within that time.
const MOST: usize = 16;

/// What was told, and when.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLimiter<T>(BTreeMap<T, LeaseInstant>);

impl<T> Default for LogLimiter<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Ord> LogLimiter<T> {
    /// Whether this is to be told now.
    pub fn allow(&mut self, now: LeaseInstant, what: T) -> bool {
        self.0.retain(|_, told| now.since(*told) < REMEMBERED);
        let is_new = self.0.len() < MOST && !self.0.contains_key(&what);
        if is_new {
            self.0.insert(what, now);
        }
        is_new
    }

    /// Everything is news again.
    pub fn reset(&mut self) {
        self.0.clear();
    }
}

/// So many are shown at a time.
const SHOWN: usize = 8;

/// What each of the last few has said last.
#[derive(Clone, Debug)]
pub struct RecentSenders<T>(BTreeMap<IpAddr, (LeaseInstant, T)>);

impl<T> Default for RecentSenders<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> RecentSenders<T> {
    /// `source` says this.
    pub fn record(&mut self, now: LeaseInstant, source: IpAddr, what: T) {
        if self.0.len() == SHOWN && !self.0.contains_key(&source) {
            let oldest = self.0.iter().min_by_key(|(_, (at, _))| at.to_parts()).map(|(source, _)| *source);
            oldest.map(|oldest| self.0.remove(&oldest));
        }
        self.0.insert(source, (now, what));
    }

    /// Who has said something no longer ago than `span`, and what.
    pub fn within(&self, now: LeaseInstant, span: Duration) -> impl Iterator<Item = (IpAddr, &T)> {
        let recent = self.0.iter().filter(move |(_, (at, _))| now.since(*at) < span);
        recent.map(|(source, (_, what))| (*source, what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_said_all_the_time_is_told_once_a_day() {
        let (mut news, at) = (LogLimiter::default(), LeaseInstant::from_parts(Duration::from_secs(9), Duration::from_secs(9)));
        let told = |news: &mut LogLimiter<usize>, at| (0..20).filter(|what| news.allow(at, *what)).count();
        assert_eq!((told(&mut news, at), told(&mut news, at)), (MOST, 0));
        assert_eq!(told(&mut news, at + REMEMBERED), MOST);
        news.reset();
        assert_eq!(told(&mut news, at + REMEMBERED), MOST);
    }

    #[test]
    fn who_speaks_last_hides_nobody_and_the_oldest_gives_way() {
        let at = |seconds| LeaseInstant::default() + Duration::from_secs(seconds);
        let mut latest = RecentSenders::default();
        for last in 0..9 {
            latest.record(at(last), IpAddr::from([10, 0, 0, u8::try_from(last).unwrap()]), last);
        }
        latest.record(at(9), IpAddr::from([10, 0, 0, 1]), 9);
        assert_eq!(
            latest.within(at(9), REMEMBERED).map(|(_, what)| *what).collect::<Vec<_>>(),
            [9, 2, 3, 4, 5, 6, 7, 8]
        );
        assert_eq!(latest.within(at(9), Duration::from_secs(2)).map(|(_, what)| *what).collect::<Vec<_>>(), [9, 8]);
    }
}
