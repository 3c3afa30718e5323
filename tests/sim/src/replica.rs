//! The part of a process that every member runs. Connects the real voter, grantor and membership
//! planner to the Raft model.

use crate::clocks::Time;
use crate::disk::{self, Writer};
use crate::environment::{Environment, IDLE_TIMEOUT, LanReports, Timer};
use crate::event::{Message, ProcessEvent};
use crate::host::Host;
use crate::log::{Disk, Payload, Snapshot, membership_of};
use crate::raft::{Output, Raft, Rpc};
use crate::version::Version;
use hamesh_config::RaftTiming;
use hamesh_director::membership::departure::{Departure, DepartureStep};
use hamesh_director::membership::planner::{
    self, ClusterSnapshot, Planner, REACHABLE_WINDOW, is_demoted,
};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::grantor::{self, Grantor, LogProgress};
use hamesh_fencing::message::{Message as LeaseMessage, STANDBY_ROUND};
use hamesh_fencing::placement::LanReachability;
use hamesh_fencing::voter::{self, Voter};
use hamesh_state::command::{ClusterEpoch, Command, Handover, Leadership, NodeId, SessionId};
use hamesh_state::disk::DiskHealth;
use hamesh_state::followers::Followers;
use hamesh_state::leader_contact::LeaderContact;
use hamesh_state::membership::Membership;
use hamesh_state::rejoin::{Demotion, Rejoin, Step, UnusableLog};
use hamesh_state::{ClusterView, LogStatus};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How often the planner runs, gossip is read, and lost connections are retried.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REGISTER_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Shorter than the default, because a schedule lasts only seconds.
const MAX_HOLD_DOWN: Duration = Duration::from_secs(4);
const MAX_PROPOSAL_HOPS: u8 = 2;

pub struct Replica {
    pub raft: Raft,
    pub voter: Voter,
    /// Events that the caller must pass to the director.
    pub director_events: Vec<hamesh_director::Event>,
    /// False while power fencing keeps the node from serving.
    pub may_register: bool,
    log_status: LogStatus,
    /// Set while the log is unusable.
    rejoin: Option<Rejoin>,
    /// The log with which the process must restart, once it has been demoted.
    pub replacement: Option<Disk>,
    /// The `Rejoin` entries of demoted nodes that this leader has appended, but not yet applied.
    demotions: Vec<PendingDemotion>,
    id: NodeId,
    incarnation: u64,
    pid: u64,
    version: Version,
    timing: RaftTiming,
    timer: Timer,
    poll_at: Time,
    register_at: Time,
    writer: Writer,
    /// Whether the disk was stalled after the last event.
    is_disk_stalled: bool,
    /// Of the latest leadership.
    followers: Followers,
    /// Set while the last append has come from an idle leader.
    idle_leader: Option<LeaderContact>,
    log_generation: u64,
    applied_membership: Arc<Membership>,
    grantor: Grantor,
    grantor_inputs: GrantorInputs,
    planner: Planner,
    lifecycle: Lifecycle,
}

/// The values last passed to the grantor, which is only informed of changes.
#[derive(Default)]
struct GrantorInputs {
    leadership: Option<Leadership>,
    responsive: BTreeSet<NodeId>,
    progress: LogProgress,
    lan_reports: LanReports,
}

struct PendingDemotion {
    node: NodeId,
    incarnation: u64,
    demotion: Demotion,
}

enum Lifecycle {
    Running,
    Stopping(Departure),
    Stopped,
}

impl Replica {
    pub fn new(env: &mut Environment, host: &Host, pid: u64, now: LeaseInstant) -> Self {
        let timing = host.settings().profile.raft;

        // The daemons wake when they see a new connection.
        for peer in host.disk.snapshot.state.members.keys() {
            if *peer != host.id {
                env.send(host.id, *peer, Message::Raft(Rpc::Wake));
            }
        }

        let mut voter = Voter::new(host.id, now);
        voter.handle(now, voter::Event::LogStatus(host.log_status()));
        let raft = Raft::start(host.id, &host.disk, env.now + election_timeout(env, timing));
        Self {
            rejoin: begin_rejoin(host, &raft),
            raft,
            voter,
            director_events: Vec::new(),
            may_register: true,
            log_status: host.log_status(),
            replacement: None,
            demotions: Vec::new(),
            id: host.id,
            incarnation: host.incarnation,
            pid,
            version: host.version,
            timing,
            timer: Timer::default(),
            poll_at: env.now,
            register_at: env.now,
            writer: Writer::new(env.now),
            is_disk_stalled: disk::is_stalled(env, host),
            followers: Followers::new(Leadership::default(), timing, disk::instant(env.now)),
            idle_leader: None,
            log_generation: 0,
            applied_membership: Arc::new(host.disk.snapshot.membership.clone()),
            grantor: Grantor::new(now, MAX_HOLD_DOWN),
            grantor_inputs: GrantorInputs::default(),
            planner: Planner::default(),
            lifecycle: Lifecycle::Running,
        }
    }

    /// Starts handing over the vote and the leadership, once the director has stopped.
    pub fn stop(&mut self, now: LeaseInstant) {
        (self.lifecycle, self.poll_at) = (Lifecycle::Stopping(Departure::new(now)), Time::ZERO);
    }

    pub fn is_stopping(&self) -> bool {
        !matches!(self.lifecycle, Lifecycle::Running)
    }

    pub fn has_stopped(&self) -> bool {
        matches!(self.lifecycle, Lifecycle::Stopped)
    }

    /// Sends a command to the leader, if one is known.
    pub fn propose(&mut self, env: &mut Environment, command: Command) {
        self.wake(env);
        if let Some(leader) = self.raft.leader {
            env.send(self.id, leader, Message::Propose { command, hops: 0 });
        }
    }

    pub fn disk_health(&self, now: Time) -> DiskHealth {
        self.writer.health(now)
    }

    /// Empty unless this node is the leader.
    pub fn lagging_followers(&self, now: Time) -> BTreeSet<NodeId> {
        if self.raft.is_leader() {
            self.followers.lagging(disk::instant(now))
        } else {
            BTreeSet::new()
        }
    }

    /// A node that has noticed a fault of its disk neither sends nor receives Raft messages.
    fn has_left_raft(&self, env: &Environment) -> bool {
        self.disk_health(env.now).fault.is_some()
    }

    pub fn on_timer(&mut self, env: &mut Environment, host: &Host, now: LeaseInstant) {
        if !self.timer.fire(env.now) {
            return;
        }
        if disk::is_stalled(env, host) {
            // A campaign begins with a write.
            self.raft.election_at = env.now + self.timing.election_max;
        }
        if !self.log_status.is_usable() {
            self.raft.election_at = env.now + self.timing.election_max;
        }
        if self.voter.poll_silence(now) {
            self.wake(env);
        }
        self.raft.tick(env.now, election_timeout(env, self.timing));
        self.send_due_heartbeat(env);
        if env.now >= self.poll_at {
            self.poll_at = env.now + POLL_INTERVAL;
            self.register(env, host);
            self.fetch_snapshot(env);
            self.plan_membership(env, now);
            self.update_lan_reports(env, now);
        }
        self.force_voters(env);
        if self.is_grantor_due(now) {
            self.run_grantor(env, now, grantor::Event::Tick(self.voter.activities(now)));
            if self.voter.lacks_mandate(now) {
                self.run_grantor(env, now, grantor::Event::MandateMissing);
            }
            if self.is_grantor_due(now) {
                env.fail(format!(
                    "no busy loop: the grantor of {} is still due after a tick",
                    self.id
                ));
            }
        }
    }

    pub fn on_flushed(
        &mut self,
        env: &mut Environment,
        host: &mut Host,
        generation: u64,
        index: u64,
    ) {
        if generation != self.log_generation {
            return;
        }
        if self.writer.finish_write(env, host) {
            self.raft.flushed(index);
            self.raft.persist(&mut host.disk);
        } else {
            env.deliver(
                disk::RETRY_INTERVAL,
                self.id,
                Some(self.pid),
                ProcessEvent::Flushed { generation, index },
            );
        }
    }

    pub fn receive(
        &mut self,
        env: &mut Environment,
        host: &mut Host,
        now: LeaseInstant,
        from: NodeId,
        message: Message,
    ) {
        if !self.version.can_decode(&message) {
            return env.count("upgrade: message not decodable");
        }
        match message {
            Message::Lease(_) | Message::Forged(_) if !self.log_status.is_usable() => {}
            Message::Lease(message) | Message::Forged(message) => {
                self.receive_lease_message(env, now, from, message);
            }
            Message::Raft(rpc) if !self.accepts(&rpc) => env.count("rejoin: Raft message refused"),
            Message::Raft(rpc) => self.receive_rpc(env, from, rpc),
            Message::Demoted(incarnation, demotion) => {
                if let Some(rejoin) = &mut self.rejoin
                    && incarnation == self.incarnation
                {
                    rejoin.on_demoted(demotion);
                    self.fetch_snapshot(env);
                }
            }
            Message::FetchSnapshot if !self.log_status.is_usable() => {}
            Message::FetchSnapshot => {
                env.send(self.id, from, Message::Snapshot(self.raft.snapshot()));
            }
            Message::Snapshot(snapshot) => self.continue_rejoin(env, host, now, snapshot),
            Message::Heartbeat(_) | Message::HeartbeatAnswer(..) => {}
            Message::Propose { command, hops } => match (self.raft.leading(), self.raft.leader) {
                (Some(leadership), _) => {
                    self.append(env, leadership, self.grantor.assign_next_holders(command));
                }
                (None, Some(leader)) if leader != self.id && hops < MAX_PROPOSAL_HOPS => {
                    // A witness only names the leader, which the sender must then reach itself.
                    let is_director = env.directors.contains(&self.id);
                    let sender = if is_director { self.id } else { from };
                    env.send(
                        sender,
                        leader,
                        Message::Propose {
                            command,
                            hops: hops + 1,
                        },
                    );
                }
                (None, _) => {}
            },
        }
    }

    fn receive_rpc(&mut self, env: &mut Environment, from: NodeId, mut rpc: Rpc) {
        if self.has_left_raft(env) {
            return;
        }
        self.record_contact(env, from, &rpc);
        // Until then, a node whose disk hangs responds to heartbeats, but it cannot vote or apply
        // entries as a follower.
        if self.is_disk_stalled {
            match &mut rpc {
                Rpc::Append { commit, .. } => *commit = 0,
                Rpc::RequestVote { .. }
                | Rpc::Voted(_)
                | Rpc::Install { .. }
                | Rpc::TimeoutNow(_) => return,
                Rpc::Rejected(_) | Rpc::Matched { .. } | Rpc::Mismatch { .. } | Rpc::Wake => {}
            }
        }

        let is_current_append =
            matches!(rpc, Rpc::Append { leadership, .. } if leadership >= self.raft.vote());
        self.raft
            .receive(env.now, from, rpc, election_timeout(env, self.timing));
        if is_current_append {
            self.wait_for_idle_leader(env);
        }
    }

    fn receive_lease_message(
        &mut self,
        env: &mut Environment,
        now: LeaseInstant,
        from: NodeId,
        message: LeaseMessage,
    ) {
        match message {
            LeaseMessage::SessionReport(report) if report.round != STANDBY_ROUND => {
                self.run_grantor(env, now, grantor::Event::ReportReceived(from, report));
            }
            LeaseMessage::Claimed(token) => {
                self.run_grantor(env, now, grantor::Event::Claimed(from, token));
            }
            LeaseMessage::Relay(proposals) => {
                self.run_grantor(env, now, grantor::Event::Relayed(from, proposals));
            }
            LeaseMessage::Ack(_)
            | LeaseMessage::SessionReport(_)
            | LeaseMessage::TransferReady(_)
            | LeaseMessage::Ping(..)
            | LeaseMessage::Pong(_)
            | LeaseMessage::BeaconEcho(_) => {
                self.director_events
                    .push(hamesh_director::Event::Message(from, message));
            }
            LeaseMessage::Renew(_) | LeaseMessage::SessionQuery(_) => {
                if let LeaseMessage::SessionQuery(query) = &message
                    && !self.raft.is_flushed()
                    && self
                        .raft
                        .state
                        .sessions
                        .get(&query.sid)
                        .is_some_and(|session| session.is_fenced())
                {
                    env.count("lease: voter queried before flushing the fence");
                }
                for voter::Action::Reply(reply) in self
                    .voter
                    .handle(now, voter::Event::Received(from, &message))
                {
                    env.send(self.id, from, Message::Lease(reply));
                }
            }
        }
    }

    /// Handles Raft's outputs, starts a flush and sets the timer. Must follow each of the other
    /// event handlers.
    pub fn finish_event(&mut self, env: &mut Environment, host: &mut Host, now: LeaseInstant) {
        self.handle_raft_outputs(env, host, now);
        self.update_grantor(env, now);
        self.handle_raft_outputs(env, host, now);
        self.is_disk_stalled = disk::is_stalled(env, host);
        if let Some(delay) = self
            .writer
            .start_write(env, host, self.raft.has_unflushed())
        {
            let event = ProcessEvent::Flushed {
                generation: self.log_generation,
                index: self.raft.last().1,
            };
            env.deliver(delay, self.id, Some(self.pid), event);
        }
        let lease_delay = [
            self.grantor.next_deadline(now),
            self.voter.silence_deadline(),
        ]
        .into_iter()
        .flatten()
        .map(|deadline| now.until(deadline))
        .min();
        let raft_deadline = self.next_heartbeat().unwrap_or(self.raft.election_at);
        let delay = raft_deadline
            .min(self.poll_at)
            .saturating_sub(env.now)
            .min(lease_delay.unwrap_or(Duration::MAX));
        if let Some(delay) = self.timer.set(env, delay) {
            env.deliver(delay, self.id, Some(self.pid), ProcessEvent::ReplicaTimer);
        }
    }

    fn handle_raft_outputs(&mut self, env: &mut Environment, host: &mut Host, now: LeaseInstant) {
        loop {
            self.raft.compact(&mut host.disk);
            host.disk.vote = host.disk.vote.max(self.raft.vote());
            let outputs = self.raft.take_outputs();
            if outputs.is_empty() {
                return;
            }
            for output in outputs.into_iter() {
                self.handle_raft_output(env, host, now, output);
            }
        }
    }

    fn handle_raft_output(
        &mut self,
        env: &mut Environment,
        host: &mut Host,
        now: LeaseInstant,
        output: Output,
    ) {
        match output {
            Output::Send(to, rpc) => self.send_rpc(env, to, rpc),
            Output::Appended(index, entry) => {
                if let Payload::Command(command) = &entry.payload {
                    self.voter
                        .handle(now, voter::Event::Appended(index, command));
                }
                if let Some(membership) = membership_of(index, &entry) {
                    self.voter
                        .handle(now, voter::Event::MembershipAppended(membership));
                }
            }
            Output::Truncated(from) => {
                env.count("raft: log truncated");
                self.rewrite_log(host);
                self.voter.handle(now, voter::Event::Truncated(from));
            }
            Output::Flushed(index) => drop(self.voter.handle(now, voter::Event::Flushed(index))),
            Output::Compacted => {
                env.count("raft: log compacted");
                self.raft.persist(&mut host.disk);
            }
            Output::Installed => {
                env.count("raft: snapshot installed");
                host.disk.snapshot = self.raft.snapshot();
                self.rewrite_log(host);
            }
            Output::Elected => {
                self.followers =
                    Followers::new(self.raft.vote(), self.timing, disk::instant(env.now));
                env.record(self.id, "raft: leader elected");
                if self.version == Version::Older {
                    env.count("upgrade: older build elected");
                }
            }
            Output::Expired(sid, node) => env.observed.expired.push((sid, node)),
            Output::Applied => self.on_applied(env, now),
        }
    }

    fn send_rpc(&mut self, env: &mut Environment, to: NodeId, mut rpc: Rpc) {
        if let Rpc::Append { is_idle, .. } = &mut rpc {
            *is_idle = self.followers.is_idle();
        }
        if matches!(rpc, Rpc::Append { .. } | Rpc::Install { .. }) {
            self.followers.request_sent(disk::instant(env.now), to);
        }
        if !self.has_left_raft(env) {
            env.send(self.id, to, Message::Raft(rpc));
        }
    }

    fn rewrite_log(&mut self, host: &mut Host) {
        self.log_generation += 1;
        self.writer.restart_write();
        self.raft.persist(&mut host.disk);
    }

    fn on_applied(&mut self, env: &mut Environment, now: LeaseInstant) {
        if !self.raft.is_flushed() {
            env.count("raft: applied before flushing");
        }
        if self.raft.membership != self.applied_membership {
            (self.applied_membership, env.observed.voters_changed_at) =
                (self.raft.membership.clone(), env.now);
        }
        let ClusterView {
            state,
            applied,
            membership,
            effective,
            log_status,
        } = self.view();
        // A crash may still undo the entries of an unstored log.
        if log_status != LogStatus::Unstored {
            env.observed.applied.push((self.id, applied, state.clone()));
        }
        self.voter
            .handle(now, voter::Event::Applied(applied, &state, &membership));
        self.run_grantor(env, now, grantor::Event::Applied(state.clone(), membership));
        self.director_events
            .push(hamesh_director::Event::Applied(applied, state, effective));
        self.confirm_demotions(env);
    }

    pub fn view(&self) -> ClusterView {
        ClusterView {
            state: self.raft.state.clone(),
            applied: self.raft.applied,
            membership: Membership::clone(&self.raft.membership),
            effective: Membership::clone(&self.raft.effective()),
            log_status: self.log_status,
        }
    }

    fn register(&mut self, env: &mut Environment, host: &Host) {
        let (member, incarnation) = (&self.raft.state.members[&self.id], host.incarnation);
        // A node that has replaced its log hears from no leader until it has registered.
        let is_returning = member.rejoining && self.raft.leader.is_none();
        if member.incarnation != incarnation
            && env.now >= self.register_at
            && self.may_register
            && self.log_status.is_usable()
            && (self.raft.leader.is_some() || is_returning)
        {
            self.register_at = env.now + REGISTER_RETRY_INTERVAL;
            let (rack, address) = (member.rack.clone(), member.address.clone());
            let command = Command::Register {
                node: self.id,
                incarnation,
                rack,
                address,
            };
            if is_returning {
                self.propose_through_peer(env, command);
            } else {
                self.propose(env, command);
            }
        }
    }
}

// Heartbeats, and the idle state.
impl Replica {
    /// `None` unless this node is the leader.
    fn next_heartbeat(&self) -> Option<Time> {
        let next = || disk::time(self.followers.next_heartbeat(&self.raft.effective()));
        self.raft.is_leader().then(next)
    }

    fn send_due_heartbeat(&mut self, env: &mut Environment) {
        let is_current = self.followers.leadership() == self.raft.vote();
        if !is_current || self.next_heartbeat().is_none_or(|due| env.now < due) {
            return;
        }

        self.followers
            .start_heartbeat(disk::instant(env.now), &self.raft.effective());
        if self.followers.is_idle() {
            env.count("raft: idle heartbeat");
        }
        self.raft.heartbeat();
    }

    /// Updates the records of the leader and of the followers with a received message.
    fn record_contact(&mut self, env: &mut Environment, from: NodeId, rpc: &Rpc) {
        let now = disk::instant(env.now);
        let own = self.followers.leadership();

        match *rpc {
            Rpc::Matched { leadership, index } if leadership == own => {
                let is_current = index >= self.raft.applied;
                self.followers.response_received(now, from, is_current);
            }
            Rpc::Mismatch { leadership, .. } if leadership == own => {
                self.followers.response_received(now, from, false);
            }
            Rpc::Append {
                leadership,
                is_idle,
                ..
            } if leadership >= self.raft.vote() => {
                self.idle_leader = is_idle.then(|| LeaderContact::new(now, from, is_idle));
            }
            Rpc::RequestVote { .. } | Rpc::TimeoutNow(_) => self.idle_leader = None,
            Rpc::Wake => self.wake(env),
            Rpc::Append { .. }
            | Rpc::Matched { .. }
            | Rpc::Mismatch { .. }
            | Rpc::Voted(_)
            | Rpc::Rejected(_)
            | Rpc::Install { .. } => {}
        }
    }

    /// Starts the election timeout at the end of an idle leader's lease.
    fn wait_for_idle_leader(&mut self, env: &mut Environment) {
        if let Some(leader) = &self.idle_leader {
            let lease_end = disk::time(leader.lease_end(&self.timing, &self.raft.membership));
            self.raft.election_at = lease_end + election_timeout(env, self.timing);
        }
    }

    /// Ends the idle state, because a leader is needed.
    fn wake(&mut self, env: &mut Environment) {
        let now = disk::instant(env.now);
        self.followers.wake(now);

        let needs_request = self
            .idle_leader
            .as_mut()
            .is_some_and(|leader| leader.wake(now));
        if !needs_request {
            return;
        }

        env.count("raft: follower woke an idle leader");
        let previous = self.raft.election_at;
        self.wait_for_idle_leader(env);
        self.raft.election_at = self.raft.election_at.min(previous);

        for voter in self.raft.effective().voters() {
            if voter != self.id {
                self.send_rpc(env, voter, Rpc::Wake);
            }
        }
    }

    /// Appends an entry, unless `leadership` has ended.
    fn append_entry(&mut self, env: &Environment, leadership: Leadership, payload: Payload) {
        self.followers.wake(disk::instant(env.now));
        self.raft.propose(leadership, payload);
    }

    /// This node and the followers that match `condition`. Empty unless this node is the leader.
    fn select_members(&self, condition: impl Fn(NodeId) -> bool) -> BTreeSet<NodeId> {
        if !self.raft.is_leader() {
            return BTreeSet::new();
        }

        let mut nodes = self.raft.effective().members();
        nodes.retain(|node| condition(*node));
        nodes.insert(self.id);
        nodes
    }

    fn responsive_nodes(&self, env: &Environment) -> BTreeSet<NodeId> {
        let now = disk::instant(env.now);
        self.select_members(|node| self.followers.responsive_until(node) > Some(now))
    }

    fn reachable_nodes(&self, env: &Environment) -> BTreeSet<NodeId> {
        self.select_members(|node| {
            let age = self.followers.contact_age(disk::instant(env.now), node);
            age.is_some_and(|age| age < REACHABLE_WINDOW)
        })
    }
}

// The grantor.
impl Replica {
    fn is_grantor_due(&self, now: LeaseInstant) -> bool {
        self.grantor
            .next_deadline(now)
            .is_some_and(|deadline| now.reached(deadline))
    }

    fn update_grantor(&mut self, env: &mut Environment, now: LeaseInstant) {
        let (leadership, last) = (self.raft.leading(), &self.grantor_inputs);
        let responsive = self.responsive_nodes(env);
        if leadership == last.leadership
            && responsive == last.responsive
            && self.raft.is_progress_unchanged(&last.progress)
        {
            return;
        }
        // The daemon passes the reports on every node, so a new leader never has those of its last
        // term.
        if leadership != last.leadership {
            self.update_lan_reports(env, now);
        }
        let progress = self.raft.progress();
        self.run_grantor(env, now, grantor::Event::LeadershipChanged(leadership));
        self.run_grantor(env, now, grantor::Event::ReachableNodes(responsive.clone()));
        self.run_grantor(env, now, grantor::Event::Progress(progress.clone()));
        let inputs = &mut self.grantor_inputs;
        (inputs.leadership, inputs.responsive, inputs.progress) =
            (leadership, responsive, progress);
    }

    fn update_lan_reports(&mut self, env: &mut Environment, now: LeaseInstant) {
        if !self.raft.is_leader() {
            return;
        }
        let reports = env
            .forced_lan_reports
            .clone()
            .unwrap_or_else(|| env.gossip.lan_reports());
        if reports != self.grantor_inputs.lan_reports {
            self.grantor_inputs.lan_reports = reports.clone();
            self.run_grantor(env, now, grantor::Event::LanReports(reports));
        }
    }

    fn run_grantor(&mut self, env: &mut Environment, now: LeaseInstant, event: grantor::Event) {
        for action in self.grantor.handle(now, event) {
            match action {
                grantor::Action::Propose(leadership, command) => {
                    if let Command::PrepareTransfer { successors, .. } = &command {
                        env.count("lease: grantor named a successor");
                        for Handover { group, .. } in successors
                            .iter()
                            .filter(|handover| self.is_preemption(&handover.group, handover.to))
                        {
                            let grant = self.raft.state.holder(group);
                            env.observed
                                .preempted
                                .extend(grant.map(|grant| (group.clone(), grant.token)));
                        }
                    }
                    self.append(env, leadership, command);
                }
                grantor::Action::SendQuery(voters, query) => {
                    for voter in voters {
                        env.send(
                            self.id,
                            voter,
                            Message::Lease(LeaseMessage::SessionQuery(query.clone())),
                        );
                    }
                }
            }
        }
    }

    /// Whether a transfer is due to priority, rather than to an operator or a LAN failure.
    fn is_preemption(&self, group: &str, successor: SessionId) -> bool {
        let (state, reports) = (&self.raft.state, &self.grantor_inputs.lan_reports);
        let is_drained = state
            .holder_node(group)
            .is_some_and(|node| state.members[&node].drained);
        let is_pinned = state
            .groups
            .get(group)
            .is_some_and(|group| group.pinned.is_some());
        let report = state
            .sessions
            .get(&successor)
            .and_then(|session| reports.get(group)?.get(&session.node));
        !is_drained && !is_pinned && report == Some(&LanReachability::Holder)
    }

    fn append(&mut self, env: &mut Environment, leadership: Leadership, command: Command) {
        let command = self.version.choose_grantees(&self.raft.state, command);
        let kinds = [
            ("command: Fence", matches!(command, Command::Fence { .. })),
            ("command: Expire", matches!(command, Command::Expire { .. })),
            ("command: Release", matches!(command, Command::Release(_))),
            (
                "command: Release of several groups",
                matches!(&command, Command::Release(releases) if releases.len() > 1),
            ),
            (
                "command: PrepareTransfer",
                matches!(command, Command::PrepareTransfer { .. }),
            ),
            (
                "command: ChooseHeirs",
                matches!(command, Command::ChooseHeirs(_)),
            ),
            (
                "command: CloseSession",
                matches!(command, Command::CloseSession { .. }),
            ),
            (
                "command: OpenSession",
                matches!(command, Command::OpenSession { .. }),
            ),
            (
                "command: Pin",
                matches!(command, Command::Pin { node: Some(_), .. }),
            ),
            (
                "command: Drain",
                matches!(command, Command::Drain { drained: true, .. }),
            ),
        ];
        kinds
            .into_iter()
            .filter(|(_, matches)| *matches)
            .for_each(|(kind, _)| env.count(kind));
        env.trace(self.id, || {
            format!("appends entry {}: {command:?}", self.raft.last().1 + 1)
        });
        let latest_state = || self.raft.latest_state();
        env.observed.changes.on_append(&command, latest_state);

        if let Command::Rejoin {
            node, incarnation, ..
        } = command
            && is_demoted(&self.view(), node)
        {
            let index = self.raft.last().1 + 1;
            self.demotions.push(PendingDemotion {
                node,
                incarnation,
                demotion: Demotion { index, leadership },
            });
        }
        self.append_entry(env, leadership, Payload::Command(command));
    }
}

// Membership changes.
impl Replica {
    fn snapshot(&self, env: &Environment) -> ClusterSnapshot {
        let without_self = |nodes: BTreeSet<NodeId>| &nodes - &[self.id].into();
        let responded = without_self(self.reachable_nodes(env));
        let mesh_peers = &responded | &env.connected_peers(self.id);
        let is_blocked = |node| {
            env.persistent_faults
                .blocked_lease_port(node, env.now.saturating_sub(IDLE_TIMEOUT))
        };
        let LogProgress {
            appended, matched, ..
        } = self.raft.progress();
        ClusterSnapshot {
            node: self.id,
            view: self.view(),
            is_leader: self.raft.leading().is_some(),
            last_log_index: appended,
            reachable: matched
                .into_iter()
                .filter(|(node, _)| responded.contains(node))
                .collect(),
            responsive: without_self(self.responsive_nodes(env)),
            lease_peers: mesh_peers
                .iter()
                .copied()
                .filter(|peer| !is_blocked(*peer) && !is_blocked(self.id))
                .collect(),
            mesh_peers,
        }
    }

    /// Returns the resignation of a leader that has finished its departure.
    fn depart(
        &mut self,
        env: &mut Environment,
        now: LeaseInstant,
        cluster: &ClusterSnapshot,
    ) -> Option<planner::Action> {
        let Lifecycle::Stopping(departure) = &mut self.lifecycle else {
            return None;
        };
        match departure.next_step(now, cluster) {
            DepartureStep::Announce => {
                let incarnation = self.raft.state.members[&self.id].incarnation;
                self.propose(
                    env,
                    Command::AnnounceStop {
                        node: self.id,
                        incarnation,
                    },
                );
                None
            }
            DepartureStep::Wait(_) if env.selects_voters() => None,
            DepartureStep::Wait(_) | DepartureStep::Done => {
                self.lifecycle = Lifecycle::Stopped;
                cluster.resignation()
            }
        }
    }

    fn plan_membership(&mut self, env: &mut Environment, now: LeaseInstant) {
        let cluster = self.snapshot(env);
        let selects_voters = env.selects_voters();
        let mut action = self.depart(env, now, &cluster);
        let is_busy = self.raft.is_leader() && self.raft.is_changing_voters();
        if !self.has_stopped() && !is_busy {
            action = self.planner.poll_action(now, &cluster);
        }

        match action {
            Some(planner::Action::ChangeVoters(voters))
                if selects_voters || self.has_rejoining_voter() =>
            {
                env.count("membership: planner changed the voters");
                if cluster
                    .view
                    .effective
                    .voters()
                    .iter()
                    .any(|node| self.raft.state.members[node].stopping)
                {
                    env.record(self.id, "membership: vote handover at a stop");
                }
                self.change_voters(env, voters);
            }
            Some(planner::Action::TransferLeadership(to)) => {
                env.record(self.id, "membership: planner moved the leadership");
                env.send(
                    self.id,
                    to,
                    Message::Raft(Rpc::TimeoutNow(self.raft.vote())),
                );
            }
            Some(planner::Action::AddLearner(node)) => {
                self.change_learners(env, &cluster.view.effective.learners | &[node].into());
            }
            Some(planner::Action::RemoveLearner(node)) => {
                self.change_learners(env, &cluster.view.effective.learners - &[node].into());
            }
            Some(planner::Action::ChangeVoters(_)) | None => {}
        }
    }

    fn force_voters(&mut self, env: &mut Environment) {
        let Some(target) = env
            .forced_voters
            .as_ref()
            .filter(|_| self.raft.leading().is_some())
        else {
            return;
        };
        let current = self.raft.effective().voters();
        // Removing the leader or a sole voter could leave a cluster that cannot elect anyone.
        let keeps_leader =
            target.contains(&self.id) && (current.len() > 1 || current.is_subset(target));
        if current != *target
            && keeps_leader
            && !self.raft.is_changing_voters()
            && self.raft.state.may_change_voters()
            && target.is_subset(&self.reachable_nodes(env))
        {
            self.change_voters(env, target.clone());
            env.count("membership: arbitrary voters forced");
        }
    }

    fn change_voters(&mut self, env: &mut Environment, target: BTreeSet<NodeId>) {
        let current = self.raft.effective();
        env.trace(self.id, || {
            format!(
                "changes the voters from {:?} to {target:?}",
                current.voters()
            )
        });
        let learners = &current.members() - &target;
        self.append_entry(
            env,
            self.raft.vote(),
            Payload::Membership(vec![current.voters(), target], learners),
        );
    }
}

// Taking over from the peer.
impl Replica {
    /// Begins a new log in memory, as `Raft::take_over` does.
    pub fn take_over(
        &mut self,
        env: &mut Environment,
        host: &mut Host,
        now: LeaseInstant,
        epoch: ClusterEpoch,
    ) {
        let state = self.raft.latest_state().continued(epoch);
        let state = state.expect("the cluster exists");
        let log = Disk::with_new_log(state, epoch.first_token, self.id, self.raft.vote().term);
        let previous = std::mem::replace(&mut host.disk, log);
        host.lagging_disk.get_or_insert(previous);

        self.raft = Raft::start(self.id, &host.disk, env.now);
        self.rejoin = None;
        self.idle_leader = None;
        self.log_generation += 1;
        self.writer = Writer::new(env.now);
        self.update_log_status(env, host, now);
    }

    /// Adopts the status of the host's log.
    pub fn update_log_status(&mut self, env: &mut Environment, host: &Host, now: LeaseInstant) {
        self.log_status = host.log_status();
        self.voter
            .handle(now, voter::Event::LogStatus(self.log_status));
        self.on_applied(env, now);
    }
}

// Rejoining with an unusable log.
impl Replica {
    fn accepts(&self, rpc: &Rpc) -> bool {
        match rpc {
            Rpc::Append { .. }
            | Rpc::Install { .. }
            | Rpc::RequestVote { .. }
            | Rpc::TimeoutNow(_) => self.log_status.is_usable(),
            Rpc::Voted(_)
            | Rpc::Rejected(_)
            | Rpc::Matched { .. }
            | Rpc::Mismatch { .. }
            | Rpc::Wake => true,
        }
    }

    fn fetch_snapshot(&self, env: &mut Environment) {
        if self.rejoin.is_some() {
            self.send_to_any_peer(env, Message::FetchSnapshot);
        }
    }

    /// Performs the step of the rejoin that follows from a fetched `snapshot`.
    fn continue_rejoin(
        &mut self,
        env: &mut Environment,
        host: &mut Host,
        now: LeaseInstant,
        snapshot: Snapshot,
    ) {
        let Some(rejoin) = &mut self.rejoin else {
            return;
        };
        if snapshot.index < rejoin.required_index() {
            return;
        }

        // A proposal has no reply in this model.
        if snapshot.state.is_superseded(rejoin.last_token()) {
            rejoin.on_tokens_raised();
        }

        match rejoin.next_step(&snapshot.state, env.wall_time()) {
            Step::SetFault(fault) => {
                env.coverage.add("rejoin: pair has ended");
                host.disk.fault = Some(fault);
                self.update_log_status(env, host, now);
            }
            Step::RaiseTokens(command) => self.propose_through_peer(env, command),
            Step::RequestDemotion => {
                let command = Command::Rejoin {
                    node: self.id,
                    incarnation: self.incarnation,
                    address: self.raft.state.members[&self.id].address.clone(),
                };
                self.propose_through_peer(env, command);
            }
            Step::Merge(commands) => {
                env.coverage.add("rejoin: changes merged");
                for command in commands {
                    self.propose_through_peer(env, command);
                }
            }
            Step::ReplaceLog(vote) => {
                self.replacement = Some(Disk {
                    vote,
                    snapshot,
                    ..Disk::default()
                });
            }
        }
    }

    /// A rejoining node knows no leader, so it sends the command to any member.
    fn propose_through_peer(&self, env: &mut Environment, command: Command) {
        self.send_to_any_peer(env, Message::Propose { command, hops: 0 });
    }

    fn send_to_any_peer(&self, env: &mut Environment, message: Message) {
        let members = self.raft.state.members.keys().copied();
        let peers: Vec<_> = members.filter(|node| *node != self.id).collect();
        let peer = env.pick(&peers);
        env.send(self.id, peer, message);
    }

    fn confirm_demotions(&mut self, env: &mut Environment) {
        let leading = self.raft.leading();
        for pending in std::mem::take(&mut self.demotions) {
            let demotion = pending.demotion;
            if leading != Some(demotion.leadership) {
                continue;
            }

            if demotion.index <= self.raft.applied {
                let reply = Message::Demoted(pending.incarnation, demotion);
                env.send(self.id, pending.node, reply);
            } else {
                self.demotions.push(pending);
            }
        }
    }

    fn has_rejoining_voter(&self) -> bool {
        self.raft
            .effective()
            .voters()
            .iter()
            .any(|node| self.raft.state.members[node].rejoining)
    }

    fn change_learners(&mut self, env: &mut Environment, learners: BTreeSet<NodeId>) {
        env.trace(self.id, || format!("changes the learners to {learners:?}"));
        let voter_sets = self.raft.effective().voter_sets.clone();
        self.append_entry(
            env,
            self.raft.vote(),
            Payload::Membership(voter_sets, learners),
        );
    }
}

/// Returns `None` if the log of `host`, which `raft` has loaded, is usable.
fn begin_rejoin(host: &Host, raft: &Raft) -> Option<Rejoin> {
    let fault = host.disk.fault?;
    let state = raft.latest_state();
    let role = state.members[&host.id].role;

    let log = UnusableLog {
        fault,
        epoch: host.followed_log.updated(&state).epoch,
        state,
        last_index: raft.last().1,
        membership: Membership::clone(&raft.effective()),
    };
    Some(Rejoin::new(host.id, role, log))
}

fn election_timeout(env: &mut Environment, timing: RaftTiming) -> Duration {
    timing.election_min
        + (timing.election_max - timing.election_min) * env.rng.u32(0..100_000) / 100_000
}
