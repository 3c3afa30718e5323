//! The lease port, and the two roles behind it that every node has: the voter and the grantor.

use crate::cluster::handle::ClusterHandle;
use crate::cluster::proposer::QueuedProposal;
use hamesh_config::Config;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::grantor::{self, Grantor};
use hamesh_fencing::message::{Message, STANDBY_ROUND};
use hamesh_fencing::tie_breaker::driver::PeerContact;
use hamesh_fencing::voter::{self, Voter};
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::thread::lock;
use hamesh_mesh::pki::identity::Identity;
use hamesh_mesh::transport::{
    DATAGRAM_LIMIT, Datagram, LeaseEndpoint, PeerConnectivity, SendError,
};
use hamesh_state::ClusterView;
use hamesh_state::codec::{FormatLevel, WIRE};
use hamesh_state::command::{ClusterEpoch, Command, GroupName, Leadership, NodeId};
use hamesh_state::log_choice::FollowedLog;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, watch};

/// The handles that the lease thread needs once Raft is running.
pub struct LeaseInputs {
    pub cluster: ClusterHandle,
    /// The credentials with which the lease port authenticates this node.
    pub identity: Arc<Identity>,
    /// The voter. It is shared with the Raft log, so that a promise and a Fence entry
    /// are strictly ordered.
    pub voter: Arc<Mutex<Voter>>,
    /// The grantor. It is shared with the proposer, which uses it to choose successors.
    pub grantor: Arc<Mutex<Grantor>>,
    pub config: watch::Receiver<Arc<Config>>,
    /// Commands for the leader. A command with a leadership may only be proposed under that
    /// leadership.
    pub proposals: mpsc::UnboundedSender<QueuedProposal>,
}

/// The contents of a received datagram.
pub(super) struct LeaseRequest {
    pub(super) message: Message,
    /// The format level for the reply.
    level: FormatLevel,
}

impl LeaseRequest {
    /// Returns `None` if `datagram` is invalid.
    pub(super) fn decode(datagram: &Datagram) -> Option<Self> {
        let Datagram { from, bytes, .. } = datagram;
        let (message, level) = WIRE
            .decode_request(bytes, DATAGRAM_LIMIT)
            .inspect_err(|error| tracing::debug!(%from, %error, "invalid lease message"))
            .ok()?;
        Some(Self { message, level })
    }
}

/// Sends and receives lease messages, and drives the voter and the grantor.
pub(super) struct LeaseService {
    endpoint: LeaseEndpoint,
    inputs: LeaseInputs,
    /// When the grantor needs its next tick, as of the last event that it handled.
    grantor_deadline: Cell<Option<LeaseInstant>>,
    /// The voter's [`Voter::silence_deadline`], as of this thread's last call of the voter.
    silence_deadline: Cell<Option<LeaseInstant>>,
}

impl LeaseService {
    pub(super) fn new(endpoint: LeaseEndpoint, inputs: LeaseInputs) -> Self {
        Self {
            endpoint,
            inputs,
            grantor_deadline: Cell::new(None),
            silence_deadline: Cell::new(None),
        }
    }

    pub(super) fn node(&self) -> NodeId {
        self.inputs.cluster.node
    }

    /// Queues `command` for the Raft leader; see [`LeaseInputs::proposals`].
    pub(super) fn propose(&self, leadership: Option<Leadership>, command: Command) {
        // The proposer stops only when the node does.
        let proposal = QueuedProposal {
            leadership,
            command,
        };
        self.inputs.proposals.send(proposal).ok();
    }

    /// Handles a datagram for the voter or the grantor, or returns the message if it is for the
    /// director.
    pub(super) fn receive(
        &mut self,
        datagram: &Datagram,
        request: LeaseRequest,
    ) -> Option<Message> {
        let Datagram { from, via, .. } = datagram;
        let LeaseRequest { message, level } = request;

        match message {
            Message::Renew(_) | Message::SessionQuery(_) => {
                let reply = self.run_voter(*from, &message)?;
                log_send_error(self.endpoint.reply(via, WIRE.encode(level, &reply).into()));
            }
            // The answer to a standby's query is for the director instead.
            Message::SessionReport(report) if report.round != STANDBY_ROUND => {
                self.run_grantor(grantor::Event::ReportReceived(*from, report));
            }
            Message::Claimed(token) => self.run_grantor(grantor::Event::Claimed(*from, token)),
            Message::Relay(proposals) => {
                self.run_grantor(grantor::Event::Relayed(*from, proposals));
            }
            Message::SessionReport(_)
            | Message::Ack(_)
            | Message::TransferReady(_)
            | Message::Ping(..)
            | Message::Pong(_)
            | Message::BeaconEcho(_) => return Some(message),
        }
        None
    }

    /// Sends a message. If this node is among the recipients, returns the reply of its own voter.
    pub(super) fn send(&self, recipients: &BTreeSet<NodeId>, message: &Message) -> Option<Message> {
        for node in recipients.iter().filter(|node| **node != self.node()) {
            let bytes = WIRE.encode(self.endpoint.format_level(*node), message);
            log_send_error(self.endpoint.send(*node, bytes.into()));
        }

        if !recipients.contains(&self.node()) {
            return None;
        }
        self.run_voter(self.inputs.cluster.node, message)
    }

    /// Passes `message` to this node's voter, and returns its reply, if any.
    fn run_voter(&self, from: NodeId, message: &Message) -> Option<Message> {
        let mut voter = lock(&self.inputs.voter);
        // The clock is read under the lock, after the message was received (rule "atomic promise"
        // in `fencing/src/safety.md`).
        let now = lease_now();
        let actions = voter.handle(now, voter::Event::Received(from, message));
        self.silence_deadline.set(voter.silence_deadline());

        // The grantor learns of renewals through its ticks. An early one saves a wake-up.
        if matches!(message, Message::Renew(_)) && self.grantor_deadline.get().is_some() {
            self.grantor_deadline.set(Some(now));
        }

        actions
            .into_iter()
            .map(|voter::Action::Reply(reply)| reply)
            .next()
    }

    /// Makes the voter acknowledge renewals only before `deadline`, while a tie-breaker is active.
    pub(super) fn limit_promises(&self, deadline: LeaseInstant) {
        lock(&self.inputs.voter).handle(lease_now(), voter::Event::PromisesUntil(deadline));
    }

    /// The connection on the mesh port to the other director of a pair.
    pub(super) fn peer_contact(&self) -> PeerContact {
        let connectivity = self.inputs.cluster.mesh.connectivity();
        let peers = connectivity.borrow();

        if !PeerConnectivity::participating_peers(&peers).is_empty() {
            PeerContact::Usable
        } else if peers.values().any(|peer| peer.outgoing.is_some()) {
            PeerContact::Connected
        } else {
            PeerContact::Absent
        }
    }

    /// See [`ClusterHandle::other_epoch`].
    pub(super) fn other_epoch(&self) -> Option<ClusterEpoch> {
        self.inputs.cluster.other_epoch()
    }

    /// Passes a new replicated state to the lease port and the grantor.
    pub(super) fn apply(&mut self, view: &ClusterView) {
        self.select_peers(view);
        self.run_grantor(grantor::Event::Applied(
            view.state.clone(),
            view.membership.clone(),
        ));
        self.watch_for_silence();
    }

    /// Limits the lease port to the members that have the log of `view`.
    ///
    /// A node with an unusable log has no part in any lease. Its silence also lets the other
    /// director of a pair take over.
    fn select_peers(&self, view: &ClusterView) {
        if let Some(cluster) = &view.state.cluster {
            self.endpoint.set_log(FollowedLog {
                origin: cluster.log_origin,
                epoch: cluster.epoch,
            });
        }

        let peers = if view.log_status.is_usable() {
            hamesh_mesh::peers(&view.state)
        } else {
            BTreeMap::new()
        };
        self.endpoint.set_peers(peers);
    }

    /// Passes `event` to the grantor, and performs its actions. If it queries this node's own
    /// voter, the reply is handled in the same call.
    pub(super) fn run_grantor(&mut self, event: grantor::Event) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let actions = lock(&self.inputs.grantor).handle(lease_now(), event);
            for action in actions {
                match action {
                    grantor::Action::Propose(leadership, command) => {
                        self.propose(Some(leadership), command);
                    }
                    grantor::Action::SendQuery(voters, query) => {
                        let own_reply = self.send(&voters, &Message::SessionQuery(query));
                        if let Some(Message::SessionReport(report)) = own_reply {
                            events.push_back(grantor::Event::ReportReceived(self.node(), report));
                        }
                    }
                }
            }
        }

        let deadline = lock(&self.inputs.grantor).next_deadline(lease_now());
        self.grantor_deadline.set(deadline);
    }

    pub(super) fn next_deadline(&self) -> Option<LeaseInstant> {
        let deadlines = [self.grantor_deadline.get(), self.silence_deadline.get()];
        deadlines
            .into_iter()
            .flatten()
            .reduce(LeaseInstant::earlier)
    }

    /// Ticks the grantor and the voter, if their deadlines have been reached.
    pub(super) fn poll_timer(&mut self, now: LeaseInstant) {
        if is_due(now, self.silence_deadline.get()) {
            self.watch_for_silence();
        }
        if is_due(now, self.grantor_deadline.get()) {
            let activities = lock(&self.inputs.voter).activities(lease_now());
            self.run_grantor(grantor::Event::Tick(activities));

            let lacks_mandate = lock(&self.inputs.voter).lacks_mandate(lease_now());
            if lacks_mandate {
                self.run_grantor(grantor::Event::MandateMissing);
            }
        }
    }

    /// Wakes Raft if a holder has stopped renewing, so that a leader is ready to replace it.
    fn watch_for_silence(&self) {
        let mut voter = lock(&self.inputs.voter);
        let is_silent = voter.poll_silence(lease_now());
        self.silence_deadline.set(voter.silence_deadline());
        drop(voter);

        if is_silent {
            self.inputs.cluster.raft.wake();
        }
    }

    /// For each group and node: the number of recent lease losses, and the remaining hold-down.
    pub(super) fn losses(
        &self,
        now: LeaseInstant,
    ) -> BTreeMap<(GroupName, NodeId), grantor::Losses> {
        lock(&self.inputs.grantor).all_losses(now)
    }
}

pub(super) fn is_due(now: LeaseInstant, deadline: Option<LeaseInstant>) -> bool {
    deadline.is_some_and(|deadline| now.reached(deadline))
}

/// Logs a message that was too long to send. Other failures are ignored, because the protocol
/// treats an unsent datagram like a lost one.
fn log_send_error(result: Result<(), SendError>) {
    if let Err(error @ SendError::TooLong) = result {
        tracing::error!(%error, "lease message not sent");
    }
}
