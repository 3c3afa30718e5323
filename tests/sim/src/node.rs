//! A cluster member: a host, and the hamesh process on it if one is running.

use crate::clocks::{MILLION, Time};
use crate::disk;
use crate::environment::Environment;
use crate::event::{Delivery, Event, ExecutorEvent, Message, ProcessEvent};
use crate::executor::{Context, Executor};
use crate::host::Host;
use crate::pair::PairDirector;
use crate::persistent_fault::PersistentFault::{Killed, Stopped};
use crate::raft::Raft;
use crate::replica::Replica;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder;
use hamesh_fencing::tie_breaker::driver::Filter;
use hamesh_state::command::{Command, NodeId};
use std::time::Duration;

const RESTART_DELAY: Duration = Duration::from_millis(300);

pub struct Node {
    pub host: Host,
    pub process: Option<Process>,
}

pub struct Process {
    pid: u64,
    pub started_at: Time,
    pub replica: Replica,
    /// `None` on a witness.
    pub executor: Option<Executor>,
    /// `None` unless the cluster is a pair with power fencing or a tie-breaker.
    pub pair: Option<PairDirector>,
}

impl Node {
    pub fn id(&self) -> NodeId {
        self.host.id
    }

    /// The configured lease duration.
    pub fn ttl(&self) -> Duration {
        self.host.settings().profile.ttl
    }

    pub fn raft(&self) -> Option<&Raft> {
        Some(&self.process.as_ref()?.replica.raft)
    }

    pub fn raft_mut(&mut self) -> Option<&mut Raft> {
        Some(&mut self.process.as_mut()?.replica.raft)
    }

    pub fn is_leader(&self) -> bool {
        self.raft().is_some_and(|raft| raft.leading().is_some())
    }

    pub fn executor(&self) -> Option<&Executor> {
        self.process.as_ref()?.executor.as_ref()
    }

    pub fn pair(&self) -> Option<&PairDirector> {
        self.process.as_ref()?.pair.as_ref()
    }

    pub fn lease_status(&self, now: Time) -> Option<holder::Status> {
        Some(
            self.executor()?
                .director()
                .holder()
                .status(self.host.clocks.read(now)),
        )
    }

    pub fn propose(&mut self, env: &mut Environment, command: Command) {
        if let Some(process) = &mut self.process {
            process.replica.propose(env, command);
        }
    }

    /// Does nothing if hamesh is running or must stay down.
    pub fn start(&mut self, env: &mut Environment) {
        let host = &mut self.host;
        if self.process.is_some() || env.persistent_faults.has(host.id, &[Killed, Stopped]) {
            return;
        }
        env.trace(host.id, || format!("starts with {:?}", host.settings()));
        env.powered_off.remove(&host.id);
        host.incarnation += 1;
        let followed = host.followed_log.updated(&host.disk.snapshot.state);
        env.logs.insert(host.id, followed.origin);
        if host.disk.fault.is_some() {
            env.rejoining.insert(host.id);
        } else {
            env.rejoining.remove(&host.id);
        }
        if host.loaded_file() != host.stored_file {
            host.load_file(host.stored_file);
        }
        let (pid, now) = (env.new_id(), host.clocks.read(env.now));
        let executor = env
            .directors
            .contains(&host.id)
            .then(|| Executor::new(env, host, pid, now));
        let replica = Replica::new(env, host, pid, now);
        let pair = env
            .pair
            .map(|mechanism| PairDirector::new(env, host, mechanism, pid));
        let mut process = Process {
            pid,
            started_at: env.now,
            replica,
            executor,
            pair,
        };
        process.finish_replica_event(env, host, now);
        self.process = Some(process);
        env.running.insert(self.id());
    }

    /// Ends the process without any cleanup. `cause` is counted for the coverage report.
    pub fn kill(&mut self, env: &mut Environment, cause: &'static str) {
        if let Some(process) = self.process.take() {
            env.record(self.id(), cause);
            env.running.remove(&self.id());
            if process.replica.raft.has_unflushed() {
                env.count("raft: unflushed entries lost");
            }
            if let Some(pair) = process.pair {
                pair.on_kill(env, &self.host);
            }
        }
        if let Some(disk) = self.host.lagging_disk.take() {
            env.coverage.add("pair: unstored log lost");
            self.host.disk = disk;
        }
        self.host.faults.kill_after_steps = None;
    }

    pub fn deliver(&mut self, env: &mut Environment, delivery: Delivery) {
        let Self {
            host,
            process: Some(process),
        } = self
        else {
            return;
        };
        let is_for_other_log = delivery.log.is_some_and(|log| log != env.logs[&host.id]);
        if is_for_other_log || delivery.pid.is_some_and(|pid| pid != process.pid) {
            return;
        }
        if env.now < host.paused_until {
            let is_packet = matches!(
                delivery.event,
                ProcessEvent::Received(..) | ProcessEvent::Executor(ExecutorEvent::Packet(_))
            );
            if !(is_packet && host.clocks.is_suspended()) {
                let delay = host.paused_until - env.now + env.micros(0..300);
                env.schedule(delay, Event::Process(delivery));
            }
            return;
        }
        let now = delivery
            .stale_clock
            .as_deref()
            .copied()
            .unwrap_or_else(|| host.clocks.read(env.now));
        if delivery.stale_clock.is_none() && env.fault_occurs(1) {
            env.record(host.id, "process: paused after reading the clock");
            let pause = env.lease_percent(1..250);
            host.paused_until = env.now + pause;
            let delivery = Delivery {
                pid: Some(process.pid),
                stale_clock: Some(Box::new(now)),
                ..delivery
            };
            return env.schedule(pause, Event::Process(delivery));
        }
        if let ProcessEvent::Executor(ExecutorEvent::Step | ExecutorEvent::JobDone(_)) =
            delivery.event
        {
            match &mut host.faults.kill_after_steps {
                Some(0) => return self.kill(env, "process: killed between steps"),
                Some(steps) => *steps -= 1,
                None => {}
            }
        }
        host.gate.must_close_by = env.now + max_open_time(env, host);
        process.handle(env, host, now, delivery.event);
        let has_abandoned_log = process
            .pair
            .as_ref()
            .is_some_and(PairDirector::must_restart);
        if has_abandoned_log {
            self.kill(env, "rejoin: log abandoned");
            self.start(env);
        } else if let Some(log) = process.replica.replacement.take()
            && !disk::is_stalled(env, host)
        {
            host.disk = log;
            host.finish_log_step(env, "rejoin: log replaced");
            self.kill(env, "process: restarted with another log");
            self.start(env);
        } else if process.replica.has_stopped() {
            self.kill(env, "process: stopped by SIGTERM");
            env.schedule(RESTART_DELAY, Event::Start(self.id()));
        }
    }
}

/// How long the gate may stay open after its process last ran: one lease.
fn max_open_time(env: &Environment, host: &Host) -> Duration {
    let nominal = host.settings().profile.ttl + host.gate.close_delay();
    nominal * (MILLION + 2 * env.max_drift_ppm) / MILLION
}

impl Process {
    fn handle(
        &mut self,
        env: &mut Environment,
        host: &mut Host,
        now: LeaseInstant,
        event: ProcessEvent,
    ) {
        match event {
            // A witness has no VIPs to release.
            ProcessEvent::Executor(ExecutorEvent::Stop) if self.executor.is_none() => {
                self.replica.stop(now);
            }
            ProcessEvent::Executor(event) => {
                let Some(executor) = &mut self.executor else {
                    return;
                };
                return executor.handle(
                    &mut Context {
                        env,
                        host,
                        replica: &mut self.replica,
                    },
                    now,
                    event,
                );
            }
            ProcessEvent::Received(from, message) if matches!(*message, Message::Forged(_)) => {
                return self.receive_forged(env, host, now, from, &message);
            }
            ProcessEvent::Received(from, message) => {
                let mut filter = Filter::Deliver;
                if let (Some(pair), Some(executor)) = (&mut self.pair, &self.executor)
                    && from != host.id
                {
                    let replica = &mut self.replica;
                    let cx = &mut Context { env, host, replica };
                    filter = pair.receive(cx, executor.director(), now, &message);
                }
                if filter == Filter::Deliver {
                    self.replica.receive(env, host, now, from, *message);
                }
            }
            ProcessEvent::Pair(event) => {
                if let (Some(pair), Some(executor)) = (&mut self.pair, &self.executor) {
                    let replica = &mut self.replica;
                    let cx = &mut Context { env, host, replica };
                    pair.handle(cx, executor.director(), now, event);
                }
            }
            ProcessEvent::ReplicaTimer => self.replica.on_timer(env, host, now),
            ProcessEvent::Flushed { generation, index } => {
                self.replica.on_flushed(env, host, generation, index);
            }
        }
        self.finish_replica_event(env, host, now);
    }

    fn finish_replica_event(&mut self, env: &mut Environment, host: &mut Host, now: LeaseInstant) {
        let replica = &mut self.replica;
        replica.finish_event(env, host, now);
        if let (Some(pair), Some(executor)) = (&mut self.pair, &self.executor) {
            pair.finish_event(
                &mut Context { env, host, replica },
                executor.director(),
                now,
            );
        }

        match &mut self.executor {
            Some(executor) if !replica.director_events.is_empty() => {
                executor.handle_cluster_events(&mut Context { env, host, replica }, now);
            }
            Some(_) | None => replica.director_events.clear(),
        }
    }

    /// Checks that a forged message extends neither the lease nor a promise.
    fn receive_forged(
        &mut self,
        env: &mut Environment,
        host: &mut Host,
        now: LeaseInstant,
        from: NodeId,
        message: &Message,
    ) {
        env.count("lease: forged message received");
        let remaining = |process: &Self| {
            process
                .executor
                .as_ref()?
                .director()
                .holder()
                .status(now)
                .remaining
        };
        let (lease_before, promises_before) = (remaining(self), self.replica.voter.activities(now));
        self.replica.receive(env, host, now, from, message.clone());
        let promises_changed = self.replica.voter.activities(now) != promises_before;
        self.finish_replica_event(env, host, now);
        if promises_changed || remaining(self) > lease_before {
            env.fail(format!(
                "input validation: {} accepted {message:?} from {from}",
                host.id
            ));
        }
    }
}
