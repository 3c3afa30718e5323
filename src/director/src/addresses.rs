//! Keeps the host's addresses and routes in step with the claimed instances.
//!
//! Addresses have a finite lifetime and are refreshed while the lease is renewed, so they expire
//! after a crash. Removal happens behind the closed gate. A handover therefore does not wait for
//! it, and a failed removal is simply retried. It can also be delayed for the [resets](super::resets).

use super::action::{AddressSet, HostError, HostProgress, Operation, OperationId, Placement};
use super::context::Context;
use super::instance::Instance;
use hamesh_fencing::clock::{LeaseInstant, earliest};
use hamesh_model::InstanceName;
use hamesh_model::address::{AddressIdentity, Interface, Vip};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

/// The time between two refreshes of addresses whose lifetime is one lease. This is safe with any
/// lease duration, because the kernel layer adds one second to each lifetime.
const BASE_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest time between two refreshes, unless an address is announced.
///
/// Each refresh is an address event, and some programs wait for a pause in those. ntpd scans its
/// interfaces only 2 s after the last one.
const QUIET_REFRESH_INTERVAL: Duration = Duration::from_secs(4);
/// The time that each installed address contributes to the lifetime, behind a persistent gate.
///
/// Lifetimes are normally as short as the refreshes allow, because any process can flush the gate
/// of a killed daemon. A persistent gate cannot be flushed. The lifetime can then grow with the
/// number of addresses, which saves refreshing thousands of them every few seconds.
const LIFETIME_PER_ADDRESS: Duration = Duration::from_millis(15);
/// The limit of the lifetime that [`LIFETIME_PER_ADDRESS`] can add up to.
const MAX_LIFETIME: Duration = Duration::from_mins(1);
/// The delay before a failed removal is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The number of removals that run at a time. It limits how long a new claim waits behind them.
const MAX_CONCURRENT_REMOVALS: usize = 32;

/// The addresses and routes that this director has installed, or has yet to remove.
pub(super) struct Addresses {
    /// The configured lease duration.
    lease_duration: Duration,
    /// True if other processes cannot change the gate.
    persistent_gate: bool,
    /// The addresses and routes of each instance that should be on the host.
    installed: BTreeMap<InstanceName, AddressSet>,
    /// Indexes the addresses in `installed`, so that a removal need not search all instances.
    in_use: AddressCounts,
    /// The installed instances whose addresses are announced as routes. Such addresses attract
    /// traffic until they expire, so their lifetime must stay short.
    announced: BTreeSet<InstanceName>,
    /// The addresses of each released instance that stay until [`Self::remove_kept`].
    kept: BTreeMap<InstanceName, Vec<Placement>>,
    /// The kept addresses that have yet to be retired, by the lifetime that they need.
    newly_kept: BTreeMap<Option<Duration>, Vec<Placement>>,
    /// The removals that start once fewer than [`MAX_CONCURRENT_REMOVALS`] are running.
    queued_removals: VecDeque<Removal>,
    running_removals: BTreeMap<OperationId, Removal>,
    /// The removals that have failed, and wait to be queued again.
    retries: Vec<Retry>,
    /// Interfaces on which another process may have deleted an address.
    unverified: BTreeSet<String>,
    /// The first renewal after this instant refreshes the addresses.
    refresh_after: LeaseInstant,
    /// The shortest refresh interval that an address has needed since the last refresh.
    shortest_interval: Duration,
    /// The running [`Operation::RefreshAddresses`], if there is one.
    refresh: Option<OperationId>,
    /// The running [`Operation::RestoreAddresses`], if there is one.
    restore: Option<OperationId>,
}

/// The lifetime of the addresses, and the time between two refreshes of it.
struct RefreshTiming {
    lifetime: Duration,
    interval: Duration,
}

/// Addresses or routes of one instance that must be removed from the host.
struct Removal {
    instance: InstanceName,
    set: AddressSet,
    /// Why the last attempt failed. It is kept during the retry.
    error: Option<HostError>,
}

/// A failed removal, and the time of its next attempt.
struct Retry {
    removal: Removal,
    due: LeaseInstant,
}

/// Counts the sets that contain each address. Two do while a reload moves it between instances.
#[derive(Default)]
struct AddressCounts(BTreeMap<AddressKey, usize>);

/// The index of an interface, and an address on it.
type AddressKey = (u32, AddressIdentity);

impl AddressCounts {
    fn add(&mut self, set: &AddressSet) {
        for key in address_keys(set) {
            *self.0.entry(key).or_default() += 1;
        }
    }

    fn remove(&mut self, set: &AddressSet) {
        for key in address_keys(set) {
            let count = self.0.remove(&key).unwrap_or(0);
            if count > 1 {
                self.0.insert(key, count - 1);
            }
        }
    }

    fn contains(&self, interface: &Interface, vip: &Vip) -> bool {
        self.0.contains_key(&(interface.index, vip.identity()))
    }
}

impl Addresses {
    pub(super) fn new(lease_duration: Duration, persistent_gate: bool) -> Self {
        Self {
            lease_duration,
            persistent_gate,
            installed: BTreeMap::new(),
            in_use: AddressCounts::default(),
            announced: BTreeSet::new(),
            kept: BTreeMap::new(),
            newly_kept: BTreeMap::new(),
            queued_removals: VecDeque::new(),
            running_removals: BTreeMap::new(),
            retries: Vec::new(),
            unverified: BTreeSet::new(),
            refresh_after: LeaseInstant::default(),
            shortest_interval: Duration::MAX,
            refresh: None,
            restore: None,
        }
    }

    /// Records the instance's addresses as installed, without adding them. They are then refreshed,
    /// and later removed.
    pub(super) fn adopt(&mut self, instance: &Instance) {
        let set = instance.address_set();
        self.in_use.add(&set);
        if let Some(replaced) = self.installed.insert(instance.name().clone(), set) {
            self.in_use.remove(&replaced);
        }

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
            self.in_use.remove(&set);
            self.queue_removal(name, set);
        }
    }

    /// As [`Self::remove`], but leaves the addresses on the host. They are never added or refreshed
    /// again. For `lifetime`, see [`Operation::RetireAddresses`].
    pub(super) fn keep(&mut self, instance: &Instance, lifetime: Option<Duration>) {
        let name = instance.name();
        let Some(mut set) = self.installed.remove(name) else {
            return;
        };
        self.in_use.remove(&set);

        // The closed gate drops all that is routed through a virtual MAC device. The route of an
        // IPv6 address cannot be retired, and its resets do not need the address.
        let mut kept = Vec::new();
        for placement in &mut set.placements {
            let is_virtual = instance
                .config()
                .macvlan_parent(&placement.interface.name)
                .is_some();
            let is_kept = |vip: &mut Vip| vip.address.is_ipv4() || !is_virtual;
            kept.push(Placement {
                interface: placement.interface.clone(),
                vips: placement.vips.extract_if(.., is_kept).collect(),
            });
        }
        set.placements
            .retain(|placement| !placement.vips.is_empty());
        kept.retain(|placement| !placement.vips.is_empty());

        self.newly_kept
            .entry(lifetime)
            .or_default()
            .extend_from_slice(&kept);
        self.kept.insert(name.clone(), kept);
        self.queue_removal(name, set);
    }

    /// Queues the removal of the addresses that [`Self::keep`] has left, if there are any.
    pub(super) fn remove_kept(&mut self, name: &str) {
        if let Some(placements) = self.kept.remove(name) {
            let set = AddressSet {
                placements,
                routing: Vec::new(),
            };
            self.queue_removal(name, set);
        }
    }

    /// The addresses that should be on the host, each with the index of its interface.
    pub(super) fn installed_vips(&self) -> impl Iterator<Item = (IpAddr, u32)> {
        let placements = self.installed.values().flat_map(|set| &set.placements);
        placements.flat_map(Placement::indexed_vips)
    }

    /// Whether any address waits for [`Self::remove_kept`].
    pub(super) fn has_kept(&self) -> bool {
        !self.kept.is_empty()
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
        self.in_use.remove(&old);
        self.in_use.add(&new);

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
            let is_retrying = self.retries.iter().any(|retry| retry.removal.set == set);
            if !set.is_empty() && !is_retrying {
                self.queued_removals.push_back(Removal {
                    instance: name.to_owned(),
                    set,
                    error: None,
                });
            }
        }
    }

    /// The timing for the installed addresses. A whole lease of their lifetime must remain when a
    /// refresh is due, or they would expire in a gap that the lease tolerates.
    fn refresh_timing(&self) -> RefreshTiming {
        if !self.announced.is_empty() {
            return RefreshTiming {
                lifetime: self.lease_duration,
                interval: BASE_REFRESH_INTERVAL,
            };
        }

        let margin = self.refresh_margin();
        let interval = QUIET_REFRESH_INTERVAL.max(BASE_REFRESH_INTERVAL + margin);
        let extension = interval - BASE_REFRESH_INTERVAL;
        RefreshTiming {
            lifetime: self.lease_duration + extension + margin,
            interval,
        }
    }

    /// The extra time that a refresh of many addresses may take: half of what
    /// [`LIFETIME_PER_ADDRESS`] adds to a lease. The other half lengthens the interval.
    fn refresh_margin(&self) -> Duration {
        if !self.persistent_gate {
            return Duration::ZERO;
        }

        let count: usize = self.installed.values().map(count_addresses).sum();
        let scaled = LIFETIME_PER_ADDRESS.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        scaled.min(MAX_LIFETIME).saturating_sub(self.lease_duration) / 2
    }

    /// Returns the lifetime for addresses that are set now, and schedules a refresh before it ends.
    fn assign_lifetime(&mut self, cx: &Context) -> Duration {
        let RefreshTiming { lifetime, interval } = self.refresh_timing();
        self.shortest_interval = self.shortest_interval.min(interval);
        self.refresh_after = self.refresh_after.earlier(cx.now() + interval);

        lifetime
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

        let RefreshTiming { lifetime, interval } = self.refresh_timing();
        let placements = self
            .installed
            .values()
            .flat_map(|set| set.placements.clone())
            .collect();
        self.refresh = Some(cx.start(Operation::RefreshAddresses(placements, lifetime)));

        // If this refresh fails, the addresses keep their earlier lifetimes, which may be shorter.
        self.refresh_after = cx.now() + self.shortest_interval.min(interval);
        self.shortest_interval = interval;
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

        let Some(mut removal) = self.running_removals.remove(&id) else {
            return;
        };

        if let Err(error) = result {
            if removal.error.is_none() {
                tracing::error!(
                    instance = %removal.instance, %error,
                    "address removal failed; retrying"
                );
            }

            removal.error = Some(error.clone());
            let due = cx.now() + RETRY_INTERVAL;
            self.retries.push(Retry { removal, due });
        }
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        earliest(self.retries.iter().map(|retry| Some(retry.due)))
    }

    /// Starts the pending check for deleted addresses, and the removals that are due.
    pub(super) fn poll(&mut self, cx: &mut Context) {
        if !self.unverified.is_empty() && self.restore.is_none() {
            self.start_restore(cx);
        }

        for (lifetime, placements) in std::mem::take(&mut self.newly_kept) {
            let mut kept = AddressSet {
                placements,
                routing: Vec::new(),
            };
            self.subtract_installed(&mut kept);
            cx.start(Operation::RetireAddresses(kept.placements, lifetime));
        }

        self.start_removals(cx);
    }

    /// Starts queued removals up to [`MAX_CONCURRENT_REMOVALS`], and drops obsolete ones.
    fn start_removals(&mut self, cx: &mut Context) {
        let now = cx.now();
        for retry in self.retries.extract_if(.., |retry| now.reached(retry.due)) {
            self.queued_removals.push_back(retry.removal);
        }

        while self.running_removals.len() < MAX_CONCURRENT_REMOVALS {
            let Some(mut removal) = self.queued_removals.pop_front() else {
                break;
            };

            // Any instance may have claimed some of the addresses since the removal was queued.
            self.subtract_installed(&mut removal.set);
            if !removal.set.is_empty() {
                let id = cx.start(Operation::RemoveAddresses(removal.set.clone()));
                self.running_removals.insert(id, removal);
            }
        }
    }

    /// Removes the addresses, routes and rules of all installed instances from `set`.
    fn subtract_installed(&self, set: &mut AddressSet) {
        retain_addresses(set, |interface, vip| !self.in_use.contains(interface, vip));

        if !set.routing.is_empty() {
            for installed in self.installed.values() {
                subtract_routing(set, installed);
            }
        }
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
        for retry in self.retries.drain(..) {
            self.queued_removals.push_back(retry.removal);
        }

        let running = self.running_removals.values_mut();
        for removal in running.chain(&mut self.queued_removals) {
            removal.error = None;
        }
    }

    /// The removals that are running, queued or waiting for a retry.
    fn removals(&self) -> impl Iterator<Item = &Removal> {
        let retries = self.retries.iter().map(|retry| &retry.removal);
        self.running_removals
            .values()
            .chain(&self.queued_removals)
            .chain(retries)
    }

    /// Whether a removal has yet to succeed or to fail for the first time.
    pub(super) fn is_removing(&self) -> bool {
        // A removal that succeeds is dropped, so one without an error has no result yet.
        self.removals().any(|removal| removal.error.is_none())
    }

    /// The progress of all removals. Routes that remain do not count as a failure.
    pub(super) fn removal_progress(&self) -> HostProgress {
        if self.is_removing() || self.has_kept() {
            return HostProgress::Pending;
        }

        let error = self
            .removals()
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
            .removals()
            .filter(|removal| removal.error.is_some() && removal.instance == name);
        failed.map(|removal| count_addresses(&removal.set)).sum()
    }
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

fn address_keys(set: &AddressSet) -> impl Iterator<Item = AddressKey> {
    set.placements.iter().flat_map(|placement| {
        let index = placement.interface.index;
        placement
            .vips
            .iter()
            .map(move |vip| (index, vip.identity()))
    })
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
    subtract_routing(set, other);
}

/// Removes the routes and rules of `other` from `set`.
fn subtract_routing(set: &mut AddressSet, other: &AddressSet) {
    for routing in &mut set.routing {
        for removed in &other.routing {
            *routing = routing.without(removed);
        }
    }
    set.routing.retain(|routing| !routing.is_empty());
}
