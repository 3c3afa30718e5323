//! Network interfaces: their state, and the steps that make one usable.
//!
//! A virtual MAC device is created, attached to the gate, and only then brought up. In any other
//! order its first packet could teach switches a MAC address that belongs to the current MASTER.
//! Other interfaces skip the first step. An interface that reappears with another index starts
//! over.

use super::action::{
    Action, FenceOp, HostError, HostProgress, LinkSpec, LinkWatchSet, Operation, OperationId,
    VmacSpec,
};
use super::context::Context;
use hamesh_config::{Config, InstanceConfig, TrackTarget};
use hamesh_fencing::clock::{LeaseInstant, earliest};
use hamesh_model::address::Interface;
use hamesh_model::link::Link;
use hamesh_state::address::Family;
use hamesh_vrrp::Auth;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// The delay before a failed step is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The interfaces that the instances need, each with its progress towards being usable.
#[derive(Default)]
pub(super) struct Links {
    entries: BTreeMap<String, Entry>,
    /// See [`crate::LanScan::tie_breakers`].
    pub(super) scanned_hosts: BTreeSet<IpAddr>,
    /// See [`crate::LanScan::tie_breaker_lans`].
    pub(super) tie_breaker_lans: BTreeMap<IpAddr, String>,
    /// The interfaces that the link monitor currently watches.
    watched: LinkWatchSet,
    /// True if the gate is still attached to an interface that has been removed.
    gate_stale: bool,
    next_poll: Option<LeaseInstant>,
}

/// One required interface, or a virtual MAC device that has yet to be deleted.
#[derive(Default)]
struct Entry {
    spec: LinkSpec,
    /// True once the link monitor has reported whether the interface exists.
    reported: bool,
    /// The last reported state, or `None` if the interface does not exist.
    link: Option<Link>,
    /// True once the interface is attached to the gate and has sockets. It stays true while the
    /// sockets are replaced for a new `spec`.
    usable: bool,
    /// True for a virtual MAC device that is no longer configured.
    obsolete: bool,
    stage: Stage,
    retry_at: Option<LeaseInstant>,
    /// Why the last step failed. Repeated failures are logged only once.
    error: Option<HostError>,
}

/// The step that an interface has reached.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// No step is running. The entry may be waiting for its interface, its parent or a retry.
    #[default]
    Idle,
    /// The virtual MAC device is being created.
    Creating(OperationId),
    /// Waiting for the link monitor to report the new device.
    Created,
    /// Waiting for [`FenceOp::RefreshInterfaces`].
    AttachingGate,
    /// The sockets are being opened.
    Opening(OperationId),
    /// The interface is set up according to its `spec`.
    Open,
    /// The obsolete virtual MAC device is being deleted.
    Deleting(OperationId),
}

impl Entry {
    /// Makes the next poll start again from the first step.
    fn restart(&mut self) {
        self.stage = Stage::Idle;
        self.retry_at = None;
        self.error = None;
    }

    /// Starts the next step, unless a retry is not yet due.
    ///
    /// `parent` is the parent of a virtual MAC device, if that parent is usable.
    fn advance(&mut self, cx: &mut Context, name: String, parent: Option<Interface>) {
        cx.take_expired(&mut self.retry_at);
        if self.stage == Stage::Created && self.link.is_some() {
            self.stage = Stage::AttachingGate;
            self.retry_at = None;
            return;
        }
        if self.retry_at.is_some() {
            return;
        }

        self.stage = if self.obsolete {
            Stage::Deleting(cx.start(Operation::DeleteVmac(name)))
        } else if let Some(VmacSpec { mac, .. }) = self.spec.vmac
            && let Some(parent) = parent
        {
            Stage::Creating(cx.start(Operation::CreateVmac { name, parent, mac }))
        } else if self.spec.vmac.is_none() && self.link.is_some() {
            Stage::AttachingGate
        } else {
            Stage::Idle
        };
    }

    /// Records a failed step, and schedules a retry from the first step.
    fn fail(&mut self, now: LeaseInstant, name: &str, error: &HostError) {
        if self.error.is_none() {
            tracing::error!(interface = name, %error, "interface change failed; retrying");
        }

        self.error = Some(error.clone());
        self.stage = Stage::Idle;
        self.retry_at = Some(now + RETRY_INTERVAL);
    }
}

impl Links {
    /// Requires the interfaces of `config`. `open` lists those that the caller has already set up
    /// according to [`link_specs`], and `failed` those for which it could not.
    pub(super) fn new(
        cx: &mut Context,
        config: &Config,
        open: Vec<Link>,
        failed: Vec<(Link, HostError)>,
    ) -> Self {
        let mut links = Self::default();
        links.require(cx, &[config], config.instances.values());

        for link in open {
            if let Some(entry) = links.entries.get_mut(&link.interface.name) {
                entry.link = Some(link);
                entry.reported = true;
                entry.usable = true;
                entry.stage = Stage::Open;
            }
        }

        for (link, error) in failed {
            if let Some(entry) = links.entries.get_mut(&link.interface.name) {
                entry.fail(cx.now(), &link.interface.name, &error);
                entry.link = Some(link);
                entry.reported = true;
            }
        }
        links
    }

    /// Why the interface `name`, or the parent of that virtual MAC device, cannot be made usable.
    pub(super) fn failure(&self, name: &str) -> Option<&HostError> {
        let entry = self.entries.get(name)?;
        let own = entry.error.as_ref().filter(|_| !entry.usable);
        own.or_else(|| self.failure(&entry.spec.vmac.as_ref()?.parent))
    }

    /// Whether the interface `name` is being set up, and has neither failed nor turned out to be
    /// missing.
    pub(super) fn is_opening(&self, name: &str) -> bool {
        self.entries.get(name).is_some_and(|entry| {
            let may_exist = !entry.reported || entry.link.is_some();
            may_exist && entry.stage != Stage::Open && entry.error.is_none()
        })
    }

    /// The interface, if it exists, is attached to the gate and has sockets.
    pub(super) fn usable(&self, name: &str) -> Option<&Link> {
        let entry = self.entries.get(name)?;
        if entry.usable {
            entry.link.as_ref()
        } else {
            None
        }
    }

    /// Sets the required interfaces, and updates the link monitor.
    ///
    /// Existing interfaces are required for all of `configs`. Virtual MAC devices are only created
    /// for the `running` instances.
    pub(super) fn require<'a>(
        &mut self,
        cx: &mut Context,
        configs: &[&'a Config],
        running: impl Iterator<Item = &'a InstanceConfig>,
    ) {
        let configured = configs.iter().flat_map(|config| config.instances.values());
        let mut specs = specs_of(configured);
        specs.retain(|_, spec| spec.vmac.is_none());
        for (name, spec) in specs_of(running) {
            if spec.vmac.is_some() {
                specs.insert(name, spec);
            }
        }

        for (host, name) in &self.tie_breaker_lans {
            let spec = specs.entry(name.clone()).or_default();
            // Another spec would replace the sockets of the interface.
            if !spec.families.contains(&Family::of(*host)) {
                spec.tie_breaker_families.insert(Family::of(*host));
            }
        }

        let watched = watch_set(configs, &specs);
        self.set_specs(cx, specs);
        if watched != self.watched || self.entries.values().any(|entry| !entry.reported) {
            self.watched = watched.clone();
            cx.emit(Action::WatchLinks(watched));
        }
    }

    /// Closes all sockets and deletes all virtual MAC devices.
    pub(super) fn release_all(&mut self, cx: &mut Context) {
        self.set_specs(cx, BTreeMap::new());
    }

    /// Replaces the required interfaces. Virtual MAC devices that are left over become obsolete.
    fn set_specs(&mut self, cx: &mut Context, specs: BTreeMap<String, LinkSpec>) {
        for (name, entry) in &mut self.entries {
            if !specs.contains_key(name) && !entry.obsolete {
                cx.emit(Action::CloseSockets(name.clone()));
                entry.obsolete = true;
                entry.usable = false;
                entry.restart();
            }
        }

        // An obsolete virtual MAC device keeps its entry until it has been deleted.
        self.entries
            .retain(|_, entry| !entry.obsolete || entry.spec.vmac.is_some());

        for (name, spec) in specs {
            let entry = self.entries.entry(name).or_default();
            if entry.obsolete || entry.spec.vmac != spec.vmac {
                *entry = Entry {
                    spec,
                    ..Entry::default()
                };
            } else if entry.spec != spec {
                entry.spec = spec;
                entry.restart();
            }
        }

        self.next_poll = Some(cx.now());
    }

    /// Records a report from the link monitor.
    pub(super) fn update(&mut self, cx: &mut Context, name: &str, link: Option<Link>) {
        let Some(entry) = self.entries.get_mut(name).filter(|entry| !entry.obsolete) else {
            return;
        };

        // An interface that comes back with another index counts as removed.
        let index = |link: &Option<Link>| link.as_ref().map(|link| link.interface.index);
        let removed = entry.link.is_some() && index(&entry.link) != index(&link);
        if removed || entry.stage != Stage::Open {
            self.next_poll = Some(cx.now());
        }
        entry.link = link;
        entry.reported = true;

        if !removed {
            return;
        }

        self.gate_stale |= entry.usable;
        self.restart_with_children(cx, name);
    }

    /// Closes the sockets of a removed interface and of its virtual MAC devices, and starts over.
    fn restart_with_children(&mut self, cx: &mut Context, removed: &str) {
        for (name, entry) in &mut self.entries {
            let vmac = entry.spec.vmac.as_ref();
            let is_child = vmac.is_some_and(|vmac| vmac.parent == removed);
            if !entry.obsolete && (name == removed || is_child) {
                cx.emit(Action::CloseSockets(name.clone()));
                entry.usable = false;
                entry.restart();
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        self.next_poll
    }

    /// Starts the next step for each interface that is not waiting for the kernel or for a retry.
    pub(super) fn poll(&mut self, cx: &mut Context) {
        if !cx.take_expired(&mut self.next_poll) {
            return;
        }

        let waiting: Vec<_> = self
            .entries
            .iter()
            .filter(|(_, entry)| matches!(entry.stage, Stage::Idle | Stage::Created))
            .map(|(name, _)| name.clone())
            .collect();
        for name in waiting {
            let parent = self.usable_parent(&name);
            if let Some(entry) = self.entries.get_mut(&name) {
                entry.advance(cx, name, parent);
            }
        }

        let is_attaching = |entry: &Entry| entry.stage == Stage::AttachingGate;
        if self.gate_stale || self.entries.values().any(is_attaching) {
            self.gate_stale = false;
            cx.fence(FenceOp::RefreshInterfaces);
        }

        self.next_poll = earliest(self.entries.values().map(|entry| entry.retry_at));
    }

    /// The parent of the virtual MAC device `name`, if that parent is usable.
    fn usable_parent(&self, name: &str) -> Option<Interface> {
        let vmac = self.entries.get(name)?.spec.vmac.as_ref()?;
        let parent = self.usable(&vmac.parent)?;
        Some(parent.interface.clone())
    }

    /// Opens the sockets of the interfaces that were waiting for the gate, unless it has failed.
    pub(super) fn on_gate_refreshed(&mut self, cx: &mut Context, result: &Result<(), HostError>) {
        for (name, entry) in &mut self.entries {
            if entry.stage != Stage::AttachingGate {
                continue;
            }

            if let Err(error) = result {
                entry.fail(cx.now(), name, error);
                self.next_poll = Some(cx.now());
            } else if let Some(link) = &entry.link {
                let open = Operation::OpenLink(link.interface.clone(), entry.spec.clone());
                entry.stage = Stage::Opening(cx.start(open));
            }
        }
    }

    /// Advances the interface that was waiting for operation `id`, if there is one. Returns its
    /// name if it has become usable.
    pub(super) fn on_completed(
        &mut self,
        cx: &Context,
        id: OperationId,
        result: &Result<(), HostError>,
    ) -> Option<String> {
        let stages = [Stage::Creating(id), Stage::Opening(id), Stage::Deleting(id)];
        let (name, entry) = self
            .entries
            .iter_mut()
            .find(|(_, entry)| stages.contains(&entry.stage))?;
        let name = name.clone();
        self.next_poll = Some(cx.now());

        if let Err(error) = result {
            entry.fail(cx.now(), &name, error);
            return None;
        }

        match entry.stage {
            Stage::Creating(_) => {
                entry.stage = Stage::Created;
                // Covers a device that is deleted again before the link monitor reports it.
                entry.retry_at = Some(cx.now() + RETRY_INTERVAL);
                None
            }
            Stage::Opening(_) => {
                tracing::info!(interface = name, "sockets opened");
                entry.stage = Stage::Open;
                entry.usable = true;
                entry.error = None;
                Some(name)
            }
            Stage::Deleting(_) => {
                self.entries.remove(&name);
                None
            }
            Stage::Idle | Stage::Created | Stage::AttachingGate | Stage::Open => None,
        }
    }

    /// The progress of opening the existing interfaces of `config`.
    ///
    /// An interface that also fails under the `running` configuration does not hold up a reload.
    pub(super) fn open_progress(&self, config: &Config, running: &Config) -> HostProgress {
        let fails_already = |name: &str| {
            let mut instances = running.instances.values();
            self.failure(name).is_some()
                && instances.any(|it| it.required_interfaces().contains(name))
        };
        let is_unfinished = |entry: &&Entry| {
            !entry.reported || (entry.link.is_some() && entry.stage != Stage::Open)
        };

        let unfinished = config
            .instances
            .values()
            .flat_map(InstanceConfig::required_interfaces)
            .filter(|name| !fails_already(name))
            .filter_map(|name| self.entries.get(name))
            .filter(is_unfinished);
        progress_of(unfinished)
    }

    /// The progress of deleting the obsolete virtual MAC devices.
    pub(super) fn delete_progress(&self) -> HostProgress {
        progress_of(self.entries.values().filter(|entry| entry.obsolete))
    }
}

/// The progress of a change that still has these `unfinished` entries. Only the first one can make
/// it fail.
fn progress_of<'a>(mut unfinished: impl Iterator<Item = &'a Entry>) -> HostProgress {
    let Some(first) = unfinished.next() else {
        return HostProgress::Complete;
    };

    match &first.error {
        Some(error) => HostProgress::Failed(error.clone()),
        None => HostProgress::Pending,
    }
}

/// The interfaces to monitor: those in `specs`, and those that an instance of `configs` tracks.
fn watch_set(configs: &[&Config], specs: &BTreeMap<String, LinkSpec>) -> LinkWatchSet {
    let mut watched = LinkWatchSet::default();
    watched.names.extend(specs.keys().cloned());

    for config in configs {
        watched.vips.extend(config.vips());
        watched.delays.extend(config.link_delays());

        let tracks = config
            .instances
            .values()
            .flat_map(|instance| &instance.track);
        for track in tracks {
            if let TrackTarget::Interface(name) = &track.target {
                watched.names.insert(name.clone());
            }
        }
    }

    watched
}

/// The interfaces that `config` needs, by name.
pub fn link_specs(config: &Config) -> BTreeMap<String, LinkSpec> {
    specs_of(config.instances.values())
}

/// Combines the needs of all `instances` into one spec per interface.
fn specs_of<'a>(instances: impl Iterator<Item = &'a InstanceConfig>) -> BTreeMap<String, LinkSpec> {
    let mut specs: BTreeMap<&str, LinkSpec> = BTreeMap::new();
    for instance in instances {
        for name in instance.required_interfaces() {
            specs.entry(name).or_default();
        }
        if instance.priority.is_some() && instance.uses_vrrp() {
            add_vrrp_needs(&mut specs, instance);
        }
    }

    specs
        .into_iter()
        .map(|(name, spec)| (name.to_owned(), spec))
        .collect()
}

/// Adds the virtual MAC devices and the sockets of one VRRP instance to `specs`.
fn add_vrrp_needs<'a>(specs: &mut BTreeMap<&'a str, LinkSpec>, instance: &'a InstanceConfig) {
    for device in instance.macvlans() {
        let spec = specs.entry(device.name).or_default();
        spec.vmac = Some(VmacSpec {
            parent: device.parent.to_owned(),
            mac: device.mac,
        });
    }

    // Secondary interfaces only announce their VIPs.
    let families_on = |name| {
        instance
            .addresses_on(name)
            .map(|vip| Family::of(vip.address))
    };
    for name in instance.secondary_interfaces() {
        let spec = specs.entry(name).or_default();
        spec.families.extend(families_on(name));
    }

    // The primary interface and its virtual MAC device also carry advertisements.
    for name in instance.virtual_mac.iter().chain([&instance.interface]) {
        let spec = specs.entry(name).or_default();
        spec.families
            .extend(families_on(&instance.interface).chain([instance.family]));
        spec.multicast_groups.insert(instance.multicast_group());
        spec.ah |= matches!(instance.auth, Auth::Ah(_))
            || (instance.family == Family::V4 && instance.yields_to_incompatible_routers());
        spec.localnode |= instance.is_real_server() && *name == instance.interface;
    }
}
