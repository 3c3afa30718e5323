//! Performs the actions of power fencing's [`Driver`]: exchanges heartbeats with the peer, runs the
//! fence agent, and stores the [`Record`].

use super::agent::{self, AgentError, AgentFault};
use super::record::RecordFiles;
use crate::cluster::handle::ClusterHandle;
use crate::cluster::rpc::{self, Heartbeat};
use anyhow::Result;
use futures_util::future::BoxFuture;
use hamesh_config::{Config, PowerFencingConfig};
use hamesh_fencing::pair::EpochChange;
use hamesh_fencing::power::driver::{Action, Driver, Event, Inputs, Settings};
use hamesh_fencing::power::{AgentTask, Answer, HEARTBEAT_INTERVAL, Power, Record};
use hamesh_mesh::wall_now;
use hamesh_state::command::NodeId;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

/// The number of heartbeats from the peer that may wait for an answer. Further ones get none.
const MAX_QUEUED_HEARTBEATS: usize = 8;
/// The time between two attempts to write the record to the data directory.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns whether this node could serve a VIP that no other host advertises.
pub type VipCheck = Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// The state of power fencing on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PowerStatus {
    /// `None` unless power fencing is configured, and the cluster consists of this director and the
    /// configured peer.
    pub record: Option<Record>,
    /// Why the last run of the agent, or the last write of the record, has failed.
    pub error: Option<String>,
    /// Whether this node must not serve, because its peer may have taken over.
    pub is_waiting: bool,
    /// The epoch that this node must begin in order to serve.
    pub epoch_change: Option<EpochChange>,
}

/// A cloneable handle to the task.
#[derive(Clone)]
pub struct PowerHandle {
    heartbeats: mpsc::Sender<oneshot::Sender<Answer>>,
    status: watch::Receiver<PowerStatus>,
}

impl PowerHandle {
    /// Reads the record and starts the task, which runs on every node.
    pub fn start(
        cluster: ClusterHandle,
        config: watch::Receiver<Arc<Config>>,
        could_restore_vip: VipCheck,
    ) -> Result<Self> {
        let files = RecordFiles::new(&config.borrow());
        let stored = files.load()?;

        let (status_sender, status) = watch::channel(PowerStatus {
            record: stored,
            is_waiting: stored.is_some(),
            ..PowerStatus::default()
        });
        let (heartbeats, queue) = mpsc::channel(MAX_QUEUED_HEARTBEATS);
        let task = PowerTask {
            driver: Driver::new(cluster.node, cluster.mesh.log().summary.epoch, stored),
            cluster,
            config,
            could_restore_vip,
            status: status_sender,
            durable: DurableRecord::spawn(files.clone(), stored),
            files,
            store_error: None,
            reply: None,
            agent: None,
            agent_fault: None,
        };
        tokio::spawn(task.run(queue));

        Ok(Self { heartbeats, status })
    }

    pub fn status(&self) -> PowerStatus {
        self.status.borrow().clone()
    }

    /// Passes a heartbeat from the peer to the task, and returns the answer to send.
    ///
    /// Returns `None` if the queue is full, or if an answer would allow the peer to serve while
    /// this node takes over.
    pub async fn answer_heartbeat(&self) -> Option<Answer> {
        let (reply, answer) = oneshot::channel();
        self.heartbeats.try_send(reply).ok()?;
        answer.await.ok()
    }

    /// Waits until this node may serve.
    pub async fn wait_until_cleared(&self) {
        self.wait_for(|status| !status.is_waiting).await;
    }

    /// Watches the status.
    pub fn subscribe(&self) -> watch::Receiver<PowerStatus> {
        self.status.clone()
    }

    /// Waits until the status meets `condition`. Never returns if the task ends before that.
    async fn wait_for(&self, condition: impl FnMut(&PowerStatus) -> bool) {
        if self.status.clone().wait_for(condition).await.is_err() {
            pending::<()>().await;
        }
    }
}

/// The state of the task behind a [`PowerHandle`].
struct PowerTask {
    driver: Driver,
    cluster: ClusterHandle,
    config: watch::Receiver<Arc<Config>>,
    could_restore_vip: VipCheck,
    status: watch::Sender<PowerStatus>,
    files: RecordFiles,
    durable: DurableRecord,
    /// Why the current record is not in the runtime directory.
    store_error: Option<String>,
    /// Receives the answer to the heartbeat that is being handled.
    reply: Option<oneshot::Sender<Answer>>,
    agent: Option<AgentRun>,
    /// The fault of the agent's last run, if that failed.
    agent_fault: Option<AgentFault>,
}

/// The handle to a task that copies the record to the data directory.
struct DurableRecord {
    wanted: watch::Sender<Option<Record>>,
    /// Whether the data directory has a record, or why the last write has failed.
    exists: watch::Receiver<Result<bool, String>>,
}

impl DurableRecord {
    /// Starts the task. `initial` is the record that was loaded.
    fn spawn(files: RecordFiles, initial: Option<Record>) -> Self {
        let (wanted, mut changes) = watch::channel(initial);
        let (results, exists) = watch::channel(Ok(initial.is_some()));

        tokio::spawn(async move {
            while changes.changed().await.is_ok() {
                let record = *changes.borrow_and_update();
                let files = files.clone();
                let write = spawn_blocking(move || files.store_durable(record));
                let result = write.await.unwrap_or_else(|cause| Err(cause.into()));

                if let Err(cause) = result {
                    results.send_modify(|exists| *exists = Err(format!("{cause:#}")));
                    sleep(WRITE_RETRY_INTERVAL).await;
                    changes.mark_changed();
                } else {
                    results.send_modify(|exists| *exists = Ok(record.is_some()));
                }
            }
        });

        Self { wanted, exists }
    }
}

/// A run of the fence agent in progress. Dropping it kills the agent.
struct AgentRun {
    task: AgentTask,
    result: BoxFuture<'static, Result<Power, AgentError>>,
}

impl PowerTask {
    /// Processes events until all handles are dropped. `received` has the peer's heartbeats.
    async fn run(mut self, mut received: mpsc::Receiver<oneshot::Sender<Answer>>) {
        let mut views = self.cluster.raft.view();
        let mut heartbeat: Option<BoxFuture<'static, Event>> = None;
        let mut next_heartbeat = Instant::now();
        let mut event = Event::Changed;

        loop {
            self.handle(event);
            self.publish();

            match self.driver.peer() {
                Some(peer) if heartbeat.is_none() => {
                    let send_at = next_heartbeat.max(Instant::now());
                    heartbeat = Some(self.send_heartbeat(peer, send_at));
                    next_heartbeat = send_at + HEARTBEAT_INTERVAL;
                }
                Some(_) => {}
                None => heartbeat = None,
            }

            let is_configured = self.config.borrow().power_fencing.is_some();
            event = tokio::select! {
                Some(result) = async { Some(heartbeat.as_mut()?.await) } => {
                    heartbeat = None;
                    result
                }
                Some(result) = async { Some(self.agent.as_mut()?.result.as_mut().await) } => {
                    Event::AgentExited(self.finish_agent(result))
                }
                reply = received.recv() => {
                    let Some(reply) = reply else { return };
                    self.reply = Some(reply);
                    Event::HeartbeatReceived
                }
                Ok(()) = self.config.changed() => Event::Reconfigured,
                Ok(()) = views.changed(), if is_configured => Event::Changed,
            };
        }
    }

    /// Passes `event` to the driver, and performs the resulting actions.
    fn handle(&mut self, event: Event) {
        let config = self.config.borrow().clone();
        let view = self.cluster.raft.view().borrow().clone();
        let inputs = Inputs {
            view: &view,
            settings: config.power_fencing.as_ref().map(|settings| Settings {
                peer: &settings.peer,
                failure_timeout: config.lease.ttl + settings.delay,
            }),
            has_record_on_disk: *self.durable.exists.borrow() == Ok(true),
            other_epoch: self.cluster.other_epoch(),
            wall_time: wall_now(),
        };

        self.store_error = None;
        let mut next = Some(event);
        while let Some(event) = next.take() {
            for action in self.driver.handle(inputs, event) {
                next = self.perform(&config, action).or(next);
            }
        }

        // Without an answer, the peer's request fails.
        self.reply = None;
    }

    /// Performs `action`, and returns the event that confirms it, if it has one.
    fn perform(&mut self, config: &Config, action: Action) -> Option<Event> {
        match action {
            Action::KillAgent => self.agent = None,
            Action::Answer(answer) => {
                self.reply.take()?.send(answer).ok();
            }
            Action::Store(record) => match self.files.store_current(record) {
                Ok(()) => return Some(Event::Stored(record)),
                Err(cause) => self.store_error = Some(format!("{cause:#}")),
            },
            Action::StoreOnDisk(record) => {
                self.durable.wanted.send_replace(record);
            }
            Action::StartAgent(task) => self.start_agent(config.power_fencing.clone()?, task),
        }
        None
    }

    /// Returns a future that sends one heartbeat at `send_at`, and waits for the result.
    fn send_heartbeat(&self, peer: NodeId, send_at: Instant) -> BoxFuture<'static, Event> {
        let mesh = self.cluster.mesh.clone();
        let view = self.cluster.raft.view();
        let could_restore_vip = self.could_restore_vip.clone();

        Box::pin(async move {
            sleep_until(send_at).await;
            let membership = view.borrow().effective.index;
            match rpc::call(&mesh, peer, Heartbeat, HEARTBEAT_INTERVAL).await {
                Ok(answer) => Event::Answered { answer, membership },
                Err(_) => Event::Missed {
                    could_restore_vip: could_restore_vip().await,
                },
            }
        })
    }

    fn start_agent(&mut self, settings: PowerFencingConfig, task: AgentTask) {
        let result: BoxFuture<'static, _> = if task == AgentTask::PowerOff {
            tracing::warn!(peer = settings.peer, "peer is unreachable; powering it off");
            Box::pin(async move { agent::power_off(&settings).await.map(|()| Power::Off) })
        } else {
            Box::pin(async move { agent::read_power(&settings).await })
        };
        self.agent = Some(AgentRun { task, result });
    }

    /// Logs the agent's `result` if it is news, and returns the power state in it.
    fn finish_agent(&mut self, result: Result<Power, AgentError>) -> Option<Power> {
        let task = self.agent.take().map(|run| run.task);
        let previous = self.agent_fault.take();
        let power = result.as_ref().ok().copied();

        match result {
            Ok(Power::Off) if task == Some(AgentTask::Test) => {
                self.agent_fault = Some(AgentFault::RunningPeerOff);
            }
            Ok(Power::Off) => tracing::warn!("fence agent confirms that the peer is off"),
            Ok(Power::On) => {}
            Err(AgentError { fault, output }) => {
                if previous.as_ref() != Some(&fault) {
                    tracing::error!(error = %fault, output, "fence agent failed");
                }
                self.agent_fault = Some(fault);
            }
        }
        power
    }

    fn publish(&mut self) {
        if self.driver.peer().is_none() {
            self.agent_fault = None;
        }

        let disk_error = self.durable.exists.borrow().clone().err();
        let agent_error = self.agent_fault.as_ref().map(ToString::to_string);
        let error = self.store_error.clone().or(agent_error);
        let status = PowerStatus {
            record: self.driver.record(),
            error: error.or(disk_error),
            is_waiting: !self.driver.may_serve(),
            epoch_change: self.driver.epoch_change(),
        };

        self.status.send_if_modified(|current| {
            let has_changed = *current != status;
            *current = status;
            has_changed
        });
    }
}
