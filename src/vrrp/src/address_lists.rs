//! Keeps keepalived peers in BACKUP while a change to the VIP list is rolled out.
//!
//! keepalived before 2.3 discards an advertisement whose address list differs from its own, and
//! then becomes a second MASTER. To prevent this, a MASTER repeats each advertisement with
//! alternate lists: its own previous lists and those received from external routers. Receivers only
//! compare the list (RFC 9568 section 7.1), so this moves no address.

use hamesh_fencing::clock::LeaseInstant;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::Duration;

/// How long an alternate list is advertised, which is the time allowed for a rollout. A peer that
/// still has the list afterwards starts to advertise, and its list is then recorded again.
const RETENTION: Duration = Duration::from_hours(24);
/// The maximum number of alternate lists. Each costs one more packet per interval.
const MAX_ALTERNATES: usize = 4;

/// The configured and alternate address lists of one virtual router.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressLists {
    /// The configured list.
    local: Vec<IpAddr>,
    /// The time of recording and the addresses of each alternate list, newest first. A peer in
    /// BACKUP sends nothing, so its entry is not refreshed.
    alternates: Vec<(LeaseInstant, Vec<IpAddr>)>,
}

impl AddressLists {
    /// Starts with the configured list and no alternates.
    pub fn new(local: &[IpAddr]) -> Self {
        Self {
            local: local.to_vec(),
            alternates: Vec::new(),
        }
    }

    /// Replaces the configured list, and keeps the previous one as an alternate.
    ///
    /// Returns whether that alternate is new.
    pub fn set_local(&mut self, now: LeaseInstant, local: &[IpAddr]) -> bool {
        if same_addresses(&self.local, local) {
            return false;
        }

        let previous = std::mem::replace(&mut self.local, local.to_vec());
        self.alternates
            .retain(|(_, list)| !same_addresses(list, local));

        self.remember(now, previous)
    }

    /// Records the list of an accepted external router. Returns whether it is a new alternate.
    ///
    /// A list without any local address is ignored. It belongs to another cluster with the same
    /// VRID, which would stop serving its addresses if it received its own list.
    pub fn record_peer(&mut self, now: LeaseInstant, remote: &[IpAddr]) -> bool {
        let overlaps = remote.iter().any(|address| self.local.contains(address));
        if !overlaps || same_addresses(&self.local, remote) {
            return false;
        }

        self.remember(now, remote.to_vec())
    }

    /// Records `list` as the newest alternate. Returns true if it was unknown or had expired.
    fn remember(&mut self, now: LeaseInstant, list: Vec<IpAddr>) -> bool {
        let position = self
            .alternates
            .iter()
            .position(|(_, known)| same_addresses(known, &list));
        let is_new = match position {
            Some(index) => {
                let (recorded_at, _) = self.alternates.remove(index);
                now.since(recorded_at) >= RETENTION
            }
            None => true,
        };

        self.alternates.insert(0, (now, list));
        self.alternates.truncate(MAX_ALTERNATES);
        is_new
    }

    /// The lists to advertise in addition to the configured one.
    pub fn alternates(&self, now: LeaseInstant) -> impl Iterator<Item = &[IpAddr]> {
        self.alternates
            .iter()
            .filter(move |(since, _)| now.since(*since) < RETENTION)
            .map(|(_, list)| &list[..])
    }
}

/// Whether both lists are non-empty and share no address, which indicates a VRID collision.
///
/// `local` must be sorted.
pub fn are_disjoint(local: &[IpAddr], remote: &[IpAddr]) -> bool {
    !local.is_empty()
        && !remote.is_empty()
        && remote
            .iter()
            .all(|address| local.binary_search(address).is_err())
}

/// Compares two lists, ignoring order.
pub fn same_addresses(left: &[IpAddr], right: &[IpAddr]) -> bool {
    let sorted = |list: &[IpAddr]| {
        let mut list = list.to_vec();
        list.sort_unstable();
        list
    };

    left == right || (left.len() == right.len() && sorted(left) == sorted(right))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: LeaseInstant =
        LeaseInstant::from_parts(Duration::from_secs(9), Duration::from_secs(9));

    fn list(last: &[u8]) -> Vec<IpAddr> {
        last.iter()
            .map(|last| IpAddr::from([203, 0, 113, *last]))
            .collect()
    }

    fn alternates(lists: &AddressLists, now: LeaseInstant) -> Vec<&[IpAddr]> {
        lists.alternates(now).collect()
    }

    #[test]
    fn address_order_is_ignored() {
        let mut lists = AddressLists::new(&list(&[1, 2]));
        assert!(!lists.set_local(NOW, &list(&[2, 1])) && !lists.record_peer(NOW, &list(&[2, 1])));
        assert!(alternates(&lists, NOW).is_empty());
    }

    #[test]
    fn disjoint_list_is_not_advertised() {
        let mut lists = AddressLists::new(&list(&[1, 2]));
        assert!(!lists.record_peer(NOW, &list(&[9])) && alternates(&lists, NOW).is_empty());
        assert!(are_disjoint(&list(&[1, 2]), &list(&[9])));
        assert!(
            !are_disjoint(&list(&[1, 2]), &list(&[9, 2])),
            "one in common is enough"
        );
        assert!(
            !are_disjoint(&list(&[1, 2]), &[]) && !are_disjoint(&[], &list(&[9])),
            "empty lists are excluded"
        );
    }

    #[test]
    fn both_lists_are_advertised_whichever_router_changes_first() {
        let (old, new) = (list(&[1]), list(&[1, 2]));
        let mut first = AddressLists::new(&old);
        assert!(first.set_local(NOW, &new));
        assert_eq!(alternates(&first, NOW), [&old[..]]);
        first.record_peer(NOW, &new);
        assert_eq!(
            alternates(&first, NOW),
            [&old[..]],
            "other peers may still use the old list"
        );
        let mut last = AddressLists::new(&old);
        assert!(
            last.record_peer(NOW, &new) && !last.record_peer(NOW, &new),
            "only the first is new"
        );
        assert_eq!(alternates(&last, NOW), [&new[..]]);
        assert!(last.set_local(NOW, &new));
        assert_eq!(
            alternates(&last, NOW),
            [&old[..]],
            "the new list is no longer an alternate"
        );
        assert!(alternates(&last, NOW + RETENTION).is_empty());
        assert!(
            last.record_peer(NOW + RETENTION, &old),
            "an expired list is new again"
        );
    }

    #[test]
    fn successive_lists_are_kept_up_to_the_limit() {
        let [first, second, third] = [list(&[1]), list(&[1, 2]), list(&[1, 2, 3])];
        let mut lists = AddressLists::new(&first);
        lists.set_local(NOW, &second);
        lists.set_local(NOW, &third);
        assert_eq!(alternates(&lists, NOW), [&second[..], &first]);
        lists.record_peer(NOW, &first);
        assert_eq!(
            alternates(&lists, NOW),
            [&first[..], &second],
            "a known list evicts nothing"
        );
        for last in 4..9 {
            lists.record_peer(NOW, &list(&[1, last]));
        }
        assert_eq!(alternates(&lists, NOW).len(), MAX_ALTERNATES);
    }
}
