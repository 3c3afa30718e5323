//! A model of Raft, with the behaviour that affects leases: truncation, applying before flushing,
//! snapshots, joint consensus, and two leaders in one term as in openraft. It omits leader leases
//! and pre-vote, which could hide bugs. The replica decides when to send heartbeats, with the same
//! code as the daemon.

use crate::clocks::Time;
use crate::log::{Disk, Entry, Payload, Snapshot, membership_of, replay};
use hamesh_fencing::grantor::LogProgress;
use hamesh_state::command::{Command, Leadership, NodeId, Outcome, SessionId};
use hamesh_state::membership::Membership;
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const SNAPSHOT_INTERVAL: u64 = 25;
const APPEND_BATCH: u64 = 20;

/// A message between Raft nodes.
#[derive(Clone, Debug)]
pub enum Rpc {
    RequestVote {
        leadership: Leadership,
        last: (Leadership, u64),
    },
    Voted(Leadership),
    Rejected(Leadership),
    Append {
        leadership: Leadership,
        prev: (Leadership, u64),
        entries: Vec<Arc<Entry>>,
        commit: u64,
        /// Filled in by the sender's replica.
        is_idle: bool,
    },
    Matched {
        leadership: Leadership,
        index: u64,
    },
    Mismatch {
        leadership: Leadership,
        last: u64,
    },
    Install {
        leadership: Leadership,
        snapshot: Snapshot,
    },
    /// Transfers the leadership: the receiver starts an election immediately.
    TimeoutNow(Leadership),
    /// Ends the idle state of the receiver's replica.
    Wake,
}

/// A message to send or a change of the log, in the order in which the real store reports them.
#[derive(Debug)]
pub enum Output {
    Send(NodeId, Rpc),
    Appended(u64, Arc<Entry>),
    Truncated(u64),
    Flushed(u64),
    /// An `Expire` entry ended this session.
    Expired(SessionId, NodeId),
    Applied,
    Compacted,
    Installed,
    Elected,
}

#[derive(Debug)]
enum Role {
    Follower,
    Candidate(BTreeSet<NodeId>),
    Leader {
        blank: u64,
        next: BTreeMap<NodeId, u64>,
        matched: BTreeMap<NodeId, u64>,
    },
}

/// The in-memory state of one node.
#[derive(Debug)]
pub struct Raft {
    me: NodeId,
    role: Role,
    vote: Leadership,
    /// The entry before the first of `log`.
    base: (Leadership, u64),
    log: Vec<Arc<Entry>>,
    durable: u64,
    /// The log matches the current leader's up to this index.
    verified: u64,
    commit: u64,
    pub applied: u64,
    pub state: Arc<State>,
    pub membership: Arc<Membership>,
    /// The last membership in the log, committed or not.
    effective: Arc<Membership>,
    pub leader: Option<NodeId>,
    pub election_at: Time,
    outputs: Vec<Output>,
}

impl Raft {
    /// Loads the disk and reports its contents, as the real store does.
    pub fn start(me: NodeId, disk: &Disk, election_at: Time) -> Self {
        let Snapshot {
            index,
            leadership,
            state,
            membership,
        } = disk.snapshot.clone();
        let mut raft = Self {
            me,
            role: Role::Follower,
            vote: disk.vote,
            base: (leadership, index),
            log: disk.log.clone(),
            durable: 0,
            verified: 0,
            commit: index,
            applied: index,
            state,
            effective: Arc::new(membership.clone()),
            membership: Arc::new(membership),
            leader: None,
            election_at,
            outputs: vec![Output::Applied],
        };
        raft.durable = raft.last().1;
        raft.update_effective();
        for (at, entry) in (index + 1..).zip(&raft.log) {
            raft.outputs.push(Output::Appended(at, entry.clone()));
        }
        raft.outputs.push(Output::Flushed(raft.durable));
        raft
    }

    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    pub fn last(&self) -> (Leadership, u64) {
        let index = self.base.1 + self.log.len() as u64;
        (
            self.log
                .last()
                .map_or(self.base.0, |entry| entry.leadership),
            index,
        )
    }

    pub fn vote(&self) -> Leadership {
        self.vote
    }

    /// One line for the trace.
    pub fn summary(&self) -> String {
        let role = match self.role {
            Role::Follower => "follower",
            Role::Candidate(_) => "candidate",
            Role::Leader { .. } => "leader",
        };
        let Self {
            vote,
            base,
            durable,
            verified,
            commit,
            applied,
            leader,
            ..
        } = self;
        let (last, effective) = (self.last(), self.effective());
        format!(
            "{role} of {leader:?} vote {vote:?} base {base:?} durable {durable} verified {verified} commit {commit} \
             applied {applied} last {last:?} voters {:?} by {}; {:?}",
            effective.voter_sets, effective.index, self.state.groups
        )
    }

    /// A snapshot of the applied state.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            index: self.applied,
            leadership: self.leadership_at(self.applied).unwrap_or_default(),
            state: self.state.clone(),
            membership: Membership::clone(&self.membership),
        }
    }

    /// The state after the last entry, committed or not.
    pub fn latest_state(&self) -> State {
        let unapplied = &self.log[self.offset(self.applied + 1)..];
        replay(&self.state, self.applied, unapplied)
    }

    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader { .. })
    }

    pub fn is_flushed(&self) -> bool {
        self.applied <= self.durable
    }

    /// This node's leadership, once its initial blank entry is applied.
    pub fn leading(&self) -> Option<Leadership> {
        match self.role {
            Role::Leader { blank, .. } if self.applied >= blank => Some(self.vote),
            Role::Leader { .. } | Role::Follower | Role::Candidate(_) => None,
        }
    }

    /// The last membership in the log, committed or not.
    pub fn effective(&self) -> Arc<Membership> {
        self.effective.clone()
    }

    pub fn is_changing_voters(&self) -> bool {
        self.effective.index > self.applied || self.effective.voter_sets.len() > 1
    }

    fn update_effective(&mut self) {
        let found = (self.base.1 + 1..=self.last().1)
            .rev()
            .zip(self.log.iter().rev());
        let found = found
            .into_iter()
            .find_map(|(index, entry)| membership_of(index, entry));
        self.effective = found.map_or_else(|| self.membership.clone(), Arc::new);
    }

    /// Appends an entry. Returns false if the leadership `under` has ended.
    pub fn propose(&mut self, under: Leadership, payload: Payload) -> bool {
        if !self.is_leader() || self.vote != under {
            return false;
        }
        self.append(Arc::new(Entry {
            leadership: under,
            payload,
        }));
        self.replicate();
        true
    }

    /// Sends a heartbeat, and completes a change of voters. This node must be the leader.
    pub fn heartbeat(&mut self) {
        self.replicate();

        let effective = self.effective();
        if effective.index > self.applied {
            return;
        }

        if let [_, new] = &effective.voter_sets[..] {
            let learners = effective.members().difference(new).copied().collect();
            self.propose(self.vote, Payload::Membership(vec![new.clone()], learners));
        } else if !effective.is_voter(self.me) {
            self.role = Role::Follower;
        }
    }

    /// Starts an election if [`Self::election_at`] has been reached.
    pub fn tick(&mut self, now: Time, timeout: Duration) {
        match self.role {
            Role::Follower | Role::Candidate(_) if now >= self.election_at => {
                self.election_at = now + timeout;
                let effective = self.effective();
                // A removed voter may be needed as leader until its removal is committed.
                if effective.is_voter(self.me) || self.membership.is_voter(self.me) {
                    self.vote = Leadership {
                        term: self.vote.term + 1,
                        node: self.me,
                    };
                    self.role = Role::Candidate(BTreeSet::from([self.me]));
                    self.leader = None;
                    let (leadership, last) = (self.vote, self.last());
                    for node in effective
                        .voters()
                        .into_iter()
                        .filter(|node| *node != self.me)
                    {
                        self.outputs
                            .push(Output::Send(node, Rpc::RequestVote { leadership, last }));
                    }
                    self.count_votes();
                }
            }
            Role::Leader { .. } | Role::Follower | Role::Candidate(_) => {}
        }
    }

    pub fn receive(&mut self, now: Time, from: NodeId, rpc: Rpc, timeout: Duration) {
        // The leader has closed its connection to a removed learner.
        if matches!(rpc, Rpc::Matched { .. } | Rpc::Mismatch { .. })
            && !self.effective.has_member(from)
        {
            return;
        }
        match rpc {
            Rpc::RequestVote { leadership, last } => {
                if leadership > self.vote && last >= self.last() {
                    self.follow(leadership, None, now + timeout);
                    self.outputs
                        .push(Output::Send(from, Rpc::Voted(leadership)));
                } else if leadership < self.vote {
                    self.outputs
                        .push(Output::Send(from, Rpc::Rejected(self.vote)));
                } else if !self.is_leader() {
                    // Adopt the term without voting. Otherwise a node with a better log might never
                    // catch up.
                    self.vote = self.vote.max(Leadership {
                        term: leadership.term,
                        node: NodeId(0),
                    });
                    self.role = Role::Follower;
                }
            }
            Rpc::TimeoutNow(leadership) => {
                if leadership == self.vote {
                    self.election_at = now;
                    self.tick(now, timeout);
                }
            }
            Rpc::Wake => {}
            Rpc::Voted(leadership) => {
                if leadership == self.vote
                    && let Role::Candidate(votes) = &mut self.role
                {
                    votes.insert(from);
                    self.count_votes();
                }
            }
            Rpc::Rejected(vote) => {
                if vote > self.vote {
                    // Adopt the term, but not the sender's vote.
                    self.follow(
                        Leadership {
                            term: vote.term,
                            node: NodeId(0),
                        }
                        .max(self.vote),
                        None,
                        self.election_at,
                    );
                }
            }
            Rpc::Append {
                leadership,
                prev,
                entries,
                commit,
                ..
            } => {
                self.append_entries(now, from, leadership, prev, entries, commit, timeout);
            }
            Rpc::Install {
                leadership,
                snapshot,
            } => {
                if leadership < self.vote {
                    return self
                        .outputs
                        .push(Output::Send(from, Rpc::Rejected(self.vote)));
                }
                self.follow(leadership, Some(from), now + timeout);
                self.install(snapshot);
                self.acknowledge();
            }
            Rpc::Matched { leadership, index } => self.matched(from, leadership, index),
            Rpc::Mismatch { leadership, last } => {
                if leadership == self.vote
                    && let Role::Leader { next, .. } = &mut self.role
                {
                    next.insert(from, last + 1);
                    self.send_to(from);
                }
            }
        }
    }

    /// Reports that the log is on disk up to `index`.
    pub fn flushed(&mut self, index: u64) {
        self.durable = self.durable.max(index);
        self.outputs.push(Output::Flushed(index));
        if self.is_leader() {
            self.advance_commit();
        } else {
            self.acknowledge();
        }
    }

    /// Writes the vote and the flushed entries to `disk`.
    pub fn persist(&self, disk: &mut Disk) {
        disk.vote = self.vote;
        let keep = self.durable.saturating_sub(self.base.1);
        disk.log = self
            .log
            .iter()
            .take(usize::try_from(keep).unwrap_or(usize::MAX))
            .cloned()
            .collect();
    }

    pub fn has_unflushed(&self) -> bool {
        self.durable < self.last().1
    }

    /// Stores a snapshot if enough entries have been applied since the last one.
    pub fn compact(&mut self, disk: &mut Disk) {
        if self.applied >= self.base.1 + SNAPSHOT_INTERVAL {
            self.store_snapshot(disk);
        }
    }

    /// Replaces the applied entries with a snapshot, which is durable immediately.
    pub fn store_snapshot(&mut self, disk: &mut Disk) {
        let snapshot = self.snapshot();
        let leadership = snapshot.leadership;
        self.log.drain(..self.offset(self.applied + 1));
        self.base = (leadership, self.applied);
        disk.snapshot = snapshot;
        self.outputs.push(Output::Compacted);
        if self.durable < self.applied {
            self.durable = self.applied;
            self.outputs.push(Output::Flushed(self.applied));
        }
    }

    fn follow(&mut self, vote: Leadership, leader: Option<NodeId>, election_at: Time) {
        if vote != self.vote {
            self.verified = 0;
        }
        (self.vote, self.leader, self.role, self.election_at) =
            (vote, leader, Role::Follower, election_at);
    }

    #[expect(
        clippy::too_many_arguments,
        reason = "takes the fields of an Append message"
    )]
    fn append_entries(
        &mut self,
        now: Time,
        from: NodeId,
        leadership: Leadership,
        prev: (Leadership, u64),
        entries: Vec<Arc<Entry>>,
        commit: u64,
        timeout: Duration,
    ) {
        if leadership < self.vote {
            return self
                .outputs
                .push(Output::Send(from, Rpc::Rejected(self.vote)));
        }
        self.follow(leadership, Some(from), now + timeout);
        if prev.1 > self.base.1 && self.leadership_at(prev.1) != Some(prev.0) {
            let last = self.last().1.min(prev.1 - 1);
            return self
                .outputs
                .push(Output::Send(from, Rpc::Mismatch { leadership, last }));
        }
        let end = prev.1 + entries.len() as u64;
        for (index, entry) in (prev.1 + 1..).zip(entries) {
            if index <= self.base.1 || self.leadership_at(index) == Some(entry.leadership) {
                continue;
            }
            if index <= self.last().1 {
                self.truncate(index);
            }
            self.append(entry);
        }
        self.verified = self.verified.max(end);
        self.commit = self.commit.max(commit.min(self.verified));
        self.apply();
        self.acknowledge();
    }

    fn append(&mut self, entry: Arc<Entry>) {
        self.log.push(entry.clone());
        if let Some(membership) = membership_of(self.last().1, &entry) {
            if let Role::Leader { next, matched, .. } = &mut self.role {
                for removed in &self.effective.members() - &membership.members() {
                    next.remove(&removed);
                    matched.remove(&removed);
                }
            }
            self.effective = Arc::new(membership);
        }
        self.outputs.push(Output::Appended(self.last().1, entry));
    }

    fn truncate(&mut self, from: u64) {
        assert!(
            from > self.commit,
            "the Raft model truncated a committed entry"
        );
        self.log.truncate(self.offset(from));
        self.durable = self.durable.min(from - 1);
        self.update_effective();
        self.outputs.push(Output::Truncated(from));
    }

    fn install(&mut self, snapshot: Snapshot) {
        if snapshot.index <= self.commit {
            return;
        }
        if self.leadership_at(snapshot.index) == Some(snapshot.leadership) {
            self.log.drain(..self.offset(snapshot.index + 1));
        } else {
            // Like openraft, report no truncation if the log ends before the snapshot.
            if self.last().1 >= snapshot.index {
                self.outputs.push(Output::Truncated(self.base.1 + 1));
            }
            self.log.clear();
            self.durable = snapshot.index;
        }
        self.durable = self.durable.max(snapshot.index);
        self.base = (snapshot.leadership, snapshot.index);
        (self.commit, self.applied, self.verified) =
            (snapshot.index, snapshot.index, snapshot.index);
        (self.state, self.membership) = (snapshot.state, Arc::new(snapshot.membership));
        self.update_effective();
        self.outputs.extend([
            Output::Installed,
            Output::Applied,
            Output::Flushed(snapshot.index),
        ]);
    }

    /// Reports the last flushed entry that matches the leader's log.
    fn acknowledge(&mut self) {
        if let (Some(leader), Role::Follower) = (self.leader, &self.role) {
            let index = self.verified.min(self.durable);
            self.outputs.push(Output::Send(
                leader,
                Rpc::Matched {
                    leadership: self.vote,
                    index,
                },
            ));
        }
    }

    fn apply(&mut self) {
        if self.applied >= self.commit {
            return;
        }
        while self.applied < self.commit {
            let index = self.applied + 1;
            let entry = self.log[self.offset(index)].clone();
            if let Payload::Command(command) = &entry.payload {
                let mut expires = None;
                if let Command::Expire { sid, .. } = command {
                    expires = self
                        .state
                        .sessions
                        .get(sid)
                        .map(|session| Output::Expired(*sid, session.node));
                }
                let outcome =
                    Arc::make_mut(&mut self.state).apply(index, entry.leadership, command);
                self.outputs
                    .extend(expires.filter(|_| outcome == Outcome::Done));
            }
            if let Some(membership) = membership_of(index, &entry) {
                self.membership = Arc::new(membership);
            }
            self.applied = index;
        }
        self.outputs.push(Output::Applied);
    }

    fn offset(&self, index: u64) -> usize {
        usize::try_from(index - self.base.1 - 1).unwrap_or(usize::MAX)
    }

    fn leadership_at(&self, index: u64) -> Option<Leadership> {
        match index.checked_sub(self.base.1)? {
            0 => Some(self.base.0),
            _ => self
                .log
                .get(self.offset(index))
                .map(|entry| entry.leadership),
        }
    }
}

// Elections and replication.
impl Raft {
    pub fn progress(&self) -> LogProgress {
        let Role::Leader { next, matched, .. } = &self.role else {
            return LogProgress::default();
        };
        let followers = next.keys().filter(|node| **node != self.me);
        let matched = followers
            .map(|node| (*node, matched.get(node).copied().unwrap_or(0)))
            .collect();
        LogProgress {
            appended: self.last().1,
            applied: self.applied,
            matched,
        }
    }

    /// Compares with an earlier result of [`Self::progress`], without allocating.
    pub fn is_progress_unchanged(&self, progress: &LogProgress) -> bool {
        let Role::Leader { matched, .. } = &self.role else {
            return true;
        };
        (progress.appended, progress.applied) == (self.last().1, self.applied)
            && matched
                .iter()
                .all(|(node, index)| progress.matched.get(node) == Some(index))
    }

    fn count_votes(&mut self) {
        let effective = self.effective();
        if let Role::Candidate(votes) = &self.role
            && effective.is_quorum(votes)
        {
            let next = effective
                .members()
                .into_iter()
                .map(|node| (node, self.last().1 + 1))
                .collect();
            let blank = self.last().1 + 1;
            self.role = Role::Leader {
                blank,
                next,
                matched: BTreeMap::new(),
            };
            self.leader = Some(self.me);
            self.outputs.push(Output::Elected);
            self.propose(self.vote, Payload::Blank);
        }
    }

    fn matched(&mut self, from: NodeId, leadership: Leadership, index: u64) {
        if leadership != self.vote {
            return;
        }
        let Role::Leader { next, matched, .. } = &mut self.role else {
            return;
        };
        let known = matched.entry(from).or_default();
        *known = index.max(*known);
        let next = next.entry(from).or_insert(1);
        *next = (*next).max(index + 1);
        self.advance_commit();
    }

    fn advance_commit(&mut self) {
        let effective = self.effective();
        let Role::Leader { matched, .. } = &self.role else {
            return;
        };
        let (durable, me) = (self.durable, self.me);
        let reached = |index: u64| -> BTreeSet<NodeId> {
            let others = matched
                .iter()
                .filter(|(_, at)| **at >= index)
                .map(|(node, _)| *node);
            others.chain((durable >= index).then_some(me)).collect()
        };
        let candidates = (self.commit + 1..=self.last().1).rev();
        let committed = candidates
            .take_while(|index| self.leadership_at(*index) == Some(self.vote))
            .find(|index| effective.is_quorum(&reached(*index)));
        if let Some(index) = committed {
            self.commit = index;
            self.apply();
            self.replicate();
        }
    }

    fn replicate(&mut self) {
        for node in self.effective().members() {
            if node != self.me {
                self.send_to(node);
            }
        }
        self.commit_as_sole_voter();
    }

    /// A sole voter commits as soon as it has flushed.
    fn commit_as_sole_voter(&mut self) {
        if self.durable > self.commit && self.effective().voters().len() == 1 {
            self.advance_commit();
        }
    }

    fn send_to(&mut self, node: NodeId) {
        let Role::Leader { next, .. } = &self.role else {
            return;
        };
        let first = next.get(&node).copied().unwrap_or(1).min(self.last().1 + 1);
        let leadership = self.vote;
        if first <= self.base.1 {
            return self.outputs.push(Output::Send(
                node,
                Rpc::Install {
                    leadership,
                    snapshot: self.snapshot(),
                },
            ));
        }
        let entries = (first..=self.last().1.min(first + APPEND_BATCH))
            .map(|index| self.log[self.offset(index)].clone());
        let (entries, prev) = (
            entries.collect(),
            (self.leadership_at(first - 1).unwrap_or_default(), first - 1),
        );
        self.outputs.push(Output::Send(
            node,
            Rpc::Append {
                leadership,
                prev,
                entries,
                commit: self.commit,
                is_idle: false,
            },
        ));
    }
}
