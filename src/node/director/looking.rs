//! What is done again and again for every group, whatever happens: who hears whom, what others are told of our LANs, and what
//! people see.

use super::Director;
use crate::config::InstanceConfig;
use crate::node::elsewhere::Elsewhere;
use crate::node::lan::{FACT, Place};
use crate::node::lane::{GroupStatus, InterfaceStatus, LaneOutput, LaneStatus};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder;
use hamesh_raft::command::GroupName;
use std::collections::BTreeMap;

impl Director {
    /// Runs periodic work, and publishes each group's LAN state if it has changed.
    pub(crate) fn look_around(&mut self) {
        let now = LeaseInstant::now();
        if std::mem::take(&mut self.unkept) {
            self.memory.keep(&self.groups);
        }
        self.leases.push_back(holder::Event::Tick);
        self.hear_keepalived(now);
        self.look_for_conflicts(now);
        self.open_interfaces();
        self.update_monitors();
        for (name, served) in &mut self.groups {
            let held_by = self.state.holder_node(&served.lease);
            if held_by == Some(self.me) {
                served.last_advert = None;
            }
            let place = Place {
                interface: served.config.interface.clone(),
                up: served.up,
                address: served.own_address(),
                asked: served.asked_at().filter(|asked| Some(*asked) != served.own_address()),
                mac: served.link.mac,
                hears: self.probes.report(now, self.me, held_by, served),
                lease: (served.lease != *name).then(|| served.lease.clone()),
            };
            if self.places.get(name) != Some(&place)
                && let Ok(value) = serde_json::to_string(&place)
            {
                self.places.insert(name.clone(), place);
                self.outputs.push(LaneOutput::Fact(format!("{FACT}{name}"), value));
            }
        }
    }

    /// For people.
    pub(crate) fn status(&self) -> LaneStatus {
        let lease = self.holder.status(LeaseInstant::now());
        let live = lease.remaining.is_some_and(|left| !left.is_zero());
        let groups = self.groups.iter().map(|(name, served)| {
            let status = GroupStatus {
                vrrp: served.router.status(),
                open: (live || self.solitude.holds(name)) && self.hands.holds(&served.definition),
                unfenced: self.solitude.holds(name),
                interface: match &served.voice {
                    Some(_) if served.link_is_up() => InterfaceStatus::Up,
                    Some(_) => InterfaceStatus::Down,
                    None => InterfaceStatus::Absent,
                },
                missing: served.elsewhere.iter().filter(|other| !other.is_well()).map(Elsewhere::name).collect(),
                discarded: served.discarded.clone(),
                unheard: served.unheard.clone(),
                claimants: served.claimants.clone(),
                conflict: self.conflicts.last_conflict(name),
                leftovers: self.hands.leftovers(name),
            };
            (name.clone(), status)
        });
        LaneStatus {
            session: lease.sid,
            remaining: lease.remaining,
            groups: groups.collect(),
            gate: Some(self.hands.gate()),
            warnings: self.hands.warnings().into_iter().chain(self.failed_claims()).chain(self.waits()).collect(),
            ..LaneStatus::default()
        }
    }

    /// Addresses that this node is to hold, and another group has.
    fn waits(&self) -> Vec<String> {
        let taken = if self.amending.is_empty() { BTreeMap::new() } else { self.state.held_addresses() };
        let missing = |name: &GroupName| {
            let wanted = self.config.instances.get(name).map(InstanceConfig::definition).into_iter();
            let others =
                wanted.flat_map(|wanted| wanted.addresses).filter_map(|address| Some((address, *taken.get(&address)?)));
            let others = others.filter(|(_, other)| *other != self.config.group_of(name));
            let waits = |(address, other)| {
                format!(
                    "{address} of vip.{name} is held as vip.{other}: it is served when that is over, and nobody can take the group over until then"
                )
            };
            others.map(waits).collect::<Vec<_>>()
        };
        self.amending.iter().flat_map(missing).collect()
    }

    /// What failed longer ago than a try may be put off says nothing of the next one.
    fn failed_claims(&self) -> impl Iterator<Item = String> {
        let now = LeaseInstant::now();
        let recent = move |at: LeaseInstant| now.since(at) < holder::MAX_PREEMPTION_BACKOFF;
        let failed =
            self.failures.iter().filter(move |(lease, (at, _))| recent(*at) && !self.members(lease).is_empty());
        failed.map(|(lease, (_, error))| format!("{lease} could not be claimed here: {error}. It will be tried again"))
    }
}
