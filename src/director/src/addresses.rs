//! Keeps the host's addresses and routes in step with the claimed instances.
//!
//! Addresses have a finite lifetime and are refreshed while the lease is renewed, so they expire
//! after a crash. Removal happens behind the closed gate. A handover therefore does not wait for
//! it, and a failed removal is simply retried.

use super::action::{AddressSet, HostError, HostProgress, Operation, OperationId, Placement};
use super::context::{Context, earliest};
use super::instance::Instance;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::InstanceName;
use hamesh_model::address::{Interface, Vip};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The shortest time between two refreshes of the addresses. This is safe with any lease duration,
/// because the kernel layer adds one second to each lifetime.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// The number of refreshes per address lifetime, as far as [`MIN_REFRESH_INTERVAL`] allows.
const REFRESHES_PER_LIFETIME: u32 = 2;
/// The time that each installed address contributes to the lifetime, behind a persistent gate.
///
/// Addresses normally live for one lease, because any process can flush the gate of a killed
/// daemon. A persistent gate cannot be flushed. The lifetime can then grow with the number of
/// addresses, which saves refreshing thousands of them every lease.
const LIFETIME_PER_ADDRESS: Duration = Duration::from_millis(15);
/// The limit of the lifetime that [`LIFETIME_PER_ADDRESS`] can add up to.
const MAX_LIFETIME: Duration = Duration::from_secs(60);
/// The delay before a failed removal is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The number of removals that run at a time. It limits how long a new claim waits behind them.
const MAX_CONCURRENT_REMOVALS: usize = 32;

/// The addresses and routes that this director has installed, or has yet to remove.
pub(super) struct Addresses {
    /// The configured lease duration.
    lease_duration: Duration,
    /// The time by which the current lease is longer. It adds to each lifetime, but not to the
    /// refresh interval.
    lease_extension: Duration,
    /// True if other processes cannot change the gate.
    persistent_gate: bool,
    /// The addresses and routes of each instance that should be on the host.
    installed: BTreeMap<InstanceName, AddressSet>,
    /// The installed instances whose addresses are announced as routes. Such addresses attract
    /// traffic until they expire, so their lifetime must stay short.
    announced: BTreeSet<InstanceName>,
    /// The removals that are queued, running or waiting for a retry.
    removals: Vec<Removal>,
    /// Interfaces on which another process may have deleted an address.
    unverified: BTreeSet<String>,
    /// The first renewal after this instant refreshes the addresses.
    refresh_after: LeaseInstant,
    /// The shortest lifetime assigned since the last refresh.
    shortest_lifetime: Duration,
    /// The running [`Operation::RefreshAddresses`], if there is one.
    refresh: Option<OperationId>,
    /// The running [`Operation::RestoreAddresses`], if there is one.
    restore: Option<OperationId>,
}

/// Addresses or routes of one instance that must be removed from the host.
struct Removal {
    instance: InstanceName,
    set: AddressSet,
    stage: RemovalStage,
    /// Why the last attempt failed. It is kept during the retry.
    error: Option<HostError>,
}

/// The progress of the current attempt of a [`Removal`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum RemovalStage {
    /// Starts once fewer than [`MAX_CONCURRENT_REMOVALS`] are running.
    Queued,
    Running(OperationId),
    /// Has failed, and is queued again at this instant.
    RetryAt(LeaseInstant),
}

impl Removal {
    fn is_running(&self) -> bool {
        matches!(self.stage, RemovalStage::Running(_))
    }

    fn retry_at(&self) -> Option<LeaseInstant> {
        match self.stage {
            RemovalStage::RetryAt(instant) => Some(instant),
            RemovalStage::Queued | RemovalStage::Running(_) => None,
        }
    }
}

impl Addresses {
    pub(super) fn new(lease_duration: Duration, persistent_gate: bool) -> Self {
        Self {
            lease_duration,
            lease_extension: Duration::ZERO,
            persistent_gate,
            installed: BTreeMap::new(),
            announced: BTreeSet::new(),
            removals: Vec::new(),
            unverified: BTreeSet::new(),
            refresh_after: LeaseInstant::default(),
            shortest_lifetime: Duration::MAX,
            refresh: None,
            restore: None,
        }
    }

    /// Makes the addresses outlast a lease of `ttl`, from their next refresh on.
    pub(super) fn set_current_lease(&mut self, ttl: Duration) {
        self.lease_extension = ttl.saturating_sub(self.lease_duration);
    }

    /// Records the instance's addresses as installed, without adding them. They are then refreshed,
    /// and later removed.
    pub(super) fn adopt(&mut self, instance: &Instance) {
        self.installed
            .insert(instance.name().clone(), instance.address_set());
        if !instance.config().uses_vrrp() {
            self.announced.insert(instance.name().clone());
        }
    }

    /// Starts one operation that adds the addresses and routes of all `instances`.
    pub(super) fn add<'a>(
        &mut self,
        cx: &mut Context,
        instances: impl Iterator<Item = &'a Instance>,
    ) -> OperationId {
        let mut all = AddressSet::default();
        for instance in instances {
            let set = instance.address_set();
            self.adopt(instance);
            all.placements.extend(set.placements);
            all.routing.extend(set.routing);
        }

        let lifetime = self.assign_lifetime(cx);
        cx.start(Operation::AddAddresses(all, lifetime))
    }

    /// Queues the removal of an instance's addresses and routes, if they are installed.
    pub(super) fn remove(&mut self, name: &str) {
        self.announced.remove(name);
        if let Some(set) = self.installed.remove(name) {
            self.queue_removal(name, set);
        }
    }

    /// Applies a changed configuration or attachment, if the instance is installed. New addresses
    /// are added before old ones are removed.
    pub(super) fn update(&mut self, cx: &mut Context, instance: &Instance) {
        let new = instance.address_set();
        let Some(installed) = self.installed.get_mut(instance.name()) else {
            return;
        };
        if *installed == new {
            return;
        }
        let mut old = std::mem::replace(installed, new.clone());

        let conflicting = find_conflicting(&old, &new);
        if !conflicting.is_empty() {
            cx.start(Operation::RemoveAddresses(conflicting));
        }

        subtract(&mut old, &new);
        let lifetime = self.assign_lifetime(cx);
        cx.start(Operation::AddAddresses(new, lifetime));
        self.queue_removal(instance.name(), old);
    }

    /// Queues the removal of `removed`, unless an identical removal is waiting for a retry.
    fn queue_removal(&mut self, name: &str, removed: AddressSet) {
        // Routes and addresses are removed separately. Only an address that cannot be removed has
        // to stay behind the gate, so a stuck route must not count as one.
        let routes = AddressSet {
            routing: removed.routing,
            placements: Vec::new(),
        };
        let addresses = AddressSet {
            placements: removed.placements,
            routing: Vec::new(),
        };

        for set in [routes, addresses] {
            let is_retrying = |queued: &Removal| queued.retry_at().is_some() && queued.set == set;
            if !set.is_empty() && !self.removals.iter().any(is_retrying) {
                self.removals.push(Removal {
                    instance: name.to_owned(),
                    set,
                    stage: RemovalStage::Queued,
                    error: None,
                });
            }
        }
    }

    /// The lifetime of an address before `lease_extension` is added: one lease, or more if there
    /// are many addresses; see [`LIFETIME_PER_ADDRESS`].
    fn base_lifetime(&self) -> Duration {
        let may_linger = self.persistent_gate && self.announced.is_empty();
        if !may_linger {
            return self.lease_duration;
        }

        let count: usize = self.installed.values().map(count_addresses).sum();
        let scaled = LIFETIME_PER_ADDRESS.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        scaled.min(MAX_LIFETIME).max(self.lease_duration)
    }

    /// Returns the lifetime for addresses that are set now, and schedules a refresh before it ends.
    fn assign_lifetime(&mut self, cx: &Context) -> Duration {
        let lifetime = self.base_lifetime();
        self.shortest_lifetime = self.shortest_lifetime.min(lifetime);

        let due = cx.now() + refresh_interval(lifetime);
        self.refresh_after = self.refresh_after.earlier(due);

        lifetime + self.lease_extension
    }

    /// Refreshes the lifetime of the addresses if that is due. Call this after each renewal.
    ///
    /// `after_gap` is true if the gate's deadline had passed. That may have aborted a refresh, so
    /// the next one is then due immediately.
    pub(super) fn on_renewed(&mut self, cx: &mut Context, after_gap: bool) {
        if after_gap {
            self.refresh_after = cx.now();
        }

        if self.installed.is_empty()
            || self.refresh.is_some()
            || !cx.now().reached(self.refresh_after)
        {
            return;
        }

        let base_lifetime = self.base_lifetime();
        let lifetime = base_lifetime + self.lease_extension;
        let placements = self
            .installed
            .values()
            .flat_map(|set| set.placements.clone())
            .collect();
        self.refresh = Some(cx.start(Operation::RefreshAddresses(placements, lifetime)));

        // If this refresh fails, the addresses keep their earlier lifetimes, which may be shorter.
        let shortest = self.shortest_lifetime.min(base_lifetime);
        self.refresh_after = cx.now() + refresh_interval(shortest);
        self.shortest_lifetime = base_lifetime;
    }

    /// Schedules a check that the addresses on `interface`, and all routes, still exist.
    pub(super) fn verify(&mut self, interface: String) {
        self.unverified.insert(interface);
    }

    /// Records the result of operation `id`, and schedules a retry if it was a failed removal.
    pub(super) fn on_completed(
        &mut self,
        cx: &Context,
        id: OperationId,
        result: &Result<(), HostError>,
    ) {
        if self.refresh == Some(id) {
            self.refresh = None;
        }
        if self.restore == Some(id) {
            self.restore = None;
        }

        let Some(position) = self
            .removals
            .iter()
            .position(|removal| removal.stage == RemovalStage::Running(id))
        else {
            return;
        };

        let mut removal = self.removals.remove(position);
        if let Err(error) = result {
            if removal.error.is_none() {
                tracing::error!(
                    instance = %removal.instance, %error,
                    "address removal failed; retrying"
                );
            }

            removal.error = Some(error.clone());
            removal.stage = RemovalStage::RetryAt(cx.now() + RETRY_INTERVAL);
            self.removals.push(removal);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        earliest(self.removals.iter().map(Removal::retry_at))
    }

    /// Starts the pending check for deleted addresses, and the removals that are due.
    pub(super) fn poll(&mut self, cx: &mut Context) {
        if !self.unverified.is_empty() && self.restore.is_none() {
            self.start_restore(cx);
        }

        self.start_removals(cx);
    }

    /// Starts queued removals up to [`MAX_CONCURRENT_REMOVALS`], and drops obsolete ones.
    fn start_removals(&mut self, cx: &mut Context) {
        let is_running = |removal: &&Removal| removal.is_running();
        let mut running = self.removals.iter().filter(is_running).count();

        for removal in &mut self.removals {
            if removal.retry_at().is_some_and(|due| cx.now().reached(due)) {
                removal.stage = RemovalStage::Queued;
            }
            if removal.stage != RemovalStage::Queued || running >= MAX_CONCURRENT_REMOVALS {
                continue;
            }

            // Any instance may have claimed some of the addresses since the removal was queued.
            for in_use in self.installed.values() {
                subtract(&mut removal.set, in_use);
            }

            if !removal.set.is_empty() {
                let id = cx.start(Operation::RemoveAddresses(removal.set.clone()));
                removal.stage = RemovalStage::Running(id);
                running += 1;
            }
        }

        self.removals.retain(|removal| !removal.set.is_empty());
    }

    /// Starts an operation that adds missing addresses on the unverified interfaces, and
    /// any missing routes.
    fn start_restore(&mut self, cx: &mut Context) {
        let unverified = std::mem::take(&mut self.unverified);

        // One entry per interface, because each entry costs an address dump.
        let mut merged = BTreeMap::new();
        for Placement { interface, vips } in self.installed.values().flat_map(|set| &set.placements)
        {
            if unverified.contains(&interface.name) {
                let placement = merged.entry(interface.index).or_insert_with(|| Placement {
                    interface: interface.clone(),
                    vips: Vec::new(),
                });
                placement.vips.extend(vips);
            }
        }

        // All routes are checked, because the kernel sends no event when it drops a route together
        // with the address that reached its gateway.
        let routing = self
            .installed
            .values()
            .flat_map(|set| set.routing.clone())
            .collect();

        let set = AddressSet {
            placements: merged.into_values().collect(),
            routing,
        };
        if !set.is_empty() {
            let lifetime = self.assign_lifetime(cx);
            self.restore = Some(cx.start(Operation::RestoreAddresses(set, lifetime)));
        }
    }

    /// Retries the failed removals immediately.
    pub(super) fn retry_removals(&mut self) {
        for removal in &mut self.removals {
            if !removal.is_running() {
                removal.stage = RemovalStage::Queued;
            }
            removal.error = None;
        }
    }

    /// The progress of all removals. Routes that remain do not count as a failure.
    pub(super) fn removal_progress(&self) -> HostProgress {
        // A removal that succeeds leaves the list, so one without an error has no result yet.
        if self.removals.iter().any(|removal| removal.error.is_none()) {
            return HostProgress::Pending;
        }

        let error = self
            .removals
            .iter()
            .find(|removal| !removal.set.placements.is_empty())
            .and_then(|removal| removal.error.clone());
        match error {
            Some(error) => HostProgress::Failed(error),
            None => HostProgress::Complete,
        }
    }

    /// The number of the instance's addresses whose removal has failed.
    pub(super) fn failed_removals(&self, name: &str) -> usize {
        let failed = self
            .removals
            .iter()
            .filter(|removal| removal.error.is_some() && removal.instance == name);
        failed.map(|removal| count_addresses(&removal.set)).sum()
    }
}

/// The time after which addresses with this `lifetime` are refreshed.
fn refresh_interval(lifetime: Duration) -> Duration {
    (lifetime / REFRESHES_PER_LIFETIME).max(MIN_REFRESH_INTERVAL)
}

/// Returns the part of `old` that must be removed before `new` can be added.
///
/// The kernel cannot change the prefix length or the peer of an IPv6 address, and rejects a second
/// route to a destination.
fn find_conflicting(old: &AddressSet, new: &AddressSet) -> AddressSet {
    let mut conflicting = old.clone();
    retain_addresses(&mut conflicting, |interface, old_vip| {
        if !old_vip.address.is_ipv6() {
            return false;
        }
        let Some(new_vip) = find_vip(new, interface, old_vip) else {
            return false;
        };

        new_vip.prefix_len != old_vip.prefix_len
            || new_vip.attributes.peer != old_vip.attributes.peer
    });

    // Deleting an address silently clears the source of its routes. Unchanged routes can therefore
    // only stay if no address is deleted.
    if conflicting.placements.is_empty() {
        subtract(&mut conflicting, new);
    }

    conflicting
}

fn count_addresses(set: &AddressSet) -> usize {
    set.placements
        .iter()
        .map(|placement| placement.vips.len())
        .sum()
}

/// Looks up the entry of `set` that has the address of `vip` on `interface`.
fn find_vip<'a>(set: &'a AddressSet, interface: &Interface, vip: &Vip) -> Option<&'a Vip> {
    let placement = set
        .placements
        .iter()
        .find(|placement| placement.interface.index == interface.index)?;
    placement
        .vips
        .iter()
        .find(|other| other.is_same_address(vip))
}

/// Keeps only the addresses for which `keep` is true, and drops interfaces that have none left.
fn retain_addresses(set: &mut AddressSet, keep: impl Fn(&Interface, &Vip) -> bool) {
    for Placement { interface, vips } in &mut set.placements {
        vips.retain(|vip| keep(interface, vip));
    }
    set.placements
        .retain(|placement| !placement.vips.is_empty());
}

/// Removes the addresses, routes and rules of `other` from `set`.
fn subtract(set: &mut AddressSet, other: &AddressSet) {
    retain_addresses(set, |interface, vip| {
        find_vip(other, interface, vip).is_none()
    });

    for routing in &mut set.routing {
        for removed in &other.routing {
            *routing = routing.without(removed);
        }
    }
    set.routing.retain(|routing| !routing.is_empty());
}
