//! Whether each member could take over a VIP.

use super::snapshot::Snapshot;
use hamesh_config::VipMode;
use hamesh_fencing::placement::{self, Director, LanFailover, Reason};
use hamesh_node::problem::{Condition, Problem, ProblemCode};
use hamesh_state::cause::ReleaseCause;
use hamesh_state::command::{NodeId, Role};
use hamesh_state::state::{Candidate, CommandError, Member, Succession};
use std::collections::{BTreeMap, BTreeSet};

/// The relation of one member to one VIP. `Display` gives the reason of an ineligible member.
#[derive(Debug, thiserror::Error)]
pub(super) enum Standing<'a> {
    #[error("holds the lease")]
    Holder,
    #[error("can take over")]
    Standby,
    #[error("a witness holds no VIPs")]
    Witness,
    #[error("unreachable, and not renewing its lease")]
    Unreachable,
    #[error("unknown, because this node has no quorum")]
    Unknown,
    #[error("cannot take over without a quorum")]
    NoQuorum,
    #[error("{0}")]
    CannotRenew(&'a str),
    #[error(
        "has no lease session: it is starting or stopping, or its renewals do not reach a quorum"
    )]
    NoSession,
    #[error("does not follow the Raft log")]
    Lagging,
    #[error("drained by an operator")]
    Drained,
    #[error("FAULT: {0}")]
    Fault(&'a str),
    /// It lacks nothing but the role that a tracker tests.
    #[error("{0}")]
    OtherRole(&'a str),
    #[error("has not requested the lease yet")]
    NotCandidate,
    #[error("its configuration lacks this VIP, or gives it no priority")]
    NotConfigured,
    #[error("takes over only after a failure, because its VRID or addresses differ")]
    DefinitionMismatch {
        /// Whether it has all addresses of the holder, and so is a standby.
        is_complete: bool,
    },
    #[error("{0}")]
    Refused(CommandError),
}

/// A member's standing, with its place under the placement rule.
pub(super) struct RankedMember<'a> {
    pub(super) id: NodeId,
    pub(super) name: &'a str,
    pub(super) standing: Standing<'a>,
    /// `None` while the member is not a candidate, as behind an external MASTER.
    pub(super) candidate: Option<&'a Candidate>,
    /// Why the member does or does not displace the holder. `None` for a holder.
    pub(super) reason: Option<Reason>,
}

impl RankedMember<'_> {
    /// Whether the member could replace a failed holder.
    pub(super) fn is_standby(&self) -> bool {
        matches!(
            self.standing,
            Standing::Standby
                | Standing::OtherRole(_)
                | Standing::DefinitionMismatch { is_complete: true }
        )
    }

    /// Whether the member is a standby that takes over only together with a role.
    pub(super) fn has_other_role(&self) -> bool {
        matches!(self.standing, Standing::OtherRole(_))
    }

    pub(super) fn priority(&self) -> Option<u8> {
        self.candidate.map(|candidate| candidate.priority)
    }
}

/// Ranks the members for each VIP.
pub(super) struct Standings<'a> {
    snapshot: &'a Snapshot,
    /// The first reason for FAULT, by VIP and node name. A failure precedes another role.
    faults: BTreeMap<(&'a str, &'a str), &'a Problem>,
    /// Why a node cannot renew leases, by its name.
    blocked: BTreeMap<&'a str, &'a str>,
    /// The VIPs and node names with a problem that only lowers the priority.
    impaired: BTreeSet<(&'a str, &'a str)>,
    /// The voters whose disks delay every commit.
    stalling_voters: BTreeSet<NodeId>,
}

impl<'a> Standings<'a> {
    /// `problems` are those of all reachable nodes.
    pub(super) fn new(snapshot: &'a Snapshot, problems: &'a [Problem]) -> Self {
        let mut faults = BTreeMap::new();
        for problem in problems.iter().filter(|problem| problem.fault) {
            for vip in &problem.vips {
                let node = problem.node.as_deref().unwrap_or_default();
                let first = faults.entry((&**vip, node)).or_insert(problem);
                if problem.is_failure() && !first.is_failure() {
                    *first = problem;
                }
            }
        }

        let mut impaired = BTreeSet::new();
        for problem in problems.iter().filter(|problem| problem.impairs_service()) {
            let node = problem.node.as_deref().unwrap_or_default();
            impaired.extend(problem.vips.iter().map(|vip| (&**vip, node)));
        }

        let blocked = problems
            .iter()
            .filter(|problem| problem.is(Condition::NoLeaseQuorum))
            .filter_map(|problem| Some((problem.node.as_deref()?, &*problem.message)))
            .collect();

        Self {
            snapshot,
            faults,
            blocked,
            impaired,
            stalling_voters: find_stalling_voters(snapshot, problems),
        }
    }

    /// The voters whose disks delay every commit, if there are any. The replicated state then lags
    /// behind the failures of nodes.
    pub(super) fn stalling_voters(&self) -> &BTreeSet<NodeId> {
        &self.stalling_voters
    }

    /// Whether only an heir can replace a failed holder at present, because the disks stall. A
    /// takeover with a tie-breaker needs no disk.
    fn is_failover_stalled(&self) -> bool {
        let state = &self.snapshot.state;
        let uses_tie_breaker = state.is_pair() && state.tie_breaker.is_some();
        !self.stalling_voters.is_empty() && !uses_tie_breaker
    }

    /// Whether `holder` no longer serves `vip`, and stalled disks delay its replacement.
    pub(super) fn waits_for_disks(
        &self,
        vip: &str,
        holder: NodeId,
        ranking: &[RankedMember<'_>],
    ) -> bool {
        if self.snapshot.is_absent(holder) {
            return self.is_failover_stalled();
        }

        // A tie-breaker replaces only an unreachable holder.
        if self.stalling_voters.is_empty() {
            return false;
        }

        let lan_failure = Some(Reason::Displaces(ReleaseCause::LanUnreachable));
        self.is_in_fault(vip, &self.snapshot.state.node_name(holder))
            || self.snapshot.reports_no_session(holder)
            || ranking.iter().any(|member| member.reason == lan_failure)
    }

    /// The members that can take over `vip`, in the order in which they would.
    pub(super) fn standbys(&self, vip: &str) -> Vec<NodeId> {
        let standbys = self.rank(vip).into_iter().filter(RankedMember::is_standby);
        standbys.map(|member| member.id).collect()
    }

    /// Those `standbys` that could serve `vip` without waiting for a stalled disk or for their LAN.
    pub(super) fn prompt_successors(&self, vip: &str, standbys: &[NodeId]) -> Vec<NodeId> {
        let mut successors = standbys.to_vec();
        successors.retain(|node| !self.is_isolated(vip, *node));

        if self.is_failover_stalled() {
            let heir = self.heir_node(vip);
            successors.retain(|node| Some(*node) == heir);
        }
        successors
    }

    /// Whether a node that would serve `vip` after one failure may not serve its clients, as with a
    /// failing tracker that has a weight. `successors` are in the order of their rank.
    pub(super) fn is_doubtful(&self, vip: &str, holders: &[NodeId], successors: &[NodeId]) -> bool {
        let heir = self.heir_node(vip).filter(|heir| successors.contains(heir));
        let mut nodes = holders.iter().chain(&heir).chain(successors.first());
        nodes.any(|node| self.is_impaired(vip, *node))
    }

    /// Whether `node` has a problem that only lowers its priority for `vip`.
    pub(super) fn is_impaired(&self, vip: &str, node: NodeId) -> bool {
        self.impaired
            .contains(&(vip, &*self.snapshot.state.node_name(node)))
    }

    fn heir_node(&self, vip: &str) -> Option<NodeId> {
        let state = &self.snapshot.state;
        let group = state.groups.get(&*self.snapshot.group_of(vip))?;
        let heir = group.successor_as(Succession::Heir)?;
        state.session_node(heir.sid)
    }

    /// Whether no host on the LAN of `vip` replies to `node`.
    fn is_isolated(&self, vip: &str, node: NodeId) -> bool {
        let link = self.snapshot.peer_links().get(vip, node);
        link.is_some_and(|link| link.reachability.is_unanswered())
    }

    /// Whether the member `name` is in FAULT for `vip`.
    fn is_in_fault(&self, vip: &str, name: &str) -> bool {
        self.faults.contains_key(&(vip, name))
    }

    /// Whether the member `name` reaches no quorum on the lease port.
    pub(super) fn cannot_renew(&self, name: &str) -> bool {
        self.blocked.contains_key(name)
    }

    /// Returns the holders, then the standbys in the order in which the leader would choose them,
    /// then the others.
    pub(super) fn rank(&self, vip: &'a str) -> Vec<RankedMember<'a>> {
        let state = &self.snapshot.state;
        let mode = self.snapshot.mode_of(vip);

        let mut holders = Vec::new();
        let mut others = Vec::new();
        for (id, member) in &state.members {
            let group = &*self.snapshot.group_on(vip, *id);
            let director = self.director(vip, group, *id, member);
            if state.holder_node(group) == Some(*id) {
                holders.push(director);
            } else {
                others.push(director);
            }
        }

        let describe = |director: &Director<&'a Member>, reason| {
            let group = &*self.snapshot.group_on(vip, director.node);
            RankedMember {
                id: director.node,
                name: &director.id.name,
                standing: self.standing(vip, mode, group, director.node, director.id),
                candidate: self.candidate(group, director.node),
                reason,
            }
        };

        // Each anycast director has a group of its own, so none displaces another.
        let holder = if mode == VipMode::Anycast {
            None
        } else {
            holders.first()
        };
        let (standbys, mut ineligible): (Vec<_>, Vec<_>) =
            placement::rank(holder, others, LanFailover::Allowed)
                .iter()
                .map(|ranked| describe(&ranked.director, Some(ranked.reason)))
                .partition(RankedMember::is_standby);
        ineligible.sort_by_key(|member| member.id);

        let holders = holders.iter().map(|holder| describe(holder, None));
        holders.chain(standbys).chain(ineligible).collect()
    }

    /// Describes a member for the placement rule. `group` is the lease of `vip` on that member.
    fn director(
        &self,
        vip: &str,
        group: &str,
        node: NodeId,
        member: &'a Member,
    ) -> Director<&'a Member> {
        let state = &self.snapshot.state;
        let candidate = self.candidate(group, node);
        let losses = self.snapshot.failover.losses.get(&(group.to_owned(), node));
        let link = self.snapshot.peer_links().get(vip, node);

        Director {
            id: member,
            node,
            priority: candidate.map(|candidate| candidate.priority),
            preempt: candidate.is_some_and(|candidate| candidate.preempt),
            is_pinned: state.is_pinned(group, node),
            is_drained: member.drained,
            is_held_down: losses.is_some_and(|losses| losses.is_held_down()),
            reachability: link.map(|link| link.reachability),
        }
    }

    fn candidate(&self, group: &str, node: NodeId) -> Option<&'a Candidate> {
        let state = &self.snapshot.state;
        let sid = state.candidate_on(group, node)?;
        state.candidate(group, sid)
    }

    /// Whether the member `id` could take over `vip`, whose lease on that member is `group`.
    fn standing(
        &self,
        vip: &str,
        mode: VipMode,
        group: &str,
        id: NodeId,
        member: &Member,
    ) -> Standing<'a> {
        let snapshot = self.snapshot;
        let state = &snapshot.state;

        if state.holder_node(group) == Some(id) {
            return Standing::Holder;
        }
        if let Some(standing) = self.find_obstacle(vip, id, member) {
            return standing;
        }

        let Some(sid) = state.candidate_on(group, id) else {
            // A router that follows an external MASTER or keepalived becomes a candidate when it is
            // needed.
            return match snapshot.peer_links().get(vip, id) {
                Some(link) if link.up && mode == VipMode::Vrrp => Standing::Standby,
                Some(link) if link.up => Standing::NotCandidate,
                Some(_) => Standing::Fault("the reason has not arrived yet"),
                None => Standing::NotConfigured,
            };
        };

        if let Some(reason) = snapshot.ineligible_reason(group, sid) {
            return Standing::Refused(reason);
        }

        if let Some(candidate) = self.candidate(group, id)
            && let Some(group) = state.groups.get(group)
            && let Some(holder) = &group.holder
            && !group.may_move_to(candidate)
        {
            let mut held = holder.definition.addresses.iter();
            let is_complete = held.all(|address| candidate.definition.addresses.contains(address));
            return Standing::DefinitionMismatch { is_complete };
        }

        Standing::Standby
    }

    /// The first condition that keeps the member `id` from holding `vip`, whether or not it is a
    /// candidate.
    fn find_obstacle(&self, vip: &str, id: NodeId, member: &Member) -> Option<Standing<'a>> {
        let snapshot = self.snapshot;
        let is_reachable = snapshot.reachable.contains(&id);
        let is_state_outdated = !self.stalling_voters.is_empty();
        let has_lost_session = is_state_outdated && snapshot.reports_no_session(id);
        let has_session = snapshot.state.has_live_session(id) && !has_lost_session;
        let fault = self.faults.get(&(vip, &member.name)).copied();

        if member.role == Role::Witness {
            Some(Standing::Witness)
        } else if !is_reachable && !snapshot.has_quorum() {
            Some(Standing::Unknown)
        } else if !is_reachable && (!has_session || is_state_outdated) {
            Some(Standing::Unreachable)
        } else if let Some(reason) = self.blocked.get(member.name.as_str()) {
            Some(Standing::CannotRenew(reason))
        } else if let Some(fault) = fault.filter(|fault| fault.is_failure()) {
            Some(Standing::Fault(&fault.message))
        } else if member.drained {
            Some(Standing::Drained)
        } else if snapshot.lagging.contains(&id) {
            Some(Standing::Lagging)
        } else if !snapshot.has_quorum() && id == snapshot.local {
            Some(Standing::NoQuorum)
        } else if !snapshot.has_quorum() {
            Some(Standing::Unknown)
        } else if !has_session {
            Some(Standing::NoSession)
        } else {
            fault.map(|fault| Standing::OtherRole(&fault.message))
        }
    }
}

/// The voters with a slow or failed disk. Empty if the other reachable voters are a quorum, because
/// commits then do not wait for those disks.
fn find_stalling_voters(snapshot: &Snapshot, problems: &[Problem]) -> BTreeSet<NodeId> {
    let slow: BTreeSet<_> = problems
        .iter()
        .filter(|problem| [ProblemCode::DiskSlow, ProblemCode::DiskFailed].contains(&problem.code))
        .filter_map(|problem| snapshot.state.member_named(problem.node.as_ref()?))
        .collect();

    if snapshot.is_quorum(&(&snapshot.reachable - &slow)) {
        return BTreeSet::new();
    }
    &slow & &snapshot.voters
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::catalogue::{self, ProblemSet};
    use crate::status::fixtures::{LB1, LB2, LB3, TestCluster, VIP, slow_disks};
    use hamesh_fencing::placement::LanReachability;
    use hamesh_node::checks::track::{TrackState, TrackStatus};
    use hamesh_state::command::{Command, Declaration, HeirChoice};
    use std::assert_matches;
    use std::net::IpAddr;

    /// The members in the order of their rank, each with its standing and its reason.
    fn ranking(cluster: &TestCluster) -> Vec<(NodeId, String, Option<Reason>)> {
        let snapshot = cluster.snapshot();
        Standings::new(&snapshot, &[])
            .rank(VIP)
            .into_iter()
            .map(|member| (member.id, member.standing.to_string(), member.reason))
            .collect()
    }

    #[test]
    fn director_in_another_role_is_a_standby_unless_it_has_failed_too() {
        let snapshot = TestCluster::with_holder(LB2).snapshot();
        let problems_of = |node, found| {
            let mut problems = ProblemSet::default();
            problems.add_for([VIP.to_owned()], found);
            problems.problems(Some(node)).collect::<Vec<_>>()
        };
        let problems = [
            problems_of("lb1", catalogue::other_role("check /primary")),
            problems_of("lb3", catalogue::other_role("check /primary")),
            problems_of("lb3", catalogue::tracker_pending("check /health")),
        ]
        .concat();

        let standings = Standings::new(&snapshot, &problems);
        assert_eq!(standings.standbys(VIP), [LB1]);
        assert!(standings.rank(VIP)[1].has_other_role());
    }

    #[test]
    fn holder_precedes_standbys_in_order_of_priority() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.declare_candidacy(LB3, 200);

        assert_eq!(
            ranking(&cluster),
            [
                (LB2, "holds the lease".into(), None),
                (
                    LB3,
                    "can take over".into(),
                    Some(Reason::PreemptionDisabled)
                ),
                (LB1, "can take over".into(), Some(Reason::EqualPriority)),
            ]
        );
    }

    #[test]
    fn director_with_other_addresses_is_a_standby_only_if_it_has_those_of_the_holder() {
        let mut cluster = TestCluster::with_holder(LB2);
        let mut is_standby_with = |change: fn(&mut Vec<IpAddr>)| {
            let mut definition = cluster.snapshot().config.instances[VIP].definition();
            change(&mut definition.addresses);
            cluster.apply(&Command::DeclareCandidacy {
                sid: cluster.session(LB3),
                declarations: vec![Declaration {
                    group: VIP.to_owned(),
                    definition,
                    priority: 50,
                    preempt: false,
                }],
            });

            let snapshot = cluster.snapshot();
            Standings::new(&snapshot, &[]).rank(VIP)[2].is_standby()
        };
        assert!(is_standby_with(
            |addresses| addresses.push([203, 0, 113, 11].into())
        ));
        assert!(!is_standby_with(
            |addresses| addresses[0] = [203, 0, 113, 11].into()
        ));
        assert!(
            ranking(&cluster)[2]
                .1
                .starts_with("takes over only after a failure")
        );

        cluster.declare_candidacy(LB2, 0);
        assert_eq!(ranking(&cluster)[2].1, "can take over");
    }

    #[test]
    fn failing_weighted_tracker_casts_doubt_only_on_a_node_that_would_serve() {
        let snapshot = TestCluster::with_holder(LB2).snapshot();
        let is_doubtful = |node| {
            let tracker = catalogue::tracker(TrackStatus {
                object: "script haproxy".to_owned(),
                state: TrackState::Down,
                priority_delta: 0,
                fault: false,
                failing: true,
                reason: None,
            });
            let mut problems = ProblemSet::default();
            problems.add_for([VIP.to_owned()], tracker);
            let problems: Vec<_> = problems.problems(Some(node)).collect();

            let standings = Standings::new(&snapshot, &problems);
            assert!(
                standings.rank(VIP)[1..]
                    .iter()
                    .all(RankedMember::is_standby)
            );
            standings.is_doubtful(VIP, &[LB2], &[LB1, LB3])
        };

        assert_eq!(["lb1", "lb2", "lb3"].map(is_doubtful), [true, true, false]);
    }

    #[test]
    fn only_the_heir_succeeds_while_most_disks_stall() {
        let successors = |cluster: &TestCluster, slow_nodes: &[&str]| {
            let problems = slow_disks(slow_nodes);
            Standings::new(&cluster.snapshot(), &problems).prompt_successors(VIP, &[LB1, LB3])
        };

        let mut cluster = TestCluster::with_holder(LB2);
        assert_eq!(successors(&cluster, &["lb1"]), [LB1, LB3]);
        assert_eq!(successors(&cluster, &["lb1", "lb2"]), []);

        let choose = |token, heir| {
            let group = VIP.to_owned();
            Command::ChooseHeirs(vec![HeirChoice { group, token, heir }])
        };

        let token = cluster.snapshot().state.holder(VIP).unwrap().token;
        cluster.apply(&choose(token, Some(cluster.session(LB3))));
        assert_eq!(successors(&cluster, &["lb1", "lb2"]), [LB3]);

        // A dismissed heir has given up its token, but cannot commit the Release.
        let token = cluster.snapshot().state.heir(VIP).unwrap().token;
        cluster.apply(&choose(token, None));
        assert_eq!(successors(&cluster, &["lb1", "lb2"]), []);
    }

    #[test]
    fn standby_without_a_session_cannot_take_over_while_disks_stall() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.report_no_session(LB3);

        let snapshot = cluster.snapshot();
        let problems = slow_disks(&["lb1", "lb2"]);
        let ranking = Standings::new(&snapshot, &problems).rank(VIP);
        assert_eq!(ranking[2].id, LB3);
        assert_matches!(ranking[2].standing, Standing::NoSession);
    }

    /// Whether the VIP of the holder `lb2` is down until the disks of `slow_nodes` work.
    fn waits_for_disks(cluster: &TestCluster, slow_nodes: &[&str]) -> bool {
        let snapshot = cluster.snapshot();
        let problems = slow_disks(slow_nodes);
        let standings = Standings::new(&snapshot, &problems);
        standings.waits_for_disks(VIP, LB2, &standings.rank(VIP))
    }

    #[test]
    fn holder_without_a_session_waits_for_stalled_disks() {
        let mut cluster = TestCluster::with_holder(LB2);
        assert!(!waits_for_disks(&cluster, &["lb1", "lb2"]));

        cluster.report_no_session(LB2);
        assert!(waits_for_disks(&cluster, &["lb1", "lb2"]));
        assert!(!waits_for_disks(&cluster, &["lb1"]));
    }

    #[test]
    fn holder_without_a_lan_waits_for_stalled_disks() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.report_lan(LB2, LanReachability::Isolated);
        cluster.report_lan(LB1, LanReachability::SomeHosts);

        assert!(waits_for_disks(&cluster, &["lb1", "lb2"]));
        assert!(!waits_for_disks(&cluster, &["lb1"]));
    }

    #[test]
    fn standby_without_a_lan_is_no_successor() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.report_lan(LB3, LanReachability::Isolated);

        let snapshot = cluster.snapshot();
        let successors = Standings::new(&snapshot, &[]).prompt_successors(VIP, &[LB1, LB3]);
        assert_eq!(successors, [LB1]);
    }

    #[test]
    fn stalled_voter_delays_the_failover_of_a_pair_only_without_a_tie_breaker() {
        let problems = slow_disks(&["lb1"]);
        let mut cluster = TestCluster::tie_breaker_pair();
        assert!(!Standings::new(&cluster.snapshot(), &problems).is_failover_stalled());

        cluster.apply(&Command::SetTieBreaker { address: None });
        assert!(Standings::new(&cluster.snapshot(), &problems).is_failover_stalled());
    }

    #[test]
    fn no_member_is_a_standby_without_a_quorum() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.leader = None;

        let ranking = ranking(&cluster);
        assert_eq!(ranking[1].1, "cannot take over without a quorum");
        assert_eq!(ranking[2].1, "unknown, because this node has no quorum");
    }

    #[test]
    fn pinned_standby_comes_first_and_drained_member_last() {
        let mut cluster = TestCluster::with_holder(LB1);
        cluster.declare_candidacy(LB2, 200);
        cluster.apply(&Command::Drain {
            node: LB2,
            drained: true,
        });
        cluster.apply(&Command::Pin {
            group: VIP.to_owned(),
            node: Some(LB3),
        });

        let ranking = ranking(&cluster);
        let pinned = Reason::Displaces(ReleaseCause::Pinned);
        assert_eq!(ranking[1], (LB3, "can take over".into(), Some(pinned)));
        assert_eq!(
            (ranking[2].0, &*ranking[2].1),
            (LB2, "drained by an operator")
        );
    }
}
