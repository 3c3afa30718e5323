//! Decides whether a fault in a director's network path to the real servers moves a VIP.
//!
//! A director has *lost* a pool if more than half of its enabled servers are unreachable. That also
//! happens when the servers fail, and the directors notice a failure or a recovery at different
//! times. The path is therefore *degraded* only after a peer's confirmation:
//!
//! ```text
//! director   `fall` attempts fail -- unreachable -->            still unreachable: degraded
//! peer                     reaches the servers for several intervals -- confirmation -->
//! ```
//!
//! Both messages are gossip facts, and their order does not depend on clocks. A degraded director
//! *yields* only if its successor would serve better. Times are relative to the start of the monitor.

use super::check_state::Reach;
use super::peers::Peers;
use derive_more::Display;
use hamesh_fencing::placement::{Director, LanFailover, rank};
use hamesh_model::InstanceName;
use hamesh_model::track::PathState;
use hamesh_state::command::{GroupName, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::SocketAddr;
use std::time::Duration;

/// The directors of one VIP group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupPlacement {
    /// The director with the lease.
    holder: Option<NodeId>,
    /// The target of the latest `vip move`.
    pinned: Option<NodeId>,
    /// The directors that are not drained and have a priority above 0, best first.
    candidates: Vec<NodeId>,
}

impl GroupPlacement {
    /// Ranks the `directors` that request the group, including its `holder`.
    pub fn new<Id>(holder: Option<NodeId>, mut directors: Vec<Director<Id>>) -> Self {
        let pinned = directors.iter().find(|director| director.is_pinned);
        let pinned = pinned.map(|director| director.node);

        directors.retain(|director| !director.is_drained && director.priority != Some(0));
        let ranked = rank(None, directors, LanFailover::Suspended);
        Self {
            holder,
            pinned,
            candidates: ranked.iter().map(|ranked| ranked.director.node).collect(),
        }
    }
}

/// The real servers that are counted together.
#[derive(Clone, Debug, Display, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PoolName {
    /// One service of an exclusive VIP.
    #[display("service.{_0}")]
    Service(String),
    /// All services of an anycast VIP.
    #[display("vip.{_0}")]
    Anycast(InstanceName),
}

impl PoolName {
    /// How many of the `enabled` servers a director must miss to lose the pool.
    ///
    /// A quarter suffices with anycast, where the director keeps sending flows to those servers.
    pub(super) fn threshold(&self, enabled: usize) -> usize {
        match self {
            Self::Service(_) => enabled / 2 + 1,
            Self::Anycast(_) => enabled.div_ceil(4).max(1),
        }
    }

    /// The gossip key with which a peer confirms the fault of `node`.
    fn confirmation_key(&self, node: NodeId) -> String {
        format!("reached/{}/{self}", node.0)
    }
}

/// The current evidence on the paths to the enabled servers of one pool.
#[derive(Debug, Default)]
pub(super) struct PoolEvidence {
    pub(super) instance: InstanceName,
    pub(super) group: GroupName,
    /// See [`PoolName::threshold`].
    pub(super) threshold: usize,
    /// The time within which a new holder reports a fault that has arrived with the VIP.
    pub(super) settling_time: Duration,
    /// The unreachable servers of each director, including this one.
    pub(super) unreachable: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
    /// The servers whose path this director tests.
    pub(super) local: BTreeMap<SocketAddr, Reach>,
}

impl PoolEvidence {
    fn unreachable_from(&self, node: NodeId) -> &BTreeSet<SocketAddr> {
        static NONE: BTreeSet<SocketAddr> = BTreeSet::new();
        self.unreachable.get(&node).unwrap_or(&NONE)
    }

    fn is_lost_by(&self, node: NodeId) -> bool {
        self.unreachable_from(node).len() >= self.threshold
    }

    /// The peers that have lost the pool through servers that have at least `reach` here.
    fn faulty_peers(&self, reach: Reach) -> impl Iterator<Item = NodeId> {
        self.unreachable.iter().filter_map(move |(node, servers)| {
            let reached = servers
                .iter()
                .filter(|server| self.local.get(server) >= Some(&reach));
            (reached.count() >= self.threshold).then_some(*node)
        })
    }
}

/// A pool that some director has lost, now or recently.
#[derive(Debug, Default)]
struct Pool {
    evidence: PoolEvidence,
    /// The peers that currently confirm this director's fault.
    confirmed_by: Vec<NodeId>,
    /// The servers of that fault. Each stays until it is steadily reached, so that neither its
    /// restart nor a single packet returns the VIP to a broken path.
    missed: BTreeSet<SocketAddr>,
    /// While this is set, the pool makes no holder yield.
    unsettled_move: Option<Move>,
}

/// A move of the VIP away from a faulty path. The fault may have followed the VIP.
#[derive(Debug)]
struct Move {
    from: NodeId,
    /// When the move counts as a success. `None` while the fault is with the VIP.
    settles_at: Option<Duration>,
}

impl Pool {
    fn is_degraded(&self) -> bool {
        !self.missed.is_empty() && self.missed.len() >= self.evidence.threshold
    }

    /// A degraded path also misses each added server, until it has reached that.
    fn set_evidence(&mut self, evidence: PoolEvidence) {
        if self.is_degraded() {
            let is_added = |server: &&SocketAddr| !self.evidence.local.contains_key(server);
            self.missed.extend(evidence.local.keys().filter(is_added));
        }
        self.evidence = evidence;
    }

    fn is_relevant(&self) -> bool {
        let mut reporters = self.evidence.unreachable.keys();
        self.is_degraded()
            || self.unsettled_move.is_some()
            || reporters.any(|node| self.evidence.is_lost_by(*node))
    }

    fn is_faulty_peer(&self, node: NodeId) -> bool {
        self.evidence
            .faulty_peers(Reach::Recent)
            .any(|peer| peer == node)
    }

    /// Applies the `confirmations` that still match the results of the `local` director.
    fn update_fault(&mut self, local: NodeId, confirmations: impl Iterator<Item = NodeId>) {
        let evidence = &self.evidence;

        self.confirmed_by.clear();
        for peer in confirmations {
            let only_here = evidence.unreachable_from(local) - evidence.unreachable_from(peer);
            if only_here.len() >= evidence.threshold {
                self.confirmed_by.push(peer);
                self.missed.extend(only_here);
            }
        }

        // An early return of the VIP would hide whether the fault has followed it.
        let is_settling = |moved: &Move| moved.from == local && moved.settles_at.is_some();
        if self.unsettled_move.as_ref().is_some_and(is_settling) {
            return;
        }

        self.missed.retain(|server| {
            let reach = evidence.local.get(server);
            reach.is_some_and(|reach| *reach != Reach::Steady)
        });
    }

    fn change_holder(&mut self, local: NodeId, old: Option<NodeId>, new: Option<NodeId>) {
        let is_faulty = |node: &NodeId| {
            if *node == local {
                self.is_degraded()
            } else {
                self.is_faulty_peer(*node)
            }
        };
        let earlier = self.unsettled_move.as_ref().map(|earlier| earlier.from);
        let from = old.filter(is_faulty).or(earlier);

        // A fault that precedes the VIP has not followed it.
        self.unsettled_move = if new.is_some_and(|new| self.evidence.is_lost_by(new)) {
            None
        } else {
            from.map(|from| Move {
                from,
                settles_at: None,
            })
        };
    }

    /// Forgets the latest move once the fault has stayed away from the VIP for the settling time.
    fn settle_move(&mut self, now: Duration, holder: Option<NodeId>) {
        let Some(Move { from, settles_at }) = &mut self.unsettled_move else {
            return;
        };

        let has_followed = holder.is_some_and(|holder| {
            self.evidence.is_lost_by(holder) && !self.evidence.is_lost_by(*from)
        });
        match *settles_at {
            _ if has_followed => *settles_at = None,
            None => *settles_at = Some(now + self.evidence.settling_time),
            Some(time) if now >= time => self.unsettled_move = None,
            Some(_) => {}
        }
    }
}

/// The targets that a director checks in addition to its share, to compare its paths with others.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ExtraChecks {
    /// The pools that a director has lost.
    pub(super) pools: BTreeSet<PoolName>,
    /// The groups that may move. A successor must know its paths to their other services.
    pub(super) groups: BTreeSet<GroupName>,
}

/// The result of [`Paths::update`].
pub(super) struct PathChanges {
    pub(super) states: Vec<(InstanceName, PathState)>,
    /// The gossip facts to set, or to delete if the value is `None`.
    pub(super) facts: Vec<(String, Option<String>)>,
    /// Whether [`Paths::extra_checks`] has changed.
    pub(super) needs_assignment: bool,
}

/// One director's view of the faults in all directors' paths.
#[derive(Debug)]
pub(super) struct Paths {
    node: NodeId,
    pools: BTreeMap<PoolName, Pool>,
    placements: BTreeMap<GroupName, GroupPlacement>,
    /// The groups in which a tracker costs each director priority.
    lowered: BTreeMap<NodeId, BTreeSet<GroupName>>,
    /// The reported states other than [`PathState::Normal`].
    states: BTreeMap<InstanceName, PathState>,
    /// The keys of the published confirmations.
    confirmations: BTreeSet<String>,
    extra_checks: ExtraChecks,
}

impl Paths {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            pools: BTreeMap::new(),
            placements: BTreeMap::new(),
            lowered: BTreeMap::new(),
            states: BTreeMap::new(),
            confirmations: BTreeSet::new(),
            extra_checks: ExtraChecks::default(),
        }
    }

    /// Whether any director has lost a pool, now or recently.
    pub(super) fn is_active(&self) -> bool {
        !self.pools.is_empty()
    }

    pub(super) fn extra_checks(&self) -> &ExtraChecks {
        &self.extra_checks
    }

    /// When [`Self::update`] is next needed without new input.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let moves = self.pools.values().flat_map(|pool| &pool.unsettled_move);
        moves.filter_map(|unsettled| unsettled.settles_at).min()
    }

    pub(super) fn set_evidence(&mut self, name: PoolName, evidence: PoolEvidence) {
        self.pools.entry(name).or_default().set_evidence(evidence);
    }

    /// Forgets the pools that a reload has removed.
    pub(super) fn retain_pools(&mut self, exists: impl Fn(&PoolName) -> bool) {
        self.pools.retain(|name, _| exists(name));
    }

    pub(super) fn set_lowered(&mut self, lowered: BTreeMap<NodeId, BTreeSet<GroupName>>) {
        self.lowered = lowered;
    }

    /// Records the holders and candidates. Returns the pools whose local evidence is outdated.
    ///
    /// A standby may lack a path only because it is a standby. Its fault must therefore be confirmed
    /// again when it receives the group, or when an operator sends the group to it.
    pub(super) fn set_placements(
        &mut self,
        placements: BTreeMap<GroupName, GroupPlacement>,
    ) -> Vec<PoolName> {
        let previous = mem::replace(&mut self.placements, placements);
        let local = Some(self.node);
        let vacant = GroupPlacement::default();

        let mut outdated = Vec::new();
        for (name, pool) in &mut self.pools {
            if matches!(name, PoolName::Anycast(_)) {
                continue;
            }

            let old = previous.get(&pool.evidence.group).unwrap_or(&vacant);
            let new = self.placements.get(&pool.evidence.group).unwrap_or(&vacant);
            if old.holder != new.holder {
                pool.change_holder(self.node, old.holder, new.holder);
            }

            let is_granted = new.holder == local && old.holder != local;
            let is_pinned = new.pinned == local && old.pinned != local;
            if is_granted || is_pinned {
                pool.missed.clear();
                outdated.push(name.clone());
            }
        }

        outdated
    }

    /// Applies the rule to the current inputs.
    ///
    /// This director confirms no fault in the `untested` groups, because it may have one itself.
    pub(super) fn update(
        &mut self,
        now: Duration,
        peers: &Peers,
        untested: &BTreeSet<GroupName>,
    ) -> PathChanges {
        for (name, pool) in &mut self.pools {
            let placement = self.placements.get(&pool.evidence.group);
            pool.settle_move(now, placement.and_then(|placement| placement.holder));

            let key = name.confirmation_key(self.node);
            pool.update_fault(self.node, peers.publishers(&key));
        }
        self.pools.retain(|_, pool| pool.is_relevant());

        PathChanges {
            states: self.update_states(),
            facts: self.update_confirmations(untested),
            needs_assignment: self.update_extra_checks(),
        }
    }

    /// Decides the state of each instance, and returns the changes.
    fn update_states(&mut self) -> Vec<(InstanceName, PathState)> {
        let mut faulty = BTreeMap::<&str, BTreeSet<NodeId>>::new();
        for Pool { evidence, .. } in self.pools.values() {
            let peers = evidence.faulty_peers(Reach::Recent);
            faulty.entry(&evidence.group).or_default().extend(peers);
        }

        let mut states = BTreeMap::new();
        for (name, pool) in self.pools.iter().filter(|(_, pool)| pool.is_degraded()) {
            let PoolEvidence {
                instance, group, ..
            } = &pool.evidence;
            if matches!(name, PoolName::Anycast(_)) || self.yields(pool, &faulty[group.as_str()]) {
                states.insert(instance.clone(), PathState::Yielding);
            } else {
                states
                    .entry(instance.clone())
                    .or_insert(PathState::Degraded);
            }
        }

        let mut changes = Vec::new();
        let mut previous = mem::replace(&mut self.states, states);
        for (instance, state) in &self.states {
            if previous.remove(instance) != Some(*state) {
                changes.push((instance.clone(), *state));
            }
        }
        changes.extend(previous.into_keys().map(|name| (name, PathState::Normal)));
        changes
    }

    /// Whether the degraded `pool` makes this director leave its group to the others.
    ///
    /// The `faulty` peers have lost a pool of the group that this director reaches.
    fn yields(&self, pool: &Pool, faulty: &BTreeSet<NodeId>) -> bool {
        let PoolEvidence {
            instance, group, ..
        } = &pool.evidence;
        let Some(GroupPlacement {
            holder, candidates, ..
        }) = self.placements.get(group)
        else {
            return false;
        };
        let Some(successor) = candidates.iter().find(|node| **node != self.node) else {
            return false;
        };

        let is_lowered = |node| {
            self.lowered
                .get(node)
                .is_some_and(|groups| groups.contains(group))
        };
        if is_lowered(successor) {
            return false;
        }

        let is_fit = |node| {
            candidates.contains(node)
                && !is_lowered(node)
                && !faulty.contains(node)
                && !pool.evidence.is_lost_by(*node)
        };
        match *holder {
            Some(holder) if holder == self.node => {
                pool.unsettled_move.is_none()
                    && is_fit(successor)
                    && pool.confirmed_by.iter().any(is_fit)
            }
            Some(_) => true,
            // Two degraded standbys must not begin to yield to each other.
            None => self.states.get(instance) == Some(&PathState::Yielding),
        }
    }

    /// Confirms the faults of the peers, and returns the changed facts.
    fn update_confirmations(
        &mut self,
        untested: &BTreeSet<GroupName>,
    ) -> Vec<(String, Option<String>)> {
        let previous = mem::take(&mut self.confirmations);
        for (name, pool) in &self.pools {
            if untested.contains(&pool.evidence.group) {
                continue;
            }
            for peer in pool.evidence.faulty_peers(Reach::Steady) {
                self.confirmations.insert(name.confirmation_key(peer));
            }
        }

        let mut facts = Vec::new();
        for key in self.confirmations.symmetric_difference(&previous) {
            let value = self.confirmations.contains(key).then(|| "true".to_owned());
            facts.push((key.clone(), value));
        }
        facts
    }

    /// Returns whether the extra checks have changed.
    fn update_extra_checks(&mut self) -> bool {
        let previous = mem::take(&mut self.extra_checks);
        for (name, pool) in &self.pools {
            self.extra_checks.pools.insert(name.clone());

            let group = &pool.evidence.group;
            let holder = self.placements.get(group).and_then(|group| group.holder);
            if holder.is_some_and(|holder| pool.is_faulty_peer(holder)) {
                self.extra_checks.groups.insert(group.clone());
            }
        }

        self.extra_checks != previous
    }
}
