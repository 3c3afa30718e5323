//! The grantor: what the leader does about leases. Fence, wait out the promises, Expire, name the next holder.
//!
//! It acts only in a [`Leadership`] whose own no-op is applied, and everything it proposes is bound to that leadership. It
//! owns no time of the lease: how long a session has been silent is what a set of voters that meets every quorum says.

mod choice;
mod losses;
mod replication;
mod stalled;

use crate::clock::{LeaseInstant, promise_duration};
use crate::message::{SessionQuery, SessionActivity, RelayedProposal, SessionReport};
use choice::Candidates;
use hamesh_raft::command::{Command, GroupName, Leadership, NodeId, SessionId};
use hamesh_raft::membership::Membership;
use hamesh_raft::state::{Group, Grant, Session, State};
use losses::Losses;
use replication::Replication;
use serde::{Deserialize, Serialize};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

pub use replication::LogProgress;

/// How long a proposal or a request may stay without effect before it is made again.
const PATIENCE: Duration = Duration::from_millis(100);
/// And in the end, when it was made again and again.
const MOST_PATIENCE: Duration = Duration::from_secs(5);
/// How often voters are asked about a session under suspicion.
const ASK_EVERY: Duration = Duration::from_millis(10);
/// A better candidate must have been one for this long before the holder is asked to move.
const PREEMPT_AFTER: Duration = Duration::from_secs(1);
/// What the others say before a holder is one for this long may be of the time before it, when nobody was to be heard: they
/// may have missed its first advert.
const HEARD_WITHIN: Duration = Duration::from_secs(2);
/// After a group moved for the sake of the LAN it is not moved so again for this long.
const DAMPING: Duration = Duration::from_secs(5);
/// Groups that go from one holder to another at the same time, at most: with a thousand neither would renew in time.
const AT_ONCE: usize = 64;
/// Or L, where that is longer: so long a grantee may not know of its grant. A thousand may come together, and whoever is fenced
/// for that leaves a thousand more.
const KNOWN_WITHIN: Duration = Duration::from_millis(500);

/// The hosts that a director reaches on a group's LAN. For a lease that spans several LANs, the lowest value counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LanReachability {
    /// No host replies to probes. The holder can report this too.
    Isolated,
    /// The holder does not reply, but another host does (V10).
    SomeHosts,
    /// As [`Self::SomeHosts`], on the side of a split LAN that has a majority of the directors.
    #[serde(rename = "others")]
    Majority,
    /// Probing has no result yet, or no other director holds the group.
    Unknown,
    /// The holder's advertisements arrive, but it has never replied. It may be behind a router.
    AdvertsOnly,
    /// The holder replies.
    Holder,
}

/// What happens to a grantor.
#[derive(Clone, Debug, Hash)]
pub enum Event {
    /// The replicated state, and the membership applied last.
    Applied(Arc<State>, Membership),
    /// This node leads, its own no-op applied; or it does not.
    LeadershipChanged(Option<Leadership>),
    /// The nodes that replicate to this leader now.
    ReachableNodes(BTreeSet<NodeId>),
    /// How far the log has been replicated. Follows each [`Event::Replicating`].
    Progress(LogProgress),
    /// A holder sent these proposals over the lease port.
    Relayed(NodeId, Vec<RelayedProposal>),
    /// A voter's answer; this node's own voter answers too.
    ReportReceived(NodeId, SessionReport),
    /// What directors hear on the LAN of each group.
    LanReports(BTreeMap<GroupName, BTreeMap<NodeId, LanReachability>>),
    /// What this node's own voter knows of every session now. It moves nothing but suspicion, and free groups.
    Known(BTreeMap<SessionId, SessionActivity>),
    /// The same, and time has passed: every group has its turn.
    Tick(BTreeMap<SessionId, SessionActivity>),
}

/// What a grantor orders.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Propose under this leadership only.
    Propose(Leadership, Command),
    /// Ask these voters.
    SendQuery(BTreeSet<NodeId>, SessionQuery),
}

/// The leader's side of every lease.
#[derive(Clone, Debug, Hash)]
pub struct Grantor {
    started: LeaseInstant,
    leadership: Option<Leadership>,
    state: Arc<State>,
    membership: Membership,
    voters_since: LeaseInstant,
    replicating: BTreeSet<NodeId>,
    replication: Replication,
    hears: BTreeMap<GroupName, BTreeMap<NodeId, LanReachability>>,
    own: BTreeMap<SessionId, SessionActivity>,
    suspects: BTreeMap<SessionId, Suspect>,
    groups: BTreeMap<GroupName, Attention>,
    /// Sessions that hold groups, with the index of the latest entry that granted one or named its successor.
    latest: BTreeMap<SessionId, u64>,
    losses: Losses,
    round: u64,
}

/// Which groups have their turn after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    /// Those that nobody holds, while there are any.
    Free,
    /// Also those that an entry has changed.
    Changed,
    /// All.
    All,
}

/// A session that the leader has reason to ask about.
#[derive(Clone, Debug, Default, Hash)]
struct Suspect {
    round: u64,
    asked: Option<LeaseInstant>,
    proposed: Proposed,
    /// Whether the latest proposal was the Expire; the one after an applied Fence does not wait.
    expiring: bool,
    /// The latest answer of each voter, and when it came.
    told: BTreeMap<NodeId, (LeaseInstant, SessionActivity)>,
}

/// Whether an entry was proposed, and when it is proposed again: each time after twice as long. What was appended once stays
/// in this leader's log, and on lines that are thin more of the same keeps it from the followers.
#[derive(Clone, Copy, Debug, Default, Hash)]
struct Proposed(Option<(LeaseInstant, Duration)>);

impl Proposed {
    fn is_due(self, now: LeaseInstant) -> bool {
        self.0.is_none_or(|(at, patience)| now.since(at) >= patience)
    }

    fn now(self, now: LeaseInstant) -> Self {
        Self(Some((now, self.0.map_or(PATIENCE, |(_, patience)| (patience * 2).min(MOST_PATIENCE)))))
    }
}

/// What the leader remembers of a group.
#[derive(Clone, Debug, Default, Hash)]
struct Attention {
    /// A grant, while the group is free, and to whom.
    proposed: Proposed,
    to: Option<SessionId>,
    asked: Option<LeaseInstant>,
    /// What the holder stands on, and when this leader saw that first.
    granted: Option<(u64, LeaseInstant)>,
    /// The index of the entry that named the successor, and when this leader first saw it.
    successor_named: Option<(u64, LeaseInstant)>,
    /// The better candidate, and since when it has been one.
    better: Option<(SessionId, LeaseInstant)>,
    moved_for_lan: Option<LeaseInstant>,
}

impl Grantor {
    /// Of a process that begins at `started`. A director that loses a group again and again is held back from asking for
    /// it, for `damping` at most; zero holds nobody back.
    pub fn new(started: LeaseInstant, damping: Duration) -> Self {
        Self {
            started,
            leadership: None,
            state: Arc::new(State::default()),
            membership: Membership::default(),
            voters_since: started,
            replicating: BTreeSet::new(),
            replication: Replication::default(),
            hears: BTreeMap::new(),
            own: BTreeMap::new(),
            suspects: BTreeMap::new(),
            groups: BTreeMap::new(),
            latest: BTreeMap::new(),
            losses: Losses::new(damping),
            round: 0,
        }
    }

    /// What happens now.
    pub fn handle(&mut self, now: LeaseInstant, event: Event) -> Vec<Action> {
        let before = self.state.clone();
        let mut turn = Turn::Free;
        match event {
            Event::Applied(state, membership) => {
                // Another leader's changes may be applied several at once and end where they began: any entry counts. Our
                // own are applied one by one, and one that changes learners only delays nothing (V6).
                let other = self.membership.index != membership.index && self.leadership != Some(membership.leadership);
                let changed = other || self.membership.voter_sets != membership.voter_sets;
                if changed {
                    self.voters_since = now;
                }
                (self.state, self.membership) = (state, membership);
                turn = if before.members == self.state.members { Turn::Changed } else { Turn::All };
                for (sid, suspect) in &mut self.suspects {
                    let fenced =
                        |state: &State| state.sessions.get(sid).is_some_and(|session| session.fenced.is_some());
                    if fenced(&self.state) && !fenced(&before) {
                        // What binds the voters is news: they are asked at once.
                        suspect.asked = None;
                    }
                }
                self.latest = latest(&self.state);
                self.groups.retain(|name, _| self.state.groups.contains_key(name));
                self.losses.applied(now, &self.state);
                self.suspects.retain(|sid, _| self.state.sessions.contains_key(sid));
            }
            // Told again whenever a follower has answered.
            Event::LeadershipChanged(leadership) if leadership == self.leadership => return Vec::new(),
            Event::LeadershipChanged(leadership) => {
                self.leadership = leadership;
                // Nothing is inherited: what an earlier leadership measured is void.
                self.suspects.clear();
                self.groups.clear();
                self.replication = Replication::default();
                turn = Turn::All;
            }
            // These move nothing by themselves: the next tick goes by them.
            Event::ReachableNodes(nodes) => {
                self.replication.reachable = nodes;
                self.replicating = self.replication.replicating(now);
                return Vec::new();
            }
            Event::Progress(progress) => {
                self.replication.update(now, progress);
                self.replicating = self.replication.replicating(now);
                return Vec::new();
            }
            Event::LanReports(hears) => {
                self.hears = hears;
                return Vec::new();
            }
            Event::ReportReceived(from, tell) => {
                if let Some(suspect) = self.suspects.get_mut(&tell.sid).filter(|s| s.round == tell.round) {
                    suspect.told.insert(from, (now, tell.activity));
                }
            }
            Event::Relayed(from, batch) => {
                return batch.into_iter().filter_map(|relayed| self.propose_relayed(from, relayed)).collect();
            }
            Event::Known(own) => self.own = own,
            Event::Tick(own) => (self.own, turn) = (own, Turn::All),
        }
        let Some(leadership) = self.leadership else { return Vec::new() };
        let mut actions = Vec::new();
        self.judge(now, leadership, &mut actions);
        let names = self.in_turn(turn, &before);
        self.grant(now, leadership, &names, &mut actions);
        self.improve(now, leadership, &names, &mut actions);
        actions
    }

    /// The groups that are looked at: of a thousand, an entry changes one, and most moments none.
    fn in_turn(&self, turn: Turn, before: &State) -> Vec<GroupName> {
        let has = |(name, group): &(&GroupName, &Arc<Group>)| match turn {
            Turn::Free => group.holder.is_none(),
            Turn::Changed => {
                group.holder.is_none() || before.groups.get(*name).is_none_or(|before| !Arc::ptr_eq(before, group))
            }
            Turn::All => true,
        };
        self.state.groups.iter().filter(has).map(|(name, _)| name.clone()).collect()
    }

    /// Completes an entry that frees groups with the names of the next holders (H12). Only a leader may be asked.
    pub fn assign_successors(&self, command: Command) -> Command {
        let any = |of: &Candidates<'_, '_>, holder: &Grant| of.others(holder).next();
        match command {
            Command::Release { group, token, to } => {
                // An heir may have given it up before it is the holder here.
                let mut known = self.state.holder(&group).into_iter().chain(self.state.successor(&group));
                let leaving = known.find(|holder| holder.token == token).map(|holder| holder.sid);
                let taken = OnceCell::new();
                let fit = self.candidates(&group, &self.state, &taken).fit();
                let next = || fit.iter().copied().find(|sid| leaving.is_some_and(|leaving| *sid != leaving));
                let to = to.filter(|sid| fit.contains(sid)).or_else(next);
                Command::Release { group, token, to }
            }
            Command::CloseSession { sid, .. } => Command::CloseSession { sid, grants: self.successors(sid, any) },
            Command::PrepareTransfer { sid, successors: heirs } if heirs.is_empty() => {
                Command::PrepareTransfer { sid, successors: self.successors(sid, |of, holder| of.heirs(holder).next()) }
            }
            Command::Expire { sid, measured_by: by, .. } => Command::Expire { sid, measured_by: by, grants: self.successors(sid, any) },
            Command::Bootstrap { .. }
            | Command::Invite { .. }
            | Command::Join { .. }
            | Command::Register { .. }
            | Command::OpenSession { .. }
            | Command::DeclareCandidacy { .. }
            | Command::WithdrawCandidacy { .. }
            | Command::PrepareTransfer { .. }
            | Command::Amend { .. }
            | Command::Fence { .. }
            | Command::Grant { .. }
            | Command::Pin { .. }
            | Command::Drain { .. }
            | Command::Remove { .. }
            | Command::OverrideRealServer { .. } => command,
        }
    }

    /// How long until [`Event::Known`] is due, if something can be said of that: a session turns silent, the voters are asked
    /// about it again, or the last promise that stands in the way of its end runs out. `own` is what this node's voter knows now.
    pub fn pause(&self, now: LeaseInstant, own: &BTreeMap<SessionId, SessionActivity>) -> Option<Duration> {
        self.leadership?;
        let pause = |(sid, session): (&SessionId, &Session)| match self.suspects.get(sid) {
            None => dead_after(session).checked_sub(own.get(sid)?.idle_time).filter(|left| !left.is_zero()),
            Some(suspect) => {
                let over = |(at, known): &(LeaseInstant, SessionActivity)| now.wait_time(*at + session.promise.saturating_sub(known.idle_time));
                let over = suspect.told.values().map(over).filter(|left| !left.is_zero());
                over.chain(suspect.asked.map(|at| now.wait_time(at + ASK_EVERY))).min()
            }
        };
        self.state.sessions.iter().filter_map(pause).min()
    }

    /// How often `node` has lost `group` of late though nobody ordered it and no better candidate asked for it, and how
    /// long it is held back from asking for it now.
    pub fn losses(&self, now: LeaseInstant, group: &str, node: NodeId) -> (u32, Duration) {
        self.losses.of(now, group, node)
    }

    /// [`Self::losses`] for every group and node with a recent loss.
    pub fn all_losses(&self, now: LeaseInstant) -> BTreeMap<(GroupName, NodeId), (u32, Duration)> {
        self.losses.all(now)
    }

    fn judge(&mut self, now: LeaseInstant, leadership: Leadership, actions: &mut Vec<Action>) {
        for (sid, session) in &self.state.clone().sessions {
            let own = self.own.get(sid);
            // A grantee that does not take what it was given (V3). One that has seen its latest grant has taken all.
            let seen = own.is_some_and(|known| self.latest.get(sid).is_none_or(|index| known.acted_index >= *index));
            let untaken = if seen {
                None
            } else {
                self.untaken(now, *sid, session.ttl).max(self.overdue_handover(now, *sid, session))
            };
            let dead = dead_after(session);
            let silent = own.is_none_or(|known| known.idle_time >= dead);
            let fenced = session.fenced.is_some();
            if !fenced && !silent && untaken.is_none_or(|index| own.is_some_and(|known| known.acted_index >= index)) {
                self.suspects.remove(sid);
                continue;
            }
            let round = self.round + 1;
            let suspect = self.suspects.entry(*sid).or_insert_with(|| Suspect { round, ..Suspect::default() });
            self.round = self.round.max(suspect.round);
            if suspect.asked.is_none_or(|at| now.since(at) >= ASK_EVERY) {
                suspect.asked = Some(now);
                actions.push(Action::SendQuery(self.membership.voters(), SessionQuery { sid: *sid, round: suspect.round }));
            }
            let those = |says: &dyn Fn(&LeaseInstant, &SessionActivity) -> bool| -> BTreeSet<NodeId> {
                suspect.told.iter().filter(|(_, (at, known))| says(at, known)).map(|(node, _)| *node).collect()
            };
            let lg = session.promise;
            let verdict = if fenced {
                // The age was true when it was told and only grows: a bound voter never acks again (H6).
                let over = those(&|at, known| known.durably_fenced && now.since(*at).saturating_add(known.idle_time) >= lg);
                let settled = now.since(self.voters_since) >= lg && now.since(self.started) >= lg;
                // Each half by itself: a voter may ack under a change to one half that was never committed.
                (settled && self.membership.intersects_every_majority(&over)).then(|| Command::Expire {
                    sid: *sid,
                    measured_by: leadership,
                    grants: Vec::new(),
                })
            } else {
                let recent = |at: &LeaseInstant| now.since(*at) < session.ttl / 4;
                let hushed = those(&|at, known| recent(at) && known.idle_time >= dead);
                let unseen = untaken.map(|index| those(&|at, known| recent(at) && known.acted_index < index));
                let gone = silent && self.membership.intersects_every_quorum(&hushed);
                let idle = unseen.is_some_and(|unseen| self.membership.intersects_every_quorum(&unseen));
                (gone || idle).then_some(Command::Fence { sid: *sid })
            };
            if let Some(command) = verdict
                && (suspect.expiring != fenced || suspect.proposed.is_due(now))
            {
                let before = if suspect.expiring == fenced { suspect.proposed } else { Proposed::default() };
                (suspect.proposed, suspect.expiring) = (before.now(now), fenced);
                let command = self.assign_successors(command);
                actions.push(Action::Propose(leadership, command));
            }
        }
    }

    /// The index of a grant that `sid` should know of by now.
    fn untaken(&self, now: LeaseInstant, sid: SessionId, ttl: Duration) -> Option<u64> {
        let held = self.state.held_by(sid).filter_map(|(group, holder)| {
            let (since, seen) = self.groups.get(group)?.granted?;
            (since == holder.since && now.since(seen) >= ttl.max(KNOWN_WITHIN)).then_some(since)
        });
        held.max()
    }

    fn grant(&mut self, now: LeaseInstant, leadership: Leadership, names: &[GroupName], actions: &mut Vec<Action>) {
        let (state, taken) = (self.state.clone(), OnceCell::new());
        let mut grants = Vec::new();
        for name in names {
            let Some(group) = state.groups.get(name) else { continue };
            let free = group.holder.is_none();
            let best = if free { self.candidates(name, &state, &taken).fit().first().copied() } else { None };
            let attention = self.groups.entry(name.clone()).or_default();
            let named = |index| attention.successor_named.filter(|(known, _)| *known == index).unwrap_or((index, now));
            attention.successor_named = group.successor.as_ref().map(|successor| named(successor.since));
            match &group.holder {
                Some(holder) => {
                    if attention.granted.is_none_or(|(since, _)| since != holder.since) {
                        attention.granted = Some((holder.since, now));
                        (attention.to, attention.asked) = (None, None);
                    }
                }
                None => {
                    if let Some(to) = best
                        && (attention.to != best || attention.proposed.is_due(now))
                    {
                        let before = if attention.to == best { attention.proposed } else { Proposed::default() };
                        (attention.proposed, attention.to) = (before.now(now), best);
                        grants.push((name.clone(), to));
                    }
                }
            }
        }
        if !grants.is_empty() {
            actions.push(Action::Propose(leadership, Command::Grant { grants }));
        }
    }

    /// Names heirs, to whom the holders hand over at once: by somebody's order, because the LAN does not hear them, or for a
    /// better candidate.
    fn improve(&mut self, now: LeaseInstant, leadership: Leadership, names: &[GroupName], actions: &mut Vec<Action>) {
        let (state, taken) = (self.state.clone(), OnceCell::new());
        let moves = |attention: &Attention| attention.asked.is_some_and(|at| now.since(at) < PATIENCE * 5);
        let mut room = AT_ONCE.saturating_sub(self.groups.values().filter(|attention| moves(attention)).count());
        let mut heirs: BTreeMap<SessionId, Vec<(GroupName, SessionId)>> = BTreeMap::new();
        for name in names {
            let Some(holder) = state.holder(name).filter(|_| state.successor(name).is_none()) else { continue };
            let candidates = self.candidates(name, &state, &taken);
            let (ordered, unheard, better) =
                (candidates.ordered(), candidates.unheard_holder(), candidates.better(now));
            let Some(attention) = self.groups.get_mut(name) else { continue };
            attention.better = match (better, attention.better) {
                (Some(sid), Some((same, since))) if sid == same => Some((sid, since)),
                (Some(sid), Some(_) | None) => Some((sid, now)),
                (None, Some(_) | None) => None,
            };
            let better = attention.better.filter(|(_, since)| now.since(*since) >= PREEMPT_AFTER).map(|(sid, _)| sid);
            let damped = attention.moved_for_lan.is_some_and(|at| now.since(at) < DAMPING);
            let is_new = self.losses.granted_at(name).is_none_or(|since| now.since(since) < HEARD_WITHIN);
            let unheard = unheard.filter(|_| ordered.is_none() && !damped && !is_new);
            let ready = room > 0 && !moves(attention);
            let Some(to) = ordered.or(unheard).or(better).filter(|_| ready) else { continue };
            if unheard.is_some() {
                attention.moved_for_lan = Some(now);
            }
            attention.asked = Some(now);
            room -= 1;
            heirs.entry(holder.sid).or_default().push((name.clone(), to));
        }
        let bequeath = |(sid, heirs)| Action::Propose(leadership, Command::PrepareTransfer { sid, successors: heirs });
        actions.extend(heirs.into_iter().map(bequeath));
    }

    /// Who comes next for each group that a session holds, by the word of `next`.
    fn successors(
        &self,
        leaving: SessionId,
        next: impl Fn(&Candidates<'_, '_>, &Grant) -> Option<SessionId>,
    ) -> Vec<(GroupName, SessionId)> {
        let (held, taken) = (self.state.held_by(leaving), OnceCell::new());
        let next = held.filter_map(|(group, holder)| {
            Some((group.clone(), next(&self.candidates(group, &self.state, &taken), holder)?))
        });
        next.collect()
    }

    fn candidates<'a, 's>(
        &'a self,
        group: &'a str,
        state: &'s State,
        taken: &'a OnceCell<BTreeMap<IpAddr, &'s GroupName>>,
    ) -> Candidates<'a, 's> {
        let (replicating, own, hears) = (&self.replicating, &self.own, self.hears.get(group));
        Candidates { group, state, replicating, own, hears, taken, losses: &self.losses }
    }
}

/// A session that no quorum has promised anything for so long is dead, its own deadline is over: a Fence takes nothing from
/// it. The promises last longer, and the Fence is on its way meanwhile.
fn dead_after(session: &Session) -> Duration {
    promise_duration(session.ttl, Duration::ZERO)
}

/// For each session that holds groups, the latest entry that granted one or named its successor.
fn latest(state: &State) -> BTreeMap<SessionId, u64> {
    let mut latest = BTreeMap::new();
    for group in state.groups.values() {
        let Some(holder) = &group.holder else { continue };
        let index = latest.entry(holder.sid).or_insert(holder.since);
        *index = group.successor.as_ref().unwrap_or(holder).since.max(*index);
    }
    latest
}

#[cfg(test)]
mod tests;
