//! Simulates power fencing between two directors, with the real [`PowerFencing`] on each.
//!
//! The lease protocol keeps a single owner within an epoch, so this model has no leases. It has
//! machines, boots, epochs, heartbeats, the changes of the voter, and fence agents whose commands
//! take time.

use hamesh_fencing::power::{
    AgentTask, Answer, HEARTBEAT_INTERVAL, Power, PowerFencing, Record, Stage, takeover_epoch,
};
use hamesh_state::command::{ClusterEpoch, NodeId};
use hamesh_state::membership::Membership;
use std::time::Duration;

const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];
/// A tick is one heartbeat interval.
const FAULT_TICKS: u32 = 1500;
/// Includes the next periodic test of the agent.
const SETTLING_TICKS: u32 = 300;
const TAKEOVER_TICKS: u32 = 40;
const STEPS_PER_TICK: u32 = 24;
const FAILURE_TIMEOUT: Duration = Duration::from_secs(1);
/// A power-off can take effect this long after its agent was killed. The argument requires less
/// than [`FAILURE_TIMEOUT`].
const LATE_COMMAND_TICKS: u32 = 3;
const START_TIME: Duration = Duration::from_secs(1_800_000_000);

struct Machine {
    is_on: bool,
    epoch: ClusterEpoch,
    /// See [`membership`].
    membership: u64,
    record: Record,
    process: Option<Process>,
    paused_until: u32,
    /// The tick at which a command from the peer's agent cuts the power.
    power_off_at: Option<u32>,
}

struct Process {
    fencing: PowerFencing,
    heartbeat: Heartbeat,
    /// The running agent, and the power state that it has read.
    agent: Option<(AgentTask, Option<Power>)>,
}

#[derive(Clone, Copy)]
enum Heartbeat {
    DueAt(u32),
    Sent { membership: u64 },
    Answered { membership: u64 },
}

struct Pair<'a> {
    rng: fastrand::Rng,
    tick: u32,
    machines: [Machine; 2],
    has_faults: bool,
    is_partitioned: bool,
    /// The epoch that the last takeover began. Its tokens are above its first index.
    last_epoch: ClusterEpoch,
    trace: &'a mut dyn FnMut(NodeId, u32, &'static str),
}

/// Runs random faults, repairs them, and then fails one node. `trace` receives the node, tick and
/// name of each event.
///
/// # Errors
/// The violated property.
pub fn run(seed: u64, trace: &mut dyn FnMut(NodeId, u32, &'static str)) -> Result<(), String> {
    let machines = NODES.map(|_| Machine {
        is_on: true,
        epoch: ClusterEpoch::FIRST,
        membership: 0,
        record: Record::NEW,
        process: None,
        paused_until: 0,
        power_off_at: None,
    });
    let (rng, last_epoch) = (fastrand::Rng::with_seed(seed), ClusterEpoch::FIRST);
    let mut pair = Pair {
        rng,
        tick: 0,
        machines,
        has_faults: true,
        is_partitioned: false,
        last_epoch,
        trace,
    };
    pair.run_for(FAULT_TICKS, &[0, 1])?;

    (pair.has_faults, pair.is_partitioned) = (false, false);
    pair.run_for(SETTLING_TICKS, &[0, 1])?;
    if !pair
        .machines
        .iter()
        .all(|machine| machine.is_cleared() && machine.record.is_ready())
    {
        return Err("bounded failover: the pair does not form again".to_owned());
    }
    let (failed, survivor) = if pair.rng.bool() { (0, 1) } else { (1, 0) };
    pair.kill(failed);
    pair.run_for(TAKEOVER_TICKS, &[survivor])?;
    let machine = &pair.machines[survivor];
    if machine.is_cleared() && membership(machine.membership).is_quorum(&[NODES[survivor]].into()) {
        Ok(())
    } else {
        Err(format!(
            "bounded failover: {} does not continue without its peer",
            NODES[survivor]
        ))
    }
}

/// The vote moves back and forth. At even indexes one node has it, and at odd indexes both vote.
fn membership(index: u64) -> Membership {
    let voters = match index % 4 {
        0 => &NODES[..1],
        2 => &NODES[1..],
        _ => &NODES,
    };
    Membership {
        index,
        voter_sets: vec![voters.iter().copied().collect()],
        ..Membership::default()
    }
}

impl Machine {
    /// The process is irrelevant: a gate outlasts it, and it can start again.
    fn is_cleared(&self) -> bool {
        self.is_on
            && matches!(
                self.record.stage,
                Stage::Cleared | Stage::PoweringOff { .. }
            )
    }
}

impl Pair<'_> {
    /// The operator powers on and starts the `maintained` machines.
    fn run_for(&mut self, ticks: u32, maintained: &[usize]) -> Result<(), String> {
        for _ in 0..ticks {
            self.tick += 1;
            for _ in 0..STEPS_PER_TICK {
                let node = self.rng.usize(..2);
                self.step(node, maintained.contains(&node))?;
                self.check()?;
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        let [first, second] = &self.machines;
        if first.is_cleared() && second.is_cleared() && first.epoch != second.epoch {
            Err("single owner: both directors may serve, in different epochs".to_owned())
        } else if first.power_off_at.is_some() && second.power_off_at.is_some() {
            Err("one survivor: the directors power off each other".to_owned())
        } else {
            Ok(())
        }
    }

    fn step(&mut self, node: usize, is_maintained: bool) -> Result<(), String> {
        if self.machines[node]
            .power_off_at
            .take_if(|at| *at <= self.tick)
            .is_some()
        {
            self.cut_power(node, "pair: powered off by the peer");
        }
        if self.has_faults {
            self.inject_fault(node);
        }
        if self.machines[node].process.is_none() {
            return if is_maintained && (!self.has_faults || self.one_in(60)) {
                self.start(node)
            } else {
                Ok(())
            };
        }
        match self.rng.u8(..4) {
            0 => self.run_agent(node),
            _ if !self.is_running(node) => {}
            1 => self.replicate(node),
            _ => self.advance_heartbeat(node),
        }
        (0..2).for_each(|node| self.apply_decisions(node));
        Ok(())
    }

    fn inject_fault(&mut self, node: usize) {
        match self.rng.u32(..1500) {
            0 => self.cut_power(node, "pair: power lost"),
            1..3 => {
                self.record(node, "pair: process killed");
                self.kill(node);
            }
            3..6 => {
                self.record(node, "pair: process paused");
                self.machines[node].paused_until = self.tick + self.rng.u32(..16);
            }
            6..12 => {
                self.is_partitioned = !self.is_partitioned;
                self.record(
                    node,
                    if self.is_partitioned {
                        "pair: partitioned"
                    } else {
                        "pair: partition healed"
                    },
                );
            }
            _ => {}
        }
    }

    fn start(&mut self, node: usize) -> Result<(), String> {
        let now = START_TIME + HEARTBEAT_INTERVAL * self.tick;
        let machine = &mut self.machines[node];
        let takes_over = machine.record.stage == Stage::PeerOff;
        if takes_over {
            machine.epoch = takeover_epoch(
                machine.epoch,
                machine.epoch.first_token,
                now,
                NODES[node],
                NODES[1 - node],
            );
            (machine.membership, machine.record.stage) = (2 * node as u64, Stage::Cleared);
            if !machine
                .epoch
                .supersedes(std::mem::replace(&mut self.last_epoch, machine.epoch))
            {
                return Err("increasing tokens: a takeover begins below an earlier one".to_owned());
            }
        }
        let fencing = PowerFencing::new(NODES[node], machine.record);
        machine.process = Some(Process {
            fencing,
            heartbeat: Heartbeat::DueAt(self.tick),
            agent: None,
        });
        machine.is_on = true;
        self.record(
            node,
            if takes_over {
                "pair: took over"
            } else {
                "pair: started"
            },
        );
        Ok(())
    }

    fn kill(&mut self, node: usize) {
        self.kill_agent(node);
        self.machines[node].process = None;
    }

    fn kill_agent(&mut self, node: usize) {
        if self.machines[node]
            .process
            .as_mut()
            .and_then(|process| process.agent.take())
            .is_some()
        {
            self.machines[1 - node]
                .power_off_at
                .take_if(|at| *at > self.tick + LATE_COMMAND_TICKS);
        }
    }

    fn cut_power(&mut self, node: usize, event: &'static str) {
        self.record(node, event);
        self.kill(node);
        let machine = &mut self.machines[node];
        (machine.is_on, machine.record) = (false, machine.record.after_boot());
    }

    /// Stores the record, and starts or kills the agent, as the daemon does after each event.
    fn apply_decisions(&mut self, node: usize) {
        let Some(process) = &self.machines[node].process else {
            return;
        };
        let (record, task) = (process.fencing.record(), process.fencing.agent_task());
        let is_unchanged = process.agent.map(|(running, _)| running) == task;
        self.machines[node].record = record;
        if !is_unchanged {
            self.kill_agent(node);
            self.process(node).agent = task.map(|task| (task, None));
            if task == Some(AgentTask::PowerOff) {
                self.machines[1 - node]
                    .power_off_at
                    .get_or_insert(self.tick + self.rng.u32(..20));
            }
        }
        // The restart in place can take any time, during which the process still receives
        // heartbeats.
        if record.stage == Stage::PeerOff && self.one_in(if self.has_faults { 100 } else { 1 }) {
            self.kill(node);
        }
    }

    /// The agent also runs while the daemon is paused, so its result can be arbitrarily old.
    fn run_agent(&mut self, node: usize) {
        let Machine {
            is_on,
            power_off_at,
            ..
        } = self.machines[1 - node];
        let fails = self.has_faults && self.one_in(30);
        let result = match self.process(node).agent {
            None => return,
            Some(_) if fails => None,
            Some((AgentTask::PowerOff, None)) if power_off_at.is_some() => return,
            Some((task, None)) => {
                self.process(node).agent =
                    Some((task, Some(if is_on { Power::On } else { Power::Off })));
                return;
            }
            Some((_, power)) => power,
        };
        if self.is_running(node) {
            self.process(node).fencing.on_agent_exit(result);
        }
    }

    fn advance_heartbeat(&mut self, node: usize) {
        let (peer, index, next) = (
            1 - node,
            self.machines[node].membership,
            Heartbeat::DueAt(self.tick + 1),
        );
        let is_lost = self.has_faults && self.one_in(20);
        let heartbeat = self.process(node).heartbeat;
        self.process(node).heartbeat = match heartbeat {
            Heartbeat::DueAt(tick) if tick > self.tick => return,
            Heartbeat::DueAt(_) => Heartbeat::Sent { membership: index },
            Heartbeat::Sent { membership }
                if self.is_connected() && self.process(peer).fencing.on_heartbeat() =>
            {
                Heartbeat::Answered { membership }
            }
            Heartbeat::Answered { membership } if !is_lost => {
                self.process(node)
                    .fencing
                    .on_answer(Answer::Active, membership);
                next
            }
            Heartbeat::Sent { .. } | Heartbeat::Answered { .. } => {
                let is_useful = !(self.has_faults && self.one_in(20));
                self.process(node).fencing.on_missed(
                    FAILURE_TIMEOUT,
                    &membership(index),
                    is_useful,
                );
                next
            }
        };
    }

    /// Rejoins a newer epoch, receives the next membership, or appends one that Raft allows.
    fn replicate(&mut self, node: usize) {
        let peer = 1 - node;
        let (own, theirs) = (
            self.machines[node].membership,
            self.machines[peer].membership,
        );
        let epoch = self.machines[peer].epoch;
        if self.is_reachable() && epoch.supersedes(self.machines[node].epoch) {
            self.record(node, "pair: rejoined");
            self.kill(node);
            (self.machines[node].epoch, self.machines[node].membership) = (epoch, 2 * peer as u64);
        } else if self.is_connected() && own < theirs {
            self.machines[node].membership += 1;
        } else if self.is_connected() && own == theirs && membership(own).is_voter(NODES[node]) {
            let is_due = if self.has_faults {
                self.one_in(8)
            } else {
                own % 2 == 1
            };
            self.machines[node].membership += u64::from(is_due);
        }
    }

    fn is_running(&self, node: usize) -> bool {
        self.machines[node].process.is_some() && self.machines[node].paused_until <= self.tick
    }

    fn is_reachable(&self) -> bool {
        !self.is_partitioned && self.is_running(0) && self.is_running(1)
    }

    fn is_connected(&self) -> bool {
        self.is_reachable() && self.machines[0].epoch == self.machines[1].epoch
    }

    fn process(&mut self, node: usize) -> &mut Process {
        self.machines[node]
            .process
            .as_mut()
            .expect("the process exists")
    }

    fn one_in(&mut self, cases: u32) -> bool {
        self.rng.u32(..cases) == 0
    }

    fn record(&mut self, node: usize, event: &'static str) {
        (self.trace)(NODES[node], self.tick, event);
    }
}
