//! The answer of `hamesh explain`: who holds a VIP and why, and why the other nodes do not.

use super::snapshot::Snapshot;
use super::standing::{RankedMember, Standing, Standings};
use crate::admin::status::report::{Health, VipStatus};
use crate::cluster::history::{Event, EventFilter, History, Problem, TransferCause};
use chrono::{DateTime, Utc};
use hamesh_config::VipMode;
use hamesh_fencing::grantor::LanReachability;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use utoipa::ToSchema;

const RECENT_EVENTS: usize = 10;

/// The placement of one VIP, as seen from one node.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Explanation {
    pub vip: String,
    /// `vrrp`, `routed` or `anycast`.
    #[serde(default)]
    #[schema(value_type = String)]
    pub mode: VipMode,
    pub health: Health,
    /// Always null for an anycast VIP.
    pub holder: Option<String>,
    /// The nodes that announce it as a host route. Always empty for a VRRP VIP.
    #[serde(default)]
    pub announced_by: Vec<String>,
    /// The holder's fencing token. For an anycast VIP, that of the local node.
    pub token: Option<u64>,
    /// When `holder` or `announced_by` last changed, if the history still has that event.
    pub since: Option<DateTime<Utc>>,
    /// Why the holder has the VIP, or why no node has it.
    pub reason: String,
    /// The node that would take over if the holder failed now.
    pub successor: Option<String>,
    /// All members: the holders, the standbys in takeover order, then the others.
    pub nodes: Vec<NodeExplanation>,
    /// The current problems that list this VIP.
    pub problems: Vec<Problem>,
    /// The latest events of this VIP, oldest first.
    pub events: Vec<Arc<Event>>,
}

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
    let problems: Vec<_> = problems
        .iter()
        .filter(|problem| problem.concerns(&vip.name))
        .cloned()
        .collect();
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
    events.sort_by_key(|event| event.time);

    let successor = if snapshot.quorum {
        vip.standbys.first().cloned()
    } else {
        None
    };

    Explanation {
        reason: explainer.placement(history),
        nodes: ranking
            .iter()
            .map(|member| explainer.node(member))
            .collect(),
        successor,
        events: events.split_off(events.len().saturating_sub(RECENT_EVENTS)),
        health: vip.health,
        token: vip.token,
        since: vip.since,
        mode: vip.mode,
        holder: vip.holder.clone(),
        announced_by: vip.announced_by.clone(),
        vip: vip.name.clone(),
        problems,
    }
}

struct Explainer<'a> {
    snapshot: &'a Snapshot,
    vip: &'a VipStatus,
    ranking: &'a [RankedMember<'a>],
    holder: Option<&'a RankedMember<'a>>,
    problems: &'a [Problem],
}

impl Explainer<'_> {
    fn placement(&self, history: &History) -> String {
        if !self.snapshot.quorum {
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
                .find(|problem| problem.code == Problem::EXTERNAL_MASTER);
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
            .filter(|member| member.is_standby())
            .peekable();
        let is_drained = self
            .snapshot
            .state
            .members
            .get(&holder.id)
            .is_some_and(|member| member.drained);

        if !self.snapshot.quorum {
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
        } else if standbys.peek().is_none() {
            "is the only director that can hold it"
        } else if standbys.all(|standby| priority(standby) < priority(holder)) {
            "has the highest priority"
        } else {
            "keeps it because no standby preempts"
        }
    }

    fn node(&self, member: &RankedMember<'_>) -> NodeExplanation {
        let (standing, mut reason) = if matches!(member.standing, Standing::Holder) {
            (NodeStanding::Holder, self.holder_reason(member).to_owned())
        } else if member.is_standby() {
            (NodeStanding::Standby, self.standby_reason(member))
        } else {
            (NodeStanding::Ineligible, member.standing.to_string())
        };

        // These problems lower the priority.
        let lowers = |problem: &&Problem| {
            [Problem::TRACKER_DOWN, Problem::PATH_DEGRADED].contains(&&*problem.code)
        };
        let own = self
            .problems
            .iter()
            .filter(|problem| !problem.fault && problem.node.as_deref() == Some(member.name));
        reason.extend(
            own.filter(lowers)
                .map(|problem| format!("; {}", problem.message)),
        );

        NodeExplanation {
            node: member.name.to_owned(),
            standing,
            priority: priority(member),
            reason,
        }
    }

    /// Follows the conditions of the leader's preemption rule.
    fn standby_reason(&self, standby: &RankedMember<'_>) -> String {
        let (Some(holder), Some(candidate)) = (self.holder, standby.candidate) else {
            if self.holder.is_none() && standby.candidate.is_some() {
                return "is waiting for the lease".to_owned();
            }
            return "requests the lease when the current MASTER stops advertising".to_owned();
        };

        let own = candidate.priority;
        let held = priority(holder).unwrap_or(0);
        let hold_down = self
            .vip
            .candidates
            .iter()
            .find(|status| status.node == standby.name && status.hold_down_ms > 0);

        if self.is_pinned(standby) {
            "the VIP is being moved here".to_owned()
        } else if self.is_pinned(holder) {
            format!("the VIP is pinned to {}", holder.name)
        } else if own < held {
            format!("priority {own} is lower than {held} on {}", holder.name)
        } else if own == held {
            format!(
                "priority {own} equals that of {}, and only a higher priority preempts",
                holder.name
            )
        } else if !candidate.preempt {
            format!(
                "priority {own} is higher, but preemption is disabled or preempt_delay has not \
                 passed"
            )
        } else if let Some(status) = hold_down {
            let seconds = status.hold_down_ms.div_ceil(1000);
            format!(
                "priority {own} is higher, but after {} recent failures it waits {seconds} s more",
                status.losses
            )
        } else if matches!(
            standby.reachability,
            Some(LanReachability::Holder | LanReachability::AdvertsOnly | LanReachability::Routed)
        ) {
            format!("priority {own} is higher, so it is about to preempt")
        } else {
            format!(
                "priority {own} is higher, but it preempts only once it reaches {} on the LAN",
                holder.name
            )
        }
    }

    fn is_pinned(&self, member: &RankedMember<'_>) -> bool {
        self.vip.pinned.as_deref() == Some(member.name)
    }
}

fn priority(member: &RankedMember<'_>) -> Option<u8> {
    member.candidate.map(|candidate| candidate.priority)
}
