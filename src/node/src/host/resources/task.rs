//! The supervisor's task that runs the commands of the [`Manager`].

use super::agent;
use super::command::{Completion, Invocation, Operation, Outcome};
use super::group::Action;
use super::manager::{Manager, Pauses};
use hamesh_config::Config;
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::thread::lock;
use hamesh_model::InstanceName;
use hamesh_model::event::{Event, LeaseEvent};
use hamesh_model::resource::{GetResources, PeerResources, Survey, SurveyReplies};
use hamesh_model::resource_status::{ResourceFailure, Statuses, longest_stop};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, io};
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

/// Contains a file `INSTANCE.env` while the resources of that instance may run, because a unit
/// inherits no variables from `systemctl`. Only root may write here: the files set variables for
/// services.
const TOKEN_DIRECTORY: &str = "/run/hamesh-tokens";
const TOKEN_ASSIGNMENT: &str = "HAMESH_TOKEN=";
/// How long a stop of hamesh waits for the retries of failed stops.
const FINAL_RETRY_TIME: Duration = Duration::from_secs(10);

/// The resources of this node. [`Self::run`] must be running.
#[derive(Default)]
pub struct Resources {
    manager: Mutex<Manager>,
    /// Wakes [`Self::run`] after an input.
    input: Notify,
    /// Wakes the waiting requests after each poll of the manager.
    polled: Notify,
    statuses: watch::Sender<Statuses>,
}

/// Keeps some resources stopped until it is dropped.
pub struct Pause<'a> {
    resources: &'a Resources,
    pauses: Pauses,
}

impl Pause<'_> {
    /// Waits until the resources have stopped, or a stop has failed.
    pub async fn wait(&self) -> Result<(), ResourceFailure> {
        let result = |manager: &Manager| manager.pause_result(&self.pauses);
        self.resources.wait_for(result).await
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.resources
            .update(|manager| manager.resume(&self.pauses));
    }
}

impl Resources {
    /// Puts the resources of `config` into effect.
    pub fn configure(&self, config: &Config) {
        self.update(|manager| manager.configure(config, read_token));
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

    /// Records the replies to a survey in the status of `instance`.
    pub fn on_replies(&self, instance: &str, survey: &Survey, replies: &SurveyReplies) {
        self.update(|manager| manager.on_replies(lease_now(), instance, survey, replies));
    }

    /// Answers the `query` of another director.
    pub async fn query(&self, query: &GetResources) -> PeerResources {
        self.update(|manager| manager.on_query(query));
        self.wait_for(|manager| manager.reply(query)).await
    }

    /// Fails if this host lacks the unit, agent or program of a resource of `instances`.
    pub async fn check_installed(&self, instances: &[InstanceName]) -> io::Result<()> {
        for instance in instances {
            let resources = lock(&self.manager).configured(instance).to_vec();
            if let Some(failure) = spawn_blocking(move || agent::find_missing(&resources)).await? {
                return Err(io::Error::other(failure.to_string()));
            }
        }
        Ok(())
    }

    /// Forgets the failures of the resources of `instances`.
    pub fn clear_failures(&self, instances: &[InstanceName]) {
        self.update(|manager| manager.clear_failures(instances));
    }

    /// Begins to stop the resources of those `instances` that this node holds.
    pub fn pause(&self, instances: &[InstanceName]) -> Pause<'_> {
        Pause {
            resources: self,
            pauses: self.update(|manager| manager.pause(instances)),
        }
    }

    /// Stops all resources permanently, and allows failed stops their last retries.
    pub async fn stop(&self) {
        self.update(Manager::stop);
        self.wait_for_stops().await;

        let retried = self.wait_for(|manager| (!manager.has_failed_stop()).then_some(()));
        match timeout(FINAL_RETRY_TIME, retried).await {
            Ok(()) => self.wait_for_stops().await,
            Err(_) => {
                tracing::error!("stopping although a resource may still run; stop it by hand");
            }
        }
    }

    /// Waits until the resources that must not run have stopped, or a stop has failed. Each command
    /// has a time limit, which only a unit can extend.
    pub async fn wait_for_stops(&self) {
        self.wait_for(|manager| manager.has_finished_stops().then_some(()))
            .await;
    }

    /// The longest time that the resources of any instance may take to stop.
    pub fn stop_limit(&self) -> Duration {
        longest_stop(&self.statuses.borrow())
    }

    /// Returns the statuses, now and after each change.
    pub fn statuses(&self) -> watch::Receiver<Statuses> {
        self.statuses.subscribe()
    }

    fn update<T>(&self, change: impl FnOnce(&mut Manager) -> T) -> T {
        let mut manager = lock(&self.manager);
        let result = change(&mut manager);

        if manager.is_in_use() {
            self.input.notify_one();
        }
        result
    }

    /// Calls `condition` after each poll of the manager, until it returns a value.
    async fn wait_for<T>(&self, condition: impl Fn(&Manager) -> Option<T>) -> T {
        // The future sees every poll after its creation, even before it is awaited.
        let mut next_poll = self.polled.notified();
        self.input.notify_one();

        loop {
            next_poll.await;
            next_poll = self.polled.notified();
            if let Some(value) = condition(&lock(&self.manager)) {
                return value;
            }
        }
    }

    /// Runs the commands.
    ///
    /// `read_reports` must deliver the daemon's pending reports, because a renewal does not wake
    /// the supervisor.
    pub async fn run(&self, read_reports: impl Fn()) -> ! {
        let mut commands = Commands::default();
        loop {
            read_reports();
            let now = lease_now();
            let deadline = {
                let mut manager = lock(&self.manager);
                for (instance, action) in manager.poll(now) {
                    commands.perform(instance, action);
                }
                self.publish(manager.statuses(now));
                manager.next_deadline(now)
            };

            let delay = deadline.map(|deadline| now.wait_time(deadline));
            tokio::select! {
                () = self.input.notified() => {}
                Some((instance, completion)) = commands.next_completion() => {
                    lock(&self.manager).finish(lease_now(), &instance, completion);
                }
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
            }
        }
    }

    fn publish(&self, statuses: Statuses) {
        if *self.statuses.borrow() != statuses {
            self.statuses.send_replace(statuses);
        }
        self.polled.notify_waiters();
    }
}

fn token_path(instance: &str) -> PathBuf {
    Path::new(TOKEN_DIRECTORY).join(format!("{instance}.env"))
}

fn read_token(instance: &str) -> Option<u64> {
    let text = fs::read_to_string(token_path(instance)).ok()?;
    text.strip_prefix(TOKEN_ASSIGNMENT)?.trim().parse().ok()
}

/// Does not block, because `/run` is in memory.
fn write_token(instance: &str, token: Option<u64>) -> io::Result<()> {
    let path = token_path(instance);
    let Some(token) = token else {
        return fs::remove_file(path);
    };

    fs::create_dir_all(TOKEN_DIRECTORY)?;
    fs::write(path, format!("{TOKEN_ASSIGNMENT}{token}\n"))
}

/// The commands that run now, at most one for each instance.
#[derive(Default)]
struct Commands {
    tasks: JoinSet<(InstanceName, Completion)>,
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
            Action::SaveToken(token) => {
                // Most units do not read the file. One that requires it fails to start.
                if let Err(error) = write_token(&instance, token) {
                    tracing::warn!(%instance, %error, "cannot update the token file");
                }
            }
        }
    }

    /// Waits for a command that has not been cancelled. Returns `None` if none runs. Cancel safe.
    async fn next_completion(&mut self) -> Option<(InstanceName, Completion)> {
        loop {
            let Ok((id, (instance, completion))) = self.tasks.join_next_with_id().await? else {
                continue;
            };

            // A command can finish just before it is cancelled.
            if self.current.get(&instance).map(AbortHandle::id) == Some(id) {
                self.current.remove(&instance);
                return Some((instance, completion));
            }
        }
    }
}

async fn run_and_log(
    instance: InstanceName,
    invocation: Box<Invocation>,
) -> (InstanceName, Completion) {
    let completion = agent::run(&instance, &invocation).await;

    let resource = &invocation.resource.name;
    let token = invocation.token;
    let has_job = completion.description.is_some_and(|it| it.has_job);
    let has_timed_job = completion.description.is_some_and(|it| it.has_timed_job);
    match (invocation.operation, &completion.outcome) {
        (Operation::Start | Operation::Stop, Outcome::Changing(_)) if has_timed_job => {
            tracing::info!(%instance, resource, "waiting for a unit beyond its timeout");
        }
        (Operation::Check, Outcome::Changing(state)) if has_job => {
            tracing::info!(%instance, resource, state, "waiting for the job of a unit");
        }
        (Operation::Start, Outcome::Success) => {
            tracing::info!(%instance, resource, token, "resource started");
        }
        (Operation::Stop, Outcome::Success) => {
            tracing::info!(%instance, resource, "resource stopped");
        }
        (_, Outcome::Success)
        | (Operation::Inspect, Outcome::NotRunning(_) | Outcome::Changing(_)) => {}
        (
            operation,
            Outcome::NotRunning(error)
            | Outcome::Changing(error)
            | Outcome::Inconclusive(error)
            | Outcome::Error(_, error),
        ) => tracing::warn!(%instance, resource, %operation, error, "resource command failed"),
    }

    (instance, completion)
}
