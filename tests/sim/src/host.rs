//! A simulated machine: the state that outlives a hamesh process.

use crate::clocks::{Clocks, Time};
use crate::cluster_file::ClusterFile;
use crate::disk::DiskFault;
use crate::environment::Environment;
use crate::event::Event;
use crate::gate::{Gate, GateKind, Held};
use crate::kernel::Kernel;
use crate::log::Disk;
use crate::pair::PairFiles;
use crate::settings::{Settings, instance_index, instance_name};
use crate::version::Version;
use hamesh_config::Config;
use hamesh_director::{HostError, link_specs, resumable, resumed_addresses, resumed_services};
use hamesh_fencing::record::LeaseRecord;
use hamesh_model::link::Link;
use hamesh_state::LogStatus;
use hamesh_state::command::NodeId;
use hamesh_state::log_choice::FollowedLog;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// For this long after a stop of its clocks, a host may serve under a lease that has ended. It
/// covers a renewal that races with the heir's, and the next one.
const RESUME_GRACE: Duration = Duration::from_millis(500);

pub struct Host {
    pub id: NodeId,
    pub version: Version,
    pub clocks: Clocks,
    /// The log as Raft has written it.
    pub disk: Disk,
    /// The log that a crash leaves, while that of a takeover is only in memory.
    pub lagging_disk: Option<Disk>,
    /// The contents of `node.toml`.
    pub followed_log: FollowedLog,
    /// The files of power fencing and of the tie-breaker.
    pub pair_files: PairFiles,
    /// Counts the starts of hamesh.
    pub incarnation: u64,
    /// The lease record, which a reboot erases.
    pub record: Option<LeaseRecord>,
    pub kernel: Kernel,
    pub gate: Gate,
    /// The gates of network namespaces that still exist, although hamesh has moved to a new one.
    pub abandoned_gates: Vec<Gate>,
    pub paused_until: Time,
    pub faults: HostFaults,
    /// How often a process has reported that the clocks have stopped.
    pub stopped_clock_reports: u32,
    /// How often a process has reset the connections of a released group's clients.
    pub client_resets: u32,
    /// Set when another program deletes a device or an address, until the director has had time to
    /// react.
    pub externally_changed: bool,
    /// The `cluster.toml` that the next process starts with.
    pub stored_file: ClusterFile,
    /// The `cluster.toml` that `config` is based on.
    loaded_file: ClusterFile,
    settings: Settings,
    config: Arc<Config>,
}

#[derive(Default)]
pub struct HostFaults {
    pub slow_disk_until: Time,
    pub disk: Option<DiskFault>,
    pub slow_kernel_until: Time,
    /// How long each process takes to open its socket on the tie-breaker's LAN.
    pub lan_setup_time: Duration,
    /// Datagrams to the host's own address are lost until then.
    pub firewall_until: Time,
    /// The process is killed after this many more executor steps.
    pub kill_after_steps: Option<u32>,
    /// The host crashes after this many more steps of a takeover or a rejoin.
    pub crash_after_log_steps: Option<u32>,
    /// Each entry makes one call fail.
    pub failing_calls: Vec<Call>,
    pub cannot_add_addresses: bool,
    /// The instances whose tracker reports a fault.
    pub failed_trackers: BTreeSet<&'static str>,
}

/// A kind of system call that can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    WriteRecord,
    Arm,
    OpenGroup,
    /// Closes a group, or some of its addresses.
    CloseGroup,
    CloseGate,
    ConfigureGate,
    AddAddresses,
    RemoveAddresses,
    ChangeLink,
}

impl Host {
    pub fn new(
        env: &mut Environment,
        id: NodeId,
        version: Version,
        gate_kind: GateKind,
        disk: Disk,
    ) -> Self {
        let profile = env.pick_profile();
        let settings = env.baseline.for_node(&mut env.rng, id, profile);
        Self {
            id,
            version,
            clocks: Clocks::random(&mut env.rng, env.max_drift_ppm),
            followed_log: disk.followed_log(),
            lagging_disk: None,
            pair_files: PairFiles::default(),
            disk,
            incarnation: 0,
            record: None,
            kernel: Kernel::new(id),
            gate: Gate::new(&mut env.rng, gate_kind),
            abandoned_gates: Vec::new(),
            paused_until: Time::ZERO,
            faults: HostFaults::default(),
            stopped_clock_reports: 0,
            client_resets: 0,
            externally_changed: false,
            stored_file: ClusterFile::default(),
            loaded_file: ClusterFile::default(),
            config: settings.to_config(),
            settings,
        }
    }

    /// The log that a crash would leave.
    pub fn stored_disk(&self) -> &Disk {
        self.lagging_disk.as_ref().unwrap_or(&self.disk)
    }

    pub fn log_status(&self) -> LogStatus {
        match self.disk.fault {
            Some(fault) => LogStatus::Unusable(fault),
            None if self.lagging_disk.is_some() => LogStatus::Unstored,
            None => LogStatus::Intact,
        }
    }

    /// Counts a step of a takeover or a rejoin, after which the host may crash.
    pub fn finish_log_step(&mut self, env: &mut Environment, step: &'static str) {
        env.coverage.add(step);
        env.trace(self.id, || step.to_owned());

        match &mut self.faults.crash_after_log_steps {
            Some(0) => {
                self.faults.crash_after_log_steps = None;
                let delay = env.micros(0..3_000);
                env.schedule(delay, Event::Crash(self.id));
            }
            Some(steps) => *steps -= 1,
            None => {}
        }
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The configuration on disk, which the process may not have loaded yet.
    pub fn config(&self) -> &Arc<Config> {
        &self.config
    }

    pub fn edit_settings(&mut self, edit: impl FnOnce(&mut Settings)) {
        edit(&mut self.settings);
        self.load_file(self.loaded_file);
    }

    pub fn loaded_file(&self) -> ClusterFile {
        self.loaded_file
    }

    /// Changes the configuration that the next reload puts into effect.
    pub fn load_file(&mut self, file: ClusterFile) {
        (self.loaded_file, self.config) = (file, file.apply_to(self.settings.clone()).to_config());
    }

    pub fn gates(&self) -> impl Iterator<Item = &Gate> {
        std::iter::once(&self.gate).chain(&self.abandoned_gates)
    }

    pub fn has_open_gate(&self, now: Time) -> bool {
        self.gates().any(|gate| gate.is_open(&self.clocks, now))
    }

    /// Whether the clocks have stopped so recently that the lease may outlast its real end.
    pub fn may_be_stale(&self, now: Time) -> bool {
        let resumed_at = self.clocks.resumed_at();
        resumed_at.is_some_and(|time| now < time + RESUME_GRACE)
    }

    /// Counts a report that the clocks have stopped, and checks that they have.
    pub fn report_stopped_clocks(&mut self, env: &mut Environment) {
        self.stopped_clock_reports += 1;
        env.coverage.add("clock: stop reported");
        if self.clocks.resumed_at().is_none() {
            let id = self.id;
            env.fail(format!("true causes: the clocks of {id} have not stopped"));
        }
    }

    /// Whether clients reach all of the group: its gate is open, and its addresses and services
    /// exist.
    pub fn serves(&self, now: Time, group: &str) -> bool {
        let is_complete = |Held { definition, .. }: &Held| {
            let needs_service =
                self.settings.instances[instance_index(definition.vrid)].has_service;
            definition
                .addresses
                .iter()
                .all(|address| self.kernel.has_valid_address(address, now))
                && (!needs_service
                    || self
                        .kernel
                        .services
                        .contains(&instance_name(definition).into()))
        };
        self.gate.holds(group)
            && self.gate.is_open(&self.clocks, now)
            && self
                .gate
                .held()
                .iter()
                .filter(|held| held.group == group)
                .all(is_complete)
    }

    /// Decides whether a call succeeds. Some calls also fail at random, at a rate per thousand.
    pub fn try_call(&mut self, env: &mut Environment, call: Call) -> Result<(), HostError> {
        let (rate, event) = match call {
            Call::WriteRecord => (0, "kernel: writing the record failed"),
            Call::Arm => (2, "kernel: arming failed"),
            Call::OpenGroup => (0, "kernel: opening a group failed"),
            Call::CloseGroup => (0, "kernel: closing a group failed"),
            Call::CloseGate => (30, "kernel: closing the gate failed"),
            Call::ConfigureGate => (30, "kernel: configuring the gate failed"),
            Call::AddAddresses => (0, "kernel: adding addresses failed"),
            Call::RemoveAddresses => (60, "kernel: removing addresses failed"),
            Call::ChangeLink => (60, "kernel: changing an interface failed"),
        };
        let faults = &mut self.faults;
        let is_planned = faults
            .failing_calls
            .extract_if(.., |failing| *failing == call)
            .next()
            .is_some();
        if is_planned
            || env.fault_occurs(rate)
            || (call == Call::AddAddresses && faults.cannot_add_addresses)
        {
            env.record(self.id, event);
            return Err(HostError::new("injected failure"));
        }
        Ok(())
    }

    pub fn replace_namespace(&mut self, env: &mut Environment) {
        let gate = Gate::new(&mut env.rng, self.gate.kind);
        self.abandoned_gates
            .push(std::mem::replace(&mut self.gate, gate));
        self.kernel = Kernel::new(self.id);
    }

    pub fn reboot(&mut self, env: &mut Environment) {
        self.replace_namespace(env);
        self.abandoned_gates.clear();
        self.clocks = Clocks::random(&mut env.rng, env.max_drift_ppm);
        (self.record, self.paused_until) = (None, Time::ZERO);
        self.pair_files.clear_runtime_dir();
    }

    /// Models the system calls of a start. Afterwards `record` is the session to resume, and the
    /// kernel has nothing that belongs to other groups. Returns the interfaces that have been set
    /// up.
    pub fn recover(&mut self, env: &mut Environment) -> Vec<Link> {
        let recorded = self
            .record
            .as_ref()
            .and_then(|record| resumable(&self.config, record, self.gate.id));
        let resumed = recorded.filter(|recorded| {
            let is_recorded = |held: &Held| {
                recorded
                    .iter()
                    .any(|definition| definition.covers(&held.definition))
            };
            // Adopting the gate can also fail.
            self.gate.held().iter().all(is_recorded) && !env.fault_occurs(100)
        });
        match resumed {
            Some(_) => env.record(self.id, "process: session resumed"),
            None => self.discard_session(env),
        }
        let resumed = resumed.unwrap_or_default();
        self.gate.retain(|held| resumed.contains(&held.definition));
        self.gate.guard(self.config.definitions());
        self.gate.accept_frames(None);

        let Self { kernel, config, .. } = self;
        let specs = link_specs(config);
        kernel.services = self
            .record
            .iter()
            .flat_map(|record| resumed_services(config, record))
            .collect();
        kernel.services.retain(|group| {
            config
                .services
                .values()
                .any(|service| service.group() == *group)
        });
        kernel
            .devices
            .retain(|name, device| device.vmac.is_none() || specs.contains_key(name));
        for (name, spec) in &specs {
            if let Some(vmac) = &spec.vmac
                && kernel.devices.contains_key(&vmac.parent)
            {
                kernel.create_device(name, Some((vmac.parent.clone(), vmac.mac)));
                kernel.set_up(name, true);
            }
        }
        let kept = self
            .record
            .as_ref()
            .map(|record| resumed_addresses(config, record))
            .unwrap_or_default();
        for (name, device) in &mut kernel.devices {
            (device.gate_attached, device.has_sockets) = (true, specs.contains_key(name));
            device
                .addresses
                .retain(|address, _| kept.contains(&(name.as_str(), *address)));
        }
        specs.keys().filter_map(|name| kernel.link(name)).collect()
    }

    fn discard_session(&mut self, env: &mut Environment) {
        self.record = None;
        self.gate.close();
        if env.fault_occurs(200) {
            env.trace(self.id, || {
                "the gate was deleted while hamesh was stopped".to_owned()
            });
            self.gate = Gate::new(&mut env.rng, self.gate.kind);
        }
        if env.fault_occurs(150) {
            env.record(self.id, "lease: profile changed");
            self.edit_settings(|settings| settings.profile = env.pick_profile());
        }
    }
}
