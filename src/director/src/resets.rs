//! Resets the TCP connections that a move has cut, so that no client waits for the former holder.
//!
//! ```text
//! former holder:  release -> another node takes the group -> reset the connections with other hosts
//!                 -> remove the addresses -> reset the remaining connections
//! new holder:     claim -> reset its own connections to the former holder
//! ```
//!
//! The kernel sends an IPv4 reset only from an assigned address, so the VRRP addresses are *kept*
//! behind the closed gate meanwhile. A local client that was reset during that time would connect to
//! the kept address again. The move waits for none of these steps. An address that has expired, for
//! example during a freeze, returns only for the moment of the reset; see [`Reset::gated`].
//!
//! A director that has lost its lease, and is going to take the group back, resets nothing. Its idle
//! connections then continue after the failback.

use super::action::{Hold, Operation, OperationId, Placement, Reset, ResetScope};
use super::addresses::Addresses;
use super::context::Context;
use super::instance::Instance;
use super::instances::Instances;
use hamesh_config::Config;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::InstanceName;
use hamesh_model::ipvs::{Protocol, ServiceKey};
use hamesh_state::command::{FencingToken, GroupName, NodeId};
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The time between two steps. It lets the new holder announce the VIPs before their clients
/// reconnect, because a lost SYN is repeated only after 1 s.
const STEP_INTERVAL: Duration = Duration::from_millis(50);
/// How long an address is kept at most. It is gone within 2 s.
const KEEP_LIMIT: Duration = Duration::from_millis(1800);
/// How long a stopping director waits for another node to take a group.
const STOP_LIMIT: Duration = Duration::from_millis(300);
/// How long a director that expects a group back may hear its new holder without reaching a member.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long it may do so without obtaining a new lease, for example because one port is blocked.
const LEASE_TIMEOUT: Duration = Duration::from_secs(4);
/// Replaces [`KEEP_LIMIT`] for those waits, so that the resets after them reach the clients.
const RETURN_KEEP_LIMIT: Duration = Duration::from_secs(6);

const _: () = assert!(
    KEEP_LIMIT.as_millis() + LEASE_TIMEOUT.as_millis() + 3 * STEP_INTERVAL.as_millis()
        < RETURN_KEEP_LIMIT.as_millis()
);

/// The resets that are pending or running.
#[derive(Default)]
pub(super) struct Resets {
    /// Whether the kernel can abort a socket. Otherwise nothing is kept or reset.
    is_supported: bool,
    released: BTreeMap<GroupName, Released>,
    /// The instances that this director has just taken from another node.
    claimed: Vec<InstanceName>,
    /// The running reset of [`ResetScope::StaleClients`].
    claim_reset: Option<OperationId>,
    next_step: Option<LeaseInstant>,
}

/// A group whose connections may still be on this host.
struct Released {
    at: LeaseInstant,
    token: FencingToken,
    vips: BTreeSet<(IpAddr, u32)>,
    /// The instances whose addresses are kept.
    kept: Vec<InstanceName>,
    /// The addresses that were kept, until a reload may have taken them out of the gate.
    gated: BTreeSet<IpAddr>,
    /// How long the addresses are kept at most after another node has taken the group, unless that is
    /// [`KEEP_LIMIT`].
    lifetime: Option<Duration>,
    stage: Stage,
    /// Whether the lease was lost, and this director has been the group's best candidate ever since.
    expects_return: bool,
}

/// The steps after a release, in order.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// No other node has taken the group. The connections survive if the lease returns.
    Unclaimed,
    /// Another node took the group at this time, and this director is trying to get it back.
    Returning(LeaseInstant),
    Taken,
    ResettingRemoteClients(OperationId),
    RemovingAddresses,
    ResettingRemaining(OperationId),
}

/// How far a director has recovered from the loss of a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Recovery {
    /// It has lost no lease, or has a new one.
    Complete,
    /// It reaches no member.
    CutOff,
    /// It reaches a member, but has no new lease yet.
    Connected,
    /// It restarts in order to follow the cluster's log.
    Rejoining,
    /// It stops for another reason.
    Abandoned,
}

/// The parts of the director that a step reads and changes.
pub(super) struct Parts<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) instances: &'a Instances,
    pub(super) addresses: &'a mut Addresses,
    pub(super) cluster: &'a State,
    pub(super) node: NodeId,
    pub(super) is_stopping: bool,
    pub(super) recovery: Recovery,
}

impl Resets {
    pub(super) fn new(is_supported: bool) -> Self {
        Self {
            is_supported,
            ..Self::default()
        }
    }

    /// Handles a closed group, before its addresses are removed. If `may_keep`, those stay.
    pub(super) fn on_released(&mut self, parts: &mut Parts<'_>, hold: &Hold, may_keep: bool) {
        let instances = || parts.instances.in_group(&hold.group);
        if !self.is_supported || instances().any(is_anycast) {
            return;
        }

        let expects_return =
            parts.recovery != Recovery::Complete && will_take_back(parts, &hold.group);
        let lifetime = expects_return.then_some(RETURN_KEEP_LIMIT);

        // A routed address would keep attracting traffic.
        let mut kept = Vec::new();
        let mut gated = BTreeSet::new();
        for instance in instances().filter(|it| may_keep && it.config().uses_vrrp()) {
            parts.addresses.keep(instance, lifetime);
            kept.push(instance.name().clone());
            gated.extend(vips_of(instance).into_iter().map(|(vip, _)| vip));
        }

        let released = Released {
            at: parts.cx.now(),
            token: hold.token,
            vips: instances().flat_map(vips_of).collect(),
            kept,
            gated,
            lifetime,
            stage: Stage::Unclaimed,
            expects_return,
        };
        if let Some(mut earlier) = self.released.insert(hold.group.clone(), released) {
            earlier.remove_kept(parts.addresses);
        }
        self.schedule_step(parts.cx);
    }

    /// Ends the steps for a group that this director claims. `is_open` is true if it serves already.
    pub(super) fn on_claim(&mut self, parts: &mut Parts<'_>, group: &str, is_open: bool) {
        let mut has_returned = is_open;
        if let Some(mut released) = self.released.remove(group) {
            has_returned |= released.stage == Stage::Unclaimed && !released.is_taken(parts, group);
            released.remove_kept(parts.addresses);
        }

        if self.is_supported && !has_returned {
            let instances = parts.instances.in_group(group).filter(|it| !is_anycast(it));
            self.claimed.extend(instances.map(|it| it.name().clone()));
        }
    }

    /// Removes all kept addresses, so that none conflicts with a new configuration.
    pub(super) fn on_reload(&mut self, addresses: &mut Addresses) {
        for released in self.released.values_mut() {
            released.remove_kept(addresses);
            released.gated.clear();
        }
    }

    /// Makes the director check soon whether another node has taken a group.
    pub(super) fn schedule_step(&mut self, cx: &Context) {
        if !self.released.is_empty() {
            self.next_step.get_or_insert(cx.now() + STEP_INTERVAL);
        }
    }

    /// Advances the groups that wait for the operation `id`.
    pub(super) fn on_completed(&mut self, addresses: &mut Addresses, id: OperationId) {
        self.claim_reset.take_if(|running| *running == id);

        self.released.retain(|_, released| {
            if released.stage == Stage::ResettingRemoteClients(id) {
                released.remove_kept(addresses);
                released.stage = Stage::RemovingAddresses;
            }
            released.stage != Stage::ResettingRemaining(id)
        });
    }

    /// Whether a step is outstanding for which the process must keep running.
    pub(super) fn is_busy(&self) -> bool {
        self.released.values().any(Released::is_busy)
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        self.next_step
    }

    /// Starts the resets that are due. Each one covers many groups, because it lists all sockets.
    pub(super) fn poll(&mut self, parts: &mut Parts<'_>) {
        if self.claim_reset.is_none() && !self.claimed.is_empty() {
            self.claim_reset = Some(self.reset_stale_clients(parts));
        }
        if !parts.cx.take_expired(&mut self.next_step) {
            return;
        }

        if !parts.addresses.is_removing() {
            let next = Stage::ResettingRemaining;
            self.reset(parts, Stage::RemovingAddresses, ResetScope::Remaining, next);
        }
        let next = Stage::ResettingRemoteClients;
        self.reset(parts, Stage::Taken, ResetScope::RemoteClients, next);

        for (group, released) in &mut self.released {
            released.expects_return = released.expects_return && will_take_back(parts, group);
            released.stage = released.next_stage(parts, group);
            if released.has_reached_limit(parts) {
                released.remove_kept(parts.addresses);
            }
        }

        let spared = self
            .released
            .extract_if(.., |_, it| it.is_spared(parts.recovery));
        for (_, mut released) in spared {
            released.remove_kept(parts.addresses);
        }

        if self.is_busy() {
            self.schedule_step(parts.cx);
        }
    }

    /// Starts a reset of `scope` for the groups at `stage`, and moves them to the `next` one.
    fn reset(
        &mut self,
        parts: &mut Parts<'_>,
        stage: Stage,
        scope: ResetScope,
        next: fn(OperationId) -> Stage,
    ) {
        let groups = self.released.values_mut();
        let due: Vec<_> = groups.filter(|released| released.stage == stage).collect();
        if due.is_empty() {
            return;
        }

        // A reload may have moved an address to a group that this director serves.
        let mut vips: BTreeSet<_> = due.iter().flat_map(|it| it.vips.iter().copied()).collect();
        for served in parts.addresses.installed_vips() {
            vips.remove(&served);
        }

        // A stopping director is about to remove its gate.
        let mut gated = BTreeSet::new();
        if scope == ResetScope::RemoteClients && !parts.is_stopping {
            gated.extend(due.iter().flat_map(|it| &it.gated));
        }

        let id = start_reset(parts, scope, vips, gated);
        for released in due {
            released.stage = next(id);
        }
    }

    fn reset_stale_clients(&mut self, parts: &mut Parts<'_>) -> OperationId {
        // A connection to any port may belong to the service of a firewall mark.
        let with_marks = instances_with_marks(parts.instances.config());
        let names = self.claimed.drain(..);
        let vips = names
            .filter(|name| !with_marks.contains(name))
            .filter_map(|name| parts.instances.get(&name))
            .flat_map(vips_of)
            .collect();

        start_reset(parts, ResetScope::StaleClients, vips, BTreeSet::new())
    }
}

impl Released {
    fn is_busy(&self) -> bool {
        self.stage != Stage::Unclaimed || !self.kept.is_empty()
    }

    /// The stage after a step. The stages from [`Stage::Taken`] on advance with their operations.
    fn next_stage(&self, parts: &Parts<'_>, group: &str) -> Stage {
        let now = parts.cx.now();
        let taken_at = match self.stage {
            Stage::Unclaimed if self.is_taken(parts, group) => now,
            Stage::Returning(taken_at) => taken_at,
            Stage::Unclaimed
            | Stage::Taken
            | Stage::ResettingRemoteClients(_)
            | Stage::RemovingAddresses
            | Stage::ResettingRemaining(_) => return self.stage,
        };

        // Without kept addresses, the group was free for a while, so the whole network may have failed.
        let has_timed_out = match parts.recovery {
            Recovery::CutOff if !self.kept.is_empty() => now.since(taken_at) >= CONTACT_TIMEOUT,
            Recovery::CutOff | Recovery::Connected => now.since(taken_at) >= LEASE_TIMEOUT,
            Recovery::Complete | Recovery::Rejoining | Recovery::Abandoned => false,
        };
        if self.expects_return && !has_timed_out {
            Stage::Returning(taken_at)
        } else {
            Stage::Taken
        }
    }

    /// Whether the group is now certain enough to return, so that its connections need no reset.
    fn is_spared(&self, recovery: Recovery) -> bool {
        match self.stage {
            Stage::Returning(_) => matches!(recovery, Recovery::Complete | Recovery::Rejoining),
            Stage::Unclaimed => self.expects_return && recovery == Recovery::Rejoining,
            Stage::Taken
            | Stage::ResettingRemoteClients(_)
            | Stage::RemovingAddresses
            | Stage::ResettingRemaining(_) => false,
        }
    }

    /// Whether another node holds `group`. The log lacks that if the disks stall, the mesh is cut,
    /// or the node is no member.
    fn is_taken(&self, parts: &Parts<'_>, group: &str) -> bool {
        let instances = parts.instances.in_group(group);
        let mut adverts = instances.filter_map(Instance::last_remote_advert);
        self.is_taken_in_log(parts, group) || adverts.any(|time| time.reached(self.at))
    }

    fn is_taken_in_log(&self, parts: &Parts<'_>, group: &str) -> bool {
        let Some(grant) = parts.cluster.holder(group) else {
            return false;
        };
        if grant.token <= self.token || parts.cluster.holder_node(group) == Some(parts.node) {
            return false;
        }

        // The log also promotes an heir whose lease has ended together with the holder's. The leader
        // names a successor only for a holder that renews its lease.
        !grant.is_inherited() || parts.cluster.successor(group).is_some()
    }

    /// Whether the addresses must not be kept any longer.
    fn has_reached_limit(&self, parts: &Parts<'_>) -> bool {
        parts.cx.now().reached(self.at + self.keep_limit(parts))
    }

    fn keep_limit(&self, parts: &Parts<'_>) -> Duration {
        match (self.stage, parts.is_stopping) {
            (Stage::Unclaimed, true) => STOP_LIMIT,
            (Stage::Unclaimed, false) => KEEP_LIMIT,
            (_, _) => self.lifetime.unwrap_or(KEEP_LIMIT),
        }
    }

    fn remove_kept(&mut self, addresses: &mut Addresses) {
        for name in self.kept.drain(..) {
            addresses.remove_kept(&name);
        }
    }
}

/// Whether this director takes `group` back from any other, as soon as it has a lease again.
///
/// The damping of a flapping director only delays that, and is ignored.
fn will_take_back(parts: &Parts<'_>, group: &str) -> bool {
    let Parts { cluster, node, .. } = *parts;
    let instances = || parts.instances.in_group(group);

    let is_ready =
        |it: &Instance| it.is_available() && it.router().state().followed_master().is_none();
    if parts.recovery == Recovery::Abandoned
        || cluster.is_drained(node)
        || !instances().all(is_ready)
    {
        return false;
    }

    let rivals = list_rivals(cluster, node, group);

    // A takeover in a pair ends all pins.
    let pinned = cluster.groups.get(group).and_then(|group| group.pinned);
    if let Some(pinned) = pinned
        && !cluster.is_pair()
        && (pinned == node || rivals.contains_key(&pinned))
    {
        return pinned == node;
    }

    // The log has this director's candidacy as a MASTER, which does not show its delay.
    let priority = parts.instances.candidate_priority(group);
    instances().all(|it| it.router().preempts_at_once())
        && rivals.values().all(|rival| Some(*rival) < priority)
}

/// The priority of each director other than `node` that could keep `group`.
fn list_rivals(cluster: &State, node: NodeId, group: &str) -> BTreeMap<NodeId, u8> {
    let mut rivals = BTreeMap::new();
    for (sid, candidate) in cluster
        .groups
        .get(group)
        .iter()
        .flat_map(|it| &it.candidates)
    {
        if let Some(rival) = cluster.session_node(*sid)
            && rival != node
            && !cluster.is_drained(rival)
        {
            rivals.insert(rival, candidate.priority);
        }
    }
    rivals
}

/// Whether all directors serve `instance`, so that none takes it from another.
fn is_anycast(instance: &Instance) -> bool {
    instance.config().anycast_group.is_some()
}

fn vips_of(instance: &Instance) -> Vec<(IpAddr, u32)> {
    let placements = instance.attachment().placements();
    placements
        .iter()
        .flat_map(Placement::indexed_vips)
        .collect()
}

fn start_reset(
    parts: &mut Parts<'_>,
    scope: ResetScope,
    vips: BTreeSet<(IpAddr, u32)>,
    gated: BTreeSet<IpAddr>,
) -> OperationId {
    parts.cx.start(Operation::ResetConnections(Reset {
        scope,
        vips,
        spared: list_service_endpoints(parts.instances.config()),
        gated,
    }))
}

/// See [`Reset::spared`].
fn list_service_endpoints(config: &Config) -> BTreeSet<SocketAddr> {
    let mut endpoints = BTreeSet::new();
    for key in config.services.values().flat_map(|service| &service.listen) {
        if let ServiceKey::Address(Protocol::Tcp, endpoint) = key {
            endpoints.insert(SocketAddr::new(endpoint.ip, endpoint.port));
        }
    }

    // The service of a firewall mark has no endpoint of its own.
    for service in config.local_services() {
        if service.protocol.is_none() {
            endpoints.insert(SocketAddr::new(service.vip, service.port));
        }
    }
    endpoints
}

fn instances_with_marks(config: &Config) -> BTreeSet<&InstanceName> {
    let is_mark = |key: &ServiceKey| matches!(key, ServiceKey::Mark(..));
    let services = config.services.values();
    services
        .filter(|service| service.listen.iter().any(is_mark))
        .filter_map(|service| service.vip.as_ref())
        .collect()
}
