//! Installs, adopts and repairs the gate.
//!
//! [`Gate::acquire`] takes the lock and returns a [`LockedRuleset`], which becomes a [`Gate`] by
//! adopting the tables of an earlier process or by installing new ones. The `Gate` keeps a copy of
//! everything that it has written. It can therefore recreate the tables if another process damages
//! them, which is possible before Linux 6.9.

use super::chains::{self, RENEW};
use super::config::GateConfig;
use super::devices::Devices;
use super::dump::{self, TableInfo};
use super::error::GateError;
use super::frame::FrameSocket;
use super::lock::Lock;
use super::netlink::{CommitError, NftSocket, Rejection, Request};
use super::owner::OwnerSocket;
use super::requests;
use super::sets::{self, Elements, Resources, Scope, Set};
use super::table::{KernelFeatures, Table};
use super::usage::{Tagging, Usage};
use super::wall_clock::{WallClock, read_clocks};
use hamesh_fencing::arming::{Arming, Step};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_state::command::{GateId, GroupDefinition};
use netlink_packet_netfilter::nftables::NfTablesMessageType;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

/// The exclusive handle to the gate of this network namespace. Dropping it leaves the rules in
/// place.
///
/// Each [`GroupDefinition`] passed to it describes one VRRP instance, so a sync group takes
/// several.
///
/// Every method that returns a `Result` can fail with [`GateError::Rejected`] or [`GateError::Io`].
/// A rejected transaction changes nothing. After an I/O error its outcome is unknown.
///
/// Methods that change the held groups update the handle's copy first, so that a repair includes
/// the change, and restore it after a rejection.
pub struct Gate {
    pub(super) socket: NftSocket,
    pub(super) _lock: Lock,
    pub(super) wall_clock: WallClock,
    /// Without this socket, transactions renew the gate.
    pub(super) frame_socket: io::Result<FrameSocket>,
    pub(super) arming: Arming,
    id: GateId,
    pub(super) features: KernelFeatures,
    /// The guarded groups, which are all configured ones.
    groups: Vec<GroupDefinition>,
    config: GateConfig,
    /// The groups that are open while the gate is armed.
    held: Vec<GroupDefinition>,
    /// The sets written by [`Gate::set_director_macs`] and [`Gate::set_no_accept`].
    options: Elements,
    /// The usage that the rules in the kernel were written for.
    usage: Usage,
    /// Whether the rules in the kernel tag idle VIPs. `Off` if that is unknown after an I/O error,
    /// so that the next release writes them.
    tagging: Tagging,
    /// Whether the last idle address may have gone since [`Gate::adapt`] last checked. The check
    /// takes too long to repeat it at every renewal.
    needs_idle_check: bool,
    /// The devices that the chains in the kernel were attached to.
    devices: Devices,
    /// The deadline that the gate was last armed for.
    pub(super) deadline: Option<LeaseInstant>,
    /// The last generation of the ruleset at which the gate was known to be intact.
    generation: Option<u32>,
    /// `None` if the gate is persistent, and so never needs a repair.
    pub(super) template: Option<RepairTemplate>,
}

/// The requests for an empty gate, encoded in advance so that a repair is fast.
pub(super) struct RepairTemplate {
    devices: Devices,
    usage: Usage,
    pub(super) requests: Vec<Request>,
}

impl RepairTemplate {
    /// Encodes the template. Returns `None` for a persistent gate, which other
    /// processes cannot damage.
    fn new(id: GateId, features: KernelFeatures, devices: &Devices, usage: &Usage) -> Option<Self> {
        if features.persistent {
            return None;
        }

        let requests = requests::create_gate(id, features, devices, usage);
        Some(Self {
            devices: devices.clone(),
            usage: usage.clone(),
            requests,
        })
    }
}

impl Gate {
    /// Takes the lock of this network namespace and finds the gate of an earlier process. Needs
    /// `CAP_NET_ADMIN`.
    ///
    /// # Errors
    /// [`GateError::Locked`] or [`GateError::Owned`] if another director runs here. Retry for a
    /// while, because both also occur while the previous process is exiting or a child of it has
    /// not yet called `exec`.
    pub fn acquire() -> Result<LockedRuleset, GateError> {
        let socket = NftSocket::open_for_gate()?;
        LockedRuleset::new(socket, Lock::take()?)
    }

    /// As [`Gate::acquire`], but the tables will belong to `owner`, and may already do so. `owner`
    /// must be a socket of this network namespace.
    pub fn acquire_with(owner: &OwnerSocket) -> Result<LockedRuleset, GateError> {
        // The holder of the lock may be using the same socket, so the lock comes first.
        let lock = Lock::take()?;
        let socket = owner
            .copy_descriptor()
            .and_then(NftSocket::resume)
            .map_err(read_error)?;
        LockedRuleset::new(socket, lock)
    }

    /// Whether the kernel has nf_tables. Needs `CAP_NET_ADMIN`.
    pub fn is_supported() -> Result<bool, GateError> {
        let socket = NftSocket::open_if_supported().map_err(read_error)?;
        Ok(socket.is_some())
    }

    /// The random identifier that is stored in the gate's tables.
    pub fn id(&self) -> GateId {
        self.id
    }

    /// Whether the tables are protected from other processes and still outlive this one. This
    /// needs Linux 6.9.
    pub fn is_persistent(&self) -> bool {
        self.features.persistent
    }

    /// Whether frames from packet sockets on the VRRP interfaces are fenced (Linux 5.16).
    pub fn fences_packet_sockets(&self) -> bool {
        self.features.egress
    }

    /// The addresses of all guarded groups.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        Resources::of(&self.groups, &self.config).addresses
    }

    /// The held groups. They are open only while the gate is armed.
    pub fn held(&self) -> &[GroupDefinition] {
        &self.held
    }

    /// Deletes the gate's tables. Remove all VIPs first, because nothing fences them afterwards.
    pub fn remove(mut self) -> Result<(), GateError> {
        let requests = dump::table_deletions(&mut self.socket).map_err(read_error)?;
        self.commit(&requests)
    }

    /// As [`Self::remove`], but leaves a closed gate for the VIPs of
    /// [`GateConfig::local_services`], which the host still accepts. Returns those VIPs.
    pub fn shut_down(mut self) -> Result<BTreeSet<IpAddr>, GateError> {
        let kept = self.config.localnode_addresses();
        if kept.is_empty() {
            self.remove()?;
            return Ok(kept);
        }

        let config = GateConfig {
            vrrp_interfaces: self.config.vrrp_interfaces.clone(),
            local_services: self.config.local_services.clone(),
            ..GateConfig::default()
        };
        let groups: Vec<_> = self
            .groups
            .iter()
            .filter_map(|group| restrict_group(group, &kept))
            .collect();

        self.close()?;
        self.set_no_accept(&[])?;
        self.reconfigure(&groups, &config)?;
        Ok(kept)
    }
}

/// Returns `group` with only its `kept` addresses, or `None` if it has none of them.
fn restrict_group(group: &GroupDefinition, kept: &BTreeSet<IpAddr>) -> Option<GroupDefinition> {
    /// No virtual router has this VRID (RFC 9568 section 5.2.3).
    const NO_VRID: u8 = 0;

    let mut restricted = group.clone();
    restricted.addresses.retain(|vip| kept.contains(vip));
    restricted.zones.retain(|zone| kept.contains(&zone.address));
    if restricted.addresses.is_empty() {
        return None;
    }

    // A keepalived on this host could answer for the other addresses. Without its advertisements,
    // it would do so beside the holder.
    if restricted != *group {
        restricted.vrid = NO_VRID;
    }
    Some(restricted)
}

/// Holding and releasing groups.
impl Gate {
    /// Opens `groups` whenever the gate is armed, until they are released.
    ///
    /// # Errors
    /// [`GateError::Unguarded`] if an address belongs to no configured group.
    pub fn hold(&mut self, groups: &[GroupDefinition]) -> Result<(), GateError> {
        let resources = Resources::of(groups, &self.config);
        self.ensure_guarded(&resources)?;

        let is_already_held = Resources::of(&self.held, &self.config).contains(&resources);
        let held_before = self.held.clone();
        let added = groups.iter().filter(|group| !held_before.contains(group));
        self.held.extend(added.cloned());
        self.needs_idle_check = true;

        let add = sets::add(&resources.elements(Scope::Held));
        // Adding elements that exist may leave the generation unchanged.
        let result = if is_already_held {
            self.commit(&add)
        } else {
            self.commit_change(&add)
        };

        let result = self.repair_if_rejected(result);
        // After any other error the groups may be open, so they must still be released.
        if matches!(result, Err(GateError::Rejected { .. })) {
            self.held = held_before;
        }

        result
    }

    /// Atomically replaces the held groups `before` with `after`. Addresses in both are not
    /// interrupted.
    ///
    /// # Errors
    /// As [`Gate::hold`]. If the outcome is unknown, the whole gate is closed. If that also fails,
    /// both `before` and `after` count as held.
    pub fn amend(
        &mut self,
        before: &[GroupDefinition],
        after: &[GroupDefinition],
    ) -> Result<(), GateError> {
        let kept = self.held.iter().filter(|group| !before.contains(group));
        let held: Vec<_> = kept.chain(after).cloned().collect();

        let current = Resources::of(&self.held, &self.config);
        let wanted = Resources::of(&held, &self.config);
        self.ensure_guarded(&wanted)?;

        let added = wanted.without(&current);
        let removed = current.without(&wanted);
        let mut requests = sets::add(&added.elements(Scope::Held));
        requests.extend(sets::remove(&removed.elements(Scope::Held)));

        let held_before = std::mem::replace(&mut self.held, held);
        if requests.is_empty() {
            return Ok(());
        }

        self.needs_idle_check = true;
        let result = self.commit_release(requests);
        match self.repair_if_rejected(result) {
            // `Late` means that a repair applied the change and left the gate disarmed.
            Ok(()) | Err(GateError::Late) => Ok(()),
            Err(error @ GateError::Rejected { .. }) => {
                self.held = held_before;
                Err(error)
            }
            Err(error) => {
                // If closing fails too, the old groups may be open, so they must still be released.
                for group in held_before {
                    if !self.held.contains(&group) {
                        self.held.push(group);
                    }
                }

                self.close()?;
                Err(error)
            }
        }
    }

    /// Fails if an address of `resources` belongs to no configured group.
    fn ensure_guarded(&self, resources: &Resources) -> Result<(), GateError> {
        let guarded = Resources::of(&self.groups, &self.config);
        if let Some(address) = resources.addresses.difference(&guarded.addresses).next() {
            return Err(GateError::Unguarded(*address));
        }

        Ok(())
    }

    /// Closes the gate for `groups`. After an error they may stay open until the deadline.
    pub fn release(&mut self, groups: &[GroupDefinition]) -> Result<(), GateError> {
        let (released, kept): (Vec<_>, Vec<_>) = self
            .held
            .iter()
            .cloned()
            .partition(|held| groups.iter().any(|group| group.covers(held)));

        // Two groups on two interfaces can have the same VRID.
        let resources =
            Resources::of(&released, &self.config).without(&Resources::of(&kept, &self.config));
        let held_before = std::mem::replace(&mut self.held, kept);

        let remove = sets::remove(&resources.elements(Scope::Held));
        let result = self.commit_release(remove);
        match self.repair_if_rejected(result) {
            // `Late` means that a repair applied the change and left the gate disarmed.
            Ok(()) | Err(GateError::Late) => Ok(()),
            Err(error) => {
                self.held = held_before;
                Err(error)
            }
        }
    }

    /// Disarms the gate and releases all groups. After an error they may stay open until the
    /// deadline.
    pub fn close(&mut self) -> Result<(), GateError> {
        let held_before = std::mem::take(&mut self.held);
        let deadline_before = self.deadline.take();
        self.arming.invalidate();

        let result = self.commit_release(close_requests());
        let result = self.repair_if_rejected(result);
        if result.is_err() {
            self.held = held_before;
            self.deadline = deadline_before;
        }

        debug_assert!(
            !self.arming.accepts_frames(),
            "closing removes the rules for frames"
        );
        result
    }

    /// Commits `requests`, which remove held elements. If that leaves an address idle, the same
    /// transaction turns tagging on.
    ///
    /// Registering the hooks takes about a millisecond. The groups are served until the commit, so
    /// that delays a planned move without lengthening its outage.
    fn commit_release(&mut self, mut requests: Vec<Request>) -> Result<(), GateError> {
        if self.tagging == Tagging::On || !self.has_idle_address() {
            return self.commit_change(&requests);
        }

        requests.extend(requests::rewrite_hooks(
            self.features,
            &self.usage,
            Tagging::On,
            &[],
        ));
        self.commit_change(&requests)?;

        self.tagging = Tagging::On;
        Ok(())
    }

    /// Whether a guarded address is not held.
    fn has_idle_address(&self) -> bool {
        let held = Resources::of(&self.held, &self.config).addresses;
        !held.is_superset(&self.addresses())
    }
}

/// Adapting the rules to the held groups and to the host.
impl Gate {
    /// Covers the flowtables that other programs have added, and removes the tagging hooks once no
    /// address is idle.
    ///
    /// This is safe at any time. The best time is after each [`Gate::arm`]: most of the lease
    /// remains then, and a failover does not wait for the change.
    pub fn adapt(&mut self) -> Result<(), GateError> {
        let has_outdated_devices = self
            .devices
            .lag_behind_flowtables(&mut self.socket, &self.config, self.features)
            .map_err(read_error)?;
        if has_outdated_devices {
            self.attach_devices(&self.config.clone())?;
        }

        let needs_idle_check = std::mem::take(&mut self.needs_idle_check);
        if needs_idle_check && self.tagging == Tagging::On && !self.has_idle_address() {
            self.stop_tagging()?;
        }

        Ok(())
    }

    fn stop_tagging(&mut self) -> Result<(), GateError> {
        let old_hooks = dump::base_chains(&mut self.socket, Table::Inet).map_err(read_error)?;
        let requests =
            requests::rewrite_hooks(self.features, &self.usage, Tagging::Off, &old_hooks);

        let result = self.commit_change(&requests);
        if !matches!(result, Err(GateError::Rejected { .. })) {
            self.tagging = Tagging::Off;
        }

        result
    }
}

/// Changing the configuration.
impl Gate {
    /// Replaces the guarded groups and the configuration. Held groups that `groups` do not cover
    /// are released in the same transaction.
    pub fn reconfigure(
        &mut self,
        groups: &[GroupDefinition],
        config: &GateConfig,
    ) -> Result<(), GateError> {
        self.attach_devices(config)?;

        let held: Vec<_> = self
            .held
            .iter()
            .filter(|held| groups.iter().any(|group| group.covers(held)))
            .cloned()
            .collect();
        let groups_before = std::mem::replace(&mut self.groups, groups.to_vec());
        let held_before = std::mem::replace(&mut self.held, held);

        let elements = sets::group_elements(&self.groups, &self.held, config);
        let result = self.replace_elements(&elements, requests::resize_sets);
        if result.is_err() {
            self.groups = groups_before;
            self.held = held_before;
        }

        result
    }

    /// Replaces the MAC addresses from which the packets of [`GateConfig::local_services`] pass.
    pub fn set_director_macs(&mut self, macs: &[[u8; 6]]) -> Result<(), GateError> {
        let macs = macs.iter().map(Vec::from).collect();
        self.set_options([(Set::DirectorMacs, macs)].into())
    }

    /// As [`Self::set_director_macs`], but keeps the present addresses.
    pub fn add_director_macs(&mut self, macs: &[[u8; 6]]) -> Result<(), GateError> {
        let present = self.options.get(&Set::DirectorMacs);
        let mut all = present.cloned().unwrap_or_default();
        all.extend(macs.iter().map(Vec::from));
        self.set_options([(Set::DirectorMacs, all)].into())
    }

    /// Drops packets to `addresses` even while they are held (VRRP's Accept_Mode false). Forwarded
    /// traffic passes.
    pub fn set_no_accept(&mut self, addresses: &[IpAddr]) -> Result<(), GateError> {
        self.set_options(sets::addresses(Set::NoAccept, addresses))
    }

    /// Replaces the contents of some of the [`sets::option_sets`].
    ///
    /// The rules are rewritten even if the usage is unchanged, because after a failed commit the
    /// kernel's rules may differ from `self.usage`.
    fn set_options(&mut self, elements: Elements) -> Result<(), GateError> {
        let before = self.options.clone();
        self.options.extend(elements.clone());

        let result = self.replace_elements(&elements, |_, _| Vec::new());
        if result.is_err() {
            self.options = before;
        }

        result
    }

    /// Replaces the contents of some sets, and adapts the `inet` table to them in the same
    /// transaction. `change_sets` returns the requests that must precede the new rules.
    fn replace_elements(
        &mut self,
        elements: &Elements,
        change_sets: fn(Table, &Usage) -> Vec<Request>,
    ) -> Result<(), GateError> {
        let table = Table::Inet;
        let old_hooks = dump::base_chains(&mut self.socket, table).map_err(read_error)?;

        let before = self.usage.clone();
        self.usage.update(&self.config, elements);
        self.needs_idle_check = true;

        let tagging = if self.has_idle_address() {
            Tagging::On
        } else {
            self.tagging
        };
        let chains = chains::chains(table, self.features, &self.usage, tagging);
        let set_changes = change_sets(table, &self.usage);
        let mut requests = requests::replace_chains(table, &chains, &old_hooks, set_changes);
        requests.extend(sets::replace(elements));

        let result = self.commit(&requests);
        if result.is_ok() {
            self.tagging = tagging;
        }

        let result = self.repair_if_rejected(result);
        if result.is_err() {
            self.usage = before;
        }

        self.update_template();
        result
    }

    /// Encodes the template again if the devices or the usage have changed.
    fn update_template(&mut self) {
        if let Some(old) = &self.template
            && (old.devices != self.devices || old.usage != self.usage)
        {
            self.template = RepairTemplate::new(self.id, self.features, &self.devices, &self.usage);
        }
    }

    /// Stores `config`, and recreates the base chains of the `netdev` table for it.
    fn attach_devices(&mut self, config: &GateConfig) -> Result<(), GateError> {
        let devices = Devices::find(&mut self.socket, config, self.features).map_err(read_error)?;
        let mut requests = dump::device_chain_deletions(&mut self.socket).map_err(read_error)?;
        requests.extend(requests::create_device_chains(self.features, &devices));
        if !requests.is_empty() {
            self.commit(&requests)?;
        }

        self.config = config.clone();
        self.devices = devices;
        self.update_template();
        Ok(())
    }

    /// Reattaches the base chains of the `netdev` table. Call this when a configured interface
    /// appears or disappears.
    ///
    /// Before Linux 6.16 the kernel does not attach a chain to new interfaces. Fails if an
    /// interface disappears during the call.
    pub fn interfaces_changed(&mut self) -> Result<(), GateError> {
        if self.features.missing_interfaces {
            Ok(())
        } else {
            self.attach_devices(&self.config.clone())
        }
    }
}

/// Detecting and repairing damage.
impl Gate {
    /// Whether the tables are unchanged by other processes. If not, call [`Gate::repair`].
    ///
    /// This takes no lock, and only one request while the ruleset is unchanged. Poll it instead of
    /// subscribing to nftables events: with a subscriber, the kernel allocates 8 KiB for each set
    /// element that any transaction changes.
    pub fn is_intact(&mut self) -> Result<bool, GateError> {
        if self.is_persistent() {
            return Ok(true);
        }

        let generation = self.socket.generation().map_err(read_error)?;
        if self.generation == Some(generation) {
            return Ok(true);
        }

        // Most changes concern other tables, and a needless repair would interrupt traffic.
        let rule_count =
            requests::count_rules(self.features, &self.devices, &self.usage, self.tagging);
        let elements = self.expected_elements();
        let accepts_frames = self.arming.accepts_frames();
        match dump::is_intact(&mut self.socket, rule_count, &elements, accepts_frames) {
            Ok(true) => self.generation = Some(generation),
            Ok(false) => return Ok(false),
            // Another process is still committing, which causes another check.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(read_error(error)),
        }

        Ok(true)
    }

    /// The contents that the sets of an intact gate have, except for the dynamic sets.
    fn expected_elements(&self) -> Elements {
        let mut elements = self.options.clone();
        elements.extend(sets::group_elements(&self.groups, &self.held, &self.config));
        elements
    }

    /// Recreates all tables, then arms the gate for its last deadline.
    ///
    /// # Errors
    /// As [`Gate::arm`].
    pub fn repair(&mut self) -> Result<(), GateError> {
        self.devices =
            Devices::find(&mut self.socket, &self.config, self.features).map_err(read_error)?;
        self.update_template();
        let requests = self.repair_requests();

        let generation = self.socket.generation().map_err(read_error)?;
        self.arming.invalidate();
        // Arming needs its own transaction, because registering hooks takes longer than it may.
        self.socket.commit(&requests)?;
        tracing::warn!("gate restored after another process changed the nftables ruleset");
        self.generation = Some(next_generation(generation));
        self.tagging = Tagging::On;
        self.needs_idle_check = true;

        if let Some(deadline) = self.deadline
            && let Some(step) = self.arming.start(read_clocks(), deadline)
        {
            debug_assert!(
                matches!(step, Step::Replace(_)),
                "the new set has no slots to extend"
            );
            return self.finish_arming(step, deadline);
        }

        Ok(())
    }

    /// The transaction that replaces all tables with a disarmed gate.
    fn repair_requests(&self) -> Vec<Request> {
        // Deleting a missing table would fail, so each one is created first.
        let mut requests = for_all_tables(|table| {
            vec![
                requests::create_table(table, self.id, self.features),
                requests::delete_table(table),
            ]
        });

        let empty_gate = match &self.template {
            Some(template) => template.requests.clone(),
            None => requests::create_gate(self.id, self.features, &self.devices, &self.usage),
        };
        requests.extend(empty_gate);
        requests.extend(sets::add(&self.expected_elements()));

        requests
    }

    /// Whether `result` shows that another process has altered the tables, which is why the kernel
    /// rejects a valid change to unprotected ones.
    pub(super) fn needs_repair(&self, result: &Result<(), GateError>) -> bool {
        matches!(result, Err(GateError::Rejected { .. })) && !self.is_persistent()
    }

    /// Repairs the gate if `result` calls for it, and otherwise returns `result`.
    ///
    /// The repair writes the state in `self`, which already includes the change.
    fn repair_if_rejected(&mut self, result: Result<(), GateError>) -> Result<(), GateError> {
        if self.needs_repair(&result) {
            self.repair()
        } else {
            result
        }
    }

    /// Commits requests that may have no effect. The resulting generation is then unknown.
    pub(super) fn commit(&mut self, requests: &[Request]) -> Result<(), GateError> {
        self.generation = None;
        self.socket.commit(requests)
    }

    /// Commits requests that certainly change the ruleset, and therefore increment its generation.
    pub(super) fn commit_change(&mut self, requests: &[Request]) -> Result<(), GateError> {
        if requests.is_empty() {
            return Ok(());
        }

        let before = self.generation;
        self.commit(requests)?;
        self.generation = before.map(next_generation);
        Ok(())
    }
}

/// The first table of the existing gate, if all tables are intact and have the same id.
fn find_intact_gate(socket: &mut NftSocket) -> Result<Option<TableInfo>, GateError> {
    let mut tables = Vec::new();
    let mut is_intact = true;
    for table in Table::ALL {
        let info = dump::table_info(socket, table).map_err(read_error)?;
        if let Some(port) = info.and_then(|info| info.owner)
            && port != socket.port()
        {
            return Err(GateError::Owned(port));
        }

        is_intact &= dump::is_lease_chain_intact(socket, table).map_err(read_error)?;
        is_intact &= info.is_some_and(|info| info.id.is_some());
        tables.extend(info);
    }

    match tables.first() {
        Some(first) if is_intact && tables.iter().all(|other| other.id == first.id) => {
            Ok(Some(*first))
        }
        Some(_) | None => Ok(None),
    }
}

/// The generation of the ruleset after one more change. The kernel skips zero.
pub(super) fn next_generation(generation: u32) -> u32 {
    generation.checked_add(1).unwrap_or(1)
}

/// Disarms the gate, and empties its held sets.
fn close_requests() -> Vec<Request> {
    let mut requests = for_all_tables(requests::disarm);
    requests.extend(sets::replace(&Resources::default().elements(Scope::Held)));
    requests
}

/// Concatenates the `requests` for each of the gate's tables.
pub(super) fn for_all_tables(requests: impl Fn(Table) -> Vec<Request>) -> Vec<Request> {
    Table::ALL.into_iter().flat_map(requests).collect()
}

pub(super) fn read_error(cause: io::Error) -> GateError {
    GateError::Io {
        operation: "read the nftables ruleset",
        cause,
    }
}

/// Exclusive access to the gate's tables, which the caller can adopt, replace or remove.
pub struct LockedRuleset {
    socket: NftSocket,
    lock: Lock,
    /// The result of [`find_intact_gate`].
    existing: Option<TableInfo>,
}

/// The state that a gate takes over from an earlier process.
pub(super) struct Adopted {
    held: Vec<GroupDefinition>,
    options: Elements,
}

impl Default for Adopted {
    fn default() -> Self {
        Self {
            held: Vec::new(),
            options: sets::option_sets()
                .map(|set| (set, BTreeSet::new()))
                .collect(),
        }
    }
}

impl LockedRuleset {
    fn new(mut socket: NftSocket, lock: Lock) -> Result<Self, GateError> {
        let existing = find_intact_gate(&mut socket)?;
        Ok(Self {
            socket,
            lock,
            existing,
        })
    }

    /// The gate of an earlier process, if it is intact. Its held groups stay open until its lease
    /// expires.
    pub fn existing_gate(&self) -> Option<GateId> {
        self.existing?.id
    }

    /// The addresses that the existing gate guards and `groups` lack. Remove them from all
    /// interfaces before adopting or replacing the gate, because nothing fences them afterwards.
    pub fn stale_addresses(
        &mut self,
        groups: &[GroupDefinition],
    ) -> Result<Vec<IpAddr>, GateError> {
        let guarded = self.existing_resources(Scope::Guarded)?;
        let stale = guarded.without(&Resources::of(groups, &GateConfig::default()));
        Ok(stale.addresses.into_iter().collect())
    }

    /// As [`Self::stale_addresses`], for the virtual MAC devices that `config` lacks.
    pub fn stale_devices(&mut self, config: &GateConfig) -> Result<Vec<String>, GateError> {
        let guarded = self.existing_resources(Scope::Guarded)?;
        let is_stale = |name: &String| config.virtual_macs.iter().all(|mac| mac.device != *name);
        Ok(guarded.devices.into_iter().filter(is_stale).collect())
    }

    /// Whether a gate exists and all its held addresses, VRIDs and devices belong to `groups`.
    pub fn holds_only(
        &mut self,
        groups: &[GroupDefinition],
        config: &GateConfig,
    ) -> Result<bool, GateError> {
        if self.existing.is_none() {
            return Ok(false);
        }

        let held = self.existing_resources(Scope::Held)?;
        Ok(Resources::of(groups, config).contains(&held))
    }

    fn existing_resources(&mut self, scope: Scope) -> Result<Resources, GateError> {
        if self.existing.is_none() {
            return Ok(Resources::default());
        }

        dump::resources(&mut self.socket, scope).map_err(read_error)
    }

    /// Takes over the existing gate without interrupting traffic or fencing.
    ///
    /// The gate keeps its id, its deadline, and those held groups that are in `groups`.
    ///
    /// # Errors
    /// [`GateError::NotFound`] if there is no intact gate. After any error, acquire again and call
    /// [`Self::install`].
    pub fn adopt(
        mut self,
        groups: &[GroupDefinition],
        config: &GateConfig,
    ) -> Result<Gate, GateError> {
        let Some(TableInfo {
            id: Some(id),
            persistent,
            ..
        }) = self.existing
        else {
            return Err(GateError::NotFound);
        };

        let current = self.existing_resources(Scope::Held)?;
        let mut held = Vec::new();
        for group in groups {
            let resources = Resources::of(std::slice::from_ref(group), config);
            // The kernel does not show whether an exempt group is held, and a later configuration
            // may end its exemption.
            if current.contains(&resources) && !config.is_exempt(group) {
                held.push(group.clone());
            }
        }

        let deletions = dump::device_chain_deletions(&mut self.socket).map_err(read_error)?;
        let inet_hooks = dump::base_chains(&mut self.socket, Table::Inet).map_err(read_error)?;

        let features = KernelFeatures::all(persistent);
        self.take_ownership(id, features)?;

        let adopted = Adopted {
            held,
            options: dump::options(&mut self.socket).map_err(read_error)?,
        };
        let build = |features, devices: &Devices, usage: &Usage| {
            let mut requests = deletions.clone();
            requests.extend(for_all_tables(|table| {
                let chains = chains::chains(table, features, usage, Tagging::On);
                let old_hooks = if table == Table::Inet {
                    &inet_hooks[..]
                } else {
                    &[]
                };
                let set_changes = requests::resize_sets(table, usage);
                requests::replace_chains(table, &chains, old_hooks, set_changes)
            }));
            // No process would confirm a delayed frame of the previous one.
            requests.extend(Table::ALL.map(|table| requests::flush_chain(table, RENEW)));
            requests.extend(requests::create_device_chains(features, devices));
            requests
        };

        self.into_gate(id, features, groups, config, adopted, build)
    }

    /// Installs a closed gate, atomically replacing any existing one.
    ///
    /// It inherits the directors' MAC addresses, so that a local real server is not interrupted.
    pub fn install(
        mut self,
        id: GateId,
        groups: &[GroupDefinition],
        config: &GateConfig,
    ) -> Result<Gate, GateError> {
        let mut adopted = Adopted::default();
        if self.existing.is_some() {
            let macs = dump::members(&mut self.socket, Table::Inet, Set::DirectorMacs);
            adopted
                .options
                .insert(Set::DirectorMacs, macs.unwrap_or_default());
        }

        let deletions = dump::table_deletions(&mut self.socket).map_err(read_error)?;
        let build = |features, devices: &Devices, usage: &Usage| {
            let mut requests = deletions.clone();
            requests.extend(requests::create_gate(id, features, devices, usage));
            requests
        };

        // `into_gate` falls back to unprotected tables on an older kernel.
        let persistent = true;
        let features = KernelFeatures::all(persistent);
        self.into_gate(id, features, groups, config, adopted, build)
    }

    /// As [`Gate::close`], for the gate of an earlier process. This host can then reach the next
    /// holder of its VIPs. Does nothing if there is no intact gate.
    pub fn close(&mut self) -> Result<(), GateError> {
        let Some(TableInfo {
            id: Some(id),
            persistent,
            ..
        }) = self.existing
        else {
            return Ok(());
        };
        let features = KernelFeatures {
            // Only the resets of a running daemon need it.
            socket_class: false,
            ..KernelFeatures::all(persistent)
        };
        self.take_ownership(id, features)?;

        // Without a configuration, the chains get the rules for all sets except the mesh's, which
        // only a daemon needs.
        let mut requests = close_requests();
        requests.extend(requests::rewrite_hooks(
            features,
            &Usage::default(),
            Tagging::On,
            &[],
        ));
        self.socket.commit(&requests)
    }

    /// The kernel cannot change a table's owner and its chains in the same transaction.
    fn take_ownership(&mut self, id: GateId, features: KernelFeatures) -> Result<(), GateError> {
        let requests = Table::ALL.map(|table| requests::create_table(table, id, features));
        self.socket.commit(&requests)
    }

    /// Deletes all tables of the gate, even if it is damaged or a restored copy.
    pub fn remove(mut self) -> Result<(), GateError> {
        let requests = dump::table_deletions(&mut self.socket).map_err(read_error)?;
        self.socket.commit(&requests)
    }

    /// Commits the requests that `build` returns for the given features and devices, and fills the
    /// sets.
    ///
    /// The requests must write the rules for [`Tagging::On`]. The gate has those of `features` that
    /// the kernel supports.
    pub(super) fn into_gate(
        mut self,
        id: GateId,
        features: KernelFeatures,
        groups: &[GroupDefinition],
        config: &GateConfig,
        Adopted { held, options }: Adopted,
        build: impl Fn(KernelFeatures, &Devices, &Usage) -> Vec<Request>,
    ) -> Result<Gate, GateError> {
        let mut elements = options.clone();
        elements.extend(sets::group_elements(groups, &held, config));

        let usage = Usage::new(config, &elements);
        let wall_clock = WallClock::watch()?;

        let committed = self.commit_with_fallback(features, config, |features, devices| {
            let mut requests = build(features, devices, &usage);
            requests.extend(sets::replace(&elements));
            requests
        })?;

        Ok(Gate {
            socket: self.socket,
            _lock: self.lock,
            wall_clock,
            frame_socket: FrameSocket::open(),
            arming: Arming::new(fastrand::u32(..)),
            id,
            features: committed.features,
            groups: groups.to_vec(),
            config: config.clone(),
            held,
            options,
            deadline: None,
            generation: Some(committed.generation),
            template: RepairTemplate::new(id, committed.features, &committed.devices, &usage),
            usage,
            tagging: Tagging::On,
            needs_idle_check: true,
            devices: committed.devices,
        })
    }

    /// Commits the requests of `build`, and retries without each feature that the kernel lacks.
    fn commit_with_fallback(
        &mut self,
        mut features: KernelFeatures,
        config: &GateConfig,
        build: impl Fn(KernelFeatures, &Devices) -> Vec<Request>,
    ) -> Result<CommittedTables, GateError> {
        loop {
            let generation = self.socket.generation().map_err(read_error)?;
            let devices = Devices::find(&mut self.socket, config, features).map_err(read_error)?;
            let mut requests = build(features, &devices);
            requests.extend(requests::test_device_features(features));

            let Err(error) = self.socket.try_commit(&requests) else {
                return Ok(CommittedTables {
                    features,
                    devices,
                    generation: next_generation(generation),
                });
            };

            match fallback_features(features, &requests, &error) {
                Some(fallback) => features = fallback,
                None => return Err(error.into_gate_error(&requests)),
            }
        }
    }
}

/// The form of the tables that the kernel has accepted.
struct CommittedTables {
    features: KernelFeatures,
    devices: Devices,
    /// The generation of the ruleset after the commit.
    generation: u32,
}

/// The features to retry with, if `error` shows that the kernel lacks one of `features`.
pub(super) fn fallback_features(
    features: KernelFeatures,
    requests: &[Request],
    error: &CommitError,
) -> Option<KernelFeatures> {
    let CommitError::Rejected(rejected) = error else {
        return None;
    };

    // Later errors are consequences of the first.
    let Rejection { index, errno } = rejected.iter().min_by_key(|rejection| rejection.index)?;
    let request = requests.get(*index)?;
    let is_unsupported = matches!(*errno, Errno::INVAL | Errno::OPNOTSUPP | Errno::NOENT);

    let mut fallback = features;
    match (request.kind, request.table) {
        (NfTablesMessageType::NewTable, _) if is_unsupported => fallback.persistent = false,
        (NfTablesMessageType::NewChain, Table::Netdev) if features.egress => match *errno {
            Errno::NOENT => fallback.missing_interfaces = false,
            Errno::OPNOTSUPP => fallback.egress = false,
            _ => {}
        },
        (NfTablesMessageType::NewRule, Table::Inet)
            if *errno == Errno::OPNOTSUPP && features.socket_class =>
        {
            fallback.socket_class = false;
        }
        (NfTablesMessageType::NewRule, Table::Inet) if is_unsupported => fallback.notrack = false,
        (NfTablesMessageType::NewRule, Table::Netdev) if is_unsupported => {
            fallback.route_match = false;
        }
        _ => {}
    }

    // If the feature was already off, the error has another cause.
    (fallback != features).then_some(fallback)
}
