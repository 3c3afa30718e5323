//! Applies a new configuration to a running director.
//!
//! 1. Open the sockets of the new configuration, and extend the gate to guard both configurations.
//!    A failure up to this point rejects the reload.
//! 2. Change each instance according to its [`InstanceChange`]. Some changes wait until the lease
//!    has been released.
//! 3. Once the old addresses and devices are gone, restrict the gate to the new configuration.

use super::action::{
    Action, FenceOp, Hold, HostError, HostProgress, Operation, OperationId, ReloadError,
};
use super::activation::{Activations, bypasses_gate};
use super::addresses::Addresses;
use super::context::Context;
use super::groups::{local_instances, localnode_addresses, merge_definitions};
use super::instance::Instance;
use super::instances::Instances;
use super::links::Links;
use super::status::DirectorProblem;
use hamesh_config::{Config, InstanceConfig};
use hamesh_fencing::clock::{LeaseInstant, earliest};
use hamesh_fencing::holder::Holder;
use hamesh_model::InstanceName;
use hamesh_model::address::format_addresses;
use hamesh_state::address::Family;
use hamesh_state::command::GroupDefinition;
use hamesh_state::state::State;
use std::cell::LazyCell;
use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// The time limit of step 1, including the wait for the previous reload to finish.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a failed update of the `localnode` routes is repeated.
const LOCAL_ROUTES_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How a reload affects an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstanceChange {
    /// The configuration is identical.
    Unchanged,
    /// The change does not affect the lease, and applies immediately.
    InPlace,
    /// Addresses are added or removed. The lease is kept, and the other addresses are not
    /// interrupted.
    Amend,
    /// All addresses change, or one moves to another interface or zone. The lease is released
    /// first.
    Readdress,
    /// The mode, the virtual router, its virtual MAC or its group changes. The lease is released
    /// and the router restarts.
    Replace,
}

impl InstanceChange {
    /// Compares two configurations of one instance.
    pub fn between(old: &InstanceConfig, new: &InstanceConfig) -> Self {
        if old == new {
            return Self::Unchanged;
        }

        if needs_new_router(old, new) {
            return Self::Replace;
        }

        let before = old.definition();
        let after = new.definition();
        let kept: Vec<_> = after
            .addresses
            .iter()
            .filter(|address| before.addresses.binary_search(address).is_ok())
            .copied()
            .collect();
        let unmoved: BTreeSet<_> = placements(old)
            .intersection(&placements(new))
            .map(|(address, _)| *address)
            .collect();
        let has_moved = |address: &IpAddr| !unmoved.contains(address);

        if kept.iter().any(has_moved) || before.zones != after.zones {
            Self::Readdress
        } else if before.addresses == after.addresses {
            Self::InPlace
        } else if kept.is_empty() {
            Self::Readdress
        } else {
            Self::Amend
        }
    }

    /// Compares a running instance with `config`. Creation and deletion count as [`Self::Replace`].
    fn of(instances: &Instances, name: &str, config: &Config) -> Self {
        match (instances.get(name), config.local_instance(name)) {
            (Some(old), Some(new))
                if old.group_members() == local_instances(config, old.group()) =>
            {
                Self::between(old.config(), new)
            }
            (None, None) => Self::Unchanged,
            _ => Self::Replace,
        }
    }
}

/// Returns the addresses of `config`, each with its interface.
fn placements(config: &InstanceConfig) -> BTreeSet<(IpAddr, &str)> {
    config
        .entries()
        .map(|entry| (entry.addr(), config.interface_of(entry)))
        .collect()
}

/// Whether `new` describes another virtual router, device or group than `old`.
fn needs_new_router(old: &InstanceConfig, new: &InstanceConfig) -> bool {
    old.mode != new.mode
        || old.interface != new.interface
        || old.family != new.family
        || old.vrid != new.vrid
        || old.macvlans() != new.macvlans()
        || has_dual_stack_vmac(old) != has_dual_stack_vmac(new)
        || old.sync_group != new.sync_group
}

/// Whether the instance's virtual MAC device carries addresses of both families.
///
/// The device needs a socket for each family before it can announce an address.
fn has_dual_stack_vmac(config: &InstanceConfig) -> bool {
    config.virtual_mac.is_some()
        && config
            .addresses_on(&config.interface)
            .any(|vip| Family::of(vip.address) != config.family)
}

/// The parts of the director that a reload acts on.
pub(super) struct Parts<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) holder: &'a Holder,
    pub(super) instances: &'a mut Instances,
    pub(super) links: &'a mut Links,
    pub(super) addresses: &'a mut Addresses,
    pub(super) activations: &'a mut Activations,
}

/// Takes reloads through their three steps, one reload at a time.
#[derive(Default)]
pub(super) struct Reconfiguration {
    /// The reloads that have not been answered yet, oldest first.
    requests: VecDeque<Request>,
    stage: Stage,
    /// The instances that run with only some of their configured addresses, because the cluster has
    /// yet to grant the rest.
    amending: BTreeSet<InstanceName>,
    /// The running update of the local routes for `localnode`.
    local_routes_update: Option<OperationId>,
    /// When to start such an update.
    update_local_routes_at: Option<LeaseInstant>,
}

/// A requested reload. It is rejected unless step 1 is complete by `deadline`.
struct Request {
    config: Arc<Config>,
    deadline: LeaseInstant,
}

/// The progress of the current reload.
#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    /// Step 1, for this new configuration.
    Preparing(Arc<Config>),
    /// Step 2. The gate still guards this old configuration.
    CleaningUp(Arc<Config>),
}

impl Reconfiguration {
    /// Queues a reload. Its result is reported with [`Action::ReloadFinished`].
    pub(super) fn request(&mut self, cx: &Context, config: Arc<Config>) {
        self.requests.push_back(Request {
            config,
            deadline: cx.now() + PREPARE_TIMEOUT,
        });
    }

    /// Whether a reload is waiting or in progress.
    pub(super) fn is_active(&self) -> bool {
        !self.requests.is_empty() || !matches!(self.stage, Stage::Idle)
    }

    /// Rejects all requests and abandons the reload in progress.
    pub(super) fn stop(&mut self, cx: &mut Context) {
        for _ in std::mem::take(self).requests {
            cx.emit(Action::ReloadFinished(Err(ReloadError::Stopping)));
        }
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        earliest([
            self.requests.front().map(|request| request.deadline),
            self.update_local_routes_at,
        ])
    }

    /// Takes the next step. Call this only while the holder has no queued events, so that the
    /// holder's claims are up to date.
    pub(super) fn poll(&mut self, parts: &mut Parts<'_>) {
        debug_assert!(!parts.cx.has_holder_events());

        if parts.cx.take_expired(&mut self.update_local_routes_at) {
            let addresses = localnode_addresses(parts.instances.config());
            self.local_routes_update = Some(parts.cx.start(Operation::SetLocalRoutes(addresses)));
        }

        let released = self.released_instances(parts);
        if !released.is_empty() {
            self.update_instances(parts, &released);
        }

        // Step 3.
        if matches!(self.stage, Stage::CleaningUp(_)) && self.is_cleaned_up(parts) {
            self.set_stage(parts, Stage::Idle);
            let current = parts.instances.config().clone();
            parts.cx.fence(FenceOp::Configure(vec![current]));
        } else if !parts.cx.has_holder_events() {
            let result = self.prepare(parts);
            if let Err(error) = result {
                self.reject(parts, error);
            }
        }
    }

    // Step 1: preparing the sockets and the gate.

    /// Step 1 for the oldest request: waits for its sockets, then extends the gate.
    fn prepare(&mut self, parts: &mut Parts<'_>) -> Result<(), ReloadError> {
        let Some(request) = self.requests.front() else {
            return Ok(());
        };

        let config = request.config.clone();
        let timed_out = parts.cx.now().reached(request.deadline);
        match self.stage {
            Stage::CleaningUp(_) if timed_out => return Err(ReloadError::CleanupPending),
            Stage::CleaningUp(_) => return Ok(()),
            Stage::Idle | Stage::Preparing(_) if timed_out => return Err(ReloadError::Timeout),
            Stage::Idle => self.set_stage(parts, Stage::Preparing(config.clone())),
            Stage::Preparing(_) => {}
        }

        let current = parts.instances.config().clone();
        match parts.links.open_progress(&config, &current) {
            HostProgress::Pending => return Ok(()),
            HostProgress::Failed(error) => return Err(ReloadError::Host(error)),
            HostProgress::Complete => {}
        }

        parts.cx.fence(FenceOp::Configure(vec![current, config]));
        Ok(())
    }

    /// Answers the oldest request with `error`, and closes the sockets that only it needed.
    fn reject(&mut self, parts: &mut Parts<'_>, error: ReloadError) {
        if matches!(self.stage, Stage::Preparing(_)) {
            self.set_stage(parts, Stage::Idle);
        }

        self.requests.pop_front();
        parts.cx.emit(Action::ReloadFinished(Err(error)));
    }

    /// Handles the result of the gate change that ends step 1 or step 3.
    pub(super) fn on_gate_configured(
        &mut self,
        parts: &mut Parts<'_>,
        result: Result<(), HostError>,
    ) {
        match (&self.stage, result) {
            (Stage::Preparing(config), Ok(())) => self.apply(parts, &config.clone()),
            (Stage::Preparing(_), Err(error)) => self.reject(parts, ReloadError::Host(error)),
            (_, Err(error)) => {
                tracing::warn!(
                    %error,
                    "the gate blocks the removed addresses until the next reload"
                );
            }
            (_, Ok(())) => {}
        }
    }

    // Step 2: changing the instances.

    /// Step 2: switches to `config`, changes the instances and reports success.
    fn apply(&mut self, parts: &mut Parts<'_>, config: &Arc<Config>) {
        let previous = parts.instances.set_config(config.clone());
        update_services(parts, &previous, config);
        if localnode_addresses(&previous) != localnode_addresses(config) {
            self.update_local_routes_at = Some(parts.cx.now());
        }
        self.stage = Stage::CleaningUp(previous);

        self.change_instances(parts, config);
        self.amend_open_groups(parts, config);

        self.requests.pop_front();
        parts.cx.emit(Action::ReloadFinished(Ok(())));
    }

    /// Updates, amends or retires each instance according to its [`InstanceChange`].
    fn change_instances(&mut self, parts: &mut Parts<'_>, config: &Config) {
        let names: BTreeSet<_> = parts
            .instances
            .iter()
            .map(Instance::name)
            .chain(config.instances.keys())
            .cloned()
            .collect();

        let mut immediate = Vec::new();
        for name in names {
            let group = config.group_of(&name);
            match InstanceChange::of(parts.instances, &name, config) {
                InstanceChange::Unchanged if !self.amending.contains(&name) => {}
                InstanceChange::Unchanged | InstanceChange::InPlace => immediate.push(name),
                InstanceChange::Amend | InstanceChange::Readdress
                    if !parts.holder.has_claim(group) =>
                {
                    immediate.push(name);
                }
                InstanceChange::Amend if parts.activations.is_active(group) => {
                    self.amending.insert(name);
                }
                InstanceChange::Amend | InstanceChange::Readdress | InstanceChange::Replace => {
                    parts.instances.retire(parts.cx, &name);
                }
            }
        }

        self.update_instances(parts, &immediate);
    }

    /// The instances that wait for their new configuration and may now receive it.
    fn released_instances(&self, parts: &Parts<'_>) -> Vec<InstanceName> {
        let busy_groups = LazyCell::new(|| {
            parts
                .cx
                .busy_routers()
                .filter_map(|name| Some(parts.instances.get(name)?.group()))
                .collect()
        });

        let waiting = parts.instances.retiring().union(&self.amending);
        waiting
            .filter(|name| is_released(parts, &busy_groups, name))
            .cloned()
            .collect()
    }

    /// Gives the instances their full new configuration.
    fn update_instances(&mut self, parts: &mut Parts<'_>, names: &[InstanceName]) {
        let config = parts.instances.config().clone();
        let old_groups: BTreeSet<_> = names
            .iter()
            .filter_map(|name| Some(parts.instances.get(name)?.group().to_owned()))
            .collect();

        for name in names {
            self.amending.remove(name);
            if let Some(new) = config.local_instance(name)
                && InstanceChange::of(parts.instances, name, &config) != InstanceChange::Replace
            {
                parts.instances.reconfigure(parts.cx, name, new.clone());
            } else {
                parts.instances.replace(parts.cx, name, parts.links);
            }
        }

        self.require_links(parts);
        finish_update(parts, names);

        // An instance that has left a sync group may have kept the remaining ones from requesting
        // the lease.
        for group in &old_groups {
            parts.instances.update_group(parts.cx, group);
        }
    }

    // Step 2 for active groups that keep their lease.

    /// Removes addresses from the amended groups that are active. That needs no new grant, so each
    /// group is restricted to the addresses that are already open.
    fn amend_open_groups(&mut self, parts: &mut Parts<'_>, config: &Config) {
        let amended: BTreeSet<_> = self
            .amending
            .iter()
            .map(|name| config.group_of(name).to_owned())
            .collect();
        for group in amended {
            let hold = parts.activations.active_hold(parts.instances, &group);
            if let Some(open) = hold.and_then(|hold| merge_definitions(hold.definitions)) {
                self.amend(parts, &group, &open);
            }
        }
    }

    /// Changes an active group to those of its configured addresses that are in `allowed`.
    ///
    /// The gate changes first. [`Self::on_amended`] then updates the instances.
    pub(super) fn amend(&mut self, parts: &mut Parts<'_>, group: &str, allowed: &GroupDefinition) {
        let Some(hold) = parts.activations.active_hold(parts.instances, group) else {
            return;
        };

        let names = parts.instances.names_in_group(group);
        let retiring = parts.instances.retiring();
        if names.iter().any(|name| retiring.contains(name)) {
            // The whole group is about to be released.
            for name in &names {
                parts.instances.retire(parts.cx, name);
            }
            return;
        }

        let configs = names
            .iter()
            .filter_map(|name| parts.instances.config().local_instance(name));
        let definitions = configs
            .map(|config| config.restricted_to(allowed).definition())
            .collect();
        let before = hold.definitions;
        let after = Hold {
            definitions,
            ..hold
        };

        if before == after.definitions || bypasses_gate(&after) {
            self.adopt_addresses(parts, &after);
        } else {
            parts.cx.fence(FenceOp::Amend { before, after });
        }
    }

    /// Handles the result of changing the gate to `hold`. A failure retires the group's instances.
    pub(super) fn on_amended(
        &mut self,
        parts: &mut Parts<'_>,
        hold: &Hold,
        result: &Result<(), HostError>,
    ) {
        if let Err(error) = result {
            tracing::error!(
                group = %hold.group,
                %error,
                "cannot change the gate's addresses; letting the lease expire"
            );
            for name in &parts.instances.names_in_group(&hold.group) {
                parts.instances.retire(parts.cx, name);
            }
            return;
        }

        self.adopt_addresses(parts, hold);
    }

    /// Reconfigures the instances of a group to the addresses in `hold`, which the gate now has.
    fn adopt_addresses(&mut self, parts: &mut Parts<'_>, hold: &Hold) {
        let names = parts.instances.names_in_group(&hold.group);
        let mut changed = Vec::new();
        for (name, open) in names.into_iter().zip(&hold.definitions) {
            let Some(running) = parts.instances.get(&name).map(Instance::config) else {
                continue;
            };
            let Some(target) = parts.instances.config().local_instance(&name) else {
                continue;
            };

            let mut next = target.restricted_to(open);
            if next == *target {
                self.amending.remove(&name);
            } else {
                // A new route may need an address that has not been granted yet.
                next.routing = running.routing.clone();
                self.amending.insert(name.clone());
            }

            if next != *running {
                tracing::info!(
                    instance = %name,
                    addresses = %format_addresses(&open.addresses),
                    "addresses amended"
                );
                parts.instances.reconfigure(parts.cx, &name, next);
                changed.push(name);
            }
        }

        if !changed.is_empty() {
            finish_update(parts, &changed);
        }
        parts.instances.campaign(parts.cx, &hold.group);
    }

    // Step 3: waiting for the cleanup.

    /// Handles the result of updating the `localnode` routes. Other operations are ignored.
    pub(super) fn on_completed(
        &mut self,
        cx: &Context,
        id: OperationId,
        result: &Result<(), HostError>,
    ) {
        if self.local_routes_update != Some(id) {
            return;
        }

        self.local_routes_update = None;
        if let Err(error) = result {
            tracing::error!(%error, "cannot update the routes for `localnode`; retrying");
            self.update_local_routes_at = Some(cx.now() + LOCAL_ROUTES_RETRY_INTERVAL);
        }
    }

    /// Whether step 3 may run: nothing is left on the host that would answer for the old
    /// configuration without the gate.
    fn is_cleaned_up(&self, parts: &Parts<'_>) -> bool {
        parts.instances.retiring().is_empty()
            && matches!(parts.addresses.removal_progress(), HostProgress::Complete)
            && matches!(parts.links.delete_progress(), HostProgress::Complete)
            && self.local_routes_update.is_none()
            && self.update_local_routes_at.is_none()
    }

    // All steps.

    fn set_stage(&mut self, parts: &mut Parts<'_>, stage: Stage) {
        self.stage = stage;
        self.require_links(parts);
    }

    /// Requires the interfaces of the current configuration, and of the other one during a reload.
    pub(super) fn require_links(&self, parts: &mut Parts<'_>) {
        let current = parts.instances.config();
        let configs: &[&Config] = match &self.stage {
            Stage::Idle => &[current],
            Stage::Preparing(other) | Stage::CleaningUp(other) => &[other, current],
        };
        parts.links.require(
            parts.cx,
            configs,
            parts.instances.iter().map(Instance::config),
        );
    }

    /// Reports the new addresses that cannot be granted because another group still holds them.
    pub(super) fn problems(&self, config: &Config, state: &State) -> Vec<DirectorProblem> {
        let mut problems = Vec::new();
        let holders = LazyCell::new(|| state.held_addresses());
        for name in &self.amending {
            let Some(instance) = config.local_instance(name) else {
                continue;
            };

            let group = config.group_of(name);
            let definition = instance.definition();
            for &address in &definition.addresses {
                if let Some(&holder) = holders.get(&address)
                    && let Some(holder) = state.find_rival(group, &definition, address, holder)
                {
                    problems.push(DirectorProblem::AddressInUse {
                        address,
                        instance: name.clone(),
                        holder: holder.clone(),
                    });
                }
            }
        }
        problems
    }
}

/// Whether the instance `name` may be changed: neither its old nor its new group is claimed, and
/// neither is among the `busy_groups`, whose routers have queued events.
fn is_released(parts: &Parts<'_>, busy_groups: &BTreeSet<&str>, name: &str) -> bool {
    let old_group = parts.instances.get(name).map(Instance::group);
    let mut groups = old_group
        .into_iter()
        .chain([parts.instances.config().group_of(name)]);
    // The holder does not know about an anycast group that is served without a lease.
    let is_still_served =
        |group| parts.instances.retiring().contains(name) && parts.activations.contains(group);
    !groups.any(|group| {
        parts.holder.has_claim(group) || is_still_served(group) || busy_groups.contains(group)
    })
}

/// Adjusts the IPVS services and withdrawal delay of each instance to the new `config`.
fn update_services(parts: &mut Parts<'_>, previous: &Config, config: &Config) {
    for instance in parts.instances.iter() {
        let has_services = config.uses_ipvs(instance.name());
        // IPVS does not start until the first service is configured.
        if has_services != previous.uses_ipvs(instance.name())
            || (has_services && previous.services.is_empty())
        {
            parts
                .activations
                .update_services(parts.cx, instance, has_services);
        }

        if config.ipvs.sync.is_some() || previous.ipvs.sync.is_some() {
            parts
                .instances
                .update_withdrawal_delay(parts.cx, instance.group());
        }
    }
}

/// Attaches and starts the changed instances, and updates their addresses on the host.
fn finish_update(parts: &mut Parts<'_>, names: &[InstanceName]) {
    let is_claimed = |group: &str| parts.holder.has_claim(group);
    parts
        .instances
        .finish_update(parts.cx, names, parts.links, is_claimed);

    for instance in names.iter().filter_map(|name| parts.instances.get(name)) {
        parts.addresses.update(parts.cx, instance);
    }
}
