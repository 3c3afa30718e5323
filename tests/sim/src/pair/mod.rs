//! The part of a process that a director of a pair runs. Connects the real tie-breaker or the real
//! power fencing to the replica, and performs the takeovers and the reunions.

mod former_director;
mod power;
mod tie_breaker;

pub use former_director::FormerDirector;
pub use power::AGENT_TIME;
pub use tie_breaker::GATEWAY;

use crate::clocks::Time;
use crate::disk;
use crate::environment::{Environment, Timer};
use crate::event::{ExecutorEvent, Message, PairEvent, ProcessEvent};
use crate::executor::Context;
use crate::host::Host;
use crate::log::Disk;
use hamesh_director::Director;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::holder::longest_promise;
use hamesh_fencing::pair::{EpochChange, Takeover, TakeoverCause, may_end_deferral};
use hamesh_fencing::power::Record;
use hamesh_fencing::tie_breaker::Mandate;
use hamesh_fencing::tie_breaker::driver::Filter;
use hamesh_state::command::{ClusterEpoch, Command, FencingToken, NodeId};
use hamesh_state::log_choice::{
    Listing, LogChoice, LogSummary, QuorumGrace, choose, count_supporters,
};
use hamesh_state::rejoin::fault_after_following;
use power::PowerIo;
use std::time::Duration;
use tie_breaker::TieBreakerIo;

/// [`ClusterEpoch::next`] starts an epoch at least this long after the previous one. After two quick
/// takeovers, the second epoch can therefore start this far in the future.
const EPOCH_LEAD: Duration = Duration::from_secs(1);

/// How often a director dials a peer that has another log.
const DIAL_INTERVAL: Duration = Duration::from_millis(250);
/// A daemon releases its groups before it restarts to follow another log. Here the restart is a kill,
/// which therefore comes this much later.
const RELEASE_TIME: Duration = Duration::from_millis(10);
/// The time between two attempts to carry out an [`EpochChange`].
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The evidence on which a director takes over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    PowerFencing,
    TieBreaker,
}

/// The files that a mechanism leaves for the next process.
#[derive(Default)]
pub struct PairFiles {
    /// In the runtime directory.
    mandate: Option<Mandate>,
    /// In the runtime directory.
    current_record: Option<Record>,
    /// In the data directory, as the next start reads it.
    durable_record: Option<Record>,
}

impl PairFiles {
    /// Applies the effect of a forced recovery.
    pub fn recover(&mut self) {
        let stored = self.load_record();
        self.current_record = None;
        self.durable_record = stored.map(Record::after_recovery);
    }

    /// The record with which a process starts.
    fn load_record(&self) -> Option<Record> {
        let durable = self.durable_record?;
        Some(self.current_record.unwrap_or(durable))
    }

    /// Applies the effect of a reboot.
    pub fn clear_runtime_dir(&mut self) {
        *self = Self {
            durable_record: self.durable_record.map(Record::after_boot),
            ..Self::default()
        };
    }
}

pub struct PairDirector {
    pid: u64,
    peer: NodeId,
    started_at: Time,
    driver: Driver,
    timer: Timer,
    /// The epoch that the peer has last presented for another log.
    other_epoch: Option<ClusterEpoch>,
    grace: QuorumGrace,
    dial_at: Time,
    /// The earliest time of the next attempt to change the epoch.
    change_epoch_at: Time,
    taken_over_at: Time,
    /// The end of the [`RELEASE_TIME`].
    may_follow_at: Time,
    must_restart: bool,
}

enum Driver {
    PowerFencing(Box<PowerIo>),
    TieBreaker(Box<TieBreakerIo>),
}

/// The facts that either driver needs for an event.
#[derive(Clone, Copy)]
struct Inputs<'a> {
    director: &'a Director,
    other_epoch: Option<ClusterEpoch>,
    now: LeaseInstant,
}

impl PairDirector {
    pub fn new(env: &Environment, host: &Host, mechanism: Mechanism, pid: u64) -> Self {
        let peer = env.directors.iter().find(|node| **node != host.id);
        let peer = *peer.expect("a pair has two directors");
        let driver = match mechanism {
            Mechanism::PowerFencing => {
                Driver::PowerFencing(Box::new(PowerIo::new(host, peer, pid)))
            }
            Mechanism::TieBreaker => {
                Driver::TieBreaker(Box::new(TieBreakerIo::new(env, host, peer)))
            }
        };

        Self {
            pid,
            peer,
            started_at: env.now,
            driver,
            timer: Timer::default(),
            other_epoch: None,
            grace: QuorumGrace::default(),
            dial_at: env.now,
            change_epoch_at: env.now,
            taken_over_at: Time::ZERO,
            may_follow_at: Time::ZERO,
            must_restart: false,
        }
    }

    /// Whether the process has stored its decision to follow another log.
    pub fn must_restart(&self) -> bool {
        self.must_restart
    }

    /// Whether the mechanism would let this director replace its peer, as `hamesh status` reports.
    pub fn is_ready(&self, now: LeaseInstant) -> bool {
        match &self.driver {
            Driver::PowerFencing(driver) => driver.is_ready(),
            Driver::TieBreaker(driver) => driver.is_ready(now),
        }
    }

    pub fn on_kill(self, env: &mut Environment, host: &Host) {
        if let Driver::PowerFencing(mut driver) = self.driver {
            driver.kill_agent(env, host);
        }
    }

    /// Handles a message from the peer, before the replica does.
    pub fn receive(
        &mut self,
        cx: &mut Context<'_>,
        director: &Director,
        now: LeaseInstant,
        message: &Message,
    ) -> Filter {
        let inputs = self.inputs(director, now);
        match &mut self.driver {
            Driver::PowerFencing(driver) => {
                driver.receive(cx, inputs, message);
                Filter::Deliver
            }
            Driver::TieBreaker(driver) => driver.receive(cx, now, message),
        }
    }

    pub fn handle(
        &mut self,
        cx: &mut Context<'_>,
        director: &Director,
        now: LeaseInstant,
        event: PairEvent,
    ) {
        let inputs = self.inputs(director, now);
        match (event, &mut self.driver) {
            (PairEvent::Timer, _) => self.on_timer(cx, inputs),
            // A handshake that has waited for a paused process does not reach the next one.
            (PairEvent::Hello(_, sent_at), _) if sent_at < self.started_at => {}
            (PairEvent::Hello(other, _), _) => {
                self.on_lease_handshake(cx, now, other);
                self.on_hello(cx, other);
            }
            (PairEvent::Refusal(other), _) => self.on_lease_handshake(cx, now, other),
            (PairEvent::ChangeEpoch(change), _) => self.change_epoch(cx, inputs, change),
            (PairEvent::Store, _) => self.store_next_part(cx, inputs),
            (PairEvent::Beacon(tag, sender), Driver::TieBreaker(driver)) => {
                driver.on_beacon(cx, inputs, tag, sender);
            }
            (PairEvent::GatewayAnswer(sent_at), Driver::TieBreaker(driver)) => {
                driver.on_answer(inputs, sent_at);
            }
            (PairEvent::AgentExit(run), Driver::PowerFencing(driver)) => {
                driver.on_agent_exit(cx, inputs, run);
            }
            (PairEvent::Beacon(..) | PairEvent::GatewayAnswer(_) | PairEvent::AgentExit(_), _) => {}
        }
    }

    /// Passes the log to the mechanism, acts on its state and sets the timer. Must follow each
    /// event.
    pub fn finish_event(&mut self, cx: &mut Context<'_>, director: &Director, now: LeaseInstant) {
        if self.must_restart {
            return;
        }

        let inputs = self.inputs(director, now);
        let (change, delay) = match &mut self.driver {
            Driver::PowerFencing(driver) => {
                driver.update(cx, inputs);
                (driver.epoch_change(), driver.next_delay(cx.env.now))
            }
            Driver::TieBreaker(driver) => {
                driver.update(cx, inputs);
                (
                    driver.epoch_change(),
                    driver.next_delay(now).unwrap_or(DIAL_INTERVAL),
                )
            }
        };

        if let Some(change) = change {
            self.request(cx, change);
        }
        if let Some(delay) = self.timer.set(cx.env, delay) {
            self.schedule(cx, delay, PairEvent::Timer);
        }
    }

    fn inputs<'a>(&self, director: &'a Director, now: LeaseInstant) -> Inputs<'a> {
        Inputs {
            director,
            other_epoch: self.other_epoch,
            now,
        }
    }

    fn on_timer(&mut self, cx: &mut Context<'_>, inputs: Inputs<'_>) {
        if !self.timer.fire(cx.env.now) {
            return;
        }

        match &mut self.driver {
            Driver::PowerFencing(driver) => driver.on_timer(cx, inputs),
            Driver::TieBreaker(driver) => driver.on_timer(cx, inputs),
        }

        let summary = self.summarize_log(cx);
        let is_cut = cx.env.is_mesh_cut(cx.host.id, self.peer);
        let has_other_log = cx.env.logs.get(&self.peer) != Some(&summary.origin);
        if has_other_log && !is_cut && cx.env.now >= self.dial_at {
            self.dial_at = cx.env.now + DIAL_INTERVAL;
            let hello = PairEvent::Hello(summary, cx.env.now);
            send(cx.env, self.peer, hello);
        }
    }

    fn schedule(&self, cx: &mut Context<'_>, delay: Duration, event: PairEvent) {
        cx.env
            .deliver(delay, cx.host.id, Some(self.pid), ProcessEvent::Pair(event));
    }
}

// The takeover.
impl PairDirector {
    /// Passes `change` to the daemon's main thread, which may act on it much later.
    fn request(&mut self, cx: &mut Context<'_>, change: EpochChange) {
        if cx.env.now < self.change_epoch_at {
            return;
        }

        let delay = if cx.env.fault_occurs(50) {
            cx.env.millis(0..4_000)
        } else {
            cx.env.micros(100..2_000)
        };
        self.change_epoch_at = cx.env.now + delay + RETRY_INTERVAL;
        self.schedule(cx, delay, PairEvent::ChangeEpoch(change));
    }

    fn change_epoch(&mut self, cx: &mut Context<'_>, inputs: Inputs<'_>, change: EpochChange) {
        match change {
            EpochChange::Advance(advance) => {
                cx.env.coverage.add("pair: advance of the epoch proposed");
                cx.replica.propose(cx.env, advance.command());
            }
            EpochChange::TakeOver(takeover) => {
                let old_leases = (self.started_at + promise(cx)).saturating_sub(cx.env.now);
                if takeover.delay(&cx.replica.raft.state, old_leases) == Some(Duration::ZERO) {
                    self.take_over(cx, inputs.now, takeover);
                }
            }
        }
    }

    fn take_over(&mut self, cx: &mut Context<'_>, now: LeaseInstant, takeover: Takeover) {
        self.taken_over_at = cx.env.now;
        let was_storing = cx.host.lagging_disk.is_some();
        cx.env.logs.insert(cx.host.id, takeover.epoch.log_origin());
        cx.env.rejoining.remove(&cx.host.id);
        cx.replica.take_over(cx.env, cx.host, now, takeover.epoch);

        let step = match takeover.cause {
            TakeoverCause::PeerOff => "pair: takeover with power fencing",
            TakeoverCause::PeerSilent => "pair: takeover with a tie-breaker",
            TakeoverCause::LogStalled => "pair: takeover from a stalled log",
        };
        cx.host.finish_log_step(cx.env, step);
        if !was_storing {
            self.start_write(cx);
        }
    }

    fn start_write(&self, cx: &mut Context<'_>) {
        let delay = if disk::is_device_stalled(cx.env, cx.host) {
            disk::RETRY_INTERVAL
        } else {
            disk::write_time(cx.env, cx.host)
        };
        self.schedule(cx, delay, PairEvent::Store);
    }

    /// Completes one write of the new log: first its snapshot, then its entries, then `node.toml`.
    fn store_next_part(&self, cx: &mut Context<'_>, inputs: Inputs<'_>) {
        if disk::is_device_stalled(cx.env, cx.host) {
            return self.start_write(cx);
        }

        let settled_log = inputs.director.settled_log(inputs.now);
        let elapsed = cx.env.now - self.taken_over_at;
        let host = &mut *cx.host;
        let log = host.disk.followed_log();
        match &host.lagging_disk {
            Some(stored) if stored.followed_log().origin != log.origin => {
                host.lagging_disk = Some(Disk {
                    log: Vec::new(),
                    ..host.disk.clone()
                });
                host.finish_log_step(cx.env, "pair: first snapshot stored");
                self.start_write(cx);
            }
            Some(_) if !may_end_deferral(&cx.replica.raft.state, settled_log, elapsed) => {
                self.schedule(cx, RETRY_INTERVAL, PairEvent::Store);
            }
            Some(_) => {
                host.lagging_disk = None;
                cx.replica.update_log_status(cx.env, host, inputs.now);
                host.finish_log_step(cx.env, "pair: new log stored");
                self.start_write(cx);
            }
            None => host.followed_log = host.followed_log.updated(&host.disk.snapshot.state),
        }
    }
}

// The reunion.
impl PairDirector {
    fn summarize_log(&mut self, cx: &Context<'_>) -> LogSummary {
        let view = cx.replica.view();
        let peers = cx.env.connected_peers(cx.host.id);
        let supporters = count_supporters(&view, cx.host.id, cx.host.incarnation, &peers);
        self.grace
            .update(disk::instant(cx.env.now), &view.state, supporters > 0);

        let followed = cx.host.followed_log.updated(&view.state);
        LogSummary {
            supporters,
            ..LogSummary::new(followed, view.log_status)
        }
    }

    /// A node with an unusable log has no peers on the lease port.
    fn on_lease_handshake(&mut self, cx: &mut Context<'_>, now: LeaseInstant, other: LogSummary) {
        if let Driver::TieBreaker(driver) = &mut self.driver
            && cx.host.log_status().is_usable()
        {
            driver.on_peer_log(now, other.followed());
            cx.env
                .notify(cx.host.id, ExecutorEvent::Handshake(self.peer));
        }
    }

    fn on_hello(&mut self, cx: &mut Context<'_>, other: LogSummary) {
        let local = self.summarize_log(cx);
        if other.origin == local.origin {
            return;
        }
        if !cx.env.is_mesh_cut(cx.host.id, self.peer) {
            send(cx.env, self.peer, PairEvent::Refusal(local));
        }

        if self.other_epoch != Some(other.epoch) {
            self.other_epoch = Some(other.epoch);
            self.may_follow_at = cx.env.now + RELEASE_TIME;
        }
        if cx.env.now < self.may_follow_at {
            return;
        }

        let is_in_grace = self.grace.end().is_some();
        match choose(local, other, Listing::Member, is_in_grace) {
            LogChoice::Keep => {}
            LogChoice::Follow => self.follow(cx, other),
            LogChoice::Overrule if is_within_lead(other.epoch, local.epoch) => {
                overrule(cx, other.epoch);
            }
            choice @ (LogChoice::Overrule | LogChoice::Stop) => {
                let id = cx.host.id;
                cx.env.fail(format!(
                    "one log: {id} has {local:?}, and reacts to {other:?} with {choice:?}"
                ));
            }
        }
    }

    /// Marks the log as unusable, and then names the other log in `node.toml`.
    fn follow(&mut self, cx: &mut Context<'_>, other: LogSummary) {
        let host = &mut *cx.host;
        if host.lagging_disk.is_some() || disk::is_device_stalled(cx.env, host) {
            return;
        }

        host.disk.fault = Some(fault_after_following(host.disk.fault));
        let files = &mut host.pair_files;
        files.current_record = files.current_record.map(Record::after_following);
        self.must_restart = true;
        let crashes_between_writes = cx.env.fault_occurs(100);
        if !crashes_between_writes {
            host.followed_log = other.followed();
        }
        host.finish_log_step(cx.env, "pair: other log followed");
    }
}

/// The longest promise that either director can make.
fn promise(cx: &Context<'_>) -> Duration {
    let ttl = cx.host.settings().profile.ttl;
    longest_promise(&cx.replica.raft.state, ttl, cx.env.close_delay)
}

/// Passes `event` to whichever process runs on `to`.
fn send(env: &mut Environment, to: NodeId, event: PairEvent) {
    let delay = env.micros(100..400);
    env.deliver(delay, to, None, ProcessEvent::Pair(event));
}

/// Whether [`EPOCH_LEAD`] can explain that the peer's epoch `other` is later than `local`, although
/// the local director took over last.
fn is_within_lead(other: ClusterEpoch, local: ClusterEpoch) -> bool {
    other.start_time() < local.start_time() + EPOCH_LEAD
}

/// Moves the local log to an epoch after the peer's epoch `rival`, as the daemon does, so that the
/// peer follows this log.
fn overrule(cx: &mut Context<'_>, rival: ClusterEpoch) {
    let command = Command::AdvanceEpoch {
        epoch: rival.next(rival.first_token, cx.env.wall_time()),
        foreign_token: FencingToken(rival.first_token),
    };
    cx.env.coverage.add("pair: earlier takeover overruled");
    cx.replica.propose(cx.env, command);
}
