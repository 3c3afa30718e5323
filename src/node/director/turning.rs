//! The groups of a reloaded configuration, each in its turn.

use super::telling::tell;
use super::whose::Whose;
use super::{Director, Happened, deaf, leases, started};
use crate::config::InstanceConfig;
use crate::model::address::{Interface, Vip};
use crate::node::lan::FACT;
use crate::node::lane::LaneOutput;
use crate::node::lans::{self, Lans};
use crate::node::reload::{self, Fresh, Turn};
use crate::node::served::{Served, common};
use crate::node::voice::beyond_family;
use crate::model::event::EventKind;
use crate::model::track::TrackEffect;
use crate::vrrp::router;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder;
use hamesh_raft::command::{GroupDefinition, GroupName};
use std::collections::BTreeSet;

impl Director {
    /// A configuration to be served: its new LANs are opened beside this, then it comes back as an occurrence.
    pub(in crate::node) fn prepare(&self, fresh: Fresh) {
        reload::prepare(fresh, self.lans.keys().cloned().collect(), self.tell.clone());
    }

    /// Serves `fresh` from now on: groups that only say it in other words at once, the others when they are given up. The
    /// old and the new are guarded until then.
    pub(super) async fn reload(&mut self, fresh: Fresh, lans: Lans) {
        let Fresh { config, answer } = fresh;
        if self.surplus {
            // What that one gives up is guarded by its word only.
            answer
                .send(Err("what the last reload has taken away is not off this machine yet: try again".to_owned()))
                .ok();
            return;
        }
        if let Err(error) = self.hands.guard(&[&self.config, &config]).await {
            answer.send(Err(error)).ok();
            return;
        }
        self.go_on_alone(&config);
        self.hands.look_at(lans::sight(&[&self.config, &config]));
        self.lans.extend(lans);
        if let Err(error) = lans::join(&config, &self.lans) {
            // Its link says so too.
            tracing::error!("{error:#}");
        }
        (self.spoken, self.config, self.surplus) = (lans::names(&config), config, true);
        let names: BTreeSet<GroupName> = self.groups.keys().chain(self.config.instances.keys()).cloned().collect();
        let (mut amends, held) = (BTreeSet::new(), self.holder.status(LeaseInstant::now()).held);
        for name in names {
            let lease = self.lease_of(&name).to_owned();
            match self.groups.get(&name).map(|served| Turn::of(served, self.wanted(&name))) {
                Some(Turn::Stays) => self.balance(&name),
                Some(Turn::Adapts) | None => self.begin(&name).await,
                Some(Turn::Amends | Turn::Moves) if !self.holder.has_claim(&lease) => self.begin(&name).await,
                Some(Turn::Amends) if held.contains_key(&lease) => {
                    self.balance(&name);
                    amends.insert(lease);
                }
                Some(Turn::Amends | Turn::Moves | Turn::Ends) => {
                    self.leases.push_back(holder::Event::Resign(lease));
                    self.turning.insert(name);
                }
            }
        }
        // What was on its way by the last reload may not be wanted any more.
        amends.extend(self.amending.iter().map(|name| self.lease_of(name).to_owned()));
        for lease in amends {
            let members = self.members(&lease);
            let served = leases::of(&self.groups, &members);
            let Some(held) = common(served.iter().map(|served| &served.definition)) else { continue };
            if members.iter().any(|name| self.turning.contains(name)) {
                // All of them are given up for one.
                self.turning.extend(members);
            } else if self.amend(&lease, &held).await {
                self.want(&lease);
            } else {
                self.turning.extend(members);
                self.leases.push_back(holder::Event::FencingFailed);
            }
        }
        self.know_addresses();
        self.open_interfaces();
        answer.send(Ok(())).ok();
    }

    /// What the configuration says of a group that this node serves.
    fn wanted(&self, name: &str) -> Option<&InstanceConfig> {
        self.config.local_instance(name)
    }

    /// What a group moves with; of one that is gone nothing is held.
    fn lease_of<'a>(&'a self, name: &'a str) -> &'a str {
        self.groups.get(name).map_or(name, |served| &served.lease)
    }

    /// The turn of groups that are given up. Returns whether something has come of it.
    pub(super) async fn turn(&mut self) -> bool {
        let is_free = |name: &&GroupName| !self.holder.has_claim(self.lease_of(name));
        let free: Vec<GroupName> = self.turning.union(&self.amending).filter(is_free).cloned().collect();
        for turning in [&mut self.turning, &mut self.amending] {
            turning.retain(|name| !free.contains(name));
        }
        for name in &free {
            self.begin(name).await;
        }
        if !free.is_empty() {
            self.know_addresses();
        }
        if self.surplus && self.turning.is_empty() && !self.hands.has_leftovers() {
            self.surplus = false;
            match self.hands.guard(&[&self.config]).await {
                Ok(()) => self.lans.retain(|name, _| self.spoken.contains(name)),
                Err(error) => tracing::warn!(%error, "addresses that are configured no more stay guarded"),
            }
            self.hands.look_at(lans::sight(&[&self.config]));
        }
        !free.is_empty()
    }

    /// A group that stays may have services now, or none any more.
    fn balance(&mut self, name: &GroupName) {
        let has = self.config.uses_ipvs(name);
        if let Some(served) = self.groups.get_mut(name)
            && std::mem::replace(&mut served.balanced, has) != has
        {
            self.hands.balance(served);
        }
    }

    /// The addresses of groups may be others than before.
    pub(super) fn know_addresses(&mut self) {
        self.whose = Whose::of(&self.groups);
        self.probes.vips = lans::vips(&self.config);
        self.hands.refuse(deaf(&self.groups));
    }

    /// Serves the groups of a lease that is held as they are configured, but for addresses that `held` does not have: they are not
    /// this node's yet. Returns whether the gate is shut for those that are gone.
    pub(super) async fn amend(&mut self, lease: &GroupName, held: &GroupDefinition) -> bool {
        let mut groups = Vec::new();
        for name in self.members(lease) {
            let (Some(served), Some(wanted)) = (self.groups.get(&name), self.wanted(&name)) else { continue };
            let mut group = wanted.restricted_to(held);
            if group != *wanted {
                // A new route may come from an address that is still to come.
                group.routing = served.config.routing.clone();
                self.amending.insert(name.clone());
            } else {
                self.amending.remove(&name);
            }
            groups.push((served.definition.clone(), group, name));
        }
        let changes = groups.iter().map(|(before, group, _)| (before.clone(), group.definition()));
        let changes: Vec<(GroupDefinition, GroupDefinition)> = changes.collect();
        if changes.iter().any(|(before, after)| before != after) {
            if let Err(error) = self.hands.amend(&changes) {
                tracing::error!(%lease, %error, "the gate was not changed for other addresses");
                return false;
            }
            let addresses: Vec<_> = changes.iter().flat_map(|(_, after)| &after.addresses).collect();
            tracing::info!(%lease, ?addresses, "amended");
        }
        for (_, group, name) in &groups {
            if self.groups.get(name).is_some_and(|served| served.config != *group) {
                self.serve_as(name, group).await;
            }
        }
        // One of them may have what another one has left.
        leases::of(&self.groups, &self.members(lease)).into_iter().for_each(|served| self.hands.take_up(served));
        true
    }

    /// Serves a group that is not used, or only put in other words, as the configuration says, and as what it tracks says.
    async fn begin(&mut self, name: &GroupName) {
        if let Some(wanted) = self.wanted(name).cloned() {
            return self.serve_as(name, &wanted).await;
        }
        if let Some(mut gone) = self.groups.remove(name) {
            tell(&mut gone, EventKind::Deleted, &mut self.outputs);
        }
        self.effects.remove(name);
        self.alarms.set(name, None);
        if self.places.remove(name).is_some() {
            self.outputs.push(LaneOutput::Retract(format!("{FACT}{name}")));
        }
    }

    async fn serve_as(&mut self, name: &GroupName, wanted: &InstanceConfig) {
        match self.groups.get_mut(name) {
            // What is held is never begun anew.
            Some(served) if self.holder.has_claim(&served.lease) || Turn::of(served, Some(wanted)) != Turn::Ends => {
                let before: Vec<(Interface, Vec<Vip>)> =
                    served.placed().map(|(interface, vips)| (interface.clone(), vips.to_vec())).collect();
                let routing = served.config.routing.clone();
                served.adapt(wanted, &self.lans);
                self.unkept = true;
                if let Some(voice) = &mut served.voice {
                    voice.beyond_family = beyond_family(&self.lans, wanted);
                }
                if self.hands.holds(&served.definition) || self.claiming.contains_key(&served.lease) {
                    self.hands.exchange(served, &before, &routing).await;
                }
                let lease = served.lease.clone();
                self.balance(name);
                self.level(&lease);
                self.want(&lease);
                // Whoever follows us is to know at once. What is no MASTER says nothing.
                self.queue.push_back(Happened::Router(name.clone(), router::Event::Announce));
            }
            Some(_) | None => {
                // A device with a virtual MAC is made, and spoken through, as where its interface has just come.
                let served = Served::new(name, &self.config, &self.lans, None);
                let Some(mut served) = served else { return };
                served.router.skip_startup_delay();
                served.members = self.neighbours.members(name);
                if let Some(before) = self.groups.get(name) {
                    served.follow(before);
                }
                let lease = served.lease.clone();
                self.queue.extend(started(&served, false));
                self.groups.insert(name.clone(), served);
                self.unkept = true;
                self.level(&lease);
            }
        }
        match self.effects.get(name).copied() {
            // What is held may go on from an earlier run, and waits until all was seen.
            Some(TrackEffect::Provisional(priority))
                if !wanted.track.is_empty() && !self.holder.has_claim(self.config.group_of(name)) =>
            {
                self.weigh(name, TrackEffect::Priority(priority));
            }
            Some(effect) if !wanted.track.is_empty() => self.weigh(name, effect),
            Some(_) | None => drop(self.effects.remove(name)),
        }
    }
}
