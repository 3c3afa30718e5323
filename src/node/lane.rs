//! The lane: one thread for everything a lease and an advert depend on.
//!
//! It has real-time priority and locked memory when the machine allows, waits for no disk and no other task, and reads
//! [`Moment::now`] after each thing it was woken by. What finds its queue full is dropped, and will be said again; what it says
//! itself is said once, and waits.

use super::core::lock;
use super::director::{Director, Silence};
use super::flight::{InFlightGuard, InFlightProposals};
use super::lan::Neighbours;
use super::lans::LanName;
use super::pace::Pace;
use super::reload::Fresh;
use crate::kernel::watchdog::Watchdog;
use crate::mesh::transport::PeerConnectivity;
use crate::mesh::transport::{DATAGRAM_LIMIT, Datagram, LeaseEndpoint, SendError, ReplyPath};
use crate::model::event::Event as Notification;
use crate::model::track::TrackEffect;
use crate::vrrp::advert::Discard;
use crate::vrrp::conflict::Conflict;
use crate::vrrp::log_limiter::RecentSenders;
use crate::vrrp::reachability::ProbeTargets;
use crate::vrrp::router::ExternalMaster;
use bytes::Bytes;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::gate::Gate;
use hamesh_fencing::grantor::{self, Grantor, LogProgress};
use hamesh_fencing::holder;
use hamesh_fencing::message::{SessionActivity, Message};
use hamesh_fencing::voter::{self, Voter};
use hamesh_raft::codec;
use hamesh_raft::command::{Command, GroupName, Leadership, NodeId, SessionId};
use hamesh_raft::{RaftStatus, ClusterView};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

/// Whatever goes through all groups, and what nothing wakes for, is done this often.
const LOOK: Duration = Duration::from_millis(50);
/// The same for each group, where they are so many that the looks would cost more than their adverts.
const LOOK_PER_GROUP: Duration = Duration::from_micros(400);
/// The same where others can take the gate away, which is put back at the next look.
const LOOK_EXPOSED: Duration = Duration::from_millis(15);
/// The same while this director may serve without a lease: its gate is armed for three adverts at a time, and they may come
/// every hundredth of a second.
const LOOK_ALONE: Duration = Duration::from_millis(10);

/// What the other tasks tell the lane.
#[derive(Debug)]
pub(crate) enum LaneInput {
    /// What gossip says of the LANs.
    Neighbours(Arc<Neighbours>),
    /// The hosts to probe on each LAN when no director replies.
    ProbeTargets(BTreeMap<LanName, ProbeTargets>),
    /// Serve another configuration.
    Reload(Fresh),
    /// This director sees much less of the servers behind a group than others do, or not any more.
    Short(GroupName, bool),
    /// What a group tracks says so.
    Weigh(GroupName, TrackEffect),
    /// Feed this as long as the lane turns.
    Watch(Watchdog),
    /// Hand over, close, end.
    Stop,
}

/// What the lane tells the other tasks.
#[derive(Debug)]
pub(crate) enum LaneOutput {
    /// Bring this to the leader.
    Propose(Command),
    /// Propose this in this leadership of our own.
    ProposeUnder(Leadership, Command),
    /// Spread a fact.
    Fact(String, String),
    /// Tell whoever wants to know.
    Notice(Notification),
    /// Request fresh [`LaneInput::ProbeTargets`].
    ScanNeighbours,
    /// Take a fact back.
    Retract(String),
    /// The director has stopped serving. The receiver removes the gate, because that can block.
    Stopped(Option<Box<Gate>>),
}

/// What people see of the lane.
#[derive(Clone, Debug, Default)]
pub(crate) struct LaneStatus {
    pub(crate) session: Option<SessionId>,
    pub(crate) remaining: Option<Duration>,
    pub(crate) groups: BTreeMap<GroupName, GroupStatus>,
    pub(crate) gate: Option<GateStatus>,
    pub(crate) warnings: Vec<String>,
    /// Members that this node exchanges leases with: they have a port of their own.
    pub(crate) leased: BTreeSet<NodeId>,
    /// A copy of [`Grantor::all_losses`], so that status requests do not lock the grantor.
    pub(crate) losses: BTreeMap<(GroupName, NodeId), (u32, Duration)>,
}

/// One VIP group on this director.
#[derive(Clone, Debug)]
pub(crate) struct GroupStatus {
    pub(crate) vrrp: crate::vrrp::router::Status,
    pub(crate) open: bool,
    /// Without a lease.
    pub(crate) unfenced: bool,
    pub(crate) interface: InterfaceStatus,
    /// Others that it needs and are down, or not there.
    pub(crate) missing: Vec<String>,
    pub(crate) discarded: BTreeMap<&'static str, u64>,
    pub(crate) unheard: RecentSenders<Discard>,
    pub(crate) claimants: RecentSenders<ExternalMaster>,
    /// A stranger that answers for one of its addresses.
    pub(crate) conflict: Option<Conflict>,
    /// Addresses that could not be removed yet.
    pub(crate) leftovers: usize,
}

/// A group's interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InterfaceStatus {
    /// It can carry the group.
    Up,
    /// It is down, or has no address of its own.
    Down,
    /// It, or its device with the virtual MAC, is not there.
    Absent,
}

/// The gate of this director.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GateStatus {
    /// Whether nobody else can change it, and whether it sees what packet sockets send.
    Rules { persistent: bool, packet_sockets: bool },
    /// Switched off.
    Off,
}

/// The lane's own things.
pub(crate) struct Lane {
    pub(crate) me: NodeId,
    pub(crate) voter: Arc<Mutex<Voter>>,
    pub(crate) grantor: Arc<Mutex<Grantor>>,
    pub(crate) plane: LeaseEndpoint,
    pub(crate) datagrams: mpsc::Receiver<Datagram>,
    pub(crate) director: Option<Director>,
    pub(crate) view: watch::Receiver<ClusterView>,
    pub(crate) standing: watch::Receiver<RaftStatus>,
    pub(crate) replication: watch::Receiver<hamesh_raft::ReplicationStatus>,
    pub(crate) inputs: mpsc::Receiver<LaneInput>,
    pub(crate) outputs: mpsc::UnboundedSender<(LaneOutput, Option<InFlightGuard>)>,
    pub(crate) flights: InFlightProposals,
    pub(crate) status: Arc<Mutex<Arc<LaneStatus>>>,
    /// When the next look is due.
    pub(crate) look: LeaseInstant,
    /// When the grantor wants to know of the sessions, if that is before the next look.
    pub(crate) due: Option<LeaseInstant>,
    pub(crate) pace: Pace,
    /// When the next applied state is looked at. A thousand groups bring a thousand entries when a director starts, and what each
    /// of them changes is looked for in all: half of the time is for something else, and what is applied meanwhile comes together.
    pub(crate) next_view: LeaseInstant,
    /// The members that the rest of the node is connected to.
    pub(crate) mesh: watch::Receiver<BTreeMap<NodeId, PeerConnectivity>>,
    pub(crate) silence: Silence,
    pub(crate) watchdog: Option<Watchdog>,
}

impl Lane {
    /// Runs until told to stop, or until the rest of the node is gone.
    pub(crate) async fn run(mut self) {
        self.applied().await;
        loop {
            let (director, pause) = (self.director.is_some(), self.pause());
            let now = LeaseInstant::now();
            let leisure = self.director.as_ref().map_or(Duration::ZERO, |director| director.leisure(now));
            let rest = self.pace.pause(now).min(leisure);
            let later = now.wait_time(self.next_view);
            tokio::select! {
                biased;
                heard = self.datagrams.recv() => match heard {
                    Some(heard) => self.heard(heard).await,
                    None => return,
                },
                changed = self.view.changed(), if later.is_zero() => match changed {
                    Ok(()) => {
                        self.applied().await;
                        self.next_view = now + LeaseInstant::now().since(now) * 2;
                    }
                    Err(_) => return,
                },
                () = sleep(later), if !later.is_zero() => {}
                Ok(()) = self.replication.changed() => self.stands().await,
                changed = self.standing.changed() => match changed {
                    Ok(()) => self.stands().await,
                    Err(_) => return,
                },
                input = self.inputs.recv() => match input {
                    Some(input) => self.told(input).await,
                    None => return,
                },
                // Before what hosts on the LAN can make happen all the time.
                () = sleep(pause) => self.woken().await,
                () = sleep(rest), if director && !rest.is_zero() => {}
                () = Director::happens(&mut self.director), if director && rest.is_zero() => self.director_work().await,
            }
        }
    }

    /// What has come together is handled together: a claim of many groups takes longer than the next promises need to come, and
    /// none is to wait for it more than once.
    async fn heard(&mut self, first: Datagram) {
        let (mut next, mut news) = (Some(first), false);
        while let Some(Datagram { from, via, bytes }) = next {
            if self.silence.is_kept()
                && let Some(director) = &mut self.director
            {
                // It is said again, and answered when nothing is served without a lease any more.
                director.alone(false).await;
                news = true;
            } else {
                news |= self.understand(from, &via, &bytes);
            }
            next = self.datagrams.try_recv().ok();
        }
        if news {
            self.director_work().await;
        }
    }

    /// Whether it was something for the director.
    fn understand(&mut self, from: NodeId, via: &ReplyPath, body: &[u8]) -> bool {
        let Ok(message) = codec::decode::<Message>(body, DATAGRAM_LIMIT) else {
            tracing::debug!(%from, "undecodable datagram on the lease plane");
            return false;
        };
        let told = match message {
            Message::Renew(_) | Message::SessionQuery(_) => {
                if let Some(answer) = answer(&self.voter, from, &message) {
                    self.sent(self.plane.reply(via, Bytes::from(codec::encode(&answer))));
                }
                return false;
            }
            Message::SessionReport(response) if response.round == holder::STANDBY_ROUND => {
                let Some(director) = &mut self.director else { return false };
                director.confirm_holders(&response);
                return true;
            }
            Message::SessionReport(tell) => {
                self.grantor(grantor::Event::ReportReceived(from, tell));
                return false;
            }
            Message::Relay(batch) => {
                self.grantor(grantor::Event::Relayed(from, batch));
                return false;
            }
            Message::Ack(ack) => holder::Event::AckReceived(from, ack),
            Message::TransferReady(token) => holder::Event::TransferReady(from, token),
        };
        let Some(director) = &mut self.director else { return false };
        director.lease(told);
        true
    }

    async fn applied(&mut self) {
        let ClusterView { state, applied, membership, effective } = self.view.borrow_and_update().clone();
        self.plane.set_peers(super::service::peers(&state));
        self.grantor(grantor::Event::Applied(state.clone(), membership));
        self.holder(holder::Event::Applied(applied, state, effective)).await;
    }

    async fn stands(&mut self) {
        let standing = self.standing.borrow_and_update().clone();
        // A leadership stands on what it has applied: the state that it was told with comes first.
        if self.view.has_changed().unwrap_or(false) {
            self.applied().await;
        }
        self.grantor(grantor::Event::LeadershipChanged(standing.leading));
        let standing = self.replication.borrow_and_update().clone();
        let mut replicating: BTreeSet<NodeId> = standing.responsive;
        replicating.insert(self.me);
        self.grantor(grantor::Event::ReachableNodes(replicating));
        let matched = standing.matched;
        let applied = self.view.borrow().applied;
        self.grantor(grantor::Event::Progress(LogProgress { appended: standing.last_log_index, applied, matched }));
    }

    async fn told(&mut self, input: LaneInput) {
        match input {
            LaneInput::Neighbours(neighbours) => {
                self.grantor(grantor::Event::LanReports(neighbours.hearing()));
                if let Some(director) = &mut self.director {
                    director.neighbours(neighbours);
                    self.director_work().await;
                }
            }
            LaneInput::ProbeTargets(targets) => {
                if let Some(director) = &mut self.director {
                    director.set_probe_targets(targets);
                }
            }
            LaneInput::Reload(fresh) => match &self.director {
                Some(director) => director.prepare(fresh),
                None => drop(fresh.answer.send(Ok(()))),
            },
            LaneInput::Short(group, short) => {
                if let Some(director) = &mut self.director {
                    director.short(&group, short);
                    self.director_work().await;
                }
            }
            LaneInput::Weigh(group, effect) => {
                if let Some(director) = &mut self.director {
                    director.weigh(&group, effect);
                    self.director_work().await;
                }
            }
            LaneInput::Watch(watchdog) => self.watchdog = Some(watchdog),
            LaneInput::Stop => {
                // What is left of a stop needs no reset, unless an address is left answering.
                if !self.is_stuck()
                    && let Some(Err(error)) = self.watchdog.take().map(Watchdog::disarm)
                {
                    tracing::error!(%error, "the watchdog goes on: it will reset this machine");
                }
                match &self.director {
                    Some(_) => self.holder(holder::Event::Stop).await,
                    None => self.say(LaneOutput::Stopped(None)),
                }
            }
        }
    }

    fn pause(&self) -> Duration {
        let now = LeaseInstant::now();
        let due = self.due.map(|due| now.wait_time(due));
        due.into_iter().fold(now.wait_time(self.look), Duration::min)
    }

    async fn woken(&mut self) {
        let now = LeaseInstant::now();
        if now.wait_time(self.look).is_zero() {
            self.look_around(now).await;
        } else {
            self.grantor(grantor::Event::Tick(self.own(now)));
        }
    }

    async fn look_around(&mut self, now: LeaseInstant) {
        // Metrics of followers change without a wake-up of their own.
        self.stands().await;
        self.grantor(grantor::Event::Tick(self.own(now)));
        let alone = self.is_alone();
        if let Some(director) = &mut self.director {
            director.look_around();
            director.alone(alone).await;
            if !self.silence.is_kept() {
                director.query_holders();
            }
        }
        self.director_work().await;
        let mut fresh = match &self.director {
            Some(director) => director.status(),
            None => LaneStatus::default(),
        };
        fresh.leased = PeerConnectivity::connected_peers(&self.plane.connectivity().borrow());
        // A leader goes through those of all others, too.
        let groups = u32::try_from(self.view.borrow().state.groups.len().max(fresh.groups.len())).unwrap_or(u32::MAX);
        let exposed = matches!(fresh.gate, Some(GateStatus::Rules { persistent: false, .. }));
        let often = if exposed { LOOK_EXPOSED } else { LOOK };
        self.look = now + if alone { LOOK_ALONE } else { often.max(LOOK_PER_GROUP.saturating_mul(groups)) };
        fresh.losses = lock(&self.grantor).all_losses(now);
        // A preempted reader must not block this thread. The next scan publishes again.
        if let Ok(mut status) = self.status.try_lock() {
            *status = Arc::new(fresh);
        }
        if !self.is_stuck()
            && let Some(watchdog) = &mut self.watchdog
        {
            watchdog.feed(LeaseInstant::now());
        }
    }

    /// What this node's voter knows of the sessions.
    fn own(&self, now: LeaseInstant) -> BTreeMap<SessionId, SessionActivity> {
        let voter = lock(&self.voter);
        voter.sessions().filter_map(|sid| Some((sid, voter.activity(now, sid)?))).collect()
    }

    /// Whether a lease is over and its gate could not be shut: what only a reset helps against.
    fn is_stuck(&self) -> bool {
        self.director.as_ref().is_some_and(Director::is_stuck)
    }

    /// Whether no member is connected in any way.
    fn is_alone(&self) -> bool {
        let linked = |reach: &PeerConnectivity| reach.outgoing.is_some() || reach.incoming.is_some();
        let nobody = |members: &BTreeMap<NodeId, PeerConnectivity>| !members.values().any(linked);
        self.standing.borrow().leading.is_none()
            && nobody(&self.mesh.borrow())
            && nobody(&self.plane.connectivity().borrow())
    }

    async fn holder(&mut self, event: holder::Event) {
        if let Some(director) = &mut self.director {
            director.lease(event);
            self.director_work().await;
        }
    }

    /// Performs what the director's minds have ordered, and sends what came of it.
    async fn director_work(&mut self) {
        let Some(director) = &mut self.director else { return };
        let begun = LeaseInstant::now();
        director.settle().await;
        let mut messages = VecDeque::new();
        let mut outputs = Vec::new();
        director.drain(&mut messages, &mut outputs);
        for output in outputs {
            self.say(output);
        }
        let mut responses = Vec::new();
        for (nodes, message) in messages {
            let body = Bytes::from(codec::encode(&message));
            for node in nodes {
                if node != self.me {
                    self.sent(self.plane.send(node, body.clone()));
                } else {
                    responses.extend(answer(&self.voter, self.me, &message));
                }
            }
        }
        if let Some(director) = &mut self.director {
            // Handled in the next turn: what others have answered meanwhile comes before it.
            for response in responses {
                if let Message::Ack(ack) = response {
                    director.lease(holder::Event::AckReceived(self.me, ack));
                } else if let Message::SessionReport(response) = response {
                    director.confirm_holders(&response);
                }
            }
            director.tidy();
        }
        self.pace.worked(begun, LeaseInstant::now());
    }

    fn grantor(&mut self, event: grantor::Event) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let actions = lock(&self.grantor).handle(LeaseInstant::now(), event);
            for action in actions {
                match action {
                    grantor::Action::Propose(leadership, command) => {
                        self.say(LaneOutput::ProposeUnder(leadership, command));
                    }
                    grantor::Action::SendQuery(voters, ask) => {
                        let message = Message::SessionQuery(ask);
                        let body = Bytes::from(codec::encode(&message));
                        for node in voters {
                            if node != self.me {
                                self.sent(self.plane.send(node, body.clone()));
                            } else if let Some(Message::SessionReport(tell)) = answer(&self.voter, self.me, &message) {
                                events.push_back(grantor::Event::ReportReceived(self.me, tell));
                            }
                        }
                    }
                }
            }
        }
        let now = LeaseInstant::now();
        let leads = self.standing.borrow().leading.is_some();
        let pause = leads.then(|| lock(&self.grantor).next_deadline(now).map(|at| now.until(at))).flatten();
        self.due = pause.map(|pause| now + pause);
    }

    /// A datagram that was not sent is like one that was lost: there will be a next one.
    fn sent(&self, result: Result<(), SendError>) {
        match result {
            Ok(()) | Err(SendError::NotConnected) => {}
            Err(error @ SendError::TooLong) => tracing::error!(%error, "lease datagram"),
        }
    }

    /// What is under way is not said again, so no more waits than there is to say; a fact or a notice is said once, and none is
    /// to be lost.
    fn say(&self, output: LaneOutput) {
        let flight = match &output {
            LaneOutput::Propose(command) => Some(self.flights.begin(None, command)),
            LaneOutput::ProposeUnder(leadership, command) => Some(self.flights.begin(Some(*leadership), command)),
            LaneOutput::Fact(..)
            | LaneOutput::Notice(_)
            | LaneOutput::Retract(_)
            | LaneOutput::ScanNeighbours
            | LaneOutput::Stopped(_) => None,
        };
        if let Some(None) = flight {
            return;
        }
        // Who would hear it ends with the node only.
        self.outputs.send((output, flight.flatten())).ok();
    }
}

/// The voter's answer. The clock is read under the lock, after the message was received (H9).
fn answer(voter: &Mutex<Voter>, from: NodeId, message: &Message) -> Option<Message> {
    let mut voter = lock(voter);
    let actions = voter.handle(LeaseInstant::now(), voter::Event::Received(from, message));
    actions.into_iter().map(|voter::Action::Reply(answer)| answer).next()
}
