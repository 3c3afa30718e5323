//! The supervisor's task that runs the commands of the [`Manager`].

use super::agent;
use super::group::{Action, Invocation, Operation, Outcome};
use super::manager::Manager;
use super::status::{GroupStatus, ResourceState, Statuses};
use hamesh_config::{Config, MAX_RESOURCE_STOP_TIME};
use hamesh_gate::lease_now;
use hamesh_kernel::thread::lock;
use hamesh_model::InstanceName;
use hamesh_model::event::{Event, LeaseEvent};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

/// How long an exit waits for the retries of failed stops. The VIPs have already moved by then.
const FINAL_RETRY_TIME: Duration = Duration::from_secs(10);

/// The resources of this node. [`Self::run`] must be running.
#[derive(Default)]
pub struct Resources {
    manager: Mutex<Manager>,
    /// Wakes [`Self::run`] after an input.
    input: Notify,
    statuses: watch::Sender<Statuses>,
    /// The last result of [`Manager::has_finished_stops`]. An input resets it.
    has_finished_stops: watch::Sender<bool>,
}

impl Resources {
    /// Puts the resources of `config` into effect.
    pub fn configure(&self, config: &Config) {
        self.update(|manager| manager.configure(config));
    }

    /// Follows a change of this node's leases.
    pub fn on_lease_event(&self, event: &LeaseEvent) {
        self.update(|manager| manager.on_lease_event(event));
    }

    /// Follows a change that the daemon has reported for an instance.
    pub fn on_event(&self, event: &Event) {
        self.update(|manager| manager.on_event(event));
    }

    /// Follows a change to BACKUP that the supervisor has made in place of the daemon.
    pub fn on_demotion(&self, event: &Event) {
        self.update(|manager| manager.on_demotion(event));
    }

    /// Stops all resources permanently, and waits as [`Self::wait_for_stops`] does.
    pub async fn stop(&self) {
        self.update(Manager::stop);
        self.wait_for_stops().await;
    }

    /// Like [`Self::stop`], but also allows failed stops their last retries.
    pub async fn stop_before_exit(&self) {
        self.stop().await;

        let has_failure = |group: &GroupStatus| {
            let mut resources = group.resources.iter();
            resources.any(|resource| resource.state == ResourceState::Failed)
        };
        let mut statuses = self.statuses();
        let stopped = statuses.wait_for(|statuses| !statuses.values().any(has_failure));
        if timeout(FINAL_RETRY_TIME, stopped).await.is_err() {
            tracing::error!("exiting although a resource may still run; stop it by hand");
        }
    }

    /// Waits until each resource that must not run has stopped or failed to stop, but at most for
    /// [`MAX_RESOURCE_STOP_TIME`].
    pub async fn wait_for_stops(&self) {
        if !lock(&self.manager).is_in_use() {
            return;
        }

        let mut has_finished = self.has_finished_stops.subscribe();
        let finished = has_finished.wait_for(|has_finished| *has_finished);
        if timeout(MAX_RESOURCE_STOP_TIME, finished).await.is_err() {
            tracing::error!("the resources have not stopped in time");
        }
    }

    /// Returns the statuses, now and after each change.
    pub fn statuses(&self) -> watch::Receiver<Statuses> {
        self.statuses.subscribe()
    }

    fn update(&self, change: impl FnOnce(&mut Manager)) {
        let mut manager = lock(&self.manager);
        change(&mut manager);

        if manager.is_in_use() {
            self.has_finished_stops.send_replace(false);
            self.input.notify_one();
        }
    }

    /// Runs the commands, and never returns.
    ///
    /// `read_reports` must deliver the daemon's pending reports, because a renewal does not wake
    /// the supervisor.
    pub async fn run(&self, read_reports: impl Fn()) {
        let mut commands = Commands::default();
        loop {
            read_reports();
            let now = lease_now();
            let deadline = {
                let mut manager = lock(&self.manager);
                for (instance, action) in manager.poll(now) {
                    commands.perform(instance, action);
                }
                self.publish(&manager);
                manager.next_deadline(now)
            };

            let delay = deadline.map(|deadline| now.wait_time(deadline));
            tokio::select! {
                () = self.input.notified() => {}
                Some((instance, outcome)) = commands.next_outcome() => {
                    lock(&self.manager).finish(lease_now(), &instance, outcome);
                }
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
            }
        }
    }

    fn publish(&self, manager: &Manager) {
        let statuses = manager.statuses();
        if *self.statuses.borrow() != statuses {
            self.statuses.send_replace(statuses);
        }
        self.has_finished_stops
            .send_replace(manager.has_finished_stops());
    }
}

/// The commands that run now, at most one for each instance.
#[derive(Default)]
struct Commands {
    tasks: JoinSet<(InstanceName, Outcome)>,
    current: BTreeMap<InstanceName, AbortHandle>,
}

impl Commands {
    fn perform(&mut self, instance: InstanceName, action: Action) {
        match action {
            Action::Run(invocation) => {
                let task = self.tasks.spawn(run_and_log(instance.clone(), invocation));
                self.current.insert(instance, task);
            }
            Action::Cancel => {
                if let Some(task) = self.current.remove(&instance) {
                    task.abort();
                }
            }
        }
    }

    /// Waits for a command that has not been cancelled. Returns `None` if none runs. Cancel safe.
    async fn next_outcome(&mut self) -> Option<(InstanceName, Outcome)> {
        loop {
            let Ok((id, (instance, outcome))) = self.tasks.join_next_with_id().await? else {
                continue;
            };

            // A command can finish just before it is cancelled.
            if self.current.get(&instance).map(AbortHandle::id) == Some(id) {
                self.current.remove(&instance);
                return Some((instance, outcome));
            }
        }
    }
}

async fn run_and_log(
    instance: InstanceName,
    invocation: Box<Invocation>,
) -> (InstanceName, Outcome) {
    let outcome = agent::run(&instance, &invocation).await;

    let resource = &invocation.resource.name;
    let token = invocation.token;
    match (invocation.operation, &outcome) {
        (Operation::Start, Outcome::Success) => {
            tracing::info!(%instance, resource, token, "resource started");
        }
        (Operation::Stop, Outcome::Success) => {
            tracing::info!(%instance, resource, "resource stopped");
        }
        (_, Outcome::Success) | (Operation::Probe, Outcome::NotRunning(_)) => {}
        (
            operation,
            Outcome::NotRunning(error) | Outcome::Inconclusive(error) | Outcome::Failure(error),
        ) => tracing::warn!(%instance, resource, %operation, error, "resource command failed"),
    }

    (instance, outcome)
}
