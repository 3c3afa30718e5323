//! Keeps the host's addresses and routes in step with the claimed instances.
//!
//! Addresses have a finite lifetime and are refreshed while the lease is renewed, so they expire
//! after a crash. Removal happens behind the closed gate. A handover therefore does not wait for
//! it, and a failed removal is simply retried.

use super::action::{AddressSet, HostError, Operation, OperationId, Placement};
use super::context::{Context, earliest};
use super::instance::Instance;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::InstanceName;
use hamesh_model::address::{Interface, Vip};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Safe with any lease, because the kernel layer adds one second to each lifetime.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// Addresses normally live for one lease, because any process can flush the gate of a killed
/// daemon. Refreshing thousands that often is expensive, so behind a persistent gate the lifetime
/// grows with their number.
const LIFETIME_PER_ADDRESS: Duration = Duration::from_millis(15);
const MAX_LIFETIME: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Limits how long a new claim waits behind removals.
const MAX_CONCURRENT_REMOVALS: usize = 32;

pub(super) struct Addresses {
    /// The configured lease duration.
    lease_duration: Duration,
    /// The time by which the current lease is longer. It adds to each lifetime, but not to the
    /// refresh interval.
    lease_extension: Duration,
    persistent_gate: bool,
    installed: BTreeMap<InstanceName, AddressSet>,
    /// The installed instances whose addresses are announced as routes. They attract traffic until
    /// they expire.
    announced: BTreeSet<InstanceName>,
    removals: Vec<Removal>,
    /// Interfaces on which another process may have deleted an address.
    unverified: BTreeSet<String>,
    /// The first renewal after this instant refreshes the addresses.
    refresh_after: LeaseInstant,
    /// The shortest lifetime assigned since the last refresh.
    shortest_lifetime: Duration,
    refresh: Option<OperationId>,
    restore: Option<OperationId>,
}

struct Removal {
    instance: InstanceName,
    set: AddressSet,
    operation: Option<OperationId>,
    retry_at: Option<LeaseInstant>,
    error: Option<HostError>,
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

    /// Records the instance's addresses as installed, so they are refreshed and later removed. Does
    /// not add them.
    pub(super) fn adopt(&mut self, instance: &Instance) {
        self.installed
            .insert(instance.name().clone(), instance.address_set());
        if !instance.config().uses_vrrp() {
            self.announced.insert(instance.name().clone());
        }
    }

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

        cx.start(Operation::AddAddresses(all, self.assign_lifetime(cx)))
    }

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

        // The kernel cannot change the prefix or peer of an IPv6 address, and rejects a second
        // route to a destination.
        let mut conflicting = old.clone();
        retain_addresses(&mut conflicting, |interface, old| {
            let differs = |new: &Vip| {
                (new.prefix_len, new.attributes.peer) != (old.prefix_len, old.attributes.peer)
            };
            old.address.is_ipv6() && find(&new, interface, old).is_some_and(differs)
        });

        // Deleting an address silently clears the source of its routes, so in that case all routes
        // are replaced.
        if conflicting.placements.is_empty() {
            subtract(&mut conflicting, &new);
        }
        if !conflicting.is_empty() {
            cx.start(Operation::RemoveAddresses(conflicting));
        }

        subtract(&mut old, &new);
        cx.start(Operation::AddAddresses(new, self.assign_lifetime(cx)));
        self.queue_removal(instance.name(), old);
    }

    fn queue_removal(&mut self, name: &str, removed: AddressSet) {
        // Routes are queued separately, because only a remaining address has to stay behind the
        // gate.
        let routes = AddressSet {
            routing: removed.routing,
            placements: Vec::new(),
        };
        let addresses = AddressSet {
            placements: removed.placements,
            routing: Vec::new(),
        };

        for set in [routes, addresses] {
            let is_retrying = |queued: &Removal| queued.retry_at.is_some() && queued.set == set;
            if !set.is_empty() && !self.removals.iter().any(is_retrying) {
                self.removals.push(Removal {
                    instance: name.to_owned(),
                    set,
                    operation: None,
                    retry_at: None,
                    error: None,
                });
            }
        }
    }

    /// Returns the lifetime for addresses that are set now, and schedules a refresh before it ends.
    fn assign_lifetime(&mut self, cx: &Context) -> Duration {
        let may_linger = self.persistent_gate && self.announced.is_empty();
        let count = if may_linger {
            self.installed.values().map(count_addresses).sum()
        } else {
            0
        };
        let scaled = LIFETIME_PER_ADDRESS.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        let lifetime = scaled.min(MAX_LIFETIME).max(self.lease_duration);

        self.shortest_lifetime = self.shortest_lifetime.min(lifetime);
        let refresh_interval = (lifetime / 2).max(MIN_REFRESH_INTERVAL);
        self.refresh_after = self.refresh_after.earlier(cx.now() + refresh_interval);

        lifetime + self.lease_extension
    }

    /// Refreshes the addresses when due. `after_gap` is true if the gate had expired, which may
    /// have aborted a refresh.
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

        let lifetime = self.assign_lifetime(cx);
        let placements = self
            .installed
            .values()
            .flat_map(|set| set.placements.clone())
            .collect();
        self.refresh = Some(cx.start(Operation::RefreshAddresses(placements, lifetime)));

        self.refresh_after = cx.now() + (self.shortest_lifetime / 2).max(MIN_REFRESH_INTERVAL);
        self.shortest_lifetime = lifetime - self.lease_extension;
    }

    /// Schedules a check that the addresses on `interface`, and all routes, still exist.
    pub(super) fn verify(&mut self, interface: String) {
        self.unverified.insert(interface);
    }

    pub(super) fn on_completed(
        &mut self,
        cx: &Context,
        id: OperationId,
        result: &Result<(), HostError>,
    ) {
        self.refresh.take_if(|refresh| *refresh == id);
        self.restore.take_if(|restore| *restore == id);

        let Some(position) = self
            .removals
            .iter()
            .position(|removal| removal.operation == Some(id))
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
            self.removals.push(Removal {
                operation: None,
                retry_at: Some(cx.now() + RETRY_INTERVAL),
                ..removal
            });
        }
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        earliest(self.removals.iter().map(|removal| removal.retry_at))
    }

    pub(super) fn poll(&mut self, cx: &mut Context) {
        if !self.unverified.is_empty() && self.restore.is_none() {
            self.restore(cx);
        }

        self.start_removals(cx);
    }

    fn start_removals(&mut self, cx: &mut Context) {
        let mut running = self
            .removals
            .iter()
            .filter(|removal| removal.operation.is_some())
            .count();

        self.removals.retain_mut(|removal| {
            cx.take_expired(&mut removal.retry_at);
            if removal.operation.is_some()
                || removal.retry_at.is_some()
                || running >= MAX_CONCURRENT_REMOVALS
            {
                return true;
            }

            // Any instance may have claimed some of the addresses since the removal was queued.
            for in_use in self.installed.values() {
                subtract(&mut removal.set, in_use);
            }
            if removal.set.is_empty() {
                return false;
            }

            removal.operation = Some(cx.start(Operation::RemoveAddresses(removal.set.clone())));
            running += 1;
            true
        });
    }

    fn restore(&mut self, cx: &mut Context) {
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

        // The kernel sends no event when it drops a route together with the address that reached
        // its gateway.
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
            removal.retry_at = None;
            removal.error = None;
        }
    }

    /// The result of removing the addresses, or `None` until each queued removal has been
    /// attempted.
    pub(super) fn removal_result(&self) -> Option<Result<(), HostError>> {
        if self.removals.iter().any(|removal| removal.error.is_none()) {
            return None;
        }

        let error = self
            .removals
            .iter()
            .find(|removal| !removal.set.placements.is_empty())
            .and_then(|removal| removal.error.clone());
        Some(error.map_or(Ok(()), Err))
    }

    pub(super) fn failed_removals(&self, name: &str) -> usize {
        let failed = self
            .removals
            .iter()
            .filter(|removal| removal.error.is_some() && removal.instance == name);
        failed.map(|removal| count_addresses(&removal.set)).sum()
    }
}

fn count_addresses(set: &AddressSet) -> usize {
    set.placements
        .iter()
        .map(|placement| placement.vips.len())
        .sum()
}

fn find<'a>(set: &'a AddressSet, interface: &Interface, vip: &Vip) -> Option<&'a Vip> {
    let placement = set
        .placements
        .iter()
        .find(|placement| placement.interface.index == interface.index)?;
    placement
        .vips
        .iter()
        .find(|other| other.is_same_address(vip))
}

fn retain_addresses(set: &mut AddressSet, keep: impl Fn(&Interface, &Vip) -> bool) {
    set.placements.retain_mut(|Placement { interface, vips }| {
        vips.retain(|vip| keep(interface, vip));
        !vips.is_empty()
    });
}

fn subtract(set: &mut AddressSet, other: &AddressSet) {
    retain_addresses(set, |interface, vip| find(other, interface, vip).is_none());
    set.routing.retain_mut(|routing| {
        for other in &other.routing {
            *routing = routing.without(other);
        }
        !routing.is_empty()
    });
}
