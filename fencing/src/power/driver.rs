//! Runs [`PowerFencing`] while it applies, and turns its state into actions.
//!
//! A decision that the next process must know takes effect only once its [`Record`] is stored.

use super::{AgentTask, Answer, Power, PowerFencing, Record, Stage};
use crate::pair::{EpochChange, PairLog};
use hamesh_state::ClusterView;
use hamesh_state::command::{ClusterEpoch, NodeId, WallTime};
use hamesh_state::state::State;
use std::time::Duration;

/// The configuration of power fencing.
#[derive(Clone, Copy, Debug)]
pub struct Settings<'a> {
    /// The name of the node whose power the agent switches.
    pub peer: &'a str,
    /// See [`PowerFencing::on_missed`].
    pub failure_timeout: Duration,
}

/// The facts that the caller collects for each event.
#[derive(Clone, Copy, Debug)]
pub struct Inputs<'a> {
    /// The replicated state.
    pub view: &'a ClusterView,
    /// `None` unless power fencing is configured.
    pub settings: Option<Settings<'a>>,
    /// Whether the data directory has a record, and its last write has succeeded.
    pub has_record_on_disk: bool,
    /// The latest epoch that a director with another log presents.
    pub other_epoch: Option<ClusterEpoch>,
    /// The wall clock, from which a new epoch begins.
    pub wall_time: WallTime,
}

/// An input to [`Driver::handle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The [`Inputs`] may have changed.
    Changed,
    /// The agent's options may have changed.
    Reconfigured,
    /// The peer has sent a heartbeat. It gets no reply unless [`Action::Answer`] follows.
    HeartbeatReceived,
    /// The peer has answered a heartbeat.
    Answered {
        /// The reply.
        answer: Answer,
        /// The log index of the membership that was effective when the heartbeat was sent.
        membership: u64,
    },
    /// A heartbeat has failed, or was not answered within [`super::HEARTBEAT_INTERVAL`].
    Missed {
        /// Whether this node could serve a VIP that no other host advertises.
        could_restore_vip: bool,
    },
    /// The agent has reported this power state, or has failed.
    AgentExited(Option<Power>),
    /// This [`Action::Store`] has succeeded.
    Stored(Option<Record>),
}

/// An output of [`Driver::handle`]. The actions must be performed in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Kill the agent, and discard its result.
    KillAgent,
    /// Reply to the peer's heartbeat.
    Answer(Answer),
    /// Replace or remove the record in the runtime directory. A failed write is requested again
    /// after the next event.
    Store(Option<Record>),
    /// Replace or remove the record in the data directory, in the background and until that
    /// succeeds.
    StoreOnDisk(Option<Record>),
    /// Run the agent.
    StartAgent(AgentTask),
}

/// One node's use of power fencing.
#[derive(Clone, Debug)]
pub struct Driver {
    node: NodeId,
    /// The latest epoch that this node has seen outside its log.
    latest_epoch: ClusterEpoch,
    /// `None` while power fencing does not apply.
    active: Option<Active>,
    /// The record that the next process of this boot would load.
    stored: Option<Record>,
    /// The value of the last [`Action::StoreOnDisk`].
    on_disk: Option<Record>,
    /// The task of the agent that is running.
    agent: Option<AgentTask>,
}

#[derive(Clone, Debug)]
struct Active {
    fencing: PowerFencing,
    peer: NodeId,
    failure_timeout: Duration,
}

impl Driver {
    /// Creates the driver of `node`. `stored` is the record that it has loaded, and `followed_epoch`
    /// the latest epoch that its log is known to have reached.
    pub fn new(node: NodeId, followed_epoch: ClusterEpoch, stored: Option<Record>) -> Self {
        Self {
            node,
            latest_epoch: followed_epoch,
            active: None,
            stored,
            on_disk: stored,
            agent: None,
        }
    }

    /// The node to send heartbeats to. `None` while power fencing does not apply.
    pub fn peer(&self) -> Option<NodeId> {
        Some(self.active.as_ref()?.peer)
    }

    /// The current record. `None` while power fencing does not apply.
    pub fn record(&self) -> Option<Record> {
        self.fencing().map(PowerFencing::record)
    }

    /// Whether this node may register, and so open a session.
    pub fn may_serve(&self) -> bool {
        self.fencing().is_none_or(PowerFencing::may_serve)
    }

    /// The epoch that this node must begin before it may serve.
    pub fn epoch_change(&self) -> Option<EpochChange> {
        if self.record() != self.stored {
            return None;
        }

        self.fencing()?.epoch_change()
    }

    fn fencing(&self) -> Option<&PowerFencing> {
        Some(&self.active.as_ref()?.fencing)
    }

    /// Handles one event.
    pub fn handle(&mut self, inputs: Inputs<'_>, event: Event) -> Vec<Action> {
        self.update(inputs);

        let mut actions = Vec::new();
        let mut answer = None;
        match event {
            Event::Reconfigured => self.kill_agent(&mut actions),
            Event::HeartbeatReceived => answer = self.answer(inputs),
            Event::AgentExited(_) => self.agent = None,
            Event::Stored(record) => self.stored = record,
            Event::Changed | Event::Answered { .. } | Event::Missed { .. } => {}
        }

        debug_assert!(self.has_current_log(inputs));
        if let Some(active) = &mut self.active {
            active.handle(&inputs.view.state, self.node, event);
        }

        // An answer allows the peer to serve, so it follows the end of any agent that it cancels.
        let task = self.agent_task();
        if self.agent != task {
            self.kill_agent(&mut actions);
        }
        actions.extend(answer.map(Action::Answer));

        self.store_record(&mut actions);
        if self.agent != task {
            self.agent = task;
            actions.extend(task.map(Action::StartAgent));
        }
        actions
    }

    /// Starts, updates or stops the state machine.
    fn update(&mut self, inputs: Inputs<'_>) {
        if let Some(other) = inputs.other_epoch {
            self.latest_epoch = self.latest_epoch.later(other);
        }

        let running = self.active.take();
        let Some(settings) = inputs.settings else {
            return;
        };
        let Some(peer) = self.find_peer(&inputs.view.state, settings.peer) else {
            return;
        };
        let Some(log) = PairLog::new(inputs.view, self.node, self.latest_epoch, inputs.wall_time)
        else {
            return;
        };

        let mut fencing = match running {
            Some(active) => active.fencing,
            None => PowerFencing::new(self.stored.unwrap_or(Record::NEW), log),
        };
        fencing.set_log(log);

        self.active = Some(Active {
            fencing,
            peer,
            failure_timeout: settings.failure_timeout,
        });
    }

    /// Whether the state machine, if it runs, has the log of `inputs`.
    fn has_current_log(&self, inputs: Inputs<'_>) -> bool {
        let log = PairLog::new(inputs.view, self.node, self.latest_epoch, inputs.wall_time);
        self.fencing()
            .is_none_or(|fencing| Some(fencing.log) == log)
    }

    /// Returns the node called `name`, if it and this node are the two directors of a pair.
    ///
    /// Returns `None` if the cluster has a tie-breaker, which replaces power fencing on both nodes.
    fn find_peer(&self, state: &State, name: &str) -> Option<NodeId> {
        let peer = state.peer_of(self.node)?;
        if state.tie_breaker.is_some() {
            return None;
        }

        (state.member_named(name) == Some(peer)).then_some(peer)
    }

    /// Returns the reply to a heartbeat, unless the peer must not be allowed to serve.
    fn answer(&mut self, inputs: Inputs<'_>) -> Option<Answer> {
        debug_assert!(self.has_current_log(inputs));

        // The next process would still act on a stored confirmation.
        if self.stored.is_some_and(|it| it.stage == Stage::PeerOff) {
            return None;
        }

        let is_on_disk = inputs.has_record_on_disk && self.on_disk.is_some();
        match &mut self.active {
            Some(active) => active.fencing.on_heartbeat(is_on_disk),
            None => Some(Answer::inactive(inputs.view.log_status)),
        }
    }

    /// The run of the agent that must be in progress.
    fn agent_task(&self) -> Option<AgentTask> {
        let task = self.fencing()?.agent_task()?;

        // A node that cannot store its decision could not take over either.
        if task == AgentTask::PowerOff && self.stored != self.record() {
            return None;
        }
        Some(task)
    }

    fn kill_agent(&mut self, actions: &mut Vec<Action>) {
        if self.agent.take().is_some() {
            actions.push(Action::KillAgent);
        }
    }

    /// Requests the writes that the current record needs.
    fn store_record(&mut self, actions: &mut Vec<Action>) {
        let record = self.record();
        if record != self.stored {
            actions.push(Action::Store(record));
        }

        let for_disk = record.and_then(|record| record.for_disk().or(self.on_disk));
        if for_disk != self.on_disk {
            self.on_disk = for_disk;
            actions.push(Action::StoreOnDisk(for_disk));
        }
    }
}

impl Active {
    /// Passes `event` on to the state machine of the local `node`.
    fn handle(&mut self, state: &State, node: NodeId, event: Event) {
        match event {
            Event::Reconfigured => self.fencing.request_test(),
            Event::Answered { answer, membership } => {
                self.fencing
                    .on_answer(answer, membership, self.failure_timeout);
            }
            Event::Missed { could_restore_vip } => {
                let is_useful = could_restore_vip && self.is_takeover_wanted(state, node);
                self.fencing.on_missed(self.failure_timeout, is_useful);
            }
            Event::AgentExited(power) => self.fencing.on_agent_exit(power),
            Event::Changed | Event::HeartbeatReceived | Event::Stored(_) => {}
        }
    }

    /// Whether `node` is in service, and its peer has not been stopped on purpose.
    fn is_takeover_wanted(&self, state: &State, node: NodeId) -> bool {
        let own = state.members.get(&node);
        let is_in_service = own.is_some_and(|member| !member.drained && !member.stopping);
        let peer = state.members.get(&self.peer);
        let has_peer_stopped = peer.is_some_and(|member| member.stopping);

        is_in_service && !has_peer_stopped
    }
}

#[cfg(test)]
mod tests;
