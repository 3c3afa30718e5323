//! One VRRP instance: its router state machine, effective priority and notifications.
//!
//! [`Instance`] wraps the [`Router`] of RFC 9568. It validates packets before the router sees them,
//! derives the router's priority from the trackers, and turns the router's actions into packets and
//! notifications. Decisions that concern a whole group are made in `instances.rs`.

use super::action::{Action, AddressSet, HostError};
use super::adverts::AdvertChannel;
use super::attachment::Attachment;
use super::context::Context;
use super::event::{ResourceReport, VrrpPacket};
use super::failover_timer::FailoverTimer;
use super::groups::local_instances;
use super::lan::peer_links::PeerLinks;
use super::links::Links;
use super::member_hosts::{AbsentAdvert, AbsentHost, Sender};
use super::status::{
    AbsentMember, DirectorProblem, FailoverDurations, InstanceStatus, TransitionCounts,
};
use hamesh_config::{Config, InstanceConfig, VipEntry};
use hamesh_fencing::clock::{LeaseInstant, earliest};
use hamesh_model::InstanceName;
use hamesh_model::address::format_addresses;
use hamesh_model::event::{Event, EventKind, Subject};
use hamesh_model::link::Link;
use hamesh_model::route::{Route, Routing};
use hamesh_model::track::{PathState, TrackEffect};
use hamesh_state::cause::Fault;
use hamesh_state::command::{FencingToken, GroupDefinition, NodeId};
use hamesh_vrrp::OWNER_PRIORITY;
use hamesh_vrrp::address_lists::{AddressLists, are_disjoint};
use hamesh_vrrp::advert::{Advert, Discard};
use hamesh_vrrp::log_limiter::{LogLimiter, RecentSenders};
use hamesh_vrrp::mismatch::IncompatibleAdvert;
use hamesh_vrrp::router::{self, BackupState, ExternalMaster, Parameters, Router, State};
use hamesh_vrrp::statistics::{Counter, Statistics};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// The priority that is advertised while this director reaches too few real servers.
const DEGRADED_PRIORITY: u8 = 1;
/// The priority with which a MASTER announces that it stops (RFC 9568 section 5.2.4).
const RESIGNING_PRIORITY: u8 = 0;
/// An address owner (priority 255) starts as MASTER, so its scripts expect no BACKUP at the start.
/// They receive it only if the first lease takes longer than this.
const OWNER_START_TIMEOUT: Duration = Duration::from_secs(5);

/// A running instance that has a priority on this node.
pub(super) struct Instance {
    // The configuration.
    name: InstanceName,
    config: InstanceConfig,
    /// The instance's share of its group's lease definition, derived from `config`.
    definition: GroupDefinition,
    /// The instances of its group when it was created, including itself.
    group_members: Vec<InstanceName>,

    // The VRRP protocol.
    router: Router,
    adverts: AdvertChannel,
    received: ReceiveHistory,

    // The connection to the network.
    attachment: Attachment,
    /// The most recent source address of advertisements. It allows a final priority-0
    /// advertisement after the address has been removed from the interface.
    last_source: Option<IpAddr>,
    /// A director on the VIPs' LAN, if this director is known to be on another LAN.
    off_lan: Option<NodeId>,
    /// The addresses that the kernel rejected when they were last added. A standby remembers them
    /// until its link changes.
    rejected: BTreeMap<IpAddr, HostError>,

    // The candidacy for the lease.
    tracking: Tracking,
    /// See [`Event::InService`](super::Event::InService).
    in_service: bool,
    /// True if the instance gives way to a director that reports fewer rejected addresses.
    yields: bool,
    /// Whether the group is out of FAULT, as last passed to the router. `None` until the router
    /// has been started.
    available: Option<bool>,
    /// The token of the latest claim.
    token: Option<FencingToken>,
    route_stage: RouteStage,

    // Notifications and statistics.
    /// The state of the most recent notification.
    notified_state: Option<EventKind>,
    /// True if all instances of the group are address owners that start as MASTER. keepalived
    /// notifies no BACKUP before their first MASTER.
    starts_as_owner: bool,
    /// While an address owner waits for its first lease, the time at which it notifies BACKUP.
    owner_start_deadline: Option<LeaseInstant>,
    transitions: TransitionCounts,
    /// See [`InstanceStatus::last_transition`].
    last_transition: Duration,
    statistics: Statistics,
    failover_timer: FailoverTimer,
}

/// Where an instance stands in a planned move of its host routes. A VRRP instance is always
/// [`Self::Serving`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RouteStage {
    /// Announced behind the closed gate, before the claim.
    Incoming,
    /// No move is in progress.
    Serving,
    /// No longer announced, but still served.
    Withdrawn,
}

/// The inputs to the effective priority.
struct Tracking {
    /// The configured priority, adjusted by the weights of the trackers.
    priority: u8,
    /// True if a tracker puts the instance into FAULT.
    fault: bool,
    /// True until the trackers have a first result. The instance is in FAULT meanwhile, without a
    /// notification of that state.
    trackers_pending: bool,
    /// True until the anycast services equal those of the other directors. Like
    /// `trackers_pending`, this is a silent FAULT.
    services_pending: bool,
    /// The path to the real servers.
    path: PathState,
}

/// What an instance remembers about the packets that it has received.
#[derive(Default)]
struct ReceiveHistory {
    /// See [`InstanceStatus::granted_at`].
    granted_at: LeaseInstant,
    /// When the router was last in INIT or FAULT, where its link may be down.
    last_inactive: LeaseInstant,
    /// When a member's host last advertised. Cleared when this director claims the group.
    last_member_advert: Option<LeaseInstant>,
    /// The last advertisement that another host has sent as MASTER.
    last_remote_advert: Option<LeaseInstant>,
    /// When [`EventKind::MasterRxLowerPri`] was last notified.
    last_lower_priority_notification: Option<LeaseInstant>,
    /// The number of discarded packets for each reason.
    discard_counts: BTreeMap<&'static str, u64>,
    recent_discards: RecentSenders<Discard>,
    external_masters: RecentSenders<ExternalMaster>,
    /// The addresses in the last advertisement of each external router.
    external_lists: RecentSenders<Vec<IpAddr>>,
    absent_members: BTreeMap<NodeId, AbsentMember>,
    /// Limits warnings for each sender and kind of warning.
    log_limiter: LogLimiter<(IpAddr, &'static str)>,
}

/// The state that a new instance inherits.
pub(super) struct Inherited {
    /// The previous process held the lease, and the gate is still open.
    pub(super) resumed: bool,
    pub(super) mode: StartMode,
    pub(super) in_service: bool,
    /// The address lists that the previous process has saved.
    pub(super) address_lists: Option<AddressLists>,
    /// The instance of the same name before a reload.
    pub(super) replaced: Option<Instance>,
}

/// Why a VRRP instance is started, which decides how long it waits before requesting a lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartMode {
    /// A normal start. The instance waits for `startup_delay`, then listens for other routers.
    #[default]
    Cold,
    /// A restart in place or a reload. The instance listens, but skips `startup_delay`.
    InPlace,
}

/// The consequences of a router event beyond the instance itself.
#[derive(Default)]
pub(super) struct RouterEffects {
    /// The router requests its group's lease.
    pub(super) campaign: bool,
    /// The router releases the lease, or withdraws its request.
    pub(super) release_lease: bool,
    /// A router outside the cluster advertised, and this instance remains MASTER.
    pub(super) defended: bool,
    /// The router now waits for evidence of the current MASTER.
    pub(super) started_listening: bool,
    /// The router has become MASTER, or has ceased to be.
    pub(super) changed_role: bool,
}

impl Instance {
    /// Creates the instance `name`. Returns `None` if it has no priority on this node.
    pub(super) fn new(
        cx: &Context,
        name: &str,
        config: &Config,
        links: &Links,
        inherited: Inherited,
    ) -> Option<Self> {
        let instance_config = config.local_instance(name)?;
        let attachment = Attachment::new(
            instance_config,
            links,
            &Link::absent(&instance_config.interface),
        );
        let parameters = router_parameters(instance_config, attachment.primary_address)?;

        let trackers_pending = !instance_config.track.is_empty() && !inherited.resumed;
        let services_pending = !inherited.resumed
            && config
                .services
                .values()
                .any(|service| service.anycast && service.vip.as_deref() == Some(name));

        let group_members = local_instances(config, instance_config.group_name(name));
        let starts_as_owner = group_members
            .iter()
            .all(|member| is_initial_owner(config, member));

        let mut instance = Self {
            name: name.to_owned(),
            config: instance_config.clone(),
            definition: instance_config.definition(),
            group_members,
            tracking: Tracking {
                priority: parameters.priority,
                fault: trackers_pending,
                trackers_pending,
                services_pending,
                path: PathState::Normal,
            },
            router: Router::new(parameters),
            adverts: AdvertChannel::new(cx, instance_config, inherited.address_lists),
            last_source: attachment.primary_address,
            attachment,
            off_lan: None,
            rejected: BTreeMap::new(),
            in_service: inherited.in_service,
            yields: false,
            available: None,
            token: None,
            route_stage: RouteStage::Serving,
            notified_state: None,
            starts_as_owner,
            owner_start_deadline: None,
            received: ReceiveHistory::default(),
            transitions: TransitionCounts::default(),
            last_transition: cx.unix_time(),
            statistics: Statistics::default(),
            failover_timer: FailoverTimer::Idle,
        };

        if inherited.mode == StartMode::InPlace {
            instance.router.skip_startup_delay();
        }
        if let Some(replaced) = inherited.replaced {
            instance.inherit_from(replaced);
        }

        Some(instance)
    }

    /// Takes over the counters and the path state of the instance that a reload has replaced.
    fn inherit_from(&mut self, replaced: Self) {
        self.tracking.path = replaced.tracking.path;
        self.router.set_priority(self.priority());

        self.router.inherit_counters(&replaced.router.status());
        self.received.discard_counts = replaced.received.discard_counts;
        self.transitions = replaced.transitions;
        self.statistics = replaced.statistics;
    }

    /// Applies a configuration for the same virtual router. The VRRP state is kept.
    pub(super) fn reconfigure(&mut self, cx: &mut Context, config: InstanceConfig) {
        let Some(parameters) = router_parameters(&config, self.last_source) else {
            return;
        };

        if config.track.is_empty() || config.priority != self.config.priority {
            self.tracking.priority = parameters.priority;
        }
        if config.track.is_empty() {
            self.tracking.fault = false;
            self.tracking.trackers_pending = false;
        }

        self.router.reconfigure(Parameters {
            priority: self.priority(),
            ..parameters
        });
        self.adverts.reconfigure(cx, &config);
        self.received.log_limiter.reset();

        self.definition = config.definition();
        self.config = config;
        self.rejected
            .retain(|address, _| self.definition.addresses.contains(address));
        cx.push_router_event(&self.name, router::Event::Announce);
    }

    pub(super) fn name(&self) -> &InstanceName {
        &self.name
    }

    /// The name of its lease: the sync group, or else the instance itself.
    pub(super) fn group(&self) -> &str {
        self.config.group_name(&self.name)
    }

    pub(super) fn group_members(&self) -> &[InstanceName] {
        &self.group_members
    }

    pub(super) fn config(&self) -> &InstanceConfig {
        &self.config
    }

    pub(super) fn definition(&self) -> &GroupDefinition {
        &self.definition
    }

    /// The token of the latest claim.
    pub(super) fn token(&self) -> Option<FencingToken> {
        self.token
    }

    pub(super) fn router(&self) -> &Router {
        &self.router
    }

    pub(super) fn attachment(&self) -> &Attachment {
        &self.attachment
    }

    pub(super) fn address_lists(&self) -> &AddressLists {
        self.adverts.address_lists()
    }

    pub(super) fn last_member_advert(&self) -> Option<LeaseInstant> {
        self.received.last_member_advert
    }

    pub(super) fn last_remote_advert(&self) -> Option<LeaseInstant> {
        self.received.last_remote_advert
    }

    pub(super) fn is_master(&self) -> bool {
        matches!(self.router.state(), State::Master(_))
    }
}

/// The addresses, routes and links on the host.
impl Instance {
    /// The addresses and routes that the host needs while the instance is MASTER.
    pub(super) fn address_set(&self) -> AddressSet {
        let mut placements = self.attachment.placements();
        let mut routing = self.config.routing.clone();

        match self.route_stage {
            RouteStage::Incoming => routing = Routing::default(),
            RouteStage::Serving => {}
            // The address is the announcement. Routing daemons ignore a `local` route, which also
            // delivers packets.
            RouteStage::Withdrawn => {
                placements.clear();
                let local_routes = self.definition.addresses.iter().copied().map(Route::local);
                routing.routes.splice(..0, local_routes);
            }
        }

        let routing = if routing.is_empty() {
            Vec::new()
        } else {
            vec![routing]
        };
        AddressSet {
            placements,
            routing,
        }
    }

    pub(super) fn route_stage(&self) -> RouteStage {
        self.route_stage
    }

    pub(super) fn set_route_stage(&mut self, stage: RouteStage) {
        self.route_stage = stage;
    }

    /// Resets the state of the previous claim, and records the new `token`.
    ///
    /// `transfer_ready_at` is when the previous holder's `TransferReady` for this token arrived.
    pub(super) fn begin_claim(
        &mut self,
        token: FencingToken,
        transfer_ready_at: Option<LeaseInstant>,
    ) {
        if let Some(at) = transfer_ready_at {
            self.failover_timer.on_resigned(at);
        }

        self.rejected.clear();
        self.token = Some(token);
        self.route_stage = RouteStage::Serving;
        self.received.last_member_advert = None;
    }

    /// Recomputes the attachment from `links`. Returns true if it has changed.
    pub(super) fn update_links(&mut self, cx: &mut Context, links: &Links) -> bool {
        let attachment = Attachment::new(&self.config, links, &self.attachment.link);

        if let Some(source) = attachment.primary_address {
            self.router.set_source(source);
            self.last_source = Some(source);
        }
        if attachment.is_up() && attachment.mac_differs_from(&self.attachment) {
            cx.push_router_event(&self.name, router::Event::Announce);
        }

        let changed = attachment != self.attachment;
        self.attachment = attachment;

        // A standby forgets its rejected addresses, because the changed link may accept them. A
        // director that serves the group instead retries them with each refresh.
        let is_standby = matches!(
            self.router.state(),
            State::Backup { .. } | State::Fault { .. }
        );
        if changed && is_standby {
            self.rejected.clear();
        }

        changed
    }

    /// Applies an `Event::Rejections` to this instance's addresses, and ignores
    /// all other addresses.
    pub(super) fn record_rejections(&mut self, changes: &BTreeMap<IpAddr, Option<HostError>>) {
        for address in &self.definition.addresses {
            match changes.get(address) {
                Some(Some(error)) => {
                    tracing::error!(
                        instance = %self.name,
                        %error,
                        "address rejected; serving the others"
                    );
                    self.rejected.insert(*address, error.clone());
                }
                Some(None) => {
                    self.rejected.remove(address);
                }
                None => {}
            }
        }
    }

    pub(super) fn rejected_count(&self) -> usize {
        self.rejected.len()
    }

    pub(super) fn rejection_problem(&self) -> Option<DirectorProblem> {
        let error = self.rejected.values().next()?.clone();
        Some(DirectorProblem::AddressesRejected {
            instance: self.name.clone(),
            count: self.rejected.len(),
            error,
        })
    }
}

/// The FAULT state and the effective priority.
impl Instance {
    pub(super) fn yields(&self) -> bool {
        self.yields
    }

    pub(super) fn set_yields(&mut self, yields: bool) {
        self.yields = yields;
    }

    /// Trackers are stopped while the node is out of service. On its return, the instance therefore
    /// stays in FAULT until they have new results.
    pub(super) fn set_in_service(&mut self, in_service: bool) {
        self.in_service = in_service;
        if in_service && !self.config.track.is_empty() {
            self.tracking.fault = true;
            self.tracking.trackers_pending = true;
        }
    }

    /// The reason why this instance puts its group into FAULT, if it does.
    pub(super) fn fault_reason(&self) -> Option<Fault> {
        if !self.in_service {
            Some(Fault::OutOfService)
        } else if !self.attachment.is_up() {
            Some(Fault::LinkDown)
        } else if self.off_lan.is_some() {
            Some(Fault::OffLan)
        } else if self.tracking.fault {
            Some(Fault::Tracker)
        } else if self.tracking.services_pending {
            Some(Fault::ServicesPending)
        } else {
            None
        }
    }

    /// Whether a VIP on the primary interface is in one of that interface's own subnets.
    pub(super) fn is_in_vip_subnet(&self) -> bool {
        self.config
            .addresses_on(&self.config.interface)
            .any(|vip| self.attachment.link.is_in_subnet(vip.address))
    }

    pub(super) fn off_lan(&self) -> Option<NodeId> {
        self.off_lan
    }

    pub(super) fn set_off_lan(&mut self, director_on_lan: Option<NodeId>) {
        self.off_lan = director_on_lan;
    }

    pub(super) fn is_available(&self) -> bool {
        self.available == Some(true)
    }

    /// Records whether the group is out of FAULT. Returns the previous value, if there was one.
    pub(super) fn set_available(&mut self, available: bool) -> Option<bool> {
        self.available.replace(available)
    }

    /// The advertised priority. The address owner always uses 255 (RFC 9568 section 5.2.4).
    pub(super) fn priority(&self) -> u8 {
        let Tracking { priority, path, .. } = self.tracking;
        if path == PathState::Yielding && priority != OWNER_PRIORITY {
            DEGRADED_PRIORITY
        } else {
            priority
        }
    }

    /// The priority with which this director competes for the lease.
    ///
    /// Priority 0 makes the leader move the lease away even if no other candidate would preempt.
    pub(super) fn candidate_priority(&self, resources: ResourceReport) -> u8 {
        if self.tracking.path == PathState::Yielding || self.yields {
            return 0;
        }

        self.priority()
            .min(resources.priority_limit.unwrap_or(u8::MAX))
    }

    /// Whether the instance is still waiting for its trackers or its anycast services.
    pub(super) fn is_tracking_pending(&self) -> bool {
        self.tracking.trackers_pending || self.tracking.services_pending
    }

    pub(super) fn set_services_ready(&mut self) {
        self.tracking.services_pending = false;
    }

    pub(super) fn set_path_state(&mut self, cx: &mut Context, path: PathState) {
        self.update_tracking(cx, |tracking| tracking.path = path);
    }

    /// Applies the combined result of the instance's trackers to its priority and FAULT state.
    pub(super) fn apply_track_effect(&mut self, cx: &mut Context, effect: TrackEffect) {
        // A provisional result must not lower the priority of a resumed MASTER.
        if self.config.track.is_empty()
            || (matches!(effect, TrackEffect::Provisional(_)) && !self.tracking.trackers_pending)
        {
            return;
        }

        self.update_tracking(cx, |tracking| {
            tracking.fault = effect == TrackEffect::Fault;
            tracking.trackers_pending = false;
            if let TrackEffect::Priority(priority) | TrackEffect::Provisional(priority) = effect {
                tracking.priority = priority;
            }
        });
        tracing::info!(
            instance = %self.name,
            priority = self.priority(),
            fault = self.tracking.fault,
            "tracking result applied"
        );
    }

    /// Applies `update`, passes the new priority to the router, and notifies a change of priority.
    fn update_tracking(&mut self, cx: &mut Context, update: impl FnOnce(&mut Tracking)) {
        let previous = self.priority();
        update(&mut self.tracking);
        self.router.set_priority(self.priority());

        if self.priority() != previous && self.router.state() != State::Init {
            let kind = if self.is_master() {
                EventKind::MasterPriority
            } else {
                EventKind::BackupPriority
            };
            self.notify(cx, kind);
        }
    }
}

/// Received advertisements.
impl Instance {
    /// Validates a packet and queues it for the router.
    ///
    /// Returns true if the packet carried a new address list, which the caller should save.
    pub(super) fn receive(
        &mut self,
        cx: &mut Context,
        packet: &VrrpPacket,
        sender: Sender,
    ) -> bool {
        let now = cx.now();
        let source = packet.header.source;
        let has_member_address = sender != Sender::External;
        let advert = match self.decode(cx, packet, has_member_address) {
            Ok(advert) => advert,
            Err(reason) => {
                self.count_discard(now, source, reason);
                match self.decode_incompatible(cx, packet, sender) {
                    Some(advert) => self.yield_to(cx, source, advert),
                    None => self.received.recent_discards.record(now, source, reason),
                }
                return false;
            }
        };

        self.count_advert(now, source, &advert);

        let from_member = self.is_from_member(cx, sender, source, &advert);

        // This restarts a tie-breaker's wait, whichever program has sent the packet.
        if has_member_address {
            self.received.last_member_advert = Some(now);
        }
        self.record_advert(now, source, advert.priority, from_member);

        let is_legacy_peer = !from_member && self.config.legacy_peers.accepts(source);
        let learned = if is_legacy_peer {
            let lists = &mut self.received.external_lists;
            lists.record(now, source, advert.addresses.clone());
            self.adverts.learn_addresses(cx, &advert)
        } else {
            false
        };

        cx.push_router_event(
            &self.name,
            router::Event::AdvertisementReceived {
                advert,
                source,
                member: from_member,
            },
        );
        learned
    }

    /// Decodes `packet`, and also discards it if an external router advertises none of the VIPs.
    fn decode(
        &mut self,
        cx: &Context,
        packet: &VrrpPacket,
        from_member: bool,
    ) -> Result<Advert, Discard> {
        let advert = self.adverts.decode(cx, &self.config, packet)?;

        // Yielding to a router that has none of the VIPs would leave them without an owner.
        if !from_member && are_disjoint(&self.definition.addresses, &advert.addresses) {
            return Err(Discard::DisjointAddresses);
        }

        Ok(advert)
    }

    /// Decodes a discarded `packet`, if it is from an external router to which the instance yields.
    fn decode_incompatible(
        &mut self,
        cx: &mut Context,
        packet: &VrrpPacket,
        sender: Sender,
    ) -> Option<IncompatibleAdvert> {
        let header = &packet.header;
        let message = packet.unverified_message()?;
        let decoded = self.config.decode_incompatible(header, message)?;

        // Members differ for a moment while a change of the settings reaches them.
        let from_member = self.is_from_member(cx, sender, header.source, &decoded.advert);
        (!from_member).then_some(decoded)
    }

    /// Makes the router follow the external router `source`. Its address list is not learned,
    /// because it would discard any advertisement.
    fn yield_to(&mut self, cx: &mut Context, source: IpAddr, advert: IncompatibleAdvert) {
        let now = cx.now();
        let from_member = false;
        self.record_advert(now, source, advert.advert.priority, from_member);

        let addresses = advert.advert.addresses.clone();
        self.received.external_lists.record(now, source, addresses);

        let event = router::Event::IncompatibleAdvertisement { advert, source };
        cx.push_router_event(&self.name, event);
    }

    /// Whether a member's hamesh has sent `advert`. Records it if it is from an absent member's
    /// host, where keepalived may run instead.
    fn is_from_member(
        &mut self,
        cx: &mut Context,
        sender: Sender,
        source: IpAddr,
        advert: &Advert,
    ) -> bool {
        match sender {
            Sender::External => false,
            Sender::Member => true,
            Sender::Absent(host) => {
                let record = self.record_absent_advert(cx, host, source, advert);
                !record.is_some_and(|record| record.is_keepalived())
            }
        }
    }

    /// Records an advertisement from `host`, and returns that host's record if the advertisement
    /// belongs to it.
    fn record_absent_advert(
        &mut self,
        cx: &mut Context,
        host: AbsentHost,
        source: IpAddr,
        advert: &Advert,
    ) -> Option<AbsentAdvert> {
        if are_disjoint(&self.definition.addresses, &advert.addresses) {
            return None;
        }

        // The further interval covers the skew time of a BACKUP that follows this host.
        let now = cx.now();
        let intervals = u32::from(self.config.timing.down_timer_adverts) + 1;
        let member = self.received.absent_members.entry(host.node).or_default();
        member
            .advert
            .take_if(|last| now.since(last.received_at) > advert.interval * intervals);
        if advert.priority == RESIGNING_PRIORITY {
            // The host has stopped answering for the VIPs, and no switch did so in its name.
            member.replied_at = None;
            return member.advert;
        }

        let record = member.advert.get_or_insert(AbsentAdvert::new(now, source));
        record.record(now, advert.interval, host);
        let record = *record;

        // Both hosts have answered ARP and NDP, so the one that stays must announce the VIPs.
        // The election ensures that once the sender counts as keepalived.
        if self.is_master() && !record.is_keepalived() && advert.priority <= self.priority() {
            cx.push_router_event(&self.name, router::Event::Announce);
        }
        Some(record)
    }

    /// Records a reply for a VIP that has the MAC address of the absent director `node`.
    pub(super) fn record_absent_reply(&mut self, now: LeaseInstant, node: NodeId) {
        let member = self.received.absent_members.entry(node).or_default();
        member.replied_at = Some(now);
    }

    /// Drops the reply of `node`.
    pub(super) fn forget_reply_of(&mut self, node: NodeId) {
        if let Some(member) = self.received.absent_members.get_mut(&node) {
            member.replied_at = None;
        }
    }

    /// Drops all those replies. They show no fault once this director has given up the VIPs.
    fn forget_absent_replies(&mut self) {
        for member in self.received.absent_members.values_mut() {
            member.replied_at = None;
        }
    }

    /// Records a new grant of the group, and drops the records of external routers. A router that
    /// stays MASTER is recorded again within an advertisement interval.
    pub(super) fn record_grant(&mut self, now: LeaseInstant) {
        self.received.granted_at = now;
        self.received.external_masters = RecentSenders::default();
    }

    /// Counts a valid advertisement, and logs a different address list at a limited rate.
    fn count_advert(&mut self, now: LeaseInstant, source: IpAddr, advert: &Advert) {
        self.statistics.count(Counter::AdvertRcvd);
        if advert.priority == RESIGNING_PRIORITY {
            self.statistics.count(Counter::PriZeroRcvd);
        }
        if self.adverts.has_same_addresses(advert) {
            return;
        }

        // RFC 9568 section 7.1 only requires a mismatch to be logged.
        self.statistics.count(Counter::AddrListErr);
        if self
            .received
            .log_limiter
            .allow(now, (source, "address_list"))
        {
            tracing::warn!(
                instance = %self.name,
                %source,
                received = %format_addresses(&advert.addresses),
                configured = %format_addresses(&self.definition.addresses),
                "advertisement has a different address list"
            );
        }
    }

    /// Counts a discarded packet, and logs it at a limited rate.
    fn count_discard(&mut self, now: LeaseInstant, source: IpAddr, reason: Discard) {
        self.statistics.count_discard(reason);

        let received = &mut self.received;
        *received.discard_counts.entry(reason.name()).or_default() += 1;

        if received.log_limiter.allow(now, (source, reason.name())) {
            tracing::warn!(
                instance = %self.name,
                %source,
                reason = reason.name(),
                "VRRP packet discarded"
            );
        }
    }

    /// Updates the times of the last advertisements, and the start of the failover measurement.
    fn record_advert(
        &mut self,
        now: LeaseInstant,
        source: IpAddr,
        priority: u8,
        from_member: bool,
    ) {
        // A switch port in hairpin mode returns this node's own advertisements.
        if Some(source) == self.last_source {
            return;
        }

        if priority != RESIGNING_PRIORITY {
            self.received.last_remote_advert = Some(now);
        }
        if self.is_master() {
            return;
        }

        if !from_member {
            self.failover_timer = FailoverTimer::Idle;
        } else if priority == RESIGNING_PRIORITY {
            self.failover_timer.on_resigned(now);
        } else {
            self.failover_timer = FailoverTimer::Advertised(now);
        }
    }

    /// Drops the records of senders that were taken for external routers or absent directors, but
    /// turned out to be running members.
    pub(super) fn forget_misattributed(&mut self, peers: &PeerLinks) {
        let is_member = |source| peers.is_member_source(&self.name, source);
        let received = &mut self.received;
        received
            .absent_members
            .retain(|node, _| peers.get(&self.name, *node).is_some_and(|link| !link.up));

        let is_keepalived = |source| {
            let mut members = received.absent_members.values();
            members.any(|member| member.keepalived_source() == Some(source))
        };
        received
            .external_masters
            .retain(|source, _| !is_member(source) || is_keepalived(source));

        // The other reasons also apply to a member's packets.
        received
            .recent_discards
            .retain(|source, reason| *reason != Discard::DisjointAddresses || !is_member(source));
    }
}

/// The router's events and actions.
impl Instance {
    /// When [`router::Event::Tick`] is due.
    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        earliest([self.router.next_deadline(), self.owner_start_deadline])
    }

    /// Runs the router and sends its packets.
    pub(super) fn handle(
        &mut self,
        cx: &mut Context,
        event: router::Event,
        failovers: &mut FailoverDurations,
    ) -> RouterEffects {
        let external_source = external_master_source(&event);

        let before = self.router.state();
        let was_master = self.is_master();
        let actions = self.router.handle(cx.now(), event);
        let after = self.router.state();
        if notification_kind(before) != notification_kind(after) {
            tracing::info!(
                instance = %self.name,
                from = %before,
                to = %after,
                "VRRP state changed"
            );
            self.last_transition = cx.unix_time();
            self.count_transition(cx.now(), after, failovers);
        }
        if matches!(before, State::Init | State::Fault { .. }) {
            self.received.last_inactive = cx.now();
        }
        if was_master && !self.is_master() {
            self.statistics.count(Counter::ReleaseMaster);
            self.forget_absent_replies();
        }
        self.owner_start_deadline = self.find_owner_start_deadline(cx.now());

        let started_listening = after.awaits_member() && !before.awaits_member();
        let mut effects = RouterEffects {
            started_listening,
            changed_role: self.is_master() != was_master,
            ..RouterEffects::default()
        };
        if let Some(source) = external_source {
            self.record_external_master(cx, source, was_master);
            effects.defended = was_master && self.is_master();
        }

        for action in actions {
            self.perform(cx, action, &mut effects);
        }

        effects
    }

    /// Performs an action of the router, or records it in `effects` if it concerns the group.
    fn perform(&mut self, cx: &mut Context, action: router::Action, effects: &mut RouterEffects) {
        match action {
            router::Action::RequestLease => effects.campaign = true,
            router::Action::WithdrawRequest | router::Action::ReleaseLease => {
                effects.release_lease = true;
            }
            router::Action::SendAdvert => {
                self.advertise(cx, self.attachment.primary_address, self.priority());
            }
            router::Action::SendPriorityZero => {
                self.advertise(cx, self.last_source, RESIGNING_PRIORITY);
            }
            router::Action::Announce(rounds) => {
                for announcement in self.attachment.announcements(&self.config, rounds) {
                    cx.emit(Action::Announce(announcement));
                }
            }
        }
    }

    /// Counts the entry into `state`. Entering MASTER also ends the failover measurement.
    fn count_transition(
        &mut self,
        now: LeaseInstant,
        state: State,
        failovers: &mut FailoverDurations,
    ) {
        match state {
            State::Init => {}
            State::Backup { .. } | State::Claiming => self.transitions.backup += 1,
            State::Fault { .. } => self.transitions.fault += 1,
            State::Master(_) => {
                self.transitions.master += 1;
                self.statistics.count(Counter::BecomeMaster);
                self.failover_timer.finish(now, failovers);
            }
        }
    }

    /// Sends an advertisement, unless there is no source address or the link is down.
    fn advertise(&mut self, cx: &mut Context, source: Option<IpAddr>, priority: u8) {
        if let Some(source) = source
            && self.attachment.link.up
        {
            self.adverts.send(cx, &self.config, source, priority);

            self.statistics.count(Counter::AdvertSent);
            if priority == RESIGNING_PRIORITY {
                self.statistics.count(Counter::PriZeroSent);
            }
        }
    }

    /// Records that `source` advertises as MASTER, and warns if this instance was MASTER too.
    fn record_external_master(&mut self, cx: &mut Context, source: IpAddr, was_master: bool) {
        let Some(external) = self.router.status().external_master else {
            return;
        };
        if external.source != source {
            return;
        }

        let now = cx.now();
        self.received.external_masters.record(now, source, external);
        let log_key = (source, "second_master");
        if was_master && self.received.log_limiter.allow(now, log_key) {
            tracing::warn!(
                instance = %self.name,
                %source,
                "a router outside the cluster also advertises as MASTER"
            );
        }

        if was_master
            && self.is_master()
            && external.accepted
            && self.may_notify_lower_priority(now)
        {
            self.received.last_lower_priority_notification = Some(now);
            self.notify(cx, EventKind::MasterRxLowerPri);
        }
    }

    /// Limits [`EventKind::MasterRxLowerPri`] to about one per advertisement interval, even in a
    /// flood.
    fn may_notify_lower_priority(&self, now: LeaseInstant) -> bool {
        // A full interval would skip each advertisement that arrives slightly early.
        let min_spacing = self.config.interval * 9 / 10;
        let last = self.received.last_lower_priority_notification;
        last.is_none_or(|last| now.since(last) >= min_spacing)
    }
}

/// Notifications and status.
impl Instance {
    pub(super) fn notified_state(&self) -> Option<EventKind> {
        self.notified_state
    }

    pub(super) fn has_unnotified_state(&self) -> bool {
        self.state_to_notify() != self.notified_state
    }

    /// Returns the time until which a starting address owner withholds the notification of BACKUP,
    /// or `None` if nothing is withheld.
    fn find_owner_start_deadline(&self, now: LeaseInstant) -> Option<LeaseInstant> {
        let is_starting = matches!(self.notified_state, None | Some(EventKind::Stop));
        if !self.starts_as_owner || !is_starting {
            return None;
        }

        let election_start = match self.router.state() {
            State::Backup {
                substate: BackupState::StartupDelay,
                master_down_deadline,
            } => master_down_deadline,
            State::Backup { .. } | State::Claiming => now,
            State::Init | State::Master(_) | State::Fault { .. } => return None,
        };
        let deadline = self
            .owner_start_deadline
            .unwrap_or(election_start + OWNER_START_TIMEOUT);
        (!now.reached(deadline)).then_some(deadline)
    }

    /// Out of service, scripts receive STOP, as they do from a keepalived that is stopped.
    fn state_to_notify(&self) -> Option<EventKind> {
        if self.owner_start_deadline.is_some() {
            return self.notified_state;
        }

        let kind = notification_kind(self.router.state())?;
        if kind == EventKind::Fault && !self.in_service {
            return Some(EventKind::Stop);
        }
        Some(kind)
    }

    /// Emits a notification if the router's state has changed since the last one.
    pub(super) fn notify_state(&mut self, cx: &mut Context) {
        if let Some(kind) = self.state_to_notify()
            && self.notified_state != Some(kind)
        {
            self.notified_state = Some(kind);
            self.notify(cx, kind);
        }
    }

    pub(super) fn notify(&self, cx: &mut Context, kind: EventKind) {
        let subject = Subject::Instance(self.name.clone());
        self.notify_for(cx, subject, kind, self.priority());
    }

    /// Emits a notification about `subject`, with the token of this instance's latest claim.
    pub(super) fn notify_for(
        &self,
        cx: &mut Context,
        subject: Subject,
        kind: EventKind,
        priority: u8,
    ) {
        let token = self.token.map(|token| token.0);
        cx.emit(Action::Notify(Event {
            subject,
            kind,
            priority,
            token,
        }));
    }

    /// The time since which this instance has waited for an advertisement from the current holder.
    pub(super) fn awaits_advert_since(&self) -> LeaseInstant {
        let received = &self.received;
        let last_advert = received.last_member_advert.unwrap_or_default();
        last_advert
            .later(received.granted_at)
            .later(received.last_inactive)
    }

    /// See [`InstanceStatus::unadvertised`].
    fn unadvertised_addresses(&self) -> Vec<IpAddr> {
        let master = self.router.state().followed_master();
        let Some(list) = master.and_then(|master| self.received.external_lists.get(master)) else {
            return Vec::new();
        };

        let configured = self.config.addresses.iter().map(VipEntry::addr);
        configured
            .filter(|address| !list.contains(address))
            .collect()
    }

    /// See [`InstanceStatus::interface_errors`].
    fn interface_errors(&self, links: &Links) -> BTreeMap<String, HostError> {
        let primary = &self.config.interface;
        let primary_device = self.config.virtual_mac.as_ref().unwrap_or(primary);
        let secondary = self.attachment.unavailable.iter().map(|name| (name, name));

        let mut errors = BTreeMap::new();
        for (name, device) in secondary.chain([(primary, primary_device)]) {
            if let Some(error) = links.failure(device) {
                errors.insert(name.clone(), error.clone());
            }
        }
        errors
    }

    /// The status, without the fields that depend on the lease or on probes.
    pub(super) fn status(&self, links: &Links) -> InstanceStatus {
        InstanceStatus {
            vrrp: self.router.status(),
            priority: self.priority(),
            transitions: self.transitions,
            last_transition: self.last_transition,
            statistics: self.statistics.clone(),
            path_degraded: self.tracking.path != PathState::Normal,
            services_pending: self.tracking.services_pending,
            interface: self.attachment.status,
            off_lan: self.off_lan,
            unavailable_interfaces: self.attachment.unavailable.clone(),
            interface_errors: self.interface_errors(links),
            discard_counts: self.received.discard_counts.clone(),
            recent_discards: self.received.recent_discards.clone(),
            external_masters: self.received.external_masters.clone(),
            unadvertised: self.unadvertised_addresses(),
            absent_members: self.received.absent_members.clone(),
            granted_at: self.received.granted_at,
            holder_silence: Duration::ZERO,
            gate_open: false,
            is_isolated: false,
            conflict: None,
            proxy: None,
            failed_removals: 0,
        }
    }
}

/// Whether the instance `name` is the address owner, and has no `state BACKUP`.
fn is_initial_owner(config: &Config, name: &str) -> bool {
    let priority = config
        .instances
        .get(name)
        .and_then(|instance| instance.priority);
    priority == Some(OWNER_PRIORITY) && config.initial_masters.contains(name)
}

/// Returns the sender, if `event` is an advertisement of a MASTER outside the cluster.
fn external_master_source(event: &router::Event) -> Option<IpAddr> {
    if let router::Event::AdvertisementReceived {
        advert,
        source,
        member: false,
    }
    | router::Event::IncompatibleAdvertisement {
        advert: IncompatibleAdvert { advert, .. },
        source,
    } = event
        && advert.priority != RESIGNING_PRIORITY
    {
        return Some(*source);
    }

    None
}

/// The notification for `state`. keepalived has no CLAIMING state, so scripts see it as BACKUP.
fn notification_kind(state: State) -> Option<EventKind> {
    match state {
        State::Init => None,
        State::Backup { .. } | State::Claiming => Some(EventKind::Backup),
        State::Master(_) => Some(EventKind::Master),
        State::Fault { .. } => Some(EventKind::Fault),
    }
}

/// Builds the router's parameters. Returns `None` if the instance has no priority on this node.
///
/// A missing `source` becomes the unspecified address. That address is never sent, because an
/// instance without a source is in FAULT.
fn router_parameters(config: &InstanceConfig, source: Option<IpAddr>) -> Option<Parameters> {
    config.router_parameters(source.unwrap_or(config.family.unspecified()))
}
