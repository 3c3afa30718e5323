//! Exchanges heartbeats with the peer, and runs the fence agent when [`PowerFencing`] requests it.
//!
//! [`PowerFencing`] makes the decisions. After each event, the task stores the resulting
//! [`Record`], publishes it as a [`PowerStatus`], and starts or kills the agent to match.

use super::agent::{self, AgentError};
use super::record::RecordFiles;
use crate::cluster::handle::ClusterHandle;
use crate::cluster::rpc::{self, Heartbeat};
use anyhow::Result;
use futures_util::future::BoxFuture;
use hamesh_config::{Config, PowerFencingConfig};
use hamesh_fencing::pair::{EpochChange, PairLog};
use hamesh_fencing::power::{
    AgentTask, Answer, HEARTBEAT_INTERVAL, Power, PowerFencing, Record, Stage,
};
use hamesh_mesh::wall_now;
use hamesh_state::ClusterView;
use hamesh_state::command::{ClusterEpoch, NodeId};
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
            config,
            view: cluster.raft.view(),
            could_restore_vip,
            status: status_sender,
            fencing: None,
            latest_epoch: cluster.mesh.log().summary.epoch,
            cluster,
            durable: DurableRecord::spawn(files.clone(), stored),
            files,
            stored,
            agent: None,
            agent_error: None,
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
    cluster: ClusterHandle,
    config: watch::Receiver<Arc<Config>>,
    view: watch::Receiver<ClusterView>,
    could_restore_vip: VipCheck,
    status: watch::Sender<PowerStatus>,
    /// `None` while power fencing is inactive.
    fencing: Option<PowerFencing>,
    /// The latest epoch that this node has seen outside its log.
    latest_epoch: ClusterEpoch,
    files: RecordFiles,
    /// The record that the next process would load.
    stored: Option<Record>,
    durable: DurableRecord,
    agent: Option<AgentRun>,
    /// The error of the agent's last run, if that failed.
    agent_error: Option<String>,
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

    /// Queues the write that `record` calls for, if any.
    fn update(&self, record: Option<Record>) {
        let wanted = match record.map(Record::for_disk) {
            Some(None) => return,
            Some(Some(durable)) => Some(durable),
            None => None,
        };
        if *self.wanted.borrow() != wanted {
            self.wanted.send_replace(wanted);
        }
    }

    /// Whether the next boot is certain to find a record.
    fn is_on_disk(&self) -> bool {
        self.wanted.borrow().is_some() && *self.exists.borrow() == Ok(true)
    }
}

/// A run of the fence agent in progress. Dropping it kills the agent.
struct AgentRun {
    task: AgentTask,
    result: BoxFuture<'static, Result<Power, AgentError>>,
}

/// The outcome of a heartbeat that this node has sent.
enum HeartbeatResult {
    /// The peer answered. `membership` is the index of the Raft membership at sending time.
    Answered { answer: Answer, membership: u64 },
    /// The request failed or timed out. `could_restore_vip` is the result of the [`VipCheck`].
    Missed {
        peer: NodeId,
        could_restore_vip: bool,
    },
}

impl PowerTask {
    /// Processes events until all handles are dropped. `received` has the peer's heartbeats.
    async fn run(mut self, mut received: mpsc::Receiver<oneshot::Sender<Answer>>) {
        let mut heartbeat: Option<BoxFuture<'static, HeartbeatResult>> = None;
        let mut next_heartbeat = Instant::now();

        loop {
            let config = self.config.borrow_and_update().clone();
            let settings = config.power_fencing.as_ref();
            let peer = settings.and_then(|settings| self.find_peer(settings));

            // Power fencing is active only while the configured peer is this node's partner.
            if let Some(peer) = peer {
                self.update_log();
                if heartbeat.is_none() {
                    let send_at = next_heartbeat.max(Instant::now());
                    heartbeat = Some(self.send_heartbeat(peer, send_at));
                    next_heartbeat = send_at + HEARTBEAT_INTERVAL;
                }
            } else {
                self.fencing = None;
                self.agent_error = None;
                heartbeat = None;
            }

            self.store_and_publish();
            self.update_agent(if peer.is_some() { settings } else { None });

            tokio::select! {
                Some(result) = async { Some(heartbeat.as_mut()?.await) } => {
                    heartbeat = None;
                    self.on_heartbeat_result(&result, &config);
                }
                Some(result) = async { Some(self.agent.as_mut()?.result.as_mut().await) } => {
                    self.on_agent_exit(result);
                }
                reply = received.recv() => match reply {
                    Some(reply) => self.answer(reply),
                    None => return,
                },
                Ok(()) = self.config.changed() => {
                    // A running agent has the old options.
                    self.agent = None;
                    if let Some(fencing) = &mut self.fencing {
                        fencing.request_test();
                    }
                }
                Ok(()) = self.view.changed(), if config.power_fencing.is_some() => {}
            }
        }
    }

    /// Returns the configured peer, if it and this node are the two directors of a pair.
    ///
    /// Returns `None` if the cluster has a tie-breaker, which replaces power fencing on both nodes.
    fn find_peer(&self, settings: &PowerFencingConfig) -> Option<NodeId> {
        let state = self.cluster.state();
        let peer = state.peer_of(self.cluster.node)?;
        if state.tie_breaker.is_some() {
            return None;
        }

        (state.member_named(&settings.peer) == Some(peer)).then_some(peer)
    }

    /// Passes the current log to [`PowerFencing`], which it creates if necessary.
    fn update_log(&mut self) {
        if let Some(other) = self.cluster.other_epoch() {
            self.latest_epoch = self.latest_epoch.later(other);
        }
        let view = self.view.borrow().clone();
        let Some(log) = PairLog::new(&view, self.cluster.node, self.latest_epoch, wall_now())
        else {
            return;
        };

        let record = self.stored.unwrap_or(Record::NEW);
        self.fencing
            .get_or_insert_with(|| PowerFencing::new(record, log))
            .set_log(log);
    }

    // Heartbeats.

    /// Returns a future that sends one heartbeat at `send_at`, and waits for the result.
    fn send_heartbeat(
        &self,
        peer: NodeId,
        send_at: Instant,
    ) -> BoxFuture<'static, HeartbeatResult> {
        let mesh = self.cluster.mesh.clone();
        let view = self.view.clone();
        let could_restore_vip = self.could_restore_vip.clone();

        Box::pin(async move {
            sleep_until(send_at).await;
            let membership = view.borrow().effective.index;
            match rpc::call(&mesh, peer, Heartbeat, HEARTBEAT_INTERVAL).await {
                Ok(answer) => HeartbeatResult::Answered { answer, membership },
                Err(_) => HeartbeatResult::Missed {
                    peer,
                    could_restore_vip: could_restore_vip().await,
                },
            }
        })
    }

    fn on_heartbeat_result(&mut self, result: &HeartbeatResult, config: &Config) {
        self.update_log();
        let Some(fencing) = &mut self.fencing else {
            return;
        };
        let Some(settings) = &config.power_fencing else {
            return;
        };
        let failure_timeout = config.lease.ttl + settings.delay;

        match *result {
            HeartbeatResult::Answered { answer, membership } => {
                fencing.on_answer(answer, membership, failure_timeout);
            }
            HeartbeatResult::Missed {
                peer,
                could_restore_vip,
            } => {
                let state = self.cluster.state();
                let is_in_service = state
                    .members
                    .get(&self.cluster.node)
                    .is_some_and(|member| !member.drained && !member.stopping);
                let has_peer_stopped = state.members.get(&peer).is_some_and(|peer| peer.stopping);

                // Powering off the peer is justified only if this node would then restore a VIP.
                let is_useful = could_restore_vip && is_in_service && !has_peer_stopped;
                fencing.on_missed(failure_timeout, is_useful);
            }
        }
    }

    /// Answers the peer's heartbeat, or drops `reply` if the peer must not be allowed to serve.
    fn answer(&mut self, reply: oneshot::Sender<Answer>) {
        // The next process would still act on a stored confirmation.
        if self
            .stored
            .is_some_and(|record| record.stage == Stage::PeerOff)
        {
            return;
        }

        let answer = match &mut self.fencing {
            Some(fencing) => fencing.on_heartbeat(self.durable.is_on_disk()),
            None => Some(Answer::inactive(self.view.borrow().log_status)),
        };

        let task = self.fencing.as_ref().and_then(PowerFencing::agent_task);
        self.kill_other_agent(task);
        if let Some(answer) = answer {
            reply.send(answer).ok();
        }
    }

    // The fence agent.

    /// Starts or kills the agent to match [`PowerFencing::agent_task`].
    ///
    /// `settings` is `None` while power fencing is inactive.
    fn update_agent(&mut self, settings: Option<&PowerFencingConfig>) {
        // The peer is powered off only once that decision is stored. A node that cannot store its
        // decision could not take over either.
        let is_stored = self.stored == self.fencing.as_ref().map(PowerFencing::record);
        let mut task = self.fencing.as_ref().and_then(PowerFencing::agent_task);
        if task == Some(AgentTask::PowerOff) && !is_stored {
            task = None;
        }
        self.kill_other_agent(task);

        if self.agent.is_some() {
            return;
        }
        let Some(task) = task else {
            return;
        };
        let Some(settings) = settings else {
            return;
        };

        let settings = settings.clone();
        let result: BoxFuture<'static, _> = if task == AgentTask::PowerOff {
            tracing::warn!(peer = settings.peer, "peer is unreachable; powering it off");
            Box::pin(async move { agent::power_off(&settings).await.map(|()| Power::Off) })
        } else {
            Box::pin(async move { agent::read_power(&settings).await })
        };
        self.agent = Some(AgentRun { task, result });
    }

    /// Kills the running agent, unless it performs `task`.
    fn kill_other_agent(&mut self, task: Option<AgentTask>) {
        if let Some(run) = &self.agent
            && Some(run.task) != task
        {
            self.agent = None;
        }
    }

    /// Passes the agent's result to [`PowerFencing`], and logs any new error.
    fn on_agent_exit(&mut self, result: Result<Power, AgentError>) {
        let Some(run) = self.agent.take() else {
            return;
        };
        let Some(fencing) = &mut self.fencing else {
            return;
        };

        fencing.on_agent_exit(result.as_ref().ok().copied());

        let previous = self.agent_error.take();
        match result {
            Ok(Power::Off) if run.task == AgentTask::Test => {
                self.agent_error = Some("the agent reports the running peer as off".to_owned());
            }
            Ok(Power::Off) => tracing::warn!("fence agent confirms that the peer is off"),
            Ok(Power::On) => {}
            Err(error) => {
                self.agent_error = Some(error.to_string());
                if self.agent_error != previous {
                    tracing::error!(%error, output = error.output(), "fence agent failed");
                }
            }
        }
    }

    // The record.

    /// Stores the record if it has changed, and publishes the status.
    ///
    /// A failed write is repeated after the next event.
    fn store_and_publish(&mut self) {
        let fencing = self.fencing.as_ref();
        let record = fencing.map(PowerFencing::record);
        let disk_error = self.durable.exists.borrow().clone().err();
        let mut error = self.agent_error.clone().or(disk_error);

        if record != self.stored {
            match self.files.store_current(record) {
                Ok(()) => self.stored = record,
                Err(cause) => error = Some(format!("{cause:#}")),
            }
        }
        self.durable.update(record);

        let epoch_change = fencing.and_then(PowerFencing::epoch_change);
        let status = PowerStatus {
            record,
            error,
            is_waiting: fencing.is_some_and(|fencing| !fencing.may_serve()),
            epoch_change: epoch_change.filter(|_| record == self.stored),
        };
        self.status.send_if_modified(|current| {
            let has_changed = *current != status;
            *current = status;
            has_changed
        });
    }
}
