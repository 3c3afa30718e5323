//! Lets a standby that has just started confirm that a member holds a group (V15).
//!
//! The log alone cannot confirm it. The standby's copy may be old, and even the current log names a dead holder for as
//! long as there is no quorum. A router outside the cluster may have taken over in both cases. The standby therefore
//! queries the voters for the holder's last renewal.

use super::Holder;
use crate::message::{SessionQuery, SessionReport};
use hamesh_raft::command::{NodeId, SessionId};
use std::collections::BTreeSet;
use std::time::Duration;

/// Marks a standby's query. The leader numbers its rounds from 1.
pub const STANDBY_ROUND: u64 = 0;

/// A member that is known to have held a group recently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfirmedHolder {
    /// The member.
    pub node: NodeId,
    /// Its VRRP priority, unless it is no longer a candidate.
    pub priority: Option<u8>,
    /// How long ago half of its last lease had elapsed; zero while it renews. A standby that has been listening since
    /// then has at least the other half to receive another router's advertisement before the group is granted again.
    pub age: Duration,
}

impl Holder {
    /// One query for each session of another node that holds any of `groups`, with the voters to send it to.
    pub fn holder_queries<'a>(&self, groups: impl Iterator<Item = &'a str>) -> Vec<(BTreeSet<NodeId>, SessionQuery)> {
        let elsewhere = groups.filter(|group| self.state.holder_node(group) != Some(self.me.node));
        let sessions: BTreeSet<SessionId> = elsewhere.filter_map(|group| Some(self.state.holder(group)?.sid)).collect();
        sessions.into_iter().map(|sid| (self.membership.voters(), SessionQuery { sid, round: STANDBY_ROUND })).collect()
    }

    /// The holder of `group`, if a voter's `response` confirms it.
    pub fn confirm_holder(&self, group: &str, response: &SessionReport) -> Option<ConfirmedHolder> {
        let SessionReport { sid, activity: known, .. } = response;
        // Zero means that the session has no quorum. A larger index may include a Release that is missing here.
        let is_current = (1..=self.applied).contains(&known.acted_index);
        if !is_current || self.state.holder(group)?.sid != *sid {
            return None;
        }
        let session = self.state.sessions.get(sid)?;
        let priority = self.state.groups.get(group)?.candidates.get(sid).map(|candidate| candidate.priority);
        Some(ConfirmedHolder { node: session.node, priority, age: known.renewal_age?.saturating_sub(session.ttl / 2) })
    }
}
