//! Performs the actions of power fencing's [`Driver`], with a simulated fence agent.

use super::Inputs;
use crate::clocks::Time;
use crate::disk;
use crate::environment::Environment;
use crate::event::{Event, Message, PairEvent, ProcessEvent};
use crate::executor::Context;
use crate::host::Host;
use hamesh_fencing::pair::EpochChange;
use hamesh_fencing::power::driver::{self, Action, Driver, Settings};
use hamesh_fencing::power::{AgentTask, HEARTBEAT_INTERVAL, Power, Record, Stage};
use hamesh_state::command::NodeId;
use std::time::Duration;

/// The longest run of an agent that works normally.
pub const AGENT_TIME: Duration = Duration::from_millis(300);

pub(super) struct PowerIo {
    peer: NodeId,
    pid: u64,
    driver: Driver,
    /// The record that waits for the disk.
    unwritten: Option<Record>,
    /// The identifier of the peer's last heartbeat.
    received: u64,
    /// The heartbeat that awaits its answer.
    heartbeat: Option<Heartbeat>,
    /// When the next heartbeat is sent, and the current one counts as missed.
    heartbeat_at: Time,
    agent: Option<AgentRun>,
    has_agent_failed: bool,
}

#[derive(Clone, Copy)]
struct Heartbeat {
    id: u64,
    /// The log index of the membership under which it was sent.
    membership: u64,
}

#[derive(Clone, Copy)]
struct AgentRun {
    id: u64,
    task: AgentTask,
}

impl PowerIo {
    pub(super) fn new(host: &Host, peer: NodeId, pid: u64) -> Self {
        let stored = host.pair_files.load_record();
        Self {
            peer,
            pid,
            driver: Driver::new(host.id, host.followed_log.epoch, stored),
            unwritten: None,
            received: 0,
            heartbeat: None,
            heartbeat_at: Time::ZERO,
            agent: None,
            has_agent_failed: false,
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        let record = self.driver.record();
        record.is_some_and(|record| record.stage == Stage::Cleared && record.is_ready())
    }

    pub(super) fn epoch_change(&self) -> Option<EpochChange> {
        self.driver.epoch_change()
    }

    pub(super) fn next_delay(&self, now: Time) -> Duration {
        self.heartbeat_at.saturating_sub(now)
    }

    /// Passes on the log, and completes a write to the disk.
    pub(super) fn update(&mut self, cx: &mut Context<'_>, inputs: Inputs<'_>) {
        // The operator repairs the agent and reloads. Its next test would otherwise take a minute.
        if self.has_agent_failed && !cx.env.faults_enabled {
            self.has_agent_failed = false;
            self.handle(cx, inputs, driver::Event::Reconfigured);
        }

        self.handle(cx, inputs, driver::Event::Changed);
        cx.replica.may_register = self.driver.may_serve();

        if !disk::is_device_stalled(cx.env, cx.host)
            && let Some(record) = self.unwritten.take()
        {
            cx.host.pair_files.durable_record = Some(record);
        }
    }

    /// Counts an unanswered heartbeat as missed, and sends the next one.
    pub(super) fn on_timer(&mut self, cx: &mut Context<'_>, inputs: Inputs<'_>) {
        if cx.env.now < self.heartbeat_at {
            return;
        }

        if self.heartbeat.is_some() {
            let status = inputs.director.status(inputs.now);
            let could_restore_vip = status.could_restore_vip(inputs.now, cx.host.config());
            self.handle(cx, inputs, driver::Event::Missed { could_restore_vip });
        }

        let id = cx.env.new_id();
        self.heartbeat = Some(Heartbeat {
            id,
            membership: cx.replica.raft.effective().index,
        });
        self.heartbeat_at = cx.env.now + HEARTBEAT_INTERVAL;
        cx.env.send(cx.host.id, self.peer, Message::Heartbeat(id));
    }

    pub(super) fn receive(&mut self, cx: &mut Context<'_>, inputs: Inputs<'_>, message: &Message) {
        if let Message::Heartbeat(id) = *message {
            self.received = id;
            self.handle(cx, inputs, driver::Event::HeartbeatReceived);
        } else if let Message::HeartbeatAnswer(id, answer) = *message
            && let Some(Heartbeat { membership, .. }) = self.heartbeat.take_if(|it| it.id == id)
        {
            self.handle(cx, inputs, driver::Event::Answered { answer, membership });
        }
    }

    fn handle(&mut self, cx: &mut Context<'_>, inputs: Inputs<'_>, event: driver::Event) {
        let view = cx.replica.view();
        let facts = driver::Inputs {
            view: &view,
            settings: Some(Settings {
                peer: &view.state.members[&self.peer].name,
                failure_timeout: failure_timeout(cx.host),
            }),
            has_record_on_disk: cx.host.pair_files.durable_record.is_some(),
            other_epoch: inputs.other_epoch,
            wall_time: cx.env.wall_time(),
        };

        let mut next = Some(event);
        while let Some(event) = next.take() {
            for action in self.driver.handle(facts, event) {
                next = self.perform(cx, action).or(next);
            }
        }
    }

    /// Performs `action`, and returns the event that confirms it, if it has one.
    fn perform(&mut self, cx: &mut Context<'_>, action: Action) -> Option<driver::Event> {
        match action {
            Action::KillAgent => self.kill_agent(cx.env, cx.host),
            Action::Answer(answer) => {
                let answer = Message::HeartbeatAnswer(self.received, answer);
                cx.env.send(cx.host.id, self.peer, answer);
            }
            Action::Store(_) if cx.env.fault_occurs(20) => {}
            Action::Store(record) => {
                cx.host.pair_files.current_record = record;
                return Some(driver::Event::Stored(record));
            }
            Action::StoreOnDisk(record) => self.unwritten = record,
            Action::StartAgent(task) => self.start_agent(cx, task),
        }
        None
    }
}

// The fence agent.
impl PowerIo {
    fn start_agent(&mut self, cx: &mut Context<'_>, task: AgentTask) {
        let env = &mut *cx.env;
        if task == AgentTask::PowerOff {
            let peer_command_end = env.power_commands.get(&self.peer);
            if peer_command_end.is_some_and(|end| env.now < *end) {
                env.fail("one survivor: each director is powering off the other".to_owned());
            }
            env.power_commands.insert(cx.host.id, Time::MAX);
        }

        let id = env.new_id();
        self.agent = Some(AgentRun { id, task });
        let duration = if env.fault_occurs(200) {
            env.millis(300..3_000)
        } else {
            AGENT_TIME.mul_f64(env.rng.f64())
        };
        let exit = ProcessEvent::Pair(PairEvent::AgentExit(id));
        env.deliver(duration, cx.host.id, Some(self.pid), exit);
    }

    /// Ends the current run. Its command to power off may still take effect for a while.
    pub(super) fn kill_agent(&mut self, env: &mut Environment, host: &Host) {
        if self.agent.take().map(|run| run.task) != Some(AgentTask::PowerOff) {
            return;
        }

        let limit = failure_timeout(host);
        env.power_commands.insert(host.id, env.now + limit);
        if env.fault_occurs(300) {
            let delay = limit.mul_f64(env.rng.f64());
            env.schedule(delay, Event::PowerOff(self.peer));
        }
    }

    pub(super) fn on_agent_exit(&mut self, cx: &mut Context<'_>, inputs: Inputs<'_>, id: u64) {
        let Some(run) = self.agent.filter(|run| run.id == id) else {
            return;
        };

        if cx.env.fault_occurs(100) {
            self.has_agent_failed = true;
            self.kill_agent(cx.env, cx.host);
            return self.handle(cx, inputs, driver::Event::AgentExited(None));
        }

        self.agent = None;
        let mut is_off = cx.env.powered_off.contains(&self.peer);
        if run.task == AgentTask::PowerOff {
            cx.env.power_commands.remove(&cx.host.id);
            if !is_off {
                cx.env.schedule(Duration::ZERO, Event::PowerOff(self.peer));
                is_off = true;
            }
        }

        let power = if is_off { Power::Off } else { Power::On };
        self.handle(cx, inputs, driver::Event::AgentExited(Some(power)));
    }
}

/// The lease duration, because `power_fencing.delay` is zero.
fn failure_timeout(host: &Host) -> Duration {
    host.settings().profile.ttl
}
