//! Orders IPVS changes so that the VIPs being claimed can be activated as early as possible.

use hamesh_model::ipvs::{Change, DesiredServices, ServiceGroup, ServiceKey, Table};
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::oneshot;

/// The claims that wait for their services to be programmed, in order of arrival.
#[derive(Default)]
pub(super) struct PendingClaims(VecDeque<(ServiceGroup, oneshot::Sender<()>)>);

impl PendingClaims {
    pub(super) fn add(&mut self, group: ServiceGroup, done: oneshot::Sender<()>) {
        self.0.push_back((group, done));
    }

    /// Sorts `changes`: service removals, then the services of each pending claim, then the rest.
    ///
    /// Also returns a milestone for each claim: the number of changes after which its services are
    /// complete.
    pub(super) fn prioritise(
        &self,
        changes: Vec<Change>,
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
                ranks.get(key).copied().unwrap_or(usize::MAX)
            } else {
                0
            }
        };

        let mut changes: Vec<(usize, Change)> = changes
            .into_iter()
            .map(|change| (rank(&change), change))
            .collect();
        changes.sort_by_key(|(rank, _)| *rank);

        let milestones = (1..=self.0.len())
            .map(|last| changes.partition_point(|(rank, _)| *rank <= last))
            .collect();
        let changes = changes.into_iter().map(|(_, change)| change).collect();
        (changes, milestones)
    }

    /// Maps each claimed service to the position of its first claim, counted from 1.
    fn rank_services(&self, desired: Option<&DesiredServices>) -> BTreeMap<ServiceKey, usize> {
        let mut ranks = BTreeMap::new();
        for (rank, (group, _)) in self.0.iter().enumerate() {
            let Some(table) = desired.and_then(|desired| desired.get(group)) else {
                continue;
            };
            for key in table.keys() {
                ranks.entry(*key).or_insert(rank + 1);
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
            if let Some((_, done)) = self.0.pop_front() {
                done.send(()).ok();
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
