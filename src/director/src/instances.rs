//! All VRRP instances of a director, and the rules that tie the instances of a group together.
//!
//! A group is a candidate for its lease only while all of its routers are. If one instance has a
//! fault, all enter FAULT.

use super::action::{Action, HostError};
use super::context::Context;
use super::event::{ResourceReport, VrrpPacket};
use super::groups::{lease_definition, local_instances};
use super::instance::{Inherited, Instance, RouteStage, RouterEffects, StartMode};
use super::instance_index::{InstanceIndex, Key};
use super::lan::peer_links::PeerLinks;
use super::links::Links;
use super::member_hosts::Sender;
use super::status::FailoverDurations;
use super::timer_queue::TimerQueue;
use hamesh_config::{Config, InstanceConfig};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder;
use hamesh_model::InstanceName;
use hamesh_model::event::{EventKind, Subject};
use hamesh_model::ipvs::ServiceGroup;
use hamesh_model::track::{PathState, TrackEffect};
use hamesh_state::address::Family;
use hamesh_state::cause::ReleaseCause;
use hamesh_state::command::{FencingToken, GroupName, NodeId, split_anycast_group};
use hamesh_state::state::{Candidate, State};
use hamesh_vrrp::address_lists::AddressLists;
use hamesh_vrrp::{advert, router};
use indexmap::IndexMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// How long a planned move waits for the replay of the IPVS connections, at most.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(1);

/// The time from a changed address list to its write. It limits the writes that a peer can cause.
const SAVE_DELAY: Duration = Duration::from_millis(50);
/// The lower bound of [`Instances::min_pass_interval`], and its growth per instance.
const MIN_PASS_INTERVAL: Duration = Duration::from_millis(50);
const PASS_INTERVAL_PER_INSTANCE: Duration = Duration::from_micros(400);
/// The priority in the notifications of a sync group, which has none of its own.
const SYNC_GROUP_PRIORITY: u8 = 0;

/// The instances by name, with their indexes and timers.
pub(super) struct Instances {
    /// The latest configuration. During a reload, instances keep their previous one until their
    /// lease allows the change.
    config: Arc<Config>,
    /// Sorted by name. Every advertisement needs a lookup, and the boxes keep insertions cheap.
    instances: IndexMap<InstanceName, Box<Instance>>,
    index: InstanceIndex,
    timers: TimerQueue,
    /// Instances that must not request their lease until they have been reconfigured.
    retiring: BTreeSet<InstanceName>,
    /// Groups that must not request their lease, because the cluster may have removed them.
    withheld: BTreeSet<GroupName>,
    /// Groups that request their lease with priority 0, because the cluster has changed them.
    yielded: BTreeSet<GroupName>,
    /// Includes instances that a reload has yet to create.
    track_effects: BTreeMap<InstanceName, TrackEffect>,
    /// Has no entry for the default report. Includes instances that a reload has yet to create.
    resource_reports: BTreeMap<InstanceName, ResourceReport>,
    /// See [`Event::InService`](super::Event::InService).
    in_service: bool,
    /// The state that was last notified for each sync group.
    notified_sync_states: BTreeMap<GroupName, EventKind>,
    notifications_muted: bool,
    /// When to write the address lists that were learned from legacy peers.
    save_at: Option<LeaseInstant>,
    /// See [`Self::take_changed`].
    changed: bool,
    failovers: FailoverDurations,
    transfer_ready: Option<TransferReady>,
}

/// The latest `TransferReady` message.
#[derive(Clone, Copy)]
struct TransferReady {
    token: FencingToken,
    /// When the first message with this token arrived.
    arrived_at: LeaseInstant,
}

impl Instances {
    /// Creates and starts the instances of `config`. `is_resumed` returns whether the previous
    /// process left a group served.
    pub(super) fn start(
        cx: &mut Context,
        config: Arc<Config>,
        links: &Links,
        is_resumed: impl Fn(&str) -> bool,
        mode: StartMode,
        in_service: bool,
        mut saved_lists: BTreeMap<InstanceName, AddressLists>,
    ) -> Self {
        let mut instances = IndexMap::new();
        for name in config.instances.keys() {
            let inherited = Inherited {
                resumed: is_resumed(config.group_of(name)),
                mode,
                in_service,
                address_lists: saved_lists.remove(name),
                replaced: None,
            };
            if let Some(instance) = Instance::new(cx, name, &config, links, inherited) {
                instances.insert_sorted(name.clone(), Box::new(instance));
            }
        }

        let mut this = Self {
            config,
            index: InstanceIndex::default(),
            instances,
            timers: TimerQueue::default(),
            retiring: BTreeSet::new(),
            withheld: BTreeSet::new(),
            yielded: BTreeSet::new(),
            track_effects: BTreeMap::new(),
            resource_reports: BTreeMap::new(),
            in_service,
            notified_sync_states: BTreeMap::new(),
            notifications_muted: false,
            save_at: Some(cx.now()),
            changed: true,
            failovers: FailoverDurations::default(),
            transfer_ready: None,
        };

        let mut groups = BTreeSet::new();
        for instance in this.instances.values() {
            this.index.insert(instance);
            groups.insert(instance.group().to_owned());
        }
        for group in &groups {
            this.update_availability(cx, group, is_resumed(group));
        }

        this
    }

    pub(super) fn config(&self) -> &Arc<Config> {
        &self.config
    }

    pub(super) fn get(&self, name: &str) -> Option<&Instance> {
        self.instances.get(name).map(Box::as_ref)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Instance> {
        self.instances.values().map(Box::as_ref)
    }

    pub(super) fn in_group(&self, group: &str) -> impl Iterator<Item = &Instance> + use<'_> {
        self.index
            .in_group(group)
            .iter()
            .filter_map(|name| self.get(name))
    }

    pub(super) fn names_in_group(&self, group: &str) -> Vec<InstanceName> {
        self.index.in_group(group).to_vec()
    }

    pub(super) fn with_vip(&self, interface: &str, address: IpAddr) -> Option<&Instance> {
        self.get(self.index.find(interface, Key::Vip(address)).last()?)
    }

    /// The anycast groups with `quorum_loss = "serve"`.
    pub(super) fn groups_served_without_quorum(&self) -> &BTreeSet<GroupName> {
        self.index.served_without_quorum()
    }

    /// The minimum time between two runs of a task that visits every instance.
    pub(super) fn min_pass_interval(&self) -> Duration {
        let count = u32::try_from(self.instances.len()).unwrap_or(u32::MAX);
        MIN_PASS_INTERVAL.max(PASS_INTERVAL_PER_INSTANCE * count)
    }

    pub(super) fn is_in_service(&self) -> bool {
        self.in_service
    }

    pub(super) fn resource_report(&self, name: &str) -> ResourceReport {
        let report = self.resource_reports.get(name);
        report.copied().unwrap_or_default()
    }

    pub(super) fn failovers(&self) -> FailoverDurations {
        self.failovers
    }

    /// Returns true if an instance's configuration, attachment or availability has changed since
    /// the last call.
    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }
}

/// Running the routers.
impl Instances {
    pub(super) fn next_deadlines(&self) -> [Option<LeaseInstant>; 2] {
        [self.timers.next_deadline(), self.save_at]
    }

    pub(super) fn poll_timers(&mut self, cx: &mut Context) {
        for name in self.timers.take_expired(cx.now()) {
            cx.push_router_event(name, router::Event::Tick);
        }

        if cx.take_expired(&mut self.save_at) {
            let lists = self
                .iter()
                .map(|instance| (instance.name().clone(), instance.address_lists().clone()));
            cx.emit(Action::SaveAddressLists(lists.collect()));
        }
    }

    /// Passes a packet to the instance that it is for, if there is one.
    pub(super) fn receive(
        &mut self,
        cx: &mut Context,
        packet: &VrrpPacket,
        identify: impl FnOnce(&Self, &Instance) -> Sender,
    ) {
        let Some(vrid) = packet.unverified_message().and_then(advert::vrid) else {
            return;
        };

        let source = packet.header.source;
        let key = Key::Vrid(Family::of(source), vrid);
        let names = self.index.find(&packet.interface, key);
        let is_recipient = |name: &&InstanceName| {
            let instance = self.instances.get(*name);
            instance.is_some_and(|instance| instance.config().is_recipient(&packet.header))
        };
        // A packet for none of them goes to the newest, which reports why it is discarded.
        let name = names.iter().rfind(is_recipient).or(names.last());
        let Some(recipient) = name.and_then(|name| self.instances.get(name)) else {
            return;
        };
        let sender = identify(self, recipient);

        let Some(instance) = name.and_then(|name| self.instances.get_mut(name)) else {
            return;
        };
        let has_new_list = instance.receive(cx, packet, sender);
        if has_new_list {
            self.save_at.get_or_insert(cx.now() + SAVE_DELAY);
        }
    }

    /// See [`Instance::record_absent_reply`].
    pub(super) fn record_absent_reply(&mut self, now: LeaseInstant, name: &str, node: NodeId) {
        if let Some(instance) = self.instances.get_mut(name) {
            instance.record_absent_reply(now, node);
        }
    }

    /// Drops the replies of `node`, whose hamesh has turned out to be running.
    pub(super) fn forget_absent_replies(&mut self, node: NodeId) {
        for instance in self.instances.values_mut() {
            instance.forget_reply_of(node);
        }
    }

    /// Drops the records that each instance made of members before it knew their addresses.
    pub(super) fn forget_misattributed(&mut self, peers: &PeerLinks) {
        for instance in self.instances.values_mut() {
            instance.forget_misattributed(peers);
        }
    }

    /// Calls [`Instance::record_grant`] for the groups that have been granted since `previous`.
    pub(super) fn record_grants(&mut self, now: LeaseInstant, previous: &State, state: &State) {
        for group in state.changed_holders(previous) {
            if state.holder(group).is_none() {
                continue;
            }

            for name in self.index.in_group(group) {
                if let Some(instance) = self.instances.get_mut(name) {
                    instance.record_grant(now);
                }
            }
        }
    }

    /// Runs one router and applies the result to its group.
    pub(super) fn handle(
        &mut self,
        cx: &mut Context,
        name: &str,
        event: router::Event,
    ) -> RouterEffects {
        let Some(instance) = self.instances.get_mut(name) else {
            return RouterEffects::default();
        };

        // A resumed instance is about to be MASTER again, and an unavailable one is about to enter
        // FAULT.
        let is_transient = matches!(
            event,
            router::Event::Start { resumed } if resumed || !instance.is_available()
        );
        let effects = instance.handle(cx, event, &mut self.failovers);
        self.timers.set(name, instance.next_deadline());

        let notify = instance.has_unnotified_state() && !is_transient;
        if !(notify || effects.campaign || effects.release_lease || effects.defended) {
            return effects;
        }

        let group = instance.group().to_owned();
        if notify {
            self.notify_state(cx, name, &group);
        }
        if effects.defended {
            // The other router may have announced the whole sync group before it yielded.
            for other in self.in_group(&group).filter(|other| other.name() != name) {
                cx.push_router_event(other.name(), router::Event::Announce);
            }
        }

        if effects.release_lease {
            let cause = self.resignation_cause(name, &group);
            cx.push_holder_event(holder::Event::Resign(group, cause));
        } else if effects.campaign {
            self.campaign(cx, &group);
        }

        effects
    }

    /// Why the router of instance `name` does not request the lease of its `group`.
    fn resignation_cause(&self, name: &str, group: &str) -> ReleaseCause {
        if let Some(fault) = self.in_group(group).find_map(Instance::fault_reason) {
            return ReleaseCause::Fault(fault);
        }

        let Some(router) = self.get(name).map(Instance::router) else {
            return ReleaseCause::NotRequested;
        };

        match router.status().followed_router() {
            Some(master) => ReleaseCause::ExternalMaster {
                source: master.source,
                priority: master.priority,
            },
            None => ReleaseCause::NotRequested,
        }
    }

    /// Queues an event for every router of `group`.
    pub(super) fn broadcast(&self, cx: &mut Context, group: &str, event: &router::Event) {
        for instance in self.in_group(group) {
            cx.push_router_event(instance.name(), event.clone());
        }
    }
}

/// Requesting a group's lease.
impl Instances {
    /// Requests the group's lease, or updates the request, if all of its instances are candidates.
    pub(super) fn campaign(&self, cx: &mut Context, group: &str) {
        if !self.may_campaign(group) {
            return;
        }

        let Some(definition) = lease_definition(&self.config, group) else {
            return;
        };
        let Some(priority) = self.candidate_priority(group) else {
            return;
        };
        let candidate = Candidate {
            definition,
            priority,
            preempt: self.preempts(group),
        };

        cx.push_holder_event(holder::Event::Campaign(group.to_owned(), candidate));
        self.update_withdrawal_delay(cx, group);
    }

    /// The priority with which this director competes for `group`. `None` if it has no instance.
    pub(super) fn candidate_priority(&self, group: &str) -> Option<u8> {
        let priorities = self
            .in_group(group)
            .map(|instance| instance.candidate_priority(self.resource_report(instance.name())));
        let lowest = priorities.min()?;

        Some(if self.yielded.contains(group) {
            0
        } else {
            lowest
        })
    }

    /// Whether all routers of `group` are candidates, and nothing suspends its requests.
    fn may_campaign(&self, group: &str) -> bool {
        let names = self.names_in_group(group);
        self.in_group(group).all(|instance| instance.router().status().candidate)
            && !names.iter().any(|name| self.retiring.contains(name))
            && !self.withheld.contains(group)
            // During a reload, the group may have other instances than its configuration.
            && names == local_instances(&self.config, group)
    }

    /// Whether a router of `group` preempts, and the others do too or are waiting for their delay.
    fn preempts(&self, group: &str) -> bool {
        let routers = || {
            self.in_group(group)
                .map(|instance| instance.router().status())
        };
        routers().any(|router| router.preempts)
            && routers().all(|router| router.preempts || router.preempt_delay_pending)
    }

    /// Sets the longest time for which the holder of `group` keeps serving after its successor has
    /// been named.
    pub(super) fn update_withdrawal_delay(&self, cx: &mut Context, group: &str) {
        let delay = self
            .in_group(group)
            .map(|instance| self.resource_report(instance.name()).stop_limit)
            .fold(self.network_withdrawal_delay(group), Duration::max);
        cx.push_holder_event(holder::Event::SetWithdrawalDelay(group.to_owned(), delay));
    }

    /// How long a planned move of `group` waits for the routers, or else for the replay of its IPVS
    /// connections.
    pub(super) fn network_withdrawal_delay(&self, group: &str) -> Duration {
        let delay = self.configured_withdrawal_delay(group);
        if delay.is_zero() && !self.synchronised_services(group).is_empty() {
            return REPLAY_TIMEOUT;
        }
        delay
    }

    pub(super) fn configured_withdrawal_delay(&self, group: &str) -> Duration {
        self.in_group(group)
            .map(|instance| instance.config().withdrawal_delay)
            .max()
            .unwrap_or_default()
    }

    /// The instances of `group` that use IPVS.
    pub(super) fn services(&self, group: &str) -> Vec<ServiceGroup> {
        let names = self.names_in_group(group).into_iter();
        names
            .filter(|name| self.config.uses_ipvs(name))
            .map(ServiceGroup::Instance)
            .collect()
    }

    /// The services whose connections the next holder needs. Anycast directors find a connection's
    /// server by its hash.
    pub(super) fn synchronised_services(&self, group: &str) -> Vec<ServiceGroup> {
        if self.config.ipvs.sync.is_none() || split_anycast_group(group).is_some() {
            return Vec::new();
        }
        self.services(group)
    }
}

/// Applying changes of interfaces, trackers and peers.
impl Instances {
    /// Moves the group's routers into or out of FAULT, and starts the new ones.
    fn update_availability(&mut self, cx: &mut Context, group: &str, resumed: bool) {
        let fault = self
            .in_group(group)
            .find_map(|instance| Some((instance.name().clone(), instance.fault_reason()?)));

        for name in self.names_in_group(group) {
            let Some(instance) = self.instances.get_mut(&name) else {
                continue;
            };

            let was_available = instance.set_available(fault.is_none());
            match (was_available, &fault) {
                (Some(true), None) | (Some(false), Some(_)) => continue,
                (Some(false), None) => cx.push_router_event(&name, router::Event::LinkUp),
                (Some(true), Some((origin, reason))) => {
                    tracing::warn!(
                        instance = %name,
                        %reason,
                        %origin,
                        "instance is entering FAULT"
                    );
                    cx.push_router_event(&name, router::Event::LinkDown);
                }
                // The router has not been started yet.
                (None, _) => {
                    self.handle(cx, &name, router::Event::Start { resumed });
                    if fault.is_some() {
                        self.handle(cx, &name, router::Event::LinkDown);
                    }
                }
            }
            self.changed = true;
        }
    }

    /// Propagates changes of a group's instances to its routers and to the holder.
    pub(super) fn update_group(&mut self, cx: &mut Context, group: &str) {
        let resumed = false;
        self.update_availability(cx, group, resumed);
        if self.in_group(group).all(Instance::is_available) {
            self.campaign(cx, group);
        }
    }

    fn update_groups_of<'a>(
        &mut self,
        cx: &mut Context,
        names: impl IntoIterator<Item = &'a InstanceName>,
    ) {
        let groups: BTreeSet<_> = names
            .into_iter()
            .filter_map(|name| Some(self.get(name)?.group().to_owned()))
            .collect();
        for group in &groups {
            self.update_group(cx, group);
        }
    }

    /// Applies the new state of an interface. Returns the instances whose attachment has changed.
    pub(super) fn update_link(
        &mut self,
        cx: &mut Context,
        interface: &str,
        links: &Links,
    ) -> BTreeSet<InstanceName> {
        let mut changed = BTreeSet::new();
        for name in self.index.users_of(interface) {
            let Some(instance) = self.instances.get_mut(&name) else {
                continue;
            };

            let has_changed = instance.update_links(cx, links);
            if has_changed {
                changed.insert(name);
            }
        }

        self.update_groups_of(cx, &changed);
        self.changed |= !changed.is_empty();
        changed
    }

    pub(super) fn set_track_effect(&mut self, cx: &mut Context, name: &str, effect: TrackEffect) {
        self.track_effects.insert(name.to_owned(), effect);
        self.update_tracking(cx, name, |instance, cx| {
            instance.apply_track_effect(cx, effect);
        });
    }

    pub(super) fn set_services_ready(&mut self, cx: &mut Context, name: &str) {
        self.update_tracking(cx, name, |instance, _| instance.set_services_ready());
    }

    /// Applies `update` to the tracking state of an instance, and propagates it to the group.
    fn update_tracking(
        &mut self,
        cx: &mut Context,
        name: &str,
        update: impl FnOnce(&mut Instance, &mut Context),
    ) {
        let Some(instance) = self.instances.get_mut(name) else {
            return;
        };

        let was_pending = instance.is_tracking_pending();
        let group = instance.group().to_owned();
        update(instance, cx);
        self.update_group(cx, &group);

        if was_pending {
            self.notify_lasting_fault(cx, &group);
        }
    }

    pub(super) fn set_path_state(&mut self, cx: &mut Context, name: &str, path: PathState) {
        if let Some(instance) = self.instances.get_mut(name) {
            instance.set_path_state(cx, path);
            let group = instance.group().to_owned();
            self.update_group(cx, &group);
        }
    }

    pub(super) fn set_resource_report(
        &mut self,
        cx: &mut Context,
        name: &InstanceName,
        report: ResourceReport,
    ) {
        let previous = self.resource_report(name);
        if report == ResourceReport::default() {
            self.resource_reports.remove(name);
        } else {
            self.resource_reports.insert(name.clone(), report);
        }

        if report.priority_limit != previous.priority_limit
            || report.stop_limit != previous.stop_limit
        {
            self.update_groups_of(cx, [name]);
        }
    }

    /// Puts all instances into FAULT, or lets them start again with new tracking results.
    pub(super) fn set_in_service(&mut self, cx: &mut Context, in_service: bool) {
        if in_service == self.in_service {
            return;
        }
        self.in_service = in_service;
        self.track_effects.clear();

        let mut groups = BTreeSet::new();
        for instance in self.instances.values_mut() {
            instance.set_in_service(in_service);
            groups.insert(instance.group().to_owned());
        }

        for group in &groups {
            self.update_group(cx, group);
            self.notify_lasting_fault(cx, group);
        }
    }

    /// Notifies FAULT for a group that has no available instance. A router is already in FAULT
    /// while a tracker has no result, so a first result that fails causes no state change.
    fn notify_lasting_fault(&mut self, cx: &mut Context, group: &str) {
        if self.in_group(group).any(Instance::is_available) {
            return;
        }

        for name in self.names_in_group(group) {
            self.notify_state(cx, &name, group);
        }
    }

    pub(super) fn set_off_lan(
        &mut self,
        cx: &mut Context,
        name: &InstanceName,
        director_on_lan: Option<NodeId>,
    ) {
        if let Some(instance) = self.instances.get_mut(name) {
            instance.set_off_lan(director_on_lan);
        }
        self.update_groups_of(cx, [name]);
    }

    pub(super) fn record_rejections(&mut self, changes: &BTreeMap<IpAddr, Option<HostError>>) {
        for instance in self.instances.values_mut() {
            instance.record_rejections(changes);
        }
        self.changed = true;
    }

    pub(super) fn set_yields(&mut self, cx: &mut Context, name: &InstanceName, yields: bool) {
        if let Some(instance) = self.instances.get_mut(name) {
            instance.set_yields(yields);
        }
        self.update_groups_of(cx, [name]);
    }
}

/// Claims and notifications.
impl Instances {
    pub(super) fn on_transfer_ready(&mut self, cx: &Context, token: FencingToken) {
        if self.transfer_ready.is_none_or(|ready| ready.token != token) {
            self.transfer_ready = Some(TransferReady {
                token,
                arrived_at: cx.now(),
            });
        }
    }

    /// Prepares the instances of `group` for serving under `token`.
    pub(super) fn begin_claim(&mut self, group: &str, token: FencingToken) {
        let ready_at = self
            .transfer_ready
            .filter(|ready| ready.token == token)
            .map(|ready| ready.arrived_at);

        for name in self.names_in_group(group) {
            if let Some(instance) = self.instances.get_mut(&name) {
                instance.begin_claim(token, ready_at);
            }
        }
    }

    /// Sets the stage of a routed or anycast instance, which changes its [`Instance::address_set`].
    /// Returns that instance, or `None` for a VRRP instance.
    pub(super) fn set_route_stage(&mut self, name: &str, stage: RouteStage) -> Option<&Instance> {
        let instance = self.instances.get_mut(name)?;
        if instance.config().uses_vrrp() {
            return None;
        }

        instance.set_route_stage(stage);
        Some(instance)
    }

    /// Suppresses state notifications. During a shutdown, scripts receive only STOP.
    pub(super) fn mute_notifications(&mut self) {
        self.notifications_muted = true;
    }

    /// Notifies the state of an instance, and that of its sync group once all members agree.
    fn notify_state(&mut self, cx: &mut Context, name: &str, group: &str) {
        if self.notifications_muted || self.in_group(group).any(Instance::is_tracking_pending) {
            return;
        }

        if let Some(instance) = self.instances.get_mut(name) {
            instance.notify_state(cx);
        }

        if let Some(instance) = self.instances.get(name)
            && instance.config().sync_group.is_some()
            && let Some(kind) = instance.notified_state()
            && self
                .in_group(group)
                .all(|other| other.notified_state() == Some(kind))
            && self.notified_sync_states.get(group) != Some(&kind)
        {
            self.notified_sync_states.insert(group.to_owned(), kind);
            instance.notify_for(
                cx,
                Subject::SyncGroup(group.to_owned()),
                kind,
                SYNC_GROUP_PRIORITY,
            );
        }
    }
}

/// Reloading.
impl Instances {
    /// Sets the configuration that the following methods move the instances to. Returns the
    /// previous one.
    pub(super) fn set_config(&mut self, config: Arc<Config>) -> Arc<Config> {
        self.track_effects.retain(|name, _| {
            config
                .local_instance(name)
                .is_some_and(|config| !config.track.is_empty())
        });
        self.changed = true;
        std::mem::replace(&mut self.config, config)
    }

    /// Gives up the instance's lease until [`Self::finish_update`].
    pub(super) fn retire(&mut self, cx: &mut Context, name: &str) {
        self.retiring.insert(name.to_owned());
        if let Some(instance) = self.get(name) {
            let group = instance.group().to_owned();
            cx.push_holder_event(holder::Event::Resign(group, ReleaseCause::Reconfigured));
        }
    }

    pub(super) fn retiring(&self) -> &BTreeSet<InstanceName> {
        &self.retiring
    }

    pub(super) fn withheld(&self) -> &BTreeSet<GroupName> {
        &self.withheld
    }

    /// Withdraws the requests for the leases of `groups`, and renews those of the groups that were
    /// withheld before.
    pub(super) fn set_withheld(&mut self, cx: &mut Context, groups: BTreeSet<GroupName>) {
        for group in groups.difference(&self.withheld) {
            cx.push_holder_event(holder::Event::Resign(
                group.clone(),
                ReleaseCause::NotRequested,
            ));
        }

        let previous = std::mem::replace(&mut self.withheld, groups);
        for group in &previous - &self.withheld {
            self.update_group(cx, &group);
        }
    }

    /// Requests the leases of `groups` with priority 0, and all others with their usual priority.
    pub(super) fn set_yielded(&mut self, cx: &mut Context, groups: BTreeSet<GroupName>) {
        let previous = std::mem::replace(&mut self.yielded, groups);
        for group in &previous ^ &self.yielded {
            self.update_group(cx, &group);
        }
    }

    /// Reconfigures an instance in place. [`Self::finish_update`] must follow.
    pub(super) fn reconfigure(&mut self, cx: &mut Context, name: &str, config: InstanceConfig) {
        if let Some(instance) = self.instances.get_mut(name) {
            self.index.remove(instance);
            instance.reconfigure(cx, config);
            self.index.insert(instance);
        }
    }

    /// Creates, replaces or deletes an instance according to the configuration.
    /// [`Self::finish_update`] must follow.
    pub(super) fn replace(&mut self, cx: &mut Context, name: &str, links: &Links) {
        let replaced = self.instances.shift_remove(name).map(|old| *old);
        self.timers.set(name, None);
        if let Some(old) = &replaced {
            self.index.remove(old);
            self.notified_sync_states.remove(old.group());
            if self.config.local_instance(name).is_none() {
                old.notify(cx, EventKind::Deleted);
            }
        }

        // A legacy peer of the same virtual router may still need the lists that were learned from
        // it.
        let address_lists = replaced.as_ref().and_then(|old| {
            let same_router = self.config.local_instance(name)?.definition() == *old.definition();
            same_router.then(|| old.address_lists().clone())
        });
        let inherited = Inherited {
            resumed: false,
            mode: StartMode::InPlace,
            in_service: self.in_service,
            address_lists,
            replaced,
        };
        if let Some(instance) = Instance::new(cx, name, &self.config, links, inherited) {
            self.index.insert(&instance);
            self.instances
                .insert_sorted(name.to_owned(), Box::new(instance));
        }
    }

    /// Attaches and starts the instances that have been reconfigured or replaced.
    pub(super) fn finish_update(
        &mut self,
        cx: &mut Context,
        names: &[InstanceName],
        links: &Links,
        is_claimed: impl Fn(&str) -> bool,
    ) {
        self.changed = true;
        self.save_at = Some(cx.now());

        for name in names {
            self.retiring.remove(name);
            let Some(instance) = self.instances.get_mut(name) else {
                continue;
            };

            instance.update_links(cx, links);
            match self.track_effects.get(name) {
                Some(&TrackEffect::Provisional(priority)) if !is_claimed(instance.group()) => {
                    instance.apply_track_effect(cx, TrackEffect::Priority(priority));
                }
                Some(&effect) => instance.apply_track_effect(cx, effect),
                None => {}
            }
        }

        self.update_groups_of(cx, names);
    }
}
