//! What a group that was unclaimed has left on the machine: behind the shut gate it answers nobody, and is removed until it is gone.

use crate::model::address::{Interface, Vip};
use crate::model::route::Routing;
use crate::node::elsewhere::Elsewhere;
use crate::node::interfaces::{Answer, Interfaces, UNANSWERED};
use crate::node::served::Served;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_raft::command::GroupName;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::oneshot::error::TryRecvError;

/// Between two tries.
const RETRY: Duration = Duration::from_millis(500);
/// Groups whose addresses are being removed at the same time, at most: what is claimed meanwhile waits for these only.
const AT_ONCE: usize = 32;

/// All that is to be removed.
#[derive(Debug, Default)]
pub(super) struct Leftovers {
    addresses: Vec<Leftover>,
    routing: BTreeMap<GroupName, (Routing, Tries)>,
}

/// Addresses of a group in one place.
#[derive(Debug)]
struct Leftover {
    group: GroupName,
    interface: Interface,
    vips: Vec<Vip>,
    tries: Tries,
}

/// To remove something. The lane waits for none of them.
#[derive(Debug, Default)]
struct Tries {
    /// When the last one was over; what is new is tried at once.
    last: Option<LeaseInstant>,
    /// The one that is on its way.
    removal: Option<Answer>,
}

impl Tries {
    /// Whether it is gone, if the last one is over; why not is said after the first.
    fn are_over(&mut self, now: LeaseInstant, group: &GroupName) -> bool {
        let Some(removal) = &mut self.removal else { return false };
        let error = match removal.try_recv() {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => error.to_string(),
            Err(TryRecvError::Empty) => return false,
            Err(TryRecvError::Closed) => UNANSWERED.to_owned(),
        };
        self.removal = None;
        if self.last.replace(now).is_none() {
            tracing::error!(%group, %error, "trying again; nothing answers for it meanwhile");
        }
        false
    }

    fn is_due(&self, now: LeaseInstant) -> bool {
        self.removal.is_none() && self.last.is_none_or(|at| now.since(at) >= RETRY)
    }

    fn is_waiting(&self) -> bool {
        self.removal.is_none() && self.last.is_none()
    }
}

impl Leftover {
    fn is_of(&self, group: &GroupName, interface: &Interface) -> bool {
        self.group == *group && self.interface == *interface
    }
}

impl Leftovers {
    /// A group is unclaimed: all of it is to be removed.
    pub(super) fn leave(&mut self, served: &Served) {
        if !served.config.routing.is_empty() {
            self.routing.insert(served.name.clone(), (served.config.routing.clone(), Tries::default()));
        }
        // Also of an interface that is not there: it may have another name now.
        let elsewhere = served.elsewhere.iter().map(Elsewhere::placed);
        for (interface, vips) in elsewhere.chain([(&served.place, &served.vips[..])]) {
            self.leave_at(&served.name, interface, vips);
        }
    }

    /// A group has no use for these any more.
    pub(super) fn leave_at(&mut self, group: &GroupName, interface: &Interface, vips: &[Vip]) {
        if vips.is_empty() {
            return;
        }
        if let Some(left) = self.addresses.iter_mut().find(|left| left.is_of(group, interface)) {
            let more = vips.iter().filter(|vip| !left.vips.iter().any(|known| known.is_same_address(vip))).copied();
            left.vips.extend(more.collect::<Vec<_>>());
            left.tries = Tries::default();
        } else {
            let (group, interface, vips) = (group.clone(), interface.clone(), vips.to_vec());
            self.addresses.push(Leftover { group, interface, vips, tries: Tries::default() });
        }
    }

    /// What is claimed again is no leftover, whichever group has left it; what a group has no more, or elsewhere, still is.
    pub(super) fn take_up(&mut self, served: &Served) {
        self.routing.retain(|_, (left, _)| {
            *left = left.without(&served.config.routing);
            !left.is_empty()
        });
        served.placed().for_each(|(interface, vips)| self.keep(interface, vips));
    }

    /// These are to stay where they are.
    fn keep(&mut self, interface: &Interface, vips: &[Vip]) {
        let is_kept = |vip: &Vip| vips.iter().any(|kept| kept.is_same_address(vip));
        let left = self.addresses.iter_mut().filter(|left| left.interface == *interface);
        left.for_each(|left| left.vips.retain(|vip| !is_kept(vip)));
        self.addresses.retain(|left| !left.vips.is_empty());
    }

    fn tries(&self) -> impl Iterator<Item = &Tries> {
        self.addresses.iter().map(|left| &left.tries).chain(self.routing.values().map(|(_, tries)| tries))
    }

    /// The next try does not wait.
    pub(super) fn hurry(&mut self) {
        let routing = self.routing.values_mut().map(|(_, tries)| tries);
        self.addresses.iter_mut().map(|left| &mut left.tries).chain(routing).for_each(|tries| tries.last = None);
    }

    /// Whether there is something of which no try is over yet.
    pub(super) fn is_fresh(&self) -> bool {
        self.tries().any(|tries| tries.last.is_none())
    }

    /// Whether there is something to try at once, and room for it.
    pub(super) fn is_waiting(&self) -> bool {
        self.tries().any(Tries::is_waiting) && self.room() > 0
    }

    /// For so many more tries at the same time.
    fn room(&self) -> usize {
        AT_ONCE.saturating_sub(self.tries().filter(|tries| tries.removal.is_some()).count())
    }

    /// Tries to remove some of it, but nothing that was tried just now.
    pub(super) fn remove(&mut self, now: LeaseInstant, interfaces: &Interfaces) {
        self.routing.retain(|group, (_, tries)| !tries.are_over(now, group));
        self.addresses.retain_mut(|left| !left.tries.are_over(now, &left.group));
        let room = self.room();
        for (routing, tries) in self.routing.values_mut().filter(|(_, tries)| tries.is_due(now)).take(room) {
            tries.removal = Some(interfaces.clear_routing(routing));
        }
        let room = self.room();
        for left in self.addresses.iter_mut().filter(|left| left.tries.is_due(now)).take(room) {
            left.tries.removal = Some(interfaces.clear(&left.interface, &left.vips));
        }
    }

    /// Whether no address is left.
    pub(super) fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    /// How many addresses are left of a group.
    pub(super) fn of(&self, group: &str) -> usize {
        self.addresses.iter().filter(|left| left.group == group).map(|left| left.vips.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn left(vips: Vec<Vip>) -> Leftovers {
        let (group, interface) = ("web".to_owned(), Interface { name: "eth0".to_owned(), index: 2 });
        let left = Leftover { group, interface, vips, tries: Tries::default() };
        Leftovers { addresses: vec![left], ..Leftovers::default() }
    }

    #[test]
    fn what_another_group_claims_is_not_removed_from_under_it() {
        let vips = [1, 2].map(|last| Vip::new(Ipv4Addr::new(10, 0, 0, last).into(), 24));
        let mut leftovers = left(vips.to_vec());
        let (here, there) = (leftovers.addresses[0].interface.clone(), Interface { name: "eth1".to_owned(), index: 3 });
        leftovers.keep(&there, &vips);
        assert_eq!(leftovers.of("web"), 2, "in another place they are still to go");
        leftovers.keep(&here, &vips[..1]);
        assert_eq!(leftovers.addresses[0].vips, vips[1..]);
        leftovers.keep(&here, &vips[1..]);
        assert!(leftovers.is_empty());
    }

    #[test]
    fn a_try_that_nobody_takes_is_over_and_made_again_later() {
        let mut leftovers = left(Vec::new());
        let (now, nobody) = (LeaseInstant::now(), Interfaces::of_nobody());
        assert!(leftovers.is_waiting() && leftovers.is_fresh());
        leftovers.remove(now, &nobody);
        leftovers.remove(now, &nobody);
        assert!(
            !leftovers.is_waiting() && !leftovers.is_fresh(),
            "nobody is to ask again and again, or to wait for it"
        );
        assert_eq!(leftovers.addresses.len(), 1);
    }
}
