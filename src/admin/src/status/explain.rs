//! The answer of `hamesh explain`: who holds a VIP and why, and why the other nodes do not.

use super::conclusions::find_quorum_problem;
use super::snapshot::Snapshot;
use super::standing::{RankedMember, Standing, Standings};
use crate::status::report::{Health, VipStatus};
use hamesh_config::VipMode;
use hamesh_fencing::placement::Reason;
use hamesh_model::resource_status::ResourceStatus;
use hamesh_node::cluster::history::{Event, EventFilter, History, TransferCause, sort_by_time};
use hamesh_node::cluster::timestamp;
use hamesh_node::problem::{Problem, ProblemCode};
use hamesh_state::cause::ReleaseCause;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use utoipa::ToSchema;

const RECENT_EVENTS: usize = 10;

/// The placement of one VIP, as seen from one node.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Explanation {
    pub vip: String,
    /// `vrrp`, `routed` or `anycast`.
    #[schema(value_type = String)]
    pub mode: VipMode,
    pub health: Health,
    /// Always null for an anycast VIP.
    pub holder: Option<String>,
    /// The nodes that announce it as a host route. Always empty for a VRRP VIP.
    pub announced_by: Vec<String>,
    /// The holder's fencing token. For an anycast VIP, that of the local node.
    pub token: Option<u64>,
    /// When `holder` or `announced_by` last changed, if the history still has that event.
    #[serde(serialize_with = "timestamp::serialize_optional")]
    pub since: Option<Timestamp>,
    /// Why the holder has the VIP, or why no node has it.
    pub reason: String,
    /// The node that would take over if the holder failed now.
    pub successor: Option<String>,
    /// All members: the holders, the standbys in takeover order, then the others.
    pub nodes: Vec<NodeExplanation>,
    /// The resources on the local node, in the order in which they start.
    pub resources: Vec<ResourceStatus>,
    /// The current problems that list this VIP, or that would prevent its failover.
    pub problems: Vec<Problem>,
    /// The latest events of this VIP, oldest first.
    pub events: Vec<Arc<Event>>,
}

/// The relation of one member to the VIP.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct NodeExplanation {
    pub node: String,
    pub standing: NodeStanding,
    /// The effective priority, while the node is a candidate for the lease.
    pub priority: Option<u8>,
    /// Why the node does or does not hold the VIP.
    pub reason: String,
}

#[derive(
    Clone, Copy, Debug, derive_more::Display, PartialEq, Eq, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum NodeStanding {
    /// Holds a lease. With anycast, every director that announces the VIP does.
    Holder,
    /// Can take over.
    Standby,
    /// Cannot take over at present.
    Ineligible,
}

/// Explains `vip`. `problems` are those of all reachable nodes.
pub(super) fn explain(
    snapshot: &Snapshot,
    standings: &Standings<'_>,
    problems: &[Problem],
    history: &History,
    vip: VipStatus,
) -> Explanation {
    let ranking = standings.rank(&vip.name);
    let holder = ranking
        .iter()
        .find(|member| vip.holder.as_deref() == Some(member.name));
    let mut problems = select_problems(snapshot, &vip, problems);
    for problem in &mut problems {
        if problem.advises_explain {
            problem.advice = None;
        }
    }

    let explainer = Explainer {
        snapshot,
        vip: &vip,
        ranking: &ranking,
        holder,
        problems: &problems,
    };

    let mut events = history.query(&EventFilter {
        vip: Some(vip.name.clone()),
        ..EventFilter::default()
    });
    sort_by_time(&mut events, Timestamp::now());

    Explanation {
        reason: explainer.placement(history),
        nodes: ranking
            .iter()
            .map(|member| explainer.node(member))
            .collect(),
        successor: find_successor(&vip),
        events: events.split_off(events.len().saturating_sub(RECENT_EVENTS)),
        health: vip.health,
        token: vip.token,
        since: vip.since,
        mode: vip.mode,
        holder: vip.holder.clone(),
        announced_by: vip.announced_by.clone(),
        resources: vip.resources.clone(),
        vip: vip.name.clone(),
        problems,
    }
}

/// Returns the problems that list `vip`, and the reason why it would not survive the next failure.
fn select_problems(snapshot: &Snapshot, vip: &VipStatus, problems: &[Problem]) -> Vec<Problem> {
    let mut selected: Vec<_> = problems
        .iter()
        .filter(|problem| problem.concerns(&vip.name))
        .cloned()
        .collect();

    if !vip.single_points_of_failure.is_empty()
        && let Some(cause) = find_quorum_problem(snapshot, problems)
        && !cause.concerns(&vip.name)
    {
        selected.push(cause.clone());
    }

    selected
}

/// Returns the heir, or else the first standby, unless the holder's failure would also end the
/// quorum.
fn find_successor(vip: &VipStatus) -> Option<String> {
    let is_irreplaceable = |holder| vip.single_points_of_failure.contains(holder);
    if vip.holders().iter().any(is_irreplaceable) {
        return None;
    }

    let heir = vip.heir.as_ref().filter(|heir| vip.standbys.contains(heir));
    heir.or(vip.standbys.first()).cloned()
}

/// Writes the sentences of one [`Explanation`].
struct Explainer<'a> {
    snapshot: &'a Snapshot,
    vip: &'a VipStatus,
    ranking: &'a [RankedMember<'a>],
    holder: Option<&'a RankedMember<'a>>,
    problems: &'a [Problem],
}

impl Explainer<'_> {
    /// Why the holder has the VIP, or why no node has it.
    fn placement(&self, history: &History) -> String {
        if !self.snapshot.has_quorum() {
            return "this node has no quorum, so this is the last state that it received"
                .to_owned();
        }
        if self.vip.mode == VipMode::Anycast && !self.vip.announced_by.is_empty() {
            return "every healthy director announces an anycast VIP, each under its own lease"
                .to_owned();
        }

        let Some(holder) = self.holder else {
            let external = self
                .problems
                .iter()
                .find(|problem| problem.code == ProblemCode::ExternalMaster);
            return match external {
                Some(external) => external.message.clone(),
                None if self.vip.standbys.is_empty() => "no director is able to hold it".to_owned(),
                None => "a standby is available, but has not received the lease yet".to_owned(),
            };
        };

        let current = format!("{} {}", holder.name, self.holder_reason(holder));
        let last = history.last_transfer(&self.snapshot.group_of(&self.vip.name));
        if let Some(transfer) = last.as_ref().and_then(|event| event.transfer.as_ref())
            && Some(transfer.token) == self.vip.token
            && ![TransferCause::Available, TransferCause::Preempted].contains(&transfer.cause)
        {
            return format!("{current}. Last change: {}", transfer.reason);
        }

        current
    }

    fn holder_reason(&self, holder: &RankedMember<'_>) -> &'static str {
        let mut standbys = self
            .ranking
            .iter()
            .filter(|member| member.is_standby() && !member.has_other_role())
            .peekable();
        let is_drained = self.snapshot.state.is_drained(holder.id);

        if !self.snapshot.has_quorum() {
            "was the holder when this node last had a quorum"
        } else if self.vip.mode == VipMode::Anycast {
            if is_drained {
                "is drained, and withdraws once another director announces it"
            } else {
                "announces it"
            }
        } else if is_drained {
            "is drained, and keeps the VIP until a standby can take it"
        } else if self.is_pinned(holder) {
            "holds it because `hamesh vip move` pinned it there"
        } else if standbys.peek().is_none() && !self.vip.other_role.is_empty() {
            "is the only director in the role that the VIP follows"
        } else if standbys.peek().is_none() {
            "is the only director that can hold it"
        } else if standbys.all(|standby| standby.priority() < holder.priority()) {
            "has the highest priority"
        } else {
            "keeps it because no standby preempts"
        }
    }

    fn node(&self, member: &RankedMember<'_>) -> NodeExplanation {
        let (standing, mut reason) = if matches!(member.standing, Standing::Holder) {
            (NodeStanding::Holder, self.holder_reason(member).to_owned())
        } else if matches!(member.standing, Standing::Standby) {
            (NodeStanding::Standby, self.standby_reason(member))
        } else if member.is_standby() {
            (NodeStanding::Standby, member.standing.to_string())
        } else {
            (NodeStanding::Ineligible, member.standing.to_string())
        };

        for problem in self.problems {
            if problem.node.as_deref() == Some(member.name) && problem.impairs_service() {
                reason.push_str("; ");
                reason.push_str(&problem.message);
            }
        }

        NodeExplanation {
            node: member.name.to_owned(),
            standing,
            priority: member.priority(),
            reason,
        }
    }

    /// Puts the standby's result under the placement rule into words.
    fn standby_reason(&self, standby: &RankedMember<'_>) -> String {
        let Some(own) = standby.priority() else {
            return "requests the lease when the current MASTER stops advertising".to_owned();
        };
        let Some((holder, reason)) = self.holder.zip(standby.reason) else {
            return "is waiting for the lease".to_owned();
        };

        let held = holder.priority().unwrap_or(0);
        let holder = holder.name;
        match reason {
            Reason::Vacant | Reason::NotCandidate => "is waiting for the lease".to_owned(),
            Reason::Displaces(ReleaseCause::Pinned) => "the VIP is being moved here".to_owned(),
            Reason::Displaces(ReleaseCause::Drained) => {
                format!("can take over from {holder}, which is drained")
            }
            Reason::Displaces(ReleaseCause::LanUnreachable) => {
                format!("can take over from {holder}, which is unreachable on the LAN")
            }
            Reason::Displaces(_) => format!("priority {own} is higher, so it is about to preempt"),
            Reason::HolderPinned => format!("the VIP is pinned to {holder}"),
            Reason::LowerPriority => format!("priority {own} is lower than {held} on {holder}"),
            Reason::EqualPriority => format!(
                "priority {own} equals that of {holder}, and only a higher priority preempts"
            ),
            Reason::PreemptionDisabled => format!(
                "priority {own} is higher, but preemption is disabled or preempt_delay has not \
                 passed"
            ),
            Reason::HeldDown => {
                format!("priority {own} is higher, but {}", self.hold_down(standby))
            }
            Reason::HolderNotReached => format!(
                "priority {own} is higher, but it preempts only once it reaches {holder} on the LAN"
            ),
        }
    }

    /// Describes how long `standby` must wait before it preempts.
    fn hold_down(&self, standby: &RankedMember<'_>) -> String {
        let candidates = &self.vip.candidates;
        let Some(status) = candidates.iter().find(|status| status.node == standby.name) else {
            return "it waits after recent failures".to_owned();
        };

        let seconds = status.hold_down_ms.div_ceil(1000);
        format!(
            "after {} recent failures it waits {seconds} s more",
            status.losses
        )
    }

    fn is_pinned(&self, member: &RankedMember<'_>) -> bool {
        self.vip.pinned.as_deref() == Some(member.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::catalogue::{self, ProblemSet};
    use crate::status::fixtures::{LB1, LB2, LB3, TestCluster, VIP};
    use crate::status::report::{GateState, VipState};
    use hamesh_state::command::Command;

    /// The status of [`VIP`] with only the fields that the reasons of the nodes depend on.
    fn vip_status(pinned: Option<&str>) -> VipStatus {
        VipStatus {
            name: VIP.to_owned(),
            mode: VipMode::Vrrp,
            sync: None,
            state: VipState::NotConfigured,
            holder: None,
            announced_by: Vec::new(),
            external_master: None,
            served: None,
            availability: Default::default(),
            clients: Default::default(),
            last_seen: None,
            pinned: pinned.map(str::to_owned),
            token: None,
            session: None,
            lease_remaining_ms: None,
            gate: GateState::Closed,
            addresses: Vec::new(),
            vrid: None,
            track: Vec::new(),
            resources: Vec::new(),
            candidates: Vec::new(),
            health: Health::Ok,
            standbys: Vec::new(),
            other_role: Vec::new(),
            directors: Vec::new(),
            heir: None,
            survives_next_failure: None,
            single_points_of_failure: Vec::new(),
            critical_racks: Vec::new(),
            faults: Vec::new(),
            since: None,
        }
    }

    /// Each member's name and reason, in the order of their rank.
    fn reasons(cluster: &TestCluster, pinned: Option<&str>) -> Vec<String> {
        let snapshot = cluster.snapshot();
        let standings = Standings::new(&snapshot, &[]);
        let ranking = standings.rank(VIP);
        let explainer = Explainer {
            snapshot: &snapshot,
            vip: &vip_status(pinned),
            ranking: &ranking,
            holder: ranking
                .iter()
                .find(|member| matches!(member.standing, Standing::Holder)),
            problems: &[],
        };

        let nodes = ranking.iter().map(|member| explainer.node(member));
        nodes
            .map(|node| format!("{}: {}", node.node, node.reason))
            .collect()
    }

    #[test]
    fn problem_of_a_node_is_shown_if_it_prevents_the_failover() {
        let snapshot = TestCluster::tie_breaker_pair().snapshot();
        let mut report = ProblemSet::default();
        report.add(catalogue::data_dir_unwritable("denied"));
        let problems: Vec<_> = report.problems(Some("lb2")).collect();

        let mut vip = vip_status(None);
        assert!(select_problems(&snapshot, &vip, &problems).is_empty());

        vip.single_points_of_failure = vec!["lb1".to_owned()];
        assert_eq!(select_problems(&snapshot, &vip, &problems).len(), 1);
    }

    #[test]
    fn holder_with_the_highest_priority_is_compared_with_each_standby() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.declare_candidacy(LB2, 150);
        cluster.declare_candidacy(LB3, 120);

        assert_eq!(
            reasons(&cluster, None),
            [
                "lb2: has the highest priority",
                "lb3: priority 120 is lower than 150 on lb2",
                "lb1: priority 100 is lower than 150 on lb2",
            ]
        );
    }

    #[test]
    fn standby_with_a_higher_priority_has_the_reason_why_it_does_not_preempt() {
        let mut cluster = TestCluster::with_holder(LB1);
        cluster.declare_candidacy(LB3, 200);

        assert_eq!(
            reasons(&cluster, None),
            [
                "lb1: keeps it because no standby preempts",
                "lb3: priority 200 is higher, but preemption is disabled or preempt_delay has not \
                 passed",
                "lb2: priority 100 equals that of lb1, and only a higher priority preempts",
            ]
        );
    }

    #[test]
    fn holder_that_the_quorum_needs_has_no_successor() {
        let mut vip = VipStatus {
            holder: Some("lb1".to_owned()),
            standbys: vec!["lb2".to_owned()],
            ..vip_status(None)
        };
        assert_eq!(find_successor(&vip).as_deref(), Some("lb2"));

        vip.single_points_of_failure = vec!["lb1".to_owned()];
        assert_eq!(find_successor(&vip), None);
    }

    #[test]
    fn pin_is_the_reason_of_the_holder_and_of_the_standbys() {
        let mut cluster = TestCluster::with_holder(LB2);
        cluster.apply(&Command::Pin {
            group: VIP.to_owned(),
            node: Some(LB2),
        });

        assert_eq!(
            reasons(&cluster, Some("lb2")),
            [
                "lb2: holds it because `hamesh vip move` pinned it there",
                "lb1: the VIP is pinned to lb2",
                "lb3: the VIP is pinned to lb2",
            ]
        );
    }
}
