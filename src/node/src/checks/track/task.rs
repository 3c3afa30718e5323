//! The tracking thread, which supplies the [`Tracker`] with results and performs its actions.

use super::files::{FileWatcher, Reading};
use super::tracker::{Action, Event, ScriptStatus, TrackStatus, Tracker};
use crate::checks::bfd::SessionStatus;
use crate::cluster::facts::GroupSet;
use crate::host::privsep::{self, SupervisedAccess};
use hamesh_balancer::health::CheckResult;
use hamesh_balancer::health::check::{self, local};
use hamesh_config::{Config, TrackCheck, TrackProcess, TrackScript, TrackTarget};
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::process::{Job, Output, wait_for_exit};
use hamesh_kernel::thread;
use hamesh_kernel::timer::Timer;
use hamesh_model::InstanceName;
use hamesh_model::track::TrackEffect;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};

/// The connections of the tracking thread to the rest of the daemon.
pub struct TrackInputs {
    /// The current configuration. The thread exits when the sender is dropped.
    pub config: watch::Receiver<Arc<Config>>,
    /// Nothing is tracked while this is false, because a stopped keepalived runs no script.
    pub in_service: watch::Receiver<bool>,
    /// Whether each interface is up, after debouncing. An interface without an entry has no known
    /// state yet.
    pub interfaces: watch::Receiver<BTreeMap<String, bool>>,
    /// The status of the BFD sessions.
    pub bfd: watch::Receiver<Vec<SessionStatus>>,
    /// Whether each tracked service has its quorum. A service without an entry has no result yet.
    pub quorums: watch::Receiver<BTreeMap<String, bool>>,
    /// Called when the effect on an instance changes, and again after each reload.
    pub report: Box<dyn Fn(InstanceName, TrackEffect) + Send>,
    /// Called after each event with the groups in which a tracker costs this director priority.
    pub report_lowered: Box<dyn FnMut(GroupSet) + Send>,
}

impl TrackInputs {
    /// Creates a tracker without results.
    fn create_tracker(&mut self) -> Tracker {
        let config = self.config.borrow_and_update().clone();
        if *self.in_service.borrow_and_update() {
            Tracker::new(lease_now(), &config.instances, &config.scripts)
        } else {
            Tracker::default()
        }
    }
}

/// Reads the status of tracked objects. The default handle tracks nothing.
#[derive(Clone, Debug, Default)]
pub struct TrackHandle {
    tracker: Arc<Mutex<Tracker>>,
    is_stopped: Arc<AtomicBool>,
}

impl TrackHandle {
    /// The objects that `instance` tracks.
    pub fn status(&self, instance: &str) -> Vec<TrackStatus> {
        self.lock().status(instance)
    }

    /// The processes that `instance` needs, each with its last known IDs.
    pub fn needed_processes(&self, instance: &str) -> Vec<(TrackProcess, Vec<u32>)> {
        self.lock().needed_processes(instance)
    }

    /// The scripts that any instance tracks.
    pub fn scripts(&self) -> Vec<ScriptStatus> {
        self.lock().scripts()
    }

    /// Ignores all further results, so that the last reported effects stay in force.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Tracker> {
        thread::lock(&self.tracker)
    }
}

/// Starts the tracking thread. It sets no timer while nothing is tracked.
pub fn start(mut inputs: TrackInputs) -> std::io::Result<TrackHandle> {
    let tracker = inputs.create_tracker();
    let handle = TrackHandle {
        tracker: Arc::new(Mutex::new(tracker)),
        is_stopped: Arc::default(),
    };

    let task = TrackTask {
        inputs,
        tracker: handle.clone(),
        tasks: JoinSet::new(),
        runs: BTreeMap::new(),
        watches: BTreeMap::new(),
    };
    thread::spawn("track", move || task.run())?;

    Ok(handle)
}

/// The state of the tracking thread.
struct TrackTask {
    inputs: TrackInputs,
    tracker: TrackHandle,
    /// Script runs, checks and process counts in progress.
    tasks: JoinSet<Event>,
    /// The latest run of each script and check. If a reload has replaced a run, the result of the
    /// old one is ignored.
    runs: BTreeMap<TrackTarget, AbortHandle>,
    /// The task that waits for the exit of each watched process.
    watches: BTreeMap<u32, AbortHandle>,
}

impl TrackTask {
    async fn run(mut self) {
        let mut files = self.watch_targets();
        self.handle(Event::Tick);

        let mut timer = Timer::default();
        loop {
            let timeout = self
                .tracker
                .lock()
                .next_deadline()
                .map(|deadline| lease_now().wait_time(deadline));
            tokio::select! {
                Some(result) = self.tasks.join_next_with_id() => self.finish_task(result),
                Some(Reading { path, value }) = files.next() => {
                    self.handle(Event::FileRead(path, value));
                }
                Ok(()) = self.inputs.interfaces.changed() => self.update_interfaces(),
                Ok(()) = self.inputs.bfd.changed() => self.update_bfd_sessions(),
                Ok(()) = self.inputs.quorums.changed() => self.update_services(),
                Ok(()) = self.inputs.in_service.changed() => {
                    self.restart();
                    files = self.watch_targets();
                    self.handle(Event::Tick);
                }
                changed = self.inputs.config.changed() => {
                    if changed.is_err() {
                        return;
                    }

                    self.reconfigure();
                    files = self.watch_targets();
                }
                () = timer.sleep(timeout.unwrap_or_default()), if timeout.is_some() => {
                    self.handle(Event::Tick);
                }
            }
        }
    }

    /// Passes the result of one of `tasks` to the tracker, unless the result is obsolete.
    fn finish_task(&mut self, result: Result<(Id, Event), JoinError>) {
        match result {
            // A later run has replaced this one.
            Ok((id, Event::RunFinished(target, _))) if self.runs[&target].id() != id => {}
            Ok((_, event)) => self.handle(event),
            Err(error) if error.is_cancelled() => {}
            Err(error) => tracing::error!(%error, "tracking task failed"),
        }
    }

    fn update_interfaces(&mut self) {
        let interfaces = self.inputs.interfaces.borrow_and_update().clone();
        for (name, up) in interfaces {
            self.handle(Event::Interface { name, up });
        }
    }

    fn update_bfd_sessions(&mut self) {
        let sessions = self.inputs.bfd.borrow_and_update().clone();
        for session in sessions {
            if let Some(up) = session.up {
                self.handle(Event::Bfd {
                    name: session.name,
                    up,
                    reason: session.reason,
                });
            }
        }
    }

    fn update_services(&mut self) {
        let quorums = self.inputs.quorums.borrow_and_update().clone();
        for (name, has_quorum) in quorums {
            self.handle(Event::Service { name, has_quorum });
        }
    }

    /// Forgets all results, and kills the running scripts.
    fn restart(&mut self) {
        self.tasks = JoinSet::new();
        self.runs.clear();
        self.watches.clear();
        *self.tracker.lock() = self.inputs.create_tracker();
    }

    fn reconfigure(&mut self) {
        let config = self.inputs.config.borrow_and_update().clone();
        if !*self.inputs.in_service.borrow() {
            return;
        }

        let actions =
            self.tracker
                .lock()
                .reconfigure(lease_now(), &config.instances, &config.scripts);
        self.perform(actions);
    }

    /// Returns a watcher for the tracked files, and schedules an update of all interfaces, BFD
    /// sessions and services. After a reload, some of them may be newly tracked.
    fn watch_targets(&mut self) -> FileWatcher {
        self.inputs.interfaces.mark_changed();
        self.inputs.bfd.mark_changed();
        self.inputs.quorums.mark_changed();

        let mut paths = Vec::new();
        for target in self.tracker.lock().targets() {
            if let TrackTarget::File(path) = target {
                paths.push(path.clone());
            }
        }

        FileWatcher::start(paths)
    }

    fn handle(&mut self, event: Event) {
        let actions = self.tracker.lock().handle(lease_now(), event);
        self.perform(actions);
    }

    /// Performs the tracker's actions, unless [`TrackHandle::stop`] was called.
    fn perform(&mut self, actions: Vec<Action>) {
        if self.tracker.is_stopped.load(Ordering::Relaxed) {
            return;
        }

        for action in actions {
            match action {
                Action::RunScript(name, script) => {
                    self.start_run(TrackTarget::Script(name), run_script(script));
                }
                Action::RunCheck(tracked) => {
                    self.start_run(TrackTarget::Check(tracked.clone()), run_check(tracked));
                }
                Action::MatchProcesses(process, known) => {
                    self.tasks.spawn(async move {
                        let pids = local::match_processes(SupervisedAccess, &process, &known).await;
                        Event::ProcessesMatched(process, pids)
                    });
                }
                Action::WatchProcesses(pids) => self.watch_processes(pids),
                Action::Report(instance, effect) => {
                    self.log_status(&instance);
                    (self.inputs.report)(instance, effect);
                }
            }
        }

        let lowered = self.lowered_groups();
        (self.inputs.report_lowered)(lowered);
    }

    /// The groups that health checks must not move to this director.
    fn lowered_groups(&self) -> GroupSet {
        let config = self.inputs.config.borrow().clone();
        if config.services.is_empty() {
            return GroupSet::new();
        }

        self.tracker
            .lock()
            .lowered_instances()
            .map(|instance| config.group_of(instance).to_owned())
            .collect()
    }

    /// Spawns a run of the script or check `target`, and aborts its previous run.
    fn start_run(
        &mut self,
        target: TrackTarget,
        run: impl Future<Output = Result<(), String>> + Send + 'static,
    ) {
        let key = target.clone();
        let task = self
            .tasks
            .spawn(async move { Event::RunFinished(target, run.await) });

        if let Some(previous) = self.runs.insert(key, task) {
            previous.abort();
        }
    }

    fn watch_processes(&mut self, pids: BTreeSet<u32>) {
        for (_, watch) in self.watches.extract_if(.., |pid, _| !pids.contains(pid)) {
            watch.abort();
        }

        for pid in pids {
            let watch = self.watches.entry(pid);
            watch.or_insert_with(|| self.tasks.spawn(watch_process(pid)));
        }
    }

    fn log_status(&self, instance: &str) {
        for status in self.tracker.status(instance) {
            tracing::info!(
                %instance,
                object = status.object,
                state = %status.state,
                priority_delta = status.priority_delta,
                fault = status.fault,
                reason = status.reason,
                "tracker status"
            );
        }
    }
}

async fn watch_process(pid: u32) -> Event {
    match wait_for_exit(pid).await {
        Ok(()) => Event::ProcessExited,
        Err(error) => {
            tracing::warn!(pid, %error, "cannot watch a tracked process; polling instead");
            Event::WatchFailed
        }
    }
}

async fn run_script(script: TrackScript) -> Result<(), String> {
    let job = Job::new(script.command.clone(), script.timeout, Output::Capture);
    privsep::run_script(job).await.into_result()
}

/// Runs a tracked check once. The error is the reason for its failure.
async fn run_check(tracked: Box<TrackCheck>) -> Result<(), String> {
    match check::run(SupervisedAccess, tracked.address, &tracked.check)
        .await
        .result
    {
        CheckResult::Up(_) => Ok(()),
        // The result is about this host, so a local problem is a failure too.
        CheckResult::Down(reason) | CheckResult::Skipped(reason) => Err(reason),
    }
}
