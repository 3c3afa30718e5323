//! Runs the real [`PowerFencing`] with a simulated fence agent.

use super::Inputs;
use crate::clocks::Time;
use crate::disk;
use crate::environment::Environment;
use crate::event::{Event, Message, PairEvent, ProcessEvent};
use crate::executor::Context;
use crate::host::Host;
use hamesh_fencing::pair::EpochChange;
use hamesh_fencing::power::{AgentTask, HEARTBEAT_INTERVAL, Power, PowerFencing, Record, Stage};
use hamesh_state::command::NodeId;
use std::time::Duration;

/// The longest run of an agent that works normally.
pub const AGENT_TIME: Duration = Duration::from_millis(300);

pub(super) struct PowerDriver {
    peer: NodeId,
    pid: u64,
    /// `None` until the first [`Self::update`].
    machine: Option<PowerFencing>,
    /// The heartbeat that awaits its answer.
    heartbeat: Option<Heartbeat>,
    /// When the next heartbeat is sent, and the current one counts as missed.
    heartbeat_at: Time,
    agent: Option<AgentRun>,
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

impl PowerDriver {
    pub(super) fn new(peer: NodeId, pid: u64) -> Self {
        Self {
            peer,
            pid,
            machine: None,
            heartbeat: None,
            heartbeat_at: Time::ZERO,
            agent: None,
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        let record = self.machine.as_ref().map(PowerFencing::record);
        record.is_some_and(|record| record.stage == Stage::Cleared && record.is_ready())
    }

    pub(super) fn epoch_change(&self) -> Option<EpochChange> {
        self.machine.as_ref()?.epoch_change()
    }

    pub(super) fn next_delay(&self, now: Time) -> Duration {
        self.heartbeat_at.saturating_sub(now)
    }

    /// Passes on the log, stores the record, and starts or kills the agent.
    pub(super) fn update(&mut self, cx: &mut Context<'_>, inputs: Inputs<'_>) {
        let can_write = !disk::is_device_stalled(cx.env, cx.host);
        let files = &mut cx.host.pair_files;
        let machine = self.machine.get_or_insert_with(|| {
            let stored = files.current_record.or(files.durable_record);
            PowerFencing::new(stored.unwrap_or(Record::NEW), inputs.log)
        });
        machine.set_log(inputs.log);

        files.current_record = Some(machine.record());
        if can_write {
            files.durable_record = machine.record().for_disk().or(files.durable_record);
        }
        cx.replica.may_register = machine.may_serve();

        let task = machine.agent_task();
        if self.agent.map(|run| run.task) != task {
            self.kill_agent(cx.env, cx.host);
            if let Some(task) = task {
                self.start_agent(cx, task);
            }
        }
    }

    /// Counts an unanswered heartbeat as missed, and sends the next one.
    pub(super) fn on_timer(&mut self, cx: &mut Context<'_>, inputs: Inputs<'_>) {
        let Some(machine) = &mut self.machine else {
            return;
        };
        if cx.env.now < self.heartbeat_at {
            return;
        }

        if self.heartbeat.is_some() {
            let members = &cx.replica.raft.state.members;
            let own = &members[&cx.host.id];
            let status = inputs.director.status(inputs.now);
            let is_useful = status.could_restore_vip(inputs.now, cx.host.config())
                && !own.drained
                && !own.stopping
                && !members[&self.peer].stopping;
            machine.on_missed(failure_timeout(cx.host), is_useful);
        }

        let id = cx.env.new_id();
        self.heartbeat = Some(Heartbeat {
            id,
            membership: inputs.log.membership,
        });
        self.heartbeat_at = cx.env.now + HEARTBEAT_INTERVAL;
        cx.env.send(cx.host.id, self.peer, Message::Heartbeat(id));
    }

    pub(super) fn receive(&mut self, cx: &mut Context<'_>, message: &Message) {
        let Some(machine) = &mut self.machine else {
            return;
        };

        if let Message::Heartbeat(id) = *message {
            let is_on_disk = cx.host.pair_files.durable_record.is_some();
            if let Some(answer) = machine.on_heartbeat(is_on_disk) {
                let answer = Message::HeartbeatAnswer(id, answer);
                cx.env.send(cx.host.id, self.peer, answer);
            }
        } else if let Message::HeartbeatAnswer(id, answer) = *message
            && let Some(heartbeat) = self.heartbeat.take_if(|heartbeat| heartbeat.id == id)
        {
            machine.on_answer(answer, heartbeat.membership, failure_timeout(cx.host));
        }
    }
}

// The fence agent.
impl PowerDriver {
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

    pub(super) fn on_agent_exit(&mut self, cx: &mut Context<'_>, id: u64) {
        let (Some(machine), Some(run)) = (&mut self.machine, self.agent) else {
            return;
        };
        if run.id != id {
            return;
        }

        if cx.env.fault_occurs(100) {
            machine.on_agent_exit(None);
            return self.kill_agent(cx.env, cx.host);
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
        machine.on_agent_exit(Some(if is_off { Power::Off } else { Power::On }));
    }
}

/// The lease duration, because `power_fencing.delay` is zero.
fn failure_timeout(host: &Host) -> Duration {
    host.settings().profile.ttl
}
