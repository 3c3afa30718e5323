//! Combines the states of tracked objects into a priority or FAULT for each VRRP instance.
//!
//! The [`Tracker`] performs no I/O. It receives results as [`Event`]s, and returns [`Action`]s that
//! start the next runs and report changed effects. Several instances can track the same object,
//! which is called a target and has one state.

mod processes;

use super::debounce::Debounce;
use super::files::FileError;
use super::process_timer::ProcessTimer;
use derive_more::Display;
use hamesh_balancer::health::check::CheckError;
use hamesh_config::{InstanceConfig, Track, TrackCheck, TrackProcess, TrackScript, TrackTarget};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_model::InstanceName;
use hamesh_model::track::TrackEffect;
use hamesh_vrrp::OWNER_PRIORITY;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

/// An empty file keeps its previous value for this long, because a writer truncates it first.
const EMPTY_FILE_GRACE: Duration = Duration::from_secs(5);
/// The limit on a file's contribution to the priority.
///
/// As in keepalived, a larger reduction causes FAULT.
const MAX_PRIORITY_DELTA: i64 = 253;
/// The lowest priority that tracking can produce. VRRP reserves 0 for a MASTER that stops.
const MIN_PRIORITY: u8 = 1;
/// The highest priority that tracking can produce. VRRP reserves 255 for the address owner.
const MAX_PRIORITY: u8 = OWNER_PRIORITY - 1;

/// An input of the [`Tracker`].
#[derive(Debug)]
pub(super) enum Event {
    /// A script or check has finished. The error is the reason for its failure.
    RunFinished(TrackTarget, Result<(), String>),
    /// A file was read. The value is `None` if the file is empty.
    FileRead(PathBuf, Result<Option<i64>, FileError>),
    /// Whether the interface is up and has carrier.
    Interface { name: String, up: bool },
    /// The state of a BFD session, and the reason if it is down.
    Bfd {
        name: String,
        up: bool,
        reason: Option<String>,
    },
    /// Whether the service has its quorum.
    Service { name: String, has_quorum: bool },
    /// The IDs of the running processes that match.
    ProcessesMatched(TrackProcess, Result<Vec<u32>, CheckError>),
    /// A watched process has exited.
    ProcessExited,
    /// A process cannot be watched.
    WatchFailed,
    /// [`Tracker::next_deadline`] was reached.
    Tick,
}

/// A request of the [`Tracker`] to its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Run the script, then send [`Event::RunFinished`].
    RunScript(String, TrackScript),
    /// Run the check, then send [`Event::RunFinished`].
    RunCheck(Box<TrackCheck>),
    /// Find the matching processes, then send [`Event::ProcessesMatched`]. If there are IDs and all
    /// of them still match, they suffice as the result.
    MatchProcesses(TrackProcess, Vec<u32>),
    /// Send [`Event::ProcessExited`] once for each of these processes, and for no others.
    WatchProcesses(BTreeSet<u32>),
    /// Pass the new effect to the director.
    Report(InstanceName, TrackEffect),
}

/// The state of a tracked object.
#[derive(Clone, Copy, Debug, Default, Display, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum TrackState {
    /// There is no result yet.
    #[default]
    Unknown,
    /// The object is up.
    Up,
    /// The object is down.
    Down,
    /// The value of a tracked file.
    #[serde(untagged)]
    Value(i64),
}

impl TrackState {
    /// The state of an object other than a file.
    pub fn up_if(up: bool) -> Self {
        if up { Self::Up } else { Self::Down }
    }
}

/// A tracked object and its effect on one instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TrackStatus {
    /// The type and name, such as `script web` or `interface eth1`.
    pub object: String,
    /// `unknown`, `up`, `down`, or the number in a tracked file.
    #[schema(value_type = Value)]
    pub state: TrackState,
    /// The amount that the object currently adds to the priority.
    pub priority_delta: i64,
    /// Whether the object puts the instance into FAULT.
    pub fault: bool,
    /// Whether the object causes FAULT, lowers the priority, fails to add its positive weight, or is
    /// a file whose number cannot be read. Never true with `role`.
    pub failing: bool,
    /// The reason for the most recent failure.
    pub reason: Option<String>,
}

/// A tracked script, whichever instances track it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ScriptStatus {
    /// As in the configuration file.
    pub name: String,
    /// Whether it counts as successful. False until it has a result.
    pub is_up: bool,
    /// Whether a run is in progress.
    pub is_running: bool,
}

/// The tracked objects of all local instances. Timers are stored as offsets from `started`.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    started: LeaseInstant,
    instances: BTreeMap<InstanceName, TrackingInstance>,
    targets: BTreeMap<TrackTarget, TargetState>,
    schedules: BTreeMap<TrackTarget, Schedule>,
    /// The key includes all settings, so a reload that changes one starts with a fresh state.
    process_debounce: Debounce<TrackProcess>,
    process_timer: ProcessTimer,
    /// The processes in the last [`Action::WatchProcesses`].
    watched_pids: BTreeSet<u32>,
}

/// An instance that tracks at least one object.
#[derive(Debug)]
struct TrackingInstance {
    /// The configured priority, before any weights are added.
    base_priority: u8,
    tracks: Vec<Track>,
    /// The effect in the last [`Action::Report`].
    reported: Option<TrackEffect>,
}

impl TrackingInstance {
    /// Computes the combined effect of the tracked objects on this instance.
    ///
    /// An observed FAULT takes precedence. Otherwise this returns `None` while a required first
    /// result is missing.
    #[expect(
        clippy::mutable_key_type,
        reason = "the cache inside a regular expression does not affect the order"
    )]
    fn effect(&self, targets: &BTreeMap<TrackTarget, TargetState>) -> Option<TrackEffect> {
        let mut total_delta = 0;
        let mut incomplete = false;
        let mut provisional = false;

        for track in &self.tracks {
            match (targets[&track.target].value_for(track), &track.target) {
                // As in keepalived, a weighted script starts without effect, and a weighted BFD
                // session starts down.
                (TrackState::Unknown, TrackTarget::Script(_) | TrackTarget::Check(_))
                    if track.weight != 0 =>
                {
                    provisional = true;
                }
                (TrackState::Unknown, TrackTarget::Bfd(_)) if track.weight != 0 => {
                    total_delta += priority_delta(track, TrackState::Down).unwrap_or(0);
                    provisional = true;
                }
                (TrackState::Unknown, _) => incomplete = true,
                (value, _) => match priority_delta(track, value) {
                    Some(delta) => total_delta += delta,
                    None => return Some(TrackEffect::Fault),
                },
            }
        }

        if incomplete {
            return None;
        }

        let priority = effective_priority(self.base_priority, total_delta);
        if provisional {
            Some(TrackEffect::Provisional(priority))
        } else {
            Some(TrackEffect::Priority(priority))
        }
    }
}

/// The latest result for a tracked object.
#[derive(Debug, Default)]
struct TargetState {
    value: TrackState,
    /// The value comes from `init_fail`, and the script has not finished a run yet.
    assumed: bool,
    /// The reason for the most recent failure.
    reason: Option<String>,
    /// When a file with a non-zero value was first read as empty.
    empty_since: Option<LeaseInstant>,
    /// Processes that keep the object up as long as they match. Empty if all must be counted.
    sufficient_pids: Vec<u32>,
    /// The processes that matched when all were last counted.
    counted_pids: Vec<u32>,
}

impl TargetState {
    /// The state that applies to `track`. `init_fail` has no effect without a weight.
    fn value_for(&self, track: &Track) -> TrackState {
        if self.assumed && track.weight == 0 {
            TrackState::Unknown
        } else {
            self.value
        }
    }
}

/// The periodic runs of a script or check.
#[derive(Debug)]
struct Schedule {
    /// Starts one run.
    action: Action,
    interval: Duration,
    rise: u32,
    fall: u32,
    /// Consecutive results that differ from the current state, counted towards `rise` or `fall`.
    streak: u32,
    next_run: Duration,
    running: bool,
}

impl Schedule {
    fn new(action: Action, interval: Duration, rise: u32, fall: u32) -> Self {
        Self {
            action,
            interval,
            rise,
            fall,
            streak: 0,
            next_run: Duration::ZERO,
            running: false,
        }
    }
}

impl Tracker {
    pub fn new(
        now: LeaseInstant,
        instances: &BTreeMap<InstanceName, InstanceConfig>,
        scripts: &BTreeMap<String, TrackScript>,
    ) -> Self {
        let mut tracker = Self {
            started: now,
            ..Self::default()
        };
        for (name, config) in instances {
            tracker.add_instance(name, config);
        }
        tracker.prepare_targets(scripts);

        tracker
    }

    fn add_instance(&mut self, name: &InstanceName, config: &InstanceConfig) {
        if config.track.is_empty() {
            return;
        }
        let Some(base_priority) = config.priority else {
            return;
        };

        let instance = TrackingInstance {
            base_priority,
            tracks: config.track.clone(),
            reported: None,
        };
        self.instances.insert(name.clone(), instance);

        for track in &config.track {
            self.targets
                .insert(track.target.clone(), TargetState::default());
        }
    }

    /// Sets up the schedules, the delays of the processes and the initial states of the targets.
    fn prepare_targets(&mut self, scripts: &BTreeMap<String, TrackScript>) {
        let mut delays = BTreeMap::new();
        for (target, state) in &mut self.targets {
            match target {
                TrackTarget::Interface(_)
                | TrackTarget::Bfd(_)
                | TrackTarget::File(_)
                | TrackTarget::Service(_) => {}
                TrackTarget::Process(process) => {
                    delays.insert(process.clone(), process.delays);
                }
                TrackTarget::Script(name) => {
                    let Some(config) = scripts.get(name) else {
                        continue;
                    };
                    if config.init_fail {
                        state.value = TrackState::Down;
                        state.assumed = true;
                        state.reason = Some("no successful run yet".to_owned());
                    }

                    let run = Action::RunScript(name.clone(), config.clone());
                    let schedule = Schedule::new(run, config.interval, config.rise, config.fall);
                    self.schedules.insert(target.clone(), schedule);
                }
                TrackTarget::Check(tracked) => {
                    let run = Action::RunCheck(tracked.clone());
                    let check = &tracked.check;
                    let schedule =
                        Schedule::new(run, check.interval, check.rise.into(), check.fall.into());
                    self.schedules.insert(target.clone(), schedule);
                }
            }
        }

        self.process_debounce = Debounce::new(&delays);
    }

    /// Replaces the configuration and reports all known effects again. Objects that are still
    /// tracked keep their state.
    pub fn reconfigure(
        &mut self,
        now: LeaseInstant,
        instances: &BTreeMap<InstanceName, InstanceConfig>,
        scripts: &BTreeMap<String, TrackScript>,
    ) -> Vec<Action> {
        let previous = std::mem::replace(self, Self::new(self.started, instances, scripts));
        self.process_debounce =
            std::mem::take(&mut self.process_debounce).with_state_of(previous.process_debounce);
        self.watched_pids = previous.watched_pids;
        self.process_timer = previous.process_timer;
        self.process_timer.request_count();

        for (target, state) in previous.targets {
            if let Some(new) = self.targets.get_mut(&target) {
                *new = state;
            }
        }

        for (target, schedule) in previous.schedules {
            if let Some(new) = self.schedules.get_mut(&target)
                && new.action == schedule.action
            {
                *new = schedule;
            }
        }

        self.handle(now, Event::Tick)
    }

    pub fn targets(&self) -> impl Iterator<Item = &TrackTarget> {
        self.targets.keys()
    }

    /// Processes an event. Events for objects that are not tracked are ignored.
    pub fn handle(&mut self, now: LeaseInstant, event: Event) -> Vec<Action> {
        self.record_event(now, event);

        let mut actions = self.report_changed_effects();
        self.start_due_checks(now.since(self.started), &mut actions);
        actions.extend(self.update_watched_processes());
        actions
    }

    /// Returns a report for each instance whose effect is known and differs from the last report.
    fn report_changed_effects(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        for (name, instance) in &mut self.instances {
            if let Some(effect) = instance.effect(&self.targets)
                && instance.reported != Some(effect)
            {
                instance.reported = Some(effect);
                actions.push(Action::Report(name.clone(), effect));
            }
        }

        actions
    }

    /// Adds an action for each script, check and process count that is due at the offset `elapsed`.
    ///
    /// Runs of one script or check never overlap, and missed runs are skipped.
    fn start_due_checks(&mut self, elapsed: Duration, actions: &mut Vec<Action>) {
        for schedule in self.schedules.values_mut() {
            if !schedule.running && schedule.next_run <= elapsed {
                schedule.running = true;
                schedule.next_run = elapsed + schedule.interval;
                actions.push(schedule.action.clone());
            }
        }

        if self.next_process_count().is_some_and(|due| due <= elapsed) {
            self.process_timer.on_count(elapsed);
            for (process, state) in self.list_processes() {
                let known = state.sufficient_pids.clone();
                actions.push(Action::MatchProcesses(process.clone(), known));
            }
        }
    }

    /// When [`Event::Tick`] is due.
    pub fn next_deadline(&self) -> Option<LeaseInstant> {
        let runs = self
            .schedules
            .values()
            .filter(|schedule| !schedule.running)
            .map(|schedule| schedule.next_run);

        runs.chain(self.next_process_count())
            .min()
            .map(|offset| self.started + offset)
    }

    /// The status of each object that `instance` tracks.
    pub fn status(&self, instance: &str) -> Vec<TrackStatus> {
        let Some(instance) = self.instances.get(instance) else {
            return Vec::new();
        };

        instance
            .tracks
            .iter()
            .map(|track| track_status(track, &self.targets[&track.target]))
            .collect()
    }

    /// The status of each tracked script.
    pub fn scripts(&self) -> Vec<ScriptStatus> {
        let mut scripts = Vec::new();
        for (target, schedule) in &self.schedules {
            if let TrackTarget::Script(name) = target {
                scripts.push(ScriptStatus {
                    name: name.clone(),
                    is_up: self.targets[target].value == TrackState::Up,
                    is_running: schedule.running,
                });
            }
        }
        scripts
    }

    /// The instances whose priority a tracker has lowered. Trackers with `role` count too.
    pub fn lowered_instances(&self) -> impl Iterator<Item = &InstanceName> {
        let is_costly =
            |track: &Track| costs_priority(track, self.targets[&track.target].value_for(track));
        self.instances
            .iter()
            .filter(move |(_, instance)| instance.tracks.iter().any(is_costly))
            .map(|(name, _)| name)
    }
}

/// Records results in the states of the targets.
impl Tracker {
    fn record_event(&mut self, now: LeaseInstant, event: Event) {
        match event {
            Event::RunFinished(target, result) => self.record_run(target, result),
            Event::FileRead(path, result) => self.record_file(now, path, result),
            Event::Interface { name, up } => {
                let reason = (!up).then(|| "link down or no carrier".to_owned());
                self.record(&TrackTarget::Interface(name), TrackState::up_if(up), reason);
            }
            Event::Bfd { name, up, reason } => {
                let reason = if up { None } else { reason };
                self.record(&TrackTarget::Bfd(name), TrackState::up_if(up), reason);
            }
            Event::Service { name, has_quorum } => {
                let reason = (!has_quorum).then(|| "too few healthy real servers".to_owned());
                self.record(
                    &TrackTarget::Service(name),
                    TrackState::up_if(has_quorum),
                    reason,
                );
            }
            Event::ProcessesMatched(process, Ok(pids)) => {
                self.record_processes(now, process, &pids);
            }
            // A failure to list processes leaves the state unchanged.
            Event::ProcessesMatched(process, Err(error)) => {
                if let Some(state) = self.targets.get_mut(&TrackTarget::Process(process)) {
                    state.reason = Some(error.to_string());
                }
            }
            Event::ProcessExited => self.process_timer.on_exit(now.since(self.started)),
            Event::WatchFailed => self.process_timer.on_watch_failed(),
            Event::Tick => {}
        }
    }

    /// Replaces the state of `target`, if it is tracked.
    fn record(&mut self, target: &TrackTarget, value: TrackState, reason: Option<String>) {
        if let Some(state) = self.targets.get_mut(target) {
            *state = TargetState {
                value,
                reason,
                ..TargetState::default()
            };
        }
    }

    fn record_file(
        &mut self,
        now: LeaseInstant,
        path: PathBuf,
        result: Result<Option<i64>, FileError>,
    ) {
        let file = TrackTarget::File(path);
        match result {
            Ok(Some(value)) => self.record(&file, TrackState::Value(value), None),
            Ok(None) => self.record_empty_file(now, &file),
            Err(error) => self.record(&file, TrackState::Value(0), Some(error.to_string())),
        }
    }

    /// Records 0, but keeps a previous non-zero value for [`EMPTY_FILE_GRACE`].
    fn record_empty_file(&mut self, now: LeaseInstant, file: &TrackTarget) {
        if let Some(state) = self.targets.get_mut(file)
            && matches!(state.value, TrackState::Value(value) if value != 0)
        {
            let empty_since = *state.empty_since.get_or_insert(now);
            if now.since(empty_since) < EMPTY_FILE_GRACE {
                return;
            }
        }

        self.record(file, TrackState::Value(0), None);
    }

    /// Records the result of a script or check.
    ///
    /// The first result sets the state. Later changes need `rise` or `fall` consecutive results.
    fn record_run(&mut self, target: TrackTarget, result: Result<(), String>) {
        let Some(schedule) = self.schedules.get_mut(&target) else {
            return;
        };

        let state = self.targets.entry(target).or_default();
        schedule.running = false;
        let is_first = state.value == TrackState::Unknown || state.assumed;
        state.assumed = false;

        let (value, threshold) = if result.is_ok() {
            (TrackState::Up, schedule.rise)
        } else {
            (TrackState::Down, schedule.fall)
        };
        schedule.streak += 1;
        if is_first || state.value == value || schedule.streak >= threshold {
            state.value = value;
            schedule.streak = 0;
        }

        // While the object is rising, keep the reason for its last failure.
        if result.is_err() || state.value == TrackState::Up {
            state.reason = result.err();
        }
    }
}

fn track_status(track: &Track, state: &TargetState) -> TrackStatus {
    let object = match &track.target {
        TrackTarget::Interface(name) => format!("interface {name}"),
        TrackTarget::Script(name) => format!("script {name}"),
        TrackTarget::File(path) => format!("file {}", path.display()),
        TrackTarget::Bfd(name) => format!("bfd {name}"),
        TrackTarget::Process(process) => format!("process {process}"),
        TrackTarget::Check(check) => format!("check {check}"),
        TrackTarget::Service(name) => format!("service {name}"),
    };

    let value = state.value_for(track);
    let delta = priority_delta(track, value);
    let is_unreadable = matches!(track.target, TrackTarget::File(_)) && state.reason.is_some();
    let failing = !track.is_role && (is_unreadable || costs_priority(track, value));

    TrackStatus {
        object,
        state: value,
        priority_delta: delta.unwrap_or(0),
        fault: delta.is_none(),
        failing,
        reason: state.reason.clone(),
    }
}

/// Whether the object causes FAULT, lowers the priority, or fails to add its positive weight.
fn costs_priority(track: &Track, state: TrackState) -> bool {
    match priority_delta(track, state) {
        None | Some(..0) => true,
        Some(0) => would_gain_in_opposite_state(track, state),
        Some(1..) => false,
    }
}

/// Whether an object that is up or down would raise the priority if it were in the opposite state.
fn would_gain_in_opposite_state(track: &Track, state: TrackState) -> bool {
    let opposite = match state {
        TrackState::Up => TrackState::Down,
        TrackState::Down => TrackState::Up,
        TrackState::Unknown | TrackState::Value(_) => return false,
    };

    priority_delta(track, opposite).is_some_and(|delta| delta > 0)
}

/// Adds the trackers' `delta` to the configured priority `base`. The address owner's priority never
/// changes, and any other stays in the range of a backup router (RFC 9568 section 5.2.4).
pub fn effective_priority(base: u8, delta: i64) -> u8 {
    if base == OWNER_PRIORITY {
        return base;
    }

    let clamped = (i64::from(base) + delta).clamp(MIN_PRIORITY.into(), MAX_PRIORITY.into());
    u8::try_from(clamped).unwrap_or(MIN_PRIORITY)
}

/// The amount that `track` adds to the priority while its object is in `state`, or `None` for
/// FAULT.
pub fn priority_delta(track: &Track, state: TrackState) -> Option<i64> {
    let is_healthy = match state {
        TrackState::Unknown => return Some(0),
        TrackState::Up => true,
        TrackState::Down => false,
        TrackState::Value(number) => number == 0,
    };

    // An object without a weight causes FAULT when it fails.
    if track.weight == 0 {
        let is_fault = if track.reverse {
            is_healthy
        } else {
            !is_healthy
        };
        return if is_fault { None } else { Some(0) };
    }

    let sign = if track.reverse { -1 } else { 1 };
    let weight = sign * i64::from(track.weight);
    if let TrackState::Value(number) = state {
        let delta = number.saturating_mul(weight);
        if delta < -MAX_PRIORITY_DELTA {
            return None;
        }
        return Some(delta.min(MAX_PRIORITY_DELTA));
    }

    // A positive weight applies while the object is up, and a negative one while it is down.
    let applies = if track.weight > 0 {
        is_healthy
    } else {
        !is_healthy
    };
    Some(if applies { weight } else { 0 })
}
