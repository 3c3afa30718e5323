//! Orders IPVS changes so that the VIPs being claimed can be activated as early as possible.

use hamesh_model::ipvs::{Change, DesiredServices, ServiceGroup, ServiceKey, Table};
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::oneshot;

/// The claims that wait for their services to be programmed, in order of arrival.
#[derive(Default)]
pub(super) struct PendingClaims(VecDeque<Claim>);

/// A request to program the services of a group that this node is taking over.
struct Claim {
    group: ServiceGroup,
    /// Signalled once the changes for these services have been applied.
    done: oneshot::Sender<()>,
}

/// The urgency of a change. Lesser ranks are applied first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// Its service is being removed.
    Removal,
    /// The claim at this position in the queue waits for it.
    Claimed(usize),
    Unclaimed,
}

impl PendingClaims {
    pub(super) fn add(&mut self, group: ServiceGroup, done: oneshot::Sender<()>) {
        self.0.push_back(Claim { group, done });
    }

    /// Sorts `changes`: service removals, then the services of each pending claim, then the rest.
    ///
    /// Also returns a milestone for each claim: the number of changes after which its services are
    /// complete.
    pub(super) fn prioritise(
        &self,
        mut changes: Vec<Change>,
        desired: Option<&DesiredServices>,
        target: &Table,
    ) -> (Vec<Change>, VecDeque<usize>) {
        if self.0.is_empty() {
            return (changes, VecDeque::new());
        }

        let ranks = self.rank_services(desired);
        let rank = |change: &Change| {
            let key = change.key();
            if target.contains_key(key) {
                ranks.get(key).copied().unwrap_or(Rank::Unclaimed)
            } else {
                Rank::Removal
            }
        };

        changes.sort_by_cached_key(rank);

        let milestones = (0..self.0.len())
            .map(|position| {
                changes.partition_point(|change| rank(change) <= Rank::Claimed(position))
            })
            .collect();
        (changes, milestones)
    }

    /// Ranks each claimed service by the first claim that waits for it.
    fn rank_services(&self, desired: Option<&DesiredServices>) -> BTreeMap<ServiceKey, Rank> {
        let mut ranks = BTreeMap::new();
        for (position, claim) in self.0.iter().enumerate() {
            let Some(table) = desired.and_then(|desired| desired.get(&claim.group)) else {
                continue;
            };
            for key in table.keys() {
                ranks.entry(*key).or_insert(Rank::Claimed(position));
            }
        }

        ranks
    }

    /// Completes the claims whose milestone has been reached after `applied` changes.
    pub(super) fn complete(&mut self, applied: usize, milestones: &mut VecDeque<usize>) {
        while let Some(&milestone) = milestones.front()
            && milestone <= applied
        {
            milestones.pop_front();
            if let Some(claim) = self.0.pop_front() {
                claim.done.send(()).ok();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_model::ipvs::{Endpoint, Forwarding, Protocol, RealServer, Service, Settings, diff};

    fn key(last: u8, port: u16) -> ServiceKey {
        ServiceKey::Address(
            Protocol::Tcp,
            Endpoint {
                ip: [203, 0, 113, last].into(),
                port,
            },
        )
    }

    /// A table with one service on 203.0.113.`last`.
    fn table(last: u8, servers: u8) -> Table {
        let endpoint = |n| Endpoint {
            ip: [10, 0, 5, n].into(),
            port: 80,
        };
        let servers = (1..=servers)
            .map(|n| (endpoint(n), RealServer::new(Forwarding::Nat, 1)))
            .collect();
        [(key(last, 80), Service::new(Settings::new("rr"), servers))].into()
    }

    #[test]
    fn removals_come_first_then_claims_in_arrival_order() {
        let desired = DesiredServices::from([
            ("held".into(), table(1, 9)),
            ("second".into(), table(2, 3)),
            ("first".into(), table(3, 5)),
            ("bare".into(), Table::new()),
        ]);
        let current = Table::from([(key(9, 80), table(9, 1)[&key(9, 80)].clone())]);
        let target: Table = desired
            .values()
            .flatten()
            .map(|(key, service)| (*key, service.clone()))
            .collect();
        let mut claims = PendingClaims::default();
        let mut waiting: Vec<_> = ["first", "second", "bare"]
            .map(|group| {
                let (done, completion) = oneshot::channel();
                claims.add(group.into(), done);
                completion
            })
            .into();
        let (changes, mut milestones) =
            claims.prioritise(diff(&current, &target), Some(&desired), &target);
        assert_eq!(changes[0], Change::RemoveService(key(9, 80)));
        assert_eq!(
            milestones,
            [7, 11, 11],
            "a claim without services still waits for earlier claims"
        );
        let mut current = current;
        for change in &changes[..milestones[0]] {
            change.apply_to(&mut current);
        }
        assert_eq!(
            current,
            table(3, 5),
            "the first claim's service is complete"
        );
        claims.complete(6, &mut milestones);
        assert!(waiting[0].try_recv().is_err());
        claims.complete(8, &mut milestones);
        assert!(waiting[0].try_recv().is_ok() && waiting[1].try_recv().is_err());
        claims.complete(changes.len(), &mut milestones);
        assert!(
            waiting[1..]
                .iter_mut()
                .all(|completion| completion.try_recv().is_ok())
        );
        assert_eq!(
            PendingClaims::default().prioritise(changes.clone(), None, &target),
            (changes, VecDeque::new())
        );
    }
}
