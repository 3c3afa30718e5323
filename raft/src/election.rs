//! Decides when to send heartbeats, when to start an election, and when a leader counts as alive.
//!
//! openraft derives its election timer, the leader lease and the timeout of a vote request from one
//! setting. A vote that takes longer than the timer to flush could then never be counted. openraft
//! therefore gets a long timeout and starts no election, and this module runs the short timers and
//! the pre-vote (Ongaro's dissertation, section 9.6).
//!
//! While a node flushes a vote, it neither starts nor supports another election. An election thus
//! lasts as long as the disks need, and no timeout has to grow. These rules only affect liveness:
//! openraft decides every real vote.
//!
//! The *leader lease* is unrelated to the leases of VIPs. It lasts [`Timing::election_max`],
//! counted on a follower from the last append, and on the leader from the last request that a
//! quorum accepted. While it is valid, a node only votes in a leadership transfer.
//!
//! An idle leader sends few heartbeats, and has a longer lease until a node needs it; see
//! [`Followers`] and [`LeaderContact`].

use crate::adapter::{OpenRaft, from_openraft};
use crate::store::Store;
use futures_util::{Stream, StreamExt};
use hamesh_state::ClusterView;
use hamesh_state::Timing;
use hamesh_state::command::{Leadership, NodeId};
use hamesh_state::entry::LogId;
use hamesh_state::followers::Followers;
use hamesh_state::leader_contact::LeaderContact;
use hamesh_state::membership::Membership;
use hamesh_state::mutex::lock;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::time::sleep_until;

/// After a vote is flushed, the winner has this many heartbeat intervals to announce itself.
const ANNOUNCEMENT_HEARTBEATS: u32 = 2;
/// A leader without a quorum is silent for this many leader leases, and then sends for as many.
const LEASES_PER_PHASE: u32 = 2;
/// A sole voter starts at most this many pre-vote rounds per heartbeat interval.
const SOLE_VOTER_ROUNDS_PER_HEARTBEAT: u32 = 5;

/// The state that the election timer shares with the RPC server and clients.
pub(crate) struct Election {
    pub(crate) me: NodeId,
    pub(crate) timing: Timing,
    pub(crate) store: Store,
    view: watch::Receiver<ClusterView>,
    contacts: Mutex<Contacts>,
    /// Signals each change of `contacts`, which can move the deadline of a timer.
    contact_changes: watch::Sender<()>,
    /// Notified when a wake request must be sent to the voters.
    pub(crate) wake_due: Notify,
}

/// This node's recent exchanges with the leader, or with its own followers.
#[derive(Default)]
struct Contacts {
    /// The last append from a leader that was not outdated.
    leader: Option<LeaderContact>,
    /// The responses to this node's latest leadership, which may have ended.
    followers: Option<Followers>,
}

impl Election {
    pub(crate) fn new(
        me: NodeId,
        timing: Timing,
        store: Store,
        view: watch::Receiver<ClusterView>,
    ) -> Self {
        Self {
            me,
            timing,
            store,
            view,
            contacts: Mutex::default(),
            contact_changes: watch::Sender::new(()),
            wake_due: Notify::new(),
        }
    }

    /// Restarts the election timer, unless `sender` is outdated.
    pub(crate) fn append_received(&self, sender: Leadership, is_idle: bool) {
        let vote = self.store.vote();
        if vote.is_none_or(|vote| vote.leadership <= sender) {
            let contact = LeaderContact::new(Instant::now(), sender.node, is_idle);
            self.change_contacts(|contacts| contacts.leader = Some(contact));
        }
    }

    /// Ends the idle state, whether this node leads or follows.
    pub(crate) fn wake(&self) {
        let now = Instant::now();
        self.change_contacts(|contacts| {
            if let Some(followers) = &mut contacts.followers {
                followers.wake(now);
            }

            let Some(leader) = &mut contacts.leader else {
                return;
            };
            let needs_request = leader.wake(now);
            if needs_request {
                self.wake_due.notify_one();
            }
        });
    }

    /// Calls `update` on the record of the followers of `leadership`, and creates it if necessary.
    ///
    /// Does nothing if this node has since had a later leadership.
    pub(crate) fn update_followers(
        &self,
        leadership: Leadership,
        update: impl FnOnce(&mut Followers),
    ) {
        self.change_contacts(|Contacts { followers, .. }| {
            if let Some(known) = followers
                && known.leadership() < leadership
            {
                *followers = None;
            }

            let followers = followers
                .get_or_insert_with(|| Followers::new(leadership, self.timing, Instant::now()));
            if followers.leadership() == leadership {
                update(followers);
            }
        });
    }

    /// The last entry that `follower` has confirmed to `leadership`.
    pub(crate) fn acknowledged(&self, leadership: Leadership, follower: NodeId) -> Option<LogId> {
        let contacts = self.contacts();
        contacts
            .followers
            .as_ref()
            .filter(|followers| followers.leadership() == leadership)?
            .acknowledged(follower)
    }

    pub(crate) fn forget_acknowledged(&self, follower: NodeId) {
        if let Some(followers) = &mut self.contacts().followers {
            followers.forget_acknowledged(follower);
        }
    }

    /// The followers that are persistently behind. Empty unless this node is the leader.
    pub(crate) fn lagging_followers(&self) -> BTreeSet<NodeId> {
        let lagging = self.read_followers(|followers| followers.lagging(Instant::now()));
        lagging.unwrap_or_default()
    }

    /// The leader, if it is another node and its lease is valid.
    pub(crate) fn remote_leader(&self) -> Option<NodeId> {
        let leader = self.contacts().leader?;
        let lease_end = leader.lease_end(&self.timing, &self.view.borrow().effective);
        (Instant::now() < lease_end).then_some(leader.node())
    }

    /// Whether this node or another one holds a valid leader lease.
    pub(crate) fn has_leader(&self) -> bool {
        self.remote_leader().is_some()
            || self
                .time_without_quorum()
                .is_some_and(|time| time < self.timing.election_max)
    }

    /// Whether this node is the leader, and its lease has expired.
    pub(crate) fn has_lost_quorum(&self) -> bool {
        self.time_without_quorum()
            .is_some_and(|time| time >= self.timing.election_max)
    }

    /// Whether this leader must omit its heartbeats at the moment.
    ///
    /// A leader that can send but not receive would prevent an election. Without a quorum it
    /// therefore alternates between sending and a silence in which the followers' timers expire.
    pub(crate) fn pauses_heartbeats(&self) -> bool {
        let lease = self.timing.election_max;
        let Some(overdue) = self
            .time_without_quorum()
            .and_then(|time| time.checked_sub(lease))
        else {
            return false;
        };

        let phase = overdue.as_nanos() / (LEASES_PER_PHASE * lease).as_nanos();
        phase.is_multiple_of(2)
    }

    /// The time since a quorum last accepted this node as its leader. `None` unless it
    /// is the leader.
    fn time_without_quorum(&self) -> Option<Duration> {
        let membership = self.view.borrow().effective.clone();
        self.read_followers(|followers| followers.time_without_quorum(Instant::now(), &membership))
    }

    /// Calls `read` on the record of the followers, if this node's current vote is for the
    /// leadership that it belongs to.
    pub(crate) fn read_followers<T>(&self, read: impl FnOnce(&Followers) -> T) -> Option<T> {
        let leadership = self.store.vote()?.leadership;
        self.contacts()
            .followers
            .as_ref()
            .filter(|followers| followers.leadership() == leadership)
            .map(read)
    }

    /// The other voters of the effective membership.
    pub(crate) fn other_voters(&self) -> BTreeSet<NodeId> {
        let mut voters = self.view.borrow().effective.voters();
        voters.remove(&self.me);
        voters
    }

    /// Subscribes to the changes of this node's contacts with its leader or its followers.
    pub(crate) fn contact_changes(&self) -> watch::Receiver<()> {
        self.contact_changes.subscribe()
    }

    fn change_contacts(&self, change: impl FnOnce(&mut Contacts)) {
        change(&mut self.contacts());
        self.contact_changes.send_replace(());
    }

    fn contacts(&self) -> MutexGuard<'_, Contacts> {
        lock(&self.contacts)
    }
}

/// The pre-vote and the election timer.
impl Election {
    /// Whether this node would vote for a candidate whose log ends at `last`.
    pub(crate) fn grants_pre_vote(&self, last: Option<LogId>) -> bool {
        let announcement = self.timing.heartbeat * ANNOUNCEMENT_HEARTBEATS;
        let is_electing = self
            .store
            .voted_at()
            .is_some_and(|voted_at| voted_at.elapsed() < announcement);
        if is_electing || self.has_leader() {
            return false;
        }

        let own_last = self.store.log_bounds().last;
        let rank = |id: Option<LogId>| id.map(|id| (id.leadership, id.index));
        rank(last) >= rank(own_last)
    }

    /// Starts an election whenever one is due, until Raft stops.
    ///
    /// `request_pre_votes` sends a pre-vote request to the given nodes, and yields those that grant
    /// it.
    pub(crate) async fn run_timer<S>(
        &self,
        raft: &OpenRaft,
        request_pre_votes: impl Fn(BTreeSet<NodeId>) -> S,
    ) where
        S: Stream<Item = NodeId> + Unpin,
    {
        let mut server = raft.server_metrics();
        let mut contact_changes = self.contact_changes();
        let mut last_round = Instant::now();
        let mut timeout = self.random_timeout();

        loop {
            let role = server.borrow_watched().state;
            let due = self.next_round(role, last_round, timeout);
            if role == ServerState::Leader || Instant::now() < due {
                tokio::select! {
                    changed = server.changed() => if changed.is_err() { return },
                    Ok(()) = contact_changes.changed(), if role != ServerState::Leader => {}
                    () = sleep_until(due.into()), if role != ServerState::Leader => {}
                }
                continue;
            }

            last_round = Instant::now();
            timeout = self.random_timeout();
            let has_won = self.wins_pre_vote(last_round, &request_pre_votes).await;
            if !has_won {
                continue;
            }

            let repeat_pre_vote = false;
            let result = raft.trigger().elect(repeat_pre_vote).await;
            if result.is_err() {
                return;
            }
        }
    }

    /// The time at which the next pre-vote round is due.
    fn next_round(&self, role: ServerState, last_round: Instant, timeout: Duration) -> Instant {
        if role == ServerState::Follower
            && self.is_sole_voter()
            && self.store.can_write()
            && self.store.status().is_usable()
        {
            // No other node can lead. The delay only lets the role change after the previous round.
            last_round + self.timing.heartbeat / SOLE_VOTER_ROUNDS_PER_HEARTBEAT
        } else {
            self.timer_start(last_round) + timeout
        }
    }

    /// Runs the pre-vote round that began at `started`. Returns whether to start a real election.
    async fn wins_pre_vote<S>(
        &self,
        started: Instant,
        request_pre_votes: impl Fn(BTreeSet<NodeId>) -> S,
    ) -> bool
    where
        S: Stream<Item = NodeId> + Unpin,
    {
        let ClusterView {
            membership,
            effective,
            ..
        } = self.view.borrow().clone();

        // A removed voter may be needed as the leader until its removal is committed.
        let is_voter = effective.is_voter(self.me) || membership.is_voter(self.me);
        if !is_voter || !self.store.can_write() || !self.store.status().is_usable() {
            return false;
        }

        let mut supporters = BTreeSet::from([self.me]);
        let mut grants = request_pre_votes(&effective.voters() - &supporters);
        while !effective.is_quorum(&supporters) {
            let Some(supporter) = grants.next().await else {
                return false;
            };
            supporters.insert(supporter);
        }

        // A leader or another candidate may have appeared meanwhile.
        self.timer_start(started) == started
    }

    /// The time from which the election timeout counts: the last round, the last vote, or the end
    /// of the leader's lease, whichever is latest.
    fn timer_start(&self, last_round: Instant) -> Instant {
        self.lease_end()
            .into_iter()
            .chain(self.store.voted_at())
            .fold(last_round, Ord::max)
    }

    /// When the lease of the last remote leader ends.
    pub(crate) fn lease_end(&self) -> Option<Instant> {
        let leader = self.contacts().leader?;
        Some(leader.lease_end(&self.timing, &self.view.borrow().effective))
    }

    fn random_timeout(&self) -> Duration {
        let Timing {
            election_min,
            election_max,
            ..
        } = self.timing;

        let spread = election_max.saturating_sub(election_min);
        election_min + spread.mul_f64(fastrand::f64())
    }

    fn is_sole_voter(&self) -> bool {
        self.view.borrow().effective.voters() == [self.me].into()
    }
}

/// The heartbeat timer.
impl Election {
    /// Sends a heartbeat whenever one is due and this node is the leader, until Raft stops.
    pub(crate) async fn run_heartbeats(&self, raft: &OpenRaft) {
        let mut server = raft.server_metrics();
        let mut contact_changes = self.contact_changes();

        loop {
            let leadership = {
                let metrics = server.borrow_watched();
                let is_leader = metrics.state == ServerState::Leader;
                is_leader.then(|| from_openraft::leadership(&metrics.vote.leader_id))
            };
            let Some(leadership) = leadership else {
                if server.changed().await.is_err() {
                    return;
                }
                continue;
            };

            let membership = self.view.borrow().effective.clone();
            let now = Instant::now();
            let mut next = self.next_heartbeat(leadership, &membership).unwrap_or(now);
            if next <= now {
                self.update_followers(leadership, |followers| {
                    followers.start_heartbeat(now, &membership);
                });
                if raft.trigger().heartbeat().await.is_err() {
                    return;
                }
                next = now + self.timing.heartbeat;
            }

            tokio::select! {
                changed = server.changed() => if changed.is_err() { return },
                Ok(()) = contact_changes.changed() => {}
                () = sleep_until(next.into()) => {}
            }
        }
    }

    /// When `leadership` must send its next heartbeat. `None` before its first request.
    fn next_heartbeat(&self, leadership: Leadership, membership: &Membership) -> Option<Instant> {
        let contacts = self.contacts();
        let followers = contacts.followers.as_ref()?;
        if followers.leadership() > leadership {
            // The metrics are outdated, and about to change.
            return Some(Instant::now() + self.timing.heartbeat);
        }

        (followers.leadership() == leadership).then(|| followers.next_heartbeat(membership))
    }
}
