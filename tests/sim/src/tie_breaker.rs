//! Simulates two directors and a tie-breaker, with the real [`TieBreaker`] on each director.
//!
//! The lease protocol keeps a single owner within a log, so only a sole voter serves here, and its
//! gate is a deadline. The model has no advertisements and no answers for a VIP. These only delay a
//! takeover, so safety must not depend on them.

use hamesh_fencing::clock::{LeaseInstant, MAX_CLOSE_DELAY, promise_duration};
use hamesh_fencing::power::takeover_epoch;
use hamesh_fencing::tie_breaker::{Beacon, Conditions, Mandate, Probe, Stage, TieBreaker};
use hamesh_state::command::{ClusterEpoch, LogOrigin, NodeId};
use std::collections::VecDeque;
use std::time::Duration;

const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];
const STEP: Duration = Duration::from_millis(10);
const TTL: Duration = Duration::from_secs(1);
const FAULT_TIME: Duration = Duration::from_secs(120);
/// Enough for a pause to end, a mandate to lapse, and a takeover.
const SETTLING_TIME: Duration = Duration::from_secs(10);
const TAKEOVER_TIME: Duration = Duration::from_millis(2500);
/// The argument assumes that the tie-breaker does not change sides twice within one wait.
const MIN_SPLIT_SPACING: Duration = Duration::from_secs(2);
const START_TIME: Duration = Duration::from_secs(1_800_000_000);

#[derive(Clone, Copy)]
enum Packet {
    Ping { sent_at: LeaseInstant },
    Pong { sent_at: LeaseInstant },
    Beacon(Beacon),
    Answer,
}

/// The directors that reach the tie-breaker. Unless the LAN is whole, they do not reach each other
/// there.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lan {
    Whole,
    TieBreakerDead,
    Split {
        side: usize,
    },
    /// A redundant gateway answers in both halves. This is outside the guarantee.
    SplitWithBothAnswered,
}

struct Machine {
    log: LogOrigin,
    epoch: ClusterEpoch,
    is_sole_voter: bool,
    can_serve: bool,
    stored_mandate: Option<Mandate>,
    /// The marker of a takeover that needs a new log.
    has_marker: bool,
    gate_open_until: Duration,
    /// The epoch of the lease that has armed the gate.
    gate_epoch: ClusterEpoch,
    process: Option<Process>,
    /// When the process next runs or starts.
    busy_until: Duration,
}

struct Process {
    machine: TieBreaker,
    queue: VecDeque<Packet>,
    queue_empty_at: LeaseInstant,
}

struct Pair<'a> {
    rng: fastrand::Rng,
    now: Duration,
    machines: [Machine; 2],
    has_faults: bool,
    is_mesh_blocked: bool,
    lan: Lan,
    lan_changed_at: Duration,
    /// The latest epoch in which a director has served.
    served_epoch: ClusterEpoch,
    trace: &'a mut dyn FnMut(NodeId, Duration, &'static str),
}

/// Runs random faults, then the split that is outside the guarantee, and then fails the owner.
/// `trace` receives the node, time and name of each event.
///
/// # Errors
/// The violated property.
pub fn run(seed: u64, trace: &mut dyn FnMut(NodeId, Duration, &'static str)) -> Result<(), String> {
    let machines = [true, false].map(|is_sole_voter| Machine {
        log: ClusterEpoch::FIRST.log_origin(),
        epoch: ClusterEpoch::FIRST,
        is_sole_voter,
        can_serve: true,
        stored_mandate: None,
        has_marker: false,
        gate_open_until: Duration::ZERO,
        gate_epoch: ClusterEpoch::FIRST,
        process: None,
        busy_until: Duration::ZERO,
    });
    let mut pair = Pair {
        rng: fastrand::Rng::with_seed(seed),
        now: Duration::ZERO,
        machines,
        has_faults: true,
        is_mesh_blocked: false,
        lan: Lan::Whole,
        lan_changed_at: Duration::ZERO,
        served_epoch: ClusterEpoch::FIRST,
        trace,
    };
    pair.run_checked(FAULT_TIME)?;

    pair.has_faults = false;
    pair.lan = Lan::Whole;
    pair.machines[0].can_serve = pair.rng.bool();
    pair.machines[1].can_serve = true;
    pair.run_checked(SETTLING_TIME)?;
    pair.ensure_served("after the faults")?;

    pair.machines[0].can_serve = true;
    pair.heal_double_owner()?;
    pair.fail_owner()
}

impl Pair<'_> {
    fn heal_double_owner(&mut self) -> Result<(), String> {
        self.is_mesh_blocked = true;
        self.lan = Lan::SplitWithBothAnswered;
        self.run_unchecked(SETTLING_TIME);
        if self.owners().len() == 2 {
            self.record(0, "tie-breaker: two owners outside the guarantee");
        }

        self.is_mesh_blocked = self.rng.bool();
        self.lan = Lan::Whole;
        self.run_unchecked(TAKEOVER_TIME);
        self.served_epoch = ClusterEpoch::FIRST;
        self.run_checked(SETTLING_TIME)?;
        self.ensure_served("after a split with two owners")
    }

    fn fail_owner(&mut self) -> Result<(), String> {
        self.is_mesh_blocked = false;
        self.run_checked(SETTLING_TIME)?;
        for owner in self.owners() {
            self.machines[owner].process = None;
            self.machines[owner].busy_until = Duration::MAX;
        }
        self.run_checked(TAKEOVER_TIME)?;
        self.ensure_served("after the owner has failed")
    }

    fn ensure_served(&self, when: &str) -> Result<(), String> {
        match self.owners()[..] {
            [owner] if self.machines[owner].can_serve || !self.is_mesh_blocked => Ok(()),
            _ => Err(format!("bounded failover: the pair does not serve {when}")),
        }
    }

    fn owners(&self) -> Vec<usize> {
        (0..2)
            .filter(|node| self.machines[*node].gate_open_until > self.now)
            .collect()
    }

    fn run_checked(&mut self, time: Duration) -> Result<(), String> {
        let end = self.now + time;
        while self.now < end {
            self.step();
            self.check()?;
        }
        Ok(())
    }

    fn run_unchecked(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    fn check(&mut self) -> Result<(), String> {
        let owner = match self.owners()[..] {
            [] => return Ok(()),
            [owner] => owner,
            _ => {
                return Err(format!(
                    "single owner: both directors serve at {:?}",
                    self.now
                ));
            }
        };
        let epoch = self.machines[owner].gate_epoch;
        if std::mem::replace(&mut self.served_epoch, epoch).supersedes(epoch) {
            return Err(format!(
                "increasing tokens: {} serves in an earlier epoch at {:?}",
                NODES[owner], self.now
            ));
        }
        Ok(())
    }

    fn step(&mut self) {
        self.now += STEP;
        for node in 0..2 {
            if self.has_faults {
                self.inject_fault(node);
            }
            if self.now < self.machines[node].busy_until {
                continue;
            }
            if self.machines[node].process.is_none() {
                self.start(node);
            }
            self.run_process(node);
            self.take_over(node);
            self.follow_peer(node);
        }
    }

    fn inject_fault(&mut self, node: usize) {
        match self.rng.u32(..3000) {
            0 => {
                self.record(node, "tie-breaker: power lost");
                self.stop(node, 4000);
                self.machines[node].stored_mandate = None;
                self.machines[node].gate_open_until = Duration::ZERO;
            }
            1..3 => {
                self.record(node, "tie-breaker: process killed");
                self.stop(node, 2500);
            }
            3..6 => self.pause(node),
            6..8 => self.machines[node].can_serve = self.rng.u8(..4) > 0,
            8..14 => self.is_mesh_blocked = self.rng.u8(..3) > 0,
            14..22 => self.change_lan(node),
            _ => {}
        }
    }

    fn pause(&mut self, node: usize) {
        self.record(node, "tie-breaker: process paused");
        self.machines[node].busy_until = self.now + Duration::from_millis(self.rng.u64(..2500));
    }

    fn change_lan(&mut self, node: usize) {
        if self.now < self.lan_changed_at + MIN_SPLIT_SPACING {
            return;
        }
        self.record(node, "tie-breaker: LAN changed");
        let choices = [
            Lan::Whole,
            Lan::TieBreakerDead,
            Lan::Split { side: 0 },
            Lan::Split { side: 1 },
        ];
        self.lan = choices[self.rng.usize(..choices.len())];
        self.lan_changed_at = self.now;
    }

    /// The next process starts within `max_millis`.
    fn stop(&mut self, node: usize, max_millis: u64) {
        self.machines[node].process = None;
        self.machines[node].busy_until =
            self.now + Duration::from_millis(self.rng.u64(..max_millis));
    }

    fn start(&mut self, node: usize) {
        if std::mem::take(&mut self.machines[node].has_marker) {
            self.record(node, "tie-breaker: new log");
            let epoch = self.conditions(node).next_epoch;
            let machine = &mut self.machines[node];
            machine.log = epoch.log_origin();
            machine.epoch = epoch;
            machine.is_sole_voter = true;
        }

        let machine = TieBreaker::new(
            self.clock(),
            self.conditions(node),
            self.machines[node].stored_mandate,
        );
        self.machines[node].process = Some(Process {
            machine,
            queue: VecDeque::new(),
            queue_empty_at: self.clock(),
        });
    }

    /// Sends before it receives, which is the worse order after a pause.
    fn run_process(&mut self, node: usize) {
        let Some(mut process) = self.machines[node].process.take() else {
            return;
        };
        let now = self.clock();
        process.machine.set_conditions(self.conditions(node));

        let round = process.machine.poll(now);
        if round.ping {
            self.send_on_mesh(node, Packet::Ping { sent_at: now });
        }
        let is_answered = round
            .probe
            .is_some_and(|probe| self.send_probe(node, probe));

        while let Some(packet) = process.queue.pop_front() {
            match packet {
                Packet::Ping { sent_at } => {
                    if process.machine.on_ping(now) {
                        self.send_on_mesh(node, Packet::Pong { sent_at });
                    }
                }
                Packet::Pong { sent_at } => process.machine.on_pong(now, sent_at),
                Packet::Beacon(beacon) => process.machine.on_beacon(now, beacon),
                Packet::Answer => process.machine.on_answer(now, process.queue_empty_at),
            }
        }
        process.queue_empty_at = now;
        process.queue.extend(is_answered.then_some(Packet::Answer));

        let machine = &mut self.machines[node];
        machine.stored_mandate = process.machine.stored_mandate().or(machine.stored_mandate);
        if machine.is_sole_voter
            && process
                .machine
                .promises_until()
                .is_some_and(|end| !now.reached(end))
        {
            machine.gate_open_until = self.now + TTL + MAX_CLOSE_DELAY;
            machine.gate_epoch = machine.epoch;
        }
        machine.process = Some(process);

        // An answer is now in the queue.
        if is_answered && self.has_faults && self.rng.u8(..100) == 0 {
            self.pause(node);
            self.change_lan(node);
        }
    }

    /// Returns whether the tie-breaker answers.
    fn send_probe(&mut self, node: usize, probe: Probe) -> bool {
        if let (Probe::Beacon(beacon), Lan::Whole | Lan::TieBreakerDead) = (probe, self.lan) {
            self.deliver(1 - node, Packet::Beacon(beacon));
        }
        let is_lost = self.has_faults && self.rng.u8(..20) == 0;
        !is_lost
            && [
                Lan::Whole,
                Lan::Split { side: node },
                Lan::SplitWithBothAnswered,
            ]
            .contains(&self.lan)
    }

    fn send_on_mesh(&mut self, node: usize, packet: Packet) {
        let is_lost = self.has_faults && self.rng.u8(..20) == 0;
        if !is_lost && !self.is_mesh_blocked && self.machines[0].log == self.machines[1].log {
            self.deliver(1 - node, packet);
        }
    }

    fn deliver(&mut self, node: usize, packet: Packet) {
        if let Some(process) = &mut self.machines[node].process {
            process.queue.push_back(packet);
        }
    }

    /// Under faults, the disk may take seconds.
    fn take_over(&mut self, node: usize) {
        let Some(process) = &self.machines[node].process else {
            return;
        };
        let Stage::TakingOver(epoch) = process.machine.status(self.clock()).stage else {
            return;
        };
        if self.has_faults && self.rng.u8(..40) > 0 {
            return;
        }

        let machine = &mut self.machines[node];
        if machine.is_sole_voter {
            machine.epoch = machine.epoch.later(epoch);
            self.record(node, "tie-breaker: epoch advanced");
        } else {
            machine.has_marker = true;
            self.stop(node, if self.has_faults { 2000 } else { 300 });
        }
    }

    /// Replicates the epoch, or rejoins a log with a later one. A rejoining node first closes its
    /// gate.
    fn follow_peer(&mut self, node: usize) {
        let Machine {
            log,
            epoch,
            ref process,
            busy_until,
            ..
        } = self.machines[1 - node];
        let is_reachable = !self.is_mesh_blocked && process.is_some() && busy_until <= self.now;
        if !is_reachable || !epoch.supersedes(self.machines[node].epoch) {
            return;
        }

        let machine = &mut self.machines[node];
        machine.epoch = epoch;
        if machine.log != log {
            machine.log = log;
            machine.is_sole_voter = false;
            machine.gate_open_until = Duration::ZERO;
            self.record(node, "tie-breaker: rejoined");
            self.stop(node, 500);
        }
    }

    fn conditions(&self, node: usize) -> Conditions {
        let Machine {
            epoch,
            is_sole_voter,
            can_serve,
            ..
        } = self.machines[node];
        Conditions {
            epoch,
            next_epoch: takeover_epoch(
                epoch,
                epoch.first_token,
                START_TIME + self.now,
                NODES[node],
                NODES[1 - node],
            ),
            has_lower_id: node == 0,
            is_sole_voter,
            can_serve,
            ttl: TTL,
            promise: promise_duration(TTL, MAX_CLOSE_DELAY),
        }
    }

    fn clock(&self) -> LeaseInstant {
        LeaseInstant::default() + self.now
    }

    fn record(&mut self, node: usize, event: &'static str) {
        (self.trace)(NODES[node], self.now, event);
    }
}
