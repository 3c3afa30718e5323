//! The groups that move with one lease: that of a sync group, or each its own.
//!
//! A lease is wanted while the routers of all its groups are candidates, and one that is in FAULT puts all into FAULT. So all
//! are MASTER on one node, or none is there.

use super::{Director, Happened};
use crate::config::Config;
use crate::node::served::{Served, candidate, configured};
use crate::vrrp::router;
use hamesh_fencing::holder;
use hamesh_raft::command::GroupName;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

impl Director {
    /// The groups that move with a lease, as far as they are served here.
    pub(super) fn members(&self, lease: &str) -> Vec<GroupName> {
        let alone = || vec![lease.to_owned()];
        let mut names = self.config.sync_groups.get(lease).map_or_else(alone, |sync| sync.instances.clone());
        names.retain(|name| self.groups.get(name).is_some_and(|served| served.lease == lease));
        names
    }

    /// Wants the lease, if every one of its groups does; with their priority of now.
    pub(super) fn want(&mut self, lease: &GroupName) {
        let names = self.members(lease);
        let groups = of(&self.groups, &names);
        // What turns begins anew when it is given up.
        let wanted = |served: &&Served| served.router.status().candidate && !self.turning.contains(&served.name);
        if groups.iter().all(wanted)
            // Not as it is served: it may be held with fewer addresses yet, or with more.
            && let Some(definition) = configured(&self.config, &names)
            && let Some(candidate) = candidate(&groups, definition)
        {
            self.leases.push_back(holder::Event::Campaign(lease.clone(), candidate));
        }
    }

    /// Tells the routers of a lease whether it may be claimed here, where that has changed. Returns whether it has.
    pub(super) fn level(&mut self, lease: &GroupName) -> bool {
        let names = self.members(lease);
        let up = of(&self.groups, &names).into_iter().all(Served::is_well);
        let mut changed = false;
        for name in names {
            let Some(served) = self.groups.get_mut(&name).filter(|served| served.up != up) else { continue };
            (served.up, changed) = (up, true);
            tracing::info!(group = %name, interface = served.config.interface, up, "may be claimed here, or not");
            let event = if up { router::Event::LinkUp } else { router::Event::LinkDown };
            self.queue.push_back(Happened::Router(name, event));
        }
        changed
    }

    pub(super) fn is_up(&self, lease: &str) -> bool {
        of(&self.groups, &self.members(lease)).into_iter().all(|served| served.up)
    }

    /// Whether something that one of them tracks was not looked at yet.
    pub(super) fn is_unseen(&self, lease: &str) -> bool {
        of(&self.groups, &self.members(lease)).into_iter().any(|served| served.unseen)
    }
}

/// Leaves what comes before a lease that is refused is wanted again, and returns the rest: together they would be nothing to the
/// holder, and the routers, which have given it up, would wait for a lease that is held.
pub(super) fn wanted_again(events: &mut VecDeque<holder::Event>) -> VecDeque<holder::Event> {
    let mut refused = BTreeSet::new();
    let again = events.iter().position(|event| {
        if let holder::Event::Resign(lease) = event {
            refused.insert(lease);
        }
        matches!(event, holder::Event::Campaign(lease, _) if refused.contains(lease))
    });
    again.map(|at| events.split_off(at)).unwrap_or_default()
}

/// The groups of these names.
pub(super) fn of<'a>(groups: &'a BTreeMap<GroupName, Served>, names: &[GroupName]) -> Vec<&'a Served> {
    names.iter().filter_map(|name| groups.get(name)).collect()
}

/// Before there is anybody to tell.
pub(super) fn level_all(groups: &mut BTreeMap<GroupName, Served>, config: &Config) {
    groups.values_mut().for_each(|served| served.up = served.is_well());
    for sync in config.sync_groups.values() {
        let up = of(groups, &sync.instances).into_iter().all(Served::is_well);
        groups.values_mut().filter(|served| sync.instances.contains(&served.name)).for_each(|served| served.up = up);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_raft::command::{GroupDefinition, Family};
    use hamesh_raft::state::Candidate;

    #[test]
    fn a_lease_that_is_refused_is_given_up_before_it_is_wanted_again() {
        use holder::Event::{Resign, Tick, Campaign};
        let want = |lease: &str| {
            let definition = GroupDefinition { family: Family::V4, vrid: 1, addresses: Vec::new() };
            Campaign(lease.to_owned(), Candidate { definition, priority: 100, preempt: true })
        };
        let refuse = |lease: &str| Resign(lease.to_owned());
        let mut events = VecDeque::from([want("a"), refuse("a"), want("b"), Tick, want("a"), refuse("b"), want("b")]);
        let mut later = wanted_again(&mut events);
        assert_eq!((events.len(), later.len()), (4, 3), "{events:?}, then {later:?}");
        assert_eq!(wanted_again(&mut later).len(), 1);
        assert_eq!(wanted_again(&mut later).len(), 0);
    }
}
