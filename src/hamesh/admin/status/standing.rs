//! Whether each member could take over a VIP.

use super::problem_kind::NO_LEASE_QUORUM;
use super::snapshot::Snapshot;
use crate::cluster::history::Problem;
use hamesh_config::VipMode;
use hamesh_fencing::grantor::LanReachability;
use hamesh_state::command::{NodeId, Role};
use hamesh_state::state::{Candidate, CommandError, Member};
use std::cmp::Reverse;
use std::collections::BTreeMap;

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
    #[error("unknown: unreachable from this node, which has no quorum")]
    Unknown,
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
    #[error("has not requested the lease yet")]
    NotCandidate,
    #[error("its configuration lacks this VIP, or gives it no priority")]
    NotConfigured,
    #[error("its VRID or addresses differ from the holder's")]
    DefinitionMismatch,
    #[error("{0}")]
    Refused(CommandError),
}

/// A member's standing, with the values that rank it.
pub(super) struct RankedMember<'a> {
    pub(super) id: NodeId,
    pub(super) name: &'a str,
    pub(super) standing: Standing<'a>,
    /// `None` while the member is not a candidate, as in guard mode or behind an external MASTER.
    pub(super) candidate: Option<&'a Candidate>,
    pub(super) reachability: Option<LanReachability>,
}

impl RankedMember<'_> {
    pub(super) fn is_standby(&self) -> bool {
        matches!(self.standing, Standing::Standby)
    }
}

/// The sort key of a member. The order of the variants and of the fields is significant.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Holder,
    Standby {
        is_unpinned: bool,
        is_isolated: bool,
        priority: Reverse<Option<u8>>,
    },
    Ineligible,
}

/// Ranks the members for each VIP.
pub(super) struct Standings<'a> {
    snapshot: &'a Snapshot,
    /// The first reason for FAULT, by VIP and node name.
    faults: BTreeMap<(&'a str, &'a str), &'a str>,
    /// Why a node cannot renew leases, by its name.
    blocked: BTreeMap<&'a str, &'a str>,
}

impl<'a> Standings<'a> {
    /// `problems` are those of all reachable nodes.
    pub(super) fn new(snapshot: &'a Snapshot, problems: &'a [Problem]) -> Self {
        let mut faults = BTreeMap::new();
        for problem in problems.iter().filter(|problem| problem.fault) {
            for vip in &problem.vips {
                faults
                    .entry((&**vip, problem.node.as_deref().unwrap_or_default()))
                    .or_insert(&*problem.message);
            }
        }

        let blocked = problems
            .iter()
            .filter(|problem| problem.code == NO_LEASE_QUORUM)
            .filter_map(|problem| Some((problem.node.as_deref()?, &*problem.message)))
            .collect();

        Self {
            snapshot,
            faults,
            blocked,
        }
    }

    /// Returns the holders, then the standbys in the order in which the leader would choose them,
    /// then the others.
    pub(super) fn rank(&self, vip: &'a str) -> Vec<RankedMember<'a>> {
        let state = &self.snapshot.state;
        let mode = self.snapshot.mode_of(vip);
        let members = state.members.iter().map(|(id, member)| {
            let group = &*self.snapshot.group_on(vip, *id);
            RankedMember {
                id: *id,
                name: &member.name,
                standing: self.standing(vip, mode, group, *id, member),
                candidate: state
                    .candidate_on(group, *id)
                    .and_then(|sid| state.groups.get(group)?.candidates.get(&sid)),
                reachability: self
                    .snapshot
                    .peer_links()
                    .get(vip, *id)
                    .map(|link| link.reachability),
            }
        });
        let mut members: Vec<_> = members.collect();

        let group = &*self.snapshot.group_of(vip);
        members.sort_by_key(|member| {
            if matches!(member.standing, Standing::Holder) {
                return Rank::Holder;
            }
            if !member.is_standby() {
                return Rank::Ineligible;
            }

            Rank::Standby {
                is_unpinned: !state.is_pinned(group, member.id),
                is_isolated: member.reachability == Some(LanReachability::Isolated),
                priority: Reverse(member.candidate.map(|candidate| candidate.priority)),
            }
        });

        members
    }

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
        let has_session = state.has_live_session(id);

        if state.holder_node(group) == Some(id) {
            return Standing::Holder;
        } else if member.role == Role::Witness {
            return Standing::Witness;
        } else if !snapshot.reachable.contains(&id) && !snapshot.quorum {
            return Standing::Unknown;
        } else if !snapshot.reachable.contains(&id) && !has_session {
            return Standing::Unreachable;
        } else if let Some(reason) = self.blocked.get(member.name.as_str()) {
            return Standing::CannotRenew(reason);
        } else if let Some(reason) = self.faults.get(&(vip, &member.name)) {
            return Standing::Fault(reason);
        } else if member.drained {
            return Standing::Drained;
        } else if snapshot.lagging.contains(&id) {
            return Standing::Lagging;
        } else if !has_session {
            return Standing::NoSession;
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

        let definition = state
            .groups
            .get(group)
            .and_then(|group| Some(&group.candidates.get(&sid)?.definition));
        if state
            .holder(group)
            .is_some_and(|holder| Some(&holder.definition) != definition)
        {
            return Standing::DefinitionMismatch;
        }

        match snapshot.ineligible_reason(group, sid) {
            Some(reason) => Standing::Refused(reason),
            None => Standing::Standby,
        }
    }
}
