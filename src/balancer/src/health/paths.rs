//! Decides whether a director that cannot reach its real servers leaves a VIP to the others.
//!
//! A director *yields* only while it has nothing to lose: no server of the group has a weight on
//! it. That also happens when the servers fail, and the directors notice a failure or a recovery at
//! different times. It therefore waits for its successor's confirmation:
//!
//! ```text
//! director    `fall` attempts fail -- unreachable -->             still no server: yields
//! successor             the server passes for several intervals -- confirmation -->
//! ```
//!
//! Both messages travel by gossip, and their order does not depend on clocks. Times are relative to
//! the start of the monitor.

use super::check_state::Stability;
use derive_more::Display;
use hamesh_fencing::placement::{Director, LanFailover, rank};
use hamesh_model::InstanceName;
use hamesh_model::track::PathState;
use hamesh_state::command::{GroupName, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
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

/// A gossip key that a director publishes while its statement holds.
#[derive(Clone, Copy, Display)]
pub(super) enum Fact<'a> {
    /// No real server of this group has a weight here.
    #[display("lost/{_0}")]
    Lost(&'a str),
    /// A server of this service fails on that director, and passes steadily here.
    #[display("passes/{}/{_1}", _0.0)]
    Passes(NodeId, &'a str),
    /// The same for a server that is unreachable from that director, and has no recent failure here.
    #[display("reached/{}/{_1}", _0.0)]
    Reached(NodeId, &'a str),
}

/// The results for a service in which a server fails on some director.
#[derive(Debug, Default)]
pub(super) struct ServiceFault {
    /// Whether a server with a weight passes here.
    pub(super) is_served: bool,
    /// Whether a server has been unreachable from here for `fall` attempts. An anycast director also
    /// yields after other timeouts, because its withdrawal ends few connections.
    pub(super) misses_server: bool,
    /// See [`Evidence::settling_time`].
    pub(super) settling_time: Duration,
    /// The keys of this director's [`Fact::Passes`] and [`Fact::Reached`].
    pub(super) confirmations: BTreeSet<String>,
}

/// The outputs of the path rule.
#[derive(Debug, Default)]
pub(super) struct PathReport {
    /// The states other than [`PathState::Normal`].
    pub(super) states: BTreeMap<InstanceName, PathState>,
    /// The key of each published [`Fact`].
    pub(super) facts: BTreeSet<String>,
    /// The services whose servers this director checks in addition to its share.
    pub(super) extra_services: BTreeSet<String>,
}

/// The current evidence on the services of one group.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// The directors with [`Fact::Lost`], including this one.
    pub(super) lost_by: BTreeSet<NodeId>,
    /// The peers with [`Fact::Reached`] for a service that this director cannot use.
    pub(super) confirmed_by: BTreeSet<NodeId>,
    /// The stability of the best server here. `None` unless this director yields.
    pub(super) stability: Option<Stability>,
    /// The time within which a new holder reports a fault that has arrived with the VIP.
    pub(super) settling_time: Duration,
}

impl Evidence {
    /// Whether this director, which has yielded to the `holders`, can serve again.
    ///
    /// A single success suffices only if they serve nothing. It could be a rare packet that passes
    /// a broken path.
    fn has_recovered(&self, holders: &BTreeSet<NodeId>) -> bool {
        match self.stability {
            Some(Stability::Steady) => true,
            Some(Stability::Up) => holders.is_subset(&self.lost_by),
            Some(Stability::Unproven) | None => false,
        }
    }
}

/// A group that some director cannot serve, now or recently.
#[derive(Debug, Default)]
struct Group {
    is_yielding: bool,
    holder: Option<NodeId>,
    /// While this is set, no holder yields.
    unsettled_move: Option<Move>,
}

/// A move of the VIP away from a director without servers. The fault may have followed the VIP.
#[derive(Clone, Copy, Debug)]
struct Move {
    from: NodeId,
    /// When the move counts as a success. `None` while the fault is with the VIP.
    settles_at: Option<Duration>,
}

impl Group {
    fn update_holder(&mut self, holder: Option<NodeId>, lost_by: &BTreeSet<NodeId>) {
        let previous = mem::replace(&mut self.holder, holder);
        if previous == holder {
            return;
        }

        let earlier = self.unsettled_move.take().map(|earlier| earlier.from);
        let from = previous.filter(|node| lost_by.contains(node)).or(earlier);

        // A fault that precedes the VIP has not followed it.
        if holder.is_none_or(|holder| !lost_by.contains(&holder)) {
            self.unsettled_move = from.map(|from| Move {
                from,
                settles_at: None,
            });
        }
    }

    /// Forgets the latest move once the fault has stayed away from the VIP for the settling time.
    fn settle_move(&mut self, now: Duration, evidence: &Evidence) {
        let Some(Move { from, settles_at }) = &mut self.unsettled_move else {
            return;
        };

        let is_lost_by = |node| evidence.lost_by.contains(&node);
        let has_followed = self.holder.is_some_and(is_lost_by) && !is_lost_by(*from);
        match *settles_at {
            _ if has_followed => *settles_at = None,
            None => *settles_at = Some(now + evidence.settling_time),
            Some(time) if now >= time => self.unsettled_move = None,
            Some(_) => {}
        }
    }
}

/// The groups in which one director yields, and the inputs of that decision besides the evidence.
#[derive(Debug)]
pub(super) struct Paths {
    node: NodeId,
    groups: BTreeMap<GroupName, Group>,
    placements: BTreeMap<GroupName, GroupPlacement>,
    /// The groups in which a tracker costs each director priority.
    lowered: BTreeMap<NodeId, BTreeSet<GroupName>>,
}

impl Paths {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            groups: BTreeMap::new(),
            placements: BTreeMap::new(),
            lowered: BTreeMap::new(),
        }
    }

    /// The groups that need an update even if their services are healthy.
    pub(super) fn active_groups(&self) -> impl Iterator<Item = &GroupName> {
        self.groups.keys()
    }

    pub(super) fn is_yielding(&self, group: &str) -> bool {
        self.groups.get(group).is_some_and(|it| it.is_yielding)
    }

    pub(super) fn holder_of(&self, group: &str) -> Option<NodeId> {
        self.placements.get(group)?.holder
    }

    /// When an update is next needed without new input.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let moves = self.groups.values().flat_map(|group| group.unsettled_move);
        moves.filter_map(|unsettled| unsettled.settles_at).min()
    }

    /// Forgets the groups whose services a reload has removed.
    pub(super) fn retain_groups(&mut self, exists: impl Fn(&str) -> bool) {
        self.groups.retain(|name, _| exists(name));
    }

    pub(super) fn set_lowered(&mut self, lowered: BTreeMap<NodeId, BTreeSet<GroupName>>) {
        self.lowered = lowered;
    }

    /// Records the holders and candidates. Returns the groups whose local evidence is outdated.
    ///
    /// A standby may lack a path only because it is a standby. Its attempts must therefore fail
    /// again when it receives the group, or when an operator sends the group to it.
    pub(super) fn set_placements(
        &mut self,
        placements: BTreeMap<GroupName, GroupPlacement>,
    ) -> Vec<GroupName> {
        let previous = mem::replace(&mut self.placements, placements);
        let local = Some(self.node);
        let vacant = GroupPlacement::default();

        let mut outdated = Vec::new();
        for (name, new) in &self.placements {
            let old = previous.get(name).unwrap_or(&vacant);
            let is_granted = new.holder == local && old.holder != local;
            let is_pinned = new.pinned == local && old.pinned != local;
            if !is_granted && !is_pinned {
                continue;
            }

            if let Some(group) = self.groups.get_mut(name) {
                group.is_yielding = false;
            }
            outdated.push(name.clone());
        }

        outdated
    }

    /// Applies the rule to the group `name`. `announcers` are the other directors that announce an
    /// anycast group, and `None` for an exclusive one.
    pub(super) fn update(
        &mut self,
        now: Duration,
        name: &str,
        announcers: Option<&BTreeSet<NodeId>>,
        evidence: &Evidence,
    ) {
        let mut group = self.groups.remove(name).unwrap_or_default();
        group.update_holder(self.holder_of(name), &evidence.lost_by);
        group.settle_move(now, evidence);

        group.is_yielding = match announcers {
            Some(announcers) => self.yields_anycast(&group, announcers, evidence),
            None => self.yields_exclusive(name, &group, evidence),
        };

        if group.is_yielding || group.unsettled_move.is_some() || !evidence.lost_by.is_empty() {
            self.groups.insert(name.to_owned(), group);
        }
    }

    /// Only the holder begins to yield, and only to a successor whose trackers pass.
    fn yields_exclusive(&self, name: &str, group: &Group, evidence: &Evidence) -> bool {
        let placement = self.placements.get(name);
        let mut candidates = placement.into_iter().flat_map(|it| &it.candidates);
        let Some(successor) = candidates.find(|node| **node != self.node) else {
            return false;
        };
        let lowered = self.lowered.get(successor);
        if lowered.is_some_and(|groups| groups.contains(name)) {
            return false;
        }

        if group.holder == Some(self.node) {
            return group.unsettled_move.is_none()
                && evidence.lost_by.contains(&self.node)
                && evidence.confirmed_by.contains(successor);
        }

        // An early return of the VIP would hide whether the fault has followed it.
        let is_settling = group
            .unsettled_move
            .is_some_and(|moved| moved.from == self.node && moved.settles_at.is_some());
        let holders = group.holder.into_iter().collect();
        group.is_yielding && (is_settling || !evidence.has_recovered(&holders))
    }

    /// Any of the `others` that announces the VIP can take over the traffic.
    fn yields_anycast(
        &self,
        group: &Group,
        others: &BTreeSet<NodeId>,
        evidence: &Evidence,
    ) -> bool {
        if evidence.lost_by.contains(&self.node) && !others.is_disjoint(&evidence.confirmed_by) {
            return true;
        }

        group.is_yielding && !evidence.has_recovered(others)
    }
}
