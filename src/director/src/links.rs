//! Network interfaces: their state, and the steps that make one usable.
//!
//! A virtual MAC device is created, attached to the gate, and only then brought up. In any other
//! order its first packet could teach switches a MAC address that belongs to the current MASTER.
//! Other interfaces skip the first step. An interface that reappears with another index starts
//! over.

use super::action::{Action, FenceOp, HostError, LinkSpec, LinkWatchSet, Operation, OperationId};
use super::context::{Context, earliest};
use hamesh_config::{Config, InstanceConfig, TrackTarget};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::link::Link;
use hamesh_state::command::Family;
use hamesh_vrrp::Auth;
use std::collections::BTreeMap;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Links {
    entries: BTreeMap<String, Entry>,
    watched: LinkWatchSet,
    /// True if the gate is still attached to an interface that has been removed.
    gate_stale: bool,
    next_poll: Option<LeaseInstant>,
}

#[derive(Default)]
struct Entry {
    spec: LinkSpec,
    /// True once the link monitor has reported whether the interface exists.
    reported: bool,
    link: Option<Link>,
    /// Stays true while the sockets are replaced for a new `spec`.
    usable: bool,
    /// True for a virtual MAC device that is no longer configured.
    obsolete: bool,
    stage: Stage,
    retry_at: Option<LeaseInstant>,
    error: Option<HostError>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    Creating(OperationId),
    /// Waiting for the link monitor to report the new device.
    Created,
    AttachingGate,
    Opening(OperationId),
    Open,
    Deleting(OperationId),
}

impl Entry {
    fn restart(&mut self) {
        self.stage = Stage::Idle;
        self.retry_at = None;
        self.error = None;
    }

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
    /// `open` lists the interfaces that the caller has already set up according to [`link_specs`].
    pub(super) fn new(cx: &mut Context, config: &Config, open: Vec<Link>) -> Self {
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
        links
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

    /// Sets the required interfaces: those that `configs` expect to exist, and the virtual MAC
    /// devices of `running`.
    pub(super) fn require<'a>(
        &mut self,
        cx: &mut Context,
        configs: &[&'a Config],
        running: impl Iterator<Item = &'a InstanceConfig>,
    ) {
        let guard_mode = configs.iter().any(|config| config.node.guard);
        let configured = || configs.iter().flat_map(|config| config.instances.values());
        let mut specs = specs_of(configured(), guard_mode);
        specs.retain(|_, spec| spec.vmac.is_none());
        specs.extend(
            specs_of(running, guard_mode)
                .into_iter()
                .filter(|(_, spec)| spec.vmac.is_some()),
        );

        let tracked = configured()
            .flat_map(|instance| &instance.track)
            .filter_map(|track| {
                if let TrackTarget::Interface(name) = &track.target {
                    Some(name)
                } else {
                    None
                }
            });
        let watched = LinkWatchSet {
            names: specs.keys().chain(tracked).cloned().collect(),
            vips: configs.iter().flat_map(|config| config.vips()).collect(),
            delays: configs
                .iter()
                .flat_map(|config| config.link_delays())
                .collect(),
        };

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

    fn set_specs(&mut self, cx: &mut Context, specs: BTreeMap<String, LinkSpec>) {
        self.entries.retain(|name, entry| {
            if !specs.contains_key(name) && !entry.obsolete {
                cx.emit(Action::CloseSockets(name.clone()));
                entry.obsolete = true;
                entry.usable = false;
                entry.restart();
            }
            !entry.obsolete || entry.spec.vmac.is_some()
        });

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
        for (other, entry) in &mut self.entries {
            let vmac = entry.spec.vmac.as_ref();
            let is_child = vmac.is_some_and(|(parent, _)| parent == name);
            if !entry.obsolete && (other == name || is_child) {
                cx.emit(Action::CloseSockets(other.clone()));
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

        let waiting = self
            .entries
            .iter()
            .filter(|(_, entry)| matches!(entry.stage, Stage::Idle | Stage::Created));
        let parent_of = |entry: &Entry| {
            let (parent, _) = entry.spec.vmac.as_ref()?;
            Some(self.usable(parent)?.interface.clone())
        };
        let waiting: Vec<_> = waiting
            .map(|(name, entry)| (name.clone(), parent_of(entry)))
            .collect();

        for (name, parent) in waiting {
            let Some(entry) = self.entries.get_mut(&name) else {
                continue;
            };

            cx.take_expired(&mut entry.retry_at);
            if entry.stage == Stage::Created && entry.link.is_some() {
                entry.stage = Stage::AttachingGate;
                entry.retry_at = None;
            } else if entry.retry_at.is_none() {
                entry.stage = match (&entry.spec.vmac, parent) {
                    _ if entry.obsolete => Stage::Deleting(cx.start(Operation::DeleteVmac(name))),
                    (&Some((_, mac)), Some(parent)) => {
                        Stage::Creating(cx.start(Operation::CreateVmac { name, parent, mac }))
                    }
                    (None, _) if entry.link.is_some() => Stage::AttachingGate,
                    _ => Stage::Idle,
                };
            }
        }

        let is_attaching = |entry: &Entry| entry.stage == Stage::AttachingGate;
        if self.gate_stale || self.entries.values().any(is_attaching) {
            self.gate_stale = false;
            cx.fence(FenceOp::RefreshInterfaces);
        }

        self.next_poll = earliest(self.entries.values().map(|entry| entry.retry_at));
    }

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

    /// Returns the name of the interface if it has become usable.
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
        } else if entry.stage == Stage::Creating(id) {
            // The device may be deleted again before the link monitor sees it.
            entry.stage = Stage::Created;
            entry.retry_at = Some(cx.now() + RETRY_INTERVAL);
        } else if entry.stage == Stage::Deleting(id) {
            self.entries.remove(&name);
        } else {
            tracing::info!(interface = name, "sockets opened");
            entry.stage = Stage::Open;
            entry.usable = true;
            entry.error = None;
            return Some(name);
        }
        None
    }

    /// The result of opening those interfaces of `config` that exist, or `None` while that is in
    /// progress.
    pub(super) fn open_result(&self, config: &Config) -> Option<Result<(), HostError>> {
        let names = config
            .instances
            .values()
            .flat_map(InstanceConfig::required_interfaces);
        let entries = names.filter_map(|name| self.entries.get(name));
        outcome(entries.filter(|entry| {
            !entry.reported || (entry.link.is_some() && entry.stage != Stage::Open)
        }))
    }

    /// The result of deleting the obsolete virtual MAC devices, or `None` while that is in
    /// progress.
    pub(super) fn delete_result(&self) -> Option<Result<(), HostError>> {
        outcome(self.entries.values().filter(|entry| entry.obsolete))
    }
}

fn outcome<'a>(mut unfinished: impl Iterator<Item = &'a Entry>) -> Option<Result<(), HostError>> {
    match unfinished.next() {
        Some(entry) => entry.error.clone().map(Err),
        None => Some(Ok(())),
    }
}

/// The interfaces that `config` needs, by name.
pub fn link_specs(config: &Config) -> BTreeMap<String, LinkSpec> {
    specs_of(config.instances.values(), config.node.guard)
}

fn specs_of<'a>(
    instances: impl Iterator<Item = &'a InstanceConfig>,
    guard_mode: bool,
) -> BTreeMap<String, LinkSpec> {
    let mut specs: BTreeMap<&str, LinkSpec> = BTreeMap::new();
    for instance in instances {
        for name in instance.required_interfaces() {
            specs.entry(name).or_default();
        }
        if instance.priority.is_none() || !instance.uses_vrrp() {
            continue;
        }

        // In guard mode keepalived creates the devices.
        if !guard_mode {
            for device in instance.macvlans() {
                let spec = specs.entry(device.name).or_default();
                spec.vmac = Some((device.parent.to_owned(), device.mac));
            }
        }

        let families_on = |name| {
            instance
                .addresses_on(name)
                .map(|vip| Family::of(vip.address))
        };
        for name in instance.secondary_interfaces() {
            let spec = specs.entry(name).or_default();
            spec.families.extend(families_on(name));
        }

        let vmac = if guard_mode {
            None
        } else {
            instance.virtual_mac.as_ref()
        };
        for name in vmac.into_iter().chain([&instance.interface]) {
            let spec = specs.entry(name).or_default();
            spec.families
                .extend(families_on(&instance.interface).chain([instance.family]));
            spec.multicast_groups.insert(instance.multicast_group());
            spec.ah |= matches!(instance.auth, Auth::Ah(_));
            spec.localnode |= instance.localnode && *name == instance.interface;
        }
    }

    specs
        .into_iter()
        .map(|(name, spec)| (name.to_owned(), spec))
        .collect()
}
