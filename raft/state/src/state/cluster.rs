//! The creation and recovery of the cluster, its epochs and its format level.

use super::error::{CommandError, Result};
use super::releases::Releases;
use super::types::{Cluster, State};
use crate::codec::{FIRST_LEVEL, FormatLevel, SUSPENSION_LEVEL};
use crate::command::{
    ClusterEpoch, ClusterId, FencingToken, NewMember, NodeId, Outcome, TieBreakerChoice,
};
use std::collections::{BTreeMap, BTreeSet};

/// No epoch begins above this, so that tokens cannot overflow.
const MAX_FIRST_TOKEN: u64 = 1 << 62;

impl State {
    /// The format level of the cluster.
    pub fn format_level(&self) -> FormatLevel {
        self.raised_level.max(FIRST_LEVEL)
    }

    /// The token of a grant at log index `index`, in the current epoch.
    ///
    /// At the last applied index, no earlier grant has a higher token, and every later grant does.
    pub fn token_at(&self, index: u64) -> FencingToken {
        let offset = self
            .cluster
            .as_ref()
            .map_or(0, |cluster| cluster.token_offset);
        FencingToken(index.saturating_add(offset))
    }

    /// Whether `token` is from an earlier epoch. Another log may then have issued higher tokens for
    /// the same group.
    pub fn is_superseded(&self, token: FencingToken) -> bool {
        self.cluster
            .as_ref()
            .is_some_and(|cluster| token.0 < cluster.epoch.first_token)
    }

    /// A state that has only the members, for a node that has lost its log.
    pub fn from_members(cluster: Cluster, members: BTreeMap<NodeId, NewMember>) -> Self {
        Self {
            cluster: Some(cluster),
            last_node: members.keys().last().map_or(0, |node| node.0),
            members: members
                .into_iter()
                .map(|(node, member)| (node, member.into()))
                .collect(),
            ..Self::default()
        }
    }

    /// Like [`Self::continued`], after a forced recovery on `survivor`. Returns `None` if that is
    /// not a member.
    pub fn recovered(
        &self,
        survivor: NodeId,
        excluded: &BTreeSet<NodeId>,
        epoch: ClusterEpoch,
    ) -> Option<Self> {
        let mut state = self.continued(epoch)?;
        for node in excluded {
            state.revoke_member(*node);
        }
        state.members.get_mut(&survivor)?.drained = false;

        // The survivor must serve even if the tie-breaker is lost too.
        state.tie_breaker = None;
        if self.format_level() >= SUSPENSION_LEVEL {
            state.suspended_tie_breaker = self.chosen_tie_breaker();
        }

        // The members may return from backups or snapshots of any age.
        for member in state.members.values_mut() {
            member.incarnation = 0;
        }

        Some(state)
    }

    /// Returns the state with which a new log begins in `epoch`, or `None` if there is no cluster
    /// yet.
    ///
    /// All sessions end, so the caller must make sure that no other node still serves. Invitations
    /// are deleted, because this state may not show that they were used or revoked. A pending
    /// revision is rolled back.
    pub fn continued(&self, epoch: ClusterEpoch) -> Option<Self> {
        let mut revisions = self.revisions.clone();
        revisions.abandon_trial("a takeover or a forced recovery interrupted its trial");

        let cluster = self.cluster.as_ref()?;
        let mut state = Self {
            revisions,
            cluster: Some(Cluster::new(cluster.id, cluster.name.clone(), epoch)),
            invitations: BTreeMap::new(),
            sessions: BTreeMap::new(),
            groups: BTreeMap::new(),
            releases: Releases::default(),
            ..self.clone()
        };

        state.complete_removals();
        Some(state)
    }

    /// Declares the state of a new log to be a deliberate step back. Rejoining directors then
    /// contribute their revocations, but none of the settings that they changed before.
    pub fn mark_as_restored(&mut self) {
        if let Some(cluster) = &self.cluster {
            self.restored_at = cluster.epoch.first_token;
        }
    }

    pub(super) fn bootstrap(
        &mut self,
        id: ClusterId,
        name: &str,
        epoch: ClusterEpoch,
        first_member: &NewMember,
        tie_breaker: Option<TieBreakerChoice>,
    ) -> Result {
        if let Some(cluster) = &self.cluster {
            return Err(CommandError::ClusterExists {
                name: cluster.name.clone(),
            });
        }

        self.cluster = Some(Cluster::new(id, name.to_owned(), epoch));
        self.founding_tie_breaker = tie_breaker;
        Ok(Outcome::Joined(self.add_member(first_member)))
    }

    pub(super) fn advance_epoch(
        &mut self,
        epoch: ClusterEpoch,
        foreign_token: FencingToken,
        index: u64,
    ) -> Result {
        let is_needed = !self.is_superseded(foreign_token);
        let is_ahead = (self.token_at(index).0..=MAX_FIRST_TOKEN).contains(&epoch.first_token);
        if !is_needed || !is_ahead {
            return Err(CommandError::StaleEpoch);
        }

        let cluster = self.cluster.as_mut().ok_or(CommandError::StaleEpoch)?;
        cluster.epoch = epoch;
        cluster.token_offset = epoch.first_token - index;
        Ok(Outcome::Done)
    }
}
