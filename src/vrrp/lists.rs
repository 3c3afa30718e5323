//! Routers whose list of addresses is not ours.
//!
//! keepalived before 2.3 throws away an advert whose list is not its own, hears nobody, and claims beside the MASTER. A list
//! is edited on one router after the other, so for a while they differ. A MASTER here sends its advert with the lists of the
//! others too then: those that edits of ours have left behind, and those that routers outside the mesh claim with. Nothing but that
//! comparison reads the list of an advert (RFC 9568 section 7.1), so no address moves for it.

use hamesh_fencing::clock::LeaseInstant;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::Duration;

/// Whoever edits one router edits the others within a day. One that is not has to claim once more, and is told again.
const REMEMBERED: Duration = Duration::from_secs(24 * 3600);
/// So many others are told at most: each list is an advert more.
const MOST: usize = 4;

/// What a virtual router knows of lists other than its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressLists {
    own: Vec<IpAddr>,
    /// The last one first, and since when. Who has one falls silent when it hears us, so it is kept though nobody says it again.
    others: Vec<(LeaseInstant, Vec<IpAddr>)>,
}

impl AddressLists {
    /// Of a virtual router that has had no other list than `own`.
    pub fn new(own: &[IpAddr]) -> Self {
        Self { own: own.to_vec(), others: Vec::new() }
    }

    /// Our own list is `own` now: routers that are not edited yet have the one of before. Whether anything is new.
    pub fn set_local(&mut self, at: LeaseInstant, own: &[IpAddr]) -> bool {
        if same_addresses(&self.own, own) {
            return false;
        }
        let before = std::mem::replace(&mut self.own, own.to_vec());
        self.others.retain(|(_, list)| !same_addresses(list, own));
        self.remember(at, before)
    }

    /// A router that is obeyed, and is no member, claims with the list `theirs`. One that has none of our addresses has
    /// its number by accident: told its own list it would fall silent, and nobody would have its addresses. Whether anything is new.
    pub fn record_peer(&mut self, at: LeaseInstant, theirs: &[IpAddr]) -> bool {
        !same_addresses(&self.own, theirs)
            && theirs.iter().any(|address| self.own.contains(address))
            && self.remember(at, theirs.to_vec())
    }

    fn remember(&mut self, at: LeaseInstant, list: Vec<IpAddr>) -> bool {
        let known = self.others.iter().position(|(_, other)| same_addresses(other, &list)).map(|known| self.others.remove(known));
        self.others.insert(0, (at, list));
        self.others.truncate(MOST);
        known.is_none_or(|(since, _)| at.since(since) >= REMEMBERED)
    }

    /// The lists that an advert is to be sent with too.
    pub fn alternates(&self, now: LeaseInstant) -> impl Iterator<Item = &[IpAddr]> {
        self.others.iter().filter(move |(since, _)| now.since(*since) < REMEMBERED).map(|(_, list)| &list[..])
    }
}

/// Whether a router lists addresses, and none of `ours`, which are sorted: another cluster's, with our number by accident.
pub fn are_disjoint(ours: &[IpAddr], theirs: &[IpAddr]) -> bool {
    !ours.is_empty() && !theirs.is_empty() && theirs.iter().all(|address| ours.binary_search(address).is_err())
}

/// Whether two lists have the same addresses, in whatever order.
pub fn same_addresses(one: &[IpAddr], other: &[IpAddr]) -> bool {
    let sorted = |list: &[IpAddr]| {
        let mut list = list.to_vec();
        list.sort_unstable();
        list
    };
    one == other || one.len() == other.len() && sorted(one) == sorted(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: LeaseInstant = LeaseInstant::from_parts(Duration::from_secs(9), Duration::from_secs(9));

    fn list(last: &[u8]) -> Vec<IpAddr> {
        last.iter().map(|last| IpAddr::from([203, 0, 113, *last])).collect()
    }

    fn others(lists: &AddressLists, at: LeaseInstant) -> Vec<&[IpAddr]> {
        lists.alternates(at).collect()
    }

    #[test]
    fn the_order_of_a_list_is_no_difference() {
        let mut lists = AddressLists::new(&list(&[1, 2]));
        assert!(!lists.set_local(AT, &list(&[2, 1])) && !lists.record_peer(AT, &list(&[2, 1])));
        assert!(others(&lists, AT).is_empty());
    }

    #[test]
    fn another_cluster_with_our_number_is_not_told_its_own_list() {
        let mut lists = AddressLists::new(&list(&[1, 2]));
        assert!(!lists.record_peer(AT, &list(&[9])) && others(&lists, AT).is_empty());
        assert!(are_disjoint(&list(&[1, 2]), &list(&[9])));
        assert!(!are_disjoint(&list(&[1, 2]), &list(&[9, 2])), "one in common is enough");
        assert!(!are_disjoint(&list(&[1, 2]), &[]) && !are_disjoint(&[], &list(&[9])), "who lists nothing says nothing");
    }

    #[test]
    fn whoever_is_edited_first_the_others_hear_their_own_list() {
        let (old, new) = (list(&[1]), list(&[1, 2]));
        let mut first = AddressLists::new(&old);
        assert!(first.set_local(AT, &new));
        assert_eq!(others(&first, AT), [&old[..]]);
        first.record_peer(AT, &new);
        assert_eq!(others(&first, AT), [&old[..]], "one that is edited says nothing of those that are not");
        let mut last = AddressLists::new(&old);
        assert!(last.record_peer(AT, &new) && !last.record_peer(AT, &new), "it is news once");
        assert_eq!(others(&last, AT), [&new[..]]);
        assert!(last.set_local(AT, &new));
        assert_eq!(others(&last, AT), [&old[..]], "its own list is the new one now");
        assert!(others(&last, AT + REMEMBERED).is_empty());
        assert!(last.record_peer(AT + REMEMBERED, &old), "it is told again");
    }

    #[test]
    fn edits_in_a_row_and_peers_that_differ_leave_nobody_out() {
        let [first, second, third] = [list(&[1]), list(&[1, 2]), list(&[1, 2, 3])];
        let mut lists = AddressLists::new(&first);
        lists.set_local(AT, &second);
        lists.set_local(AT, &third);
        assert_eq!(others(&lists, AT), [&second[..], &first]);
        lists.record_peer(AT, &first);
        assert_eq!(others(&lists, AT), [&first[..], &second], "what one claims with takes no other's place");
        for last in 4..9 {
            lists.record_peer(AT, &list(&[1, last]));
        }
        assert_eq!(others(&lists, AT).len(), MOST);
    }
}
