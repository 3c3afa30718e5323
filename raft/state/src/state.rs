//! The replicated state: members, sessions, and the holder of each VIP group.
//!
//! [`State::apply`] is deterministic: it reads no clock, configuration or gossip. The leader
//! chooses each new holder and names it in the command. `apply` only checks that the choice is
//! still valid.

mod error;
mod releases;
mod revisions;

pub use error::CommandError;
pub use revisions::{Revision, RevisionStatus, Revisions};

use crate::address::MeshAddress;
use crate::cause::{FenceCause, ReleaseCause};
use crate::codec::{FIRST_LEVEL, FormatLevel};
use crate::command::{
    ClusterEpoch, ClusterId, Command, FencingToken, GateId, GroupDefinition, GroupName, Handover,
    InvitationId, Leadership, LogOrigin, NewMember, NodeId, Outcome, RealServerOverride, Role,
    SessionId, WallTime, anycast_group, may_share_addresses, split_anycast_group,
};
use releases::Releases;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

type Result<T = Outcome> = std::result::Result<T, CommandError>;

/// A join deletes the invitations that expired longer ago than this.
const INVITATION_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// No epoch begins above this, so that tokens cannot overflow.
const MAX_FIRST_TOKEN: u64 = 1 << 62;

/// The state that Raft replicates to all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct State {
    /// `None` until [`Command::Bootstrap`] is applied.
    pub cluster: Option<Cluster>,
    /// The current members.
    pub members: BTreeMap<NodeId, Member>,
    /// The invitations, including used and recently expired ones.
    pub invitations: BTreeMap<InvitationId, Invitation>,
    /// The open sessions, including fenced sessions that have not expired yet.
    pub sessions: BTreeMap<SessionId, Session>,
    /// The VIP groups that have a holder or a candidate. Successive states share unchanged groups.
    pub groups: BTreeMap<GroupName, Arc<Group>>,
    /// Operator overrides, by service name and real server address.
    pub server_overrides: BTreeMap<(String, SocketAddr), RealServerOverride>,
    /// The recent versions of the replicated `cluster.toml`.
    pub revisions: Revisions,
    /// The tie-breaker that the operator has chosen. It has an effect only in a pair.
    pub tie_breaker: Option<IpAddr>,
    releases: Releases,
    /// The highest node ID that has been assigned.
    last_node: u64,
    /// Zero until the first [`Command::RaiseFormatLevel`].
    raised_level: FormatLevel,
}

/// The identity of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cluster {
    /// The random ID.
    pub id: ClusterId,
    /// The display name.
    pub name: String,
    /// The current epoch.
    pub epoch: ClusterEpoch,
    /// The log that this state belongs to.
    pub log_origin: LogOrigin,
    /// The token of a new grant minus its log index. Zero until the first [`Command::AdvanceEpoch`]
    /// of the log.
    token_offset: u64,
}

impl Cluster {
    /// A cluster whose log begins with `epoch`.
    pub fn new(id: ClusterId, name: String, epoch: ClusterEpoch) -> Self {
        Self {
            id,
            name,
            epoch,
            log_origin: epoch.log_origin(),
            token_offset: 0,
        }
    }
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The node name, unique in the cluster.
    pub name: String,
    /// Director or witness.
    pub role: Role,
    /// The failure domain.
    pub rack: String,
    /// The addresses of the mesh endpoint.
    pub address: MeshAddress,
    /// SHA-256 of the node's public key.
    pub key: [u8; 32],
    /// The last registered start counter, or 0 before the first start.
    pub incarnation: u64,
    /// The attempt number of the last session that this incarnation opened.
    attempt: u64,
    /// Whether an operator has taken the node out of service.
    pub drained: bool,
    /// Whether the node has reported an unusable log with [`Command::Rejoin`], and has not
    /// registered since.
    pub rejoining: bool,
    /// Whether the node has sent [`Command::AnnounceStop`], and has not registered since.
    pub stopping: bool,
}

impl From<NewMember> for Member {
    fn from(member: NewMember) -> Self {
        let NewMember {
            name,
            role,
            rack,
            address,
            key,
        } = member;

        Self {
            name,
            role,
            rack,
            address,
            key,
            incarnation: 0,
            attempt: 0,
            drained: false,
            rejoining: false,
            stopping: false,
        }
    }
}

/// Permission for a number of nodes to join.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Invitation {
    /// SHA-256 of the secret.
    pub secret_hash: [u8; 32],
    /// The role of the invited node.
    pub role: Role,
    /// The expiry time.
    pub expires_at: WallTime,
    /// How many nodes it admits in total.
    pub count: u32,
    /// The nodes that have joined with this invitation, in order.
    pub used_by: Vec<NodeId>,
}

impl Invitation {
    /// How many more nodes it admits.
    pub fn remaining(&self) -> u32 {
        let used = u32::try_from(self.used_by.len()).unwrap_or(u32::MAX);
        self.count.saturating_sub(used)
    }
}

/// A director's lease session. One renewal extends the leases of all its groups.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Session {
    /// The director.
    pub node: NodeId,
    /// The incarnation that opened the session.
    pub incarnation: u64,
    /// The attempt number from [`Command::OpenSession`].
    pub attempt: u64,
    /// The lease duration.
    pub ttl: Duration,
    /// How long after an acknowledgement a voter prevents expiry.
    pub promise: Duration,
    /// Whether `ttl` exceeds the node's configuration, because leases were lost repeatedly.
    pub lengthened: bool,
    /// The gate that enforces the session's leases.
    pub gate: GateId,
    /// The log index of the first [`Command::Fence`] for this session.
    pub fenced: Option<u64>,
    /// The cause in that command.
    pub fence_cause: Option<FenceCause>,
}

/// A VIP group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Group {
    /// The current grant.
    pub holder: Option<Grant>,
    /// The grant that takes effect when the holder transfers or releases the group, or its session
    /// ends.
    pub successor: Option<Grant>,
    /// Why the leader named `successor`.
    pub transfer_cause: Option<ReleaseCause>,
    /// The sessions that can serve the group, normally including the holder.
    pub candidates: BTreeMap<SessionId, Candidate>,
    /// The preferred node; see [`Command::Pin`].
    pub pinned: Option<NodeId>,
}

/// The assignment of a group to a session.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// The session.
    pub sid: SessionId,
    /// The fencing token.
    pub token: FencingToken,
    /// The log index of the last change: the grant itself, the promotion from successor to holder,
    /// or an amendment.
    pub since: u64,
    /// The virtual router and the addresses that the grant covers.
    pub definition: GroupDefinition,
}

/// A session's candidacy for a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Candidate {
    /// The group as configured on the candidate's node.
    pub definition: GroupDefinition,
    /// The effective VRRP priority. A holder uses 0 to request a transfer to another node.
    pub priority: u8,
    /// Whether the candidate may preempt a holder with a lower priority.
    pub preempt: bool,
}

impl State {
    /// Applies the command that `leadership` appended at log index `index`.
    pub fn apply(&mut self, index: u64, leadership: Leadership, command: &Command) -> Outcome {
        let result = match command {
            Command::Bootstrap {
                cluster,
                name,
                epoch,
                first_member,
            } => self.bootstrap(*cluster, name, *epoch, first_member),
            &Command::Invite {
                id,
                secret_hash,
                role,
                expires_at,
                count,
            } => {
                let invitation = Invitation {
                    secret_hash,
                    role,
                    expires_at,
                    count,
                    used_by: Vec::new(),
                };
                self.invite(id, invitation)
            }
            Command::RevokeInvitation { id } => self.revoke_invitation(*id),
            Command::Join {
                invitation,
                member,
                at,
            } => self.join(*invitation, member, *at),
            Command::Register {
                node,
                incarnation,
                rack,
                address,
            } => self.register(*node, *incarnation, rack, address),
            Command::Rejoin {
                node,
                incarnation,
                address,
            } => self.rejoin(*node, *incarnation, address, index, leadership),
            Command::AnnounceStop { node, incarnation } => self.announce_stop(*node, *incarnation),
            Command::AdvanceEpoch {
                epoch,
                foreign_token,
            } => self.advance_epoch(*epoch, *foreign_token, index),
            Command::ReplaceKey { node, key } => self.replace_key(*node, *key),
            &Command::OpenSession {
                node,
                incarnation,
                attempt,
                ttl,
                promise,
                lengthened,
                gate,
                closed_gate,
            } => {
                let session = Session {
                    node,
                    incarnation,
                    attempt,
                    ttl,
                    promise,
                    lengthened,
                    gate,
                    fenced: None,
                    fence_cause: None,
                };
                self.open_session(SessionId(index), session, closed_gate)
            }
            &Command::ShortenLease { sid, ttl, promise } => self.shorten_lease(sid, ttl, promise),
            Command::CloseSession { sid, grants } => self.close_session(*sid, grants, index),
            Command::DeclareCandidacy {
                sid,
                group,
                definition,
                priority,
                preempt,
            } => {
                let candidate = Candidate {
                    definition: definition.clone(),
                    priority: *priority,
                    preempt: *preempt,
                };
                self.declare_candidacy(*sid, group, candidate)
            }
            Command::WithdrawCandidacy { sid, group } => self.withdraw_candidacy(*sid, group),
            Command::Release {
                group,
                token,
                to,
                cause,
            } => self.release(group, *token, *to, *cause, index),
            Command::PrepareTransfer { sid, successors } => {
                self.prepare_transfer(*sid, successors, index)
            }
            Command::Amend {
                group,
                since,
                definition,
            } => self.amend(group, *since, definition, index),
            Command::Fence { sid, cause } => self.fence(*sid, *cause, index),
            Command::Expire {
                sid,
                measured_by,
                grants,
            } => self.expire(*sid, *measured_by, leadership, grants, index),
            Command::Grant { grants } => self.grant(grants, index),
            Command::Pin { group, node } => self.pin(group, *node),
            Command::Drain { node, drained } => self.drain(*node, *drained),
            Command::Remove { node } => self.remove(*node),
            Command::OverrideRealServer {
                service,
                server,
                setting,
            } => self.override_real_server(service, *server, *setting),
            Command::StartTrial(new) => self.revisions.start_trial(new).map(|()| Outcome::Done),
            Command::EndTrial { revision, failure } => self
                .revisions
                .end_trial(*revision, failure.as_deref())
                .map(|()| Outcome::Done),
            Command::SetTieBreaker { address } => {
                self.tie_breaker = *address;
                Ok(Outcome::Done)
            }
            Command::RaiseFormatLevel(level) => {
                self.raised_level = self.raised_level.max(*level);
                Ok(Outcome::Done)
            }
        };

        result.unwrap_or_else(|error| Outcome::Refused(error.to_string()))
    }

    /// Returns the state after `commands`, each with the index and the leadership of its log entry.
    pub fn replayed<'a>(
        &self,
        commands: impl IntoIterator<Item = (u64, Leadership, &'a Command)>,
    ) -> Self {
        let mut state = self.clone();
        for (index, leadership, command) in commands {
            state.apply(index, leadership, command);
        }
        state
    }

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
        state.members.retain(|node, _| !excluded.contains(node));
        state.members.get_mut(&survivor)?.drained = false;

        // The survivor must serve even if the tie-breaker is lost too.
        state.tie_breaker = None;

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
        if let Some((pending, _)) = self.revisions.pending() {
            let failure = Some("the cluster was recovered during its trial");
            revisions.end_trial(pending.number, failure).ok()?;
        }

        let cluster = self.cluster.as_ref()?;
        Some(Self {
            revisions,
            cluster: Some(Cluster::new(cluster.id, cluster.name.clone(), epoch)),
            invitations: BTreeMap::new(),
            sessions: BTreeMap::new(),
            groups: BTreeMap::new(),
            releases: Releases::default(),
            ..self.clone()
        })
    }

    /// The groups that may have been added, changed or removed since `previous`, in the order of
    /// their names.
    ///
    /// This compares pointers, so it is much faster than a lookup of each group. After a snapshot
    /// it returns all groups.
    pub fn changed_groups<'a>(&'a self, previous: &'a Self) -> Vec<&'a GroupName> {
        let mut changed = Vec::new();
        let mut old = previous.groups.iter().peekable();

        for (name, group) in &self.groups {
            while let Some((removed, _)) = old.next_if(|(old_name, _)| *old_name < name) {
                changed.push(removed);
            }

            let same_name = old.next_if(|(old_name, _)| *old_name == name);
            if same_name.is_none_or(|(_, old_group)| !Arc::ptr_eq(old_group, group)) {
                changed.push(name);
            }
        }

        changed.extend(old.map(|(removed, _)| removed));
        changed
    }

    /// Returns the current grant of `group`.
    pub fn holder(&self, group: &str) -> Option<&Grant> {
        self.groups.get(group)?.holder.as_ref()
    }

    /// Why the grant of `group` with `token` ended. Known only for the last grant that has ended
    /// recently.
    pub fn release_cause(&self, group: &str, token: FencingToken) -> Option<ReleaseCause> {
        self.releases.cause(group, token)
    }

    /// Whether `node` is a member that an operator has drained.
    pub fn is_drained(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.drained)
    }

    /// Whether `node` has a session, and so may still be serving VIPs.
    pub fn has_session(&self, node: NodeId) -> bool {
        self.sessions.values().any(|session| session.node == node)
    }

    /// Whether `node` has a session that is not fenced.
    pub fn has_live_session(&self, node: NodeId) -> bool {
        self.sessions
            .values()
            .any(|session| session.node == node && session.fenced.is_none())
    }

    /// Returns how many groups `node` holds.
    pub fn count_held_groups(&self, node: NodeId) -> usize {
        self.groups
            .keys()
            .filter(|group| self.holder_node(group) == Some(node))
            .count()
    }

    /// Whether a voter change may be proposed. It must wait until every fenced session has expired.
    pub fn may_change_voters(&self) -> bool {
        self.sessions
            .values()
            .all(|session| session.fenced.is_none())
    }

    /// Returns the pending grant of `group` during a transfer.
    pub fn successor(&self, group: &str) -> Option<&Grant> {
        self.groups.get(group)?.successor.as_ref()
    }

    /// Returns the node that holds `group`.
    pub fn holder_node(&self, group: &str) -> Option<NodeId> {
        let holder = self.holder(group)?;
        let session = self.sessions.get(&holder.sid)?;
        Some(session.node)
    }

    /// Returns the groups that `sid` holds.
    pub fn held_by(&self, sid: SessionId) -> impl Iterator<Item = (&GroupName, &Grant)> {
        self.holders().filter(move |(_, holder)| holder.sid == sid)
    }

    fn holders(&self) -> impl Iterator<Item = (&GroupName, &Grant)> {
        self.groups
            .iter()
            .filter_map(|(name, group)| Some((name, group.holder.as_ref()?)))
    }

    /// Returns the newest session of `node` that is a candidate for `group`.
    pub fn candidate_on(&self, group: &str, node: NodeId) -> Option<SessionId> {
        let on_node = |sid: &&SessionId| {
            self.sessions
                .get(sid)
                .is_some_and(|session| session.node == node)
        };

        let candidates = &self.groups.get(group)?.candidates;
        candidates.keys().rfind(on_node).copied()
    }

    /// Whether `group` is pinned to `node`.
    pub fn is_pinned(&self, group: &str, node: NodeId) -> bool {
        self.groups
            .get(group)
            .is_some_and(|group| group.pinned == Some(node))
    }

    /// Whether the cluster consists of two directors.
    pub fn is_pair(&self) -> bool {
        self.members.len() == 2
            && self
                .members
                .values()
                .all(|member| member.role == Role::Director)
    }

    /// Returns the other director, if `node` is one of a pair.
    pub fn peer_of(&self, node: NodeId) -> Option<NodeId> {
        if !self.is_pair() || !self.members.contains_key(&node) {
            return None;
        }

        self.members.keys().copied().find(|member| *member != node)
    }

    /// Returns the address that a director of a pair must reach in order to serve without its peer.
    pub fn active_tie_breaker(&self) -> Option<IpAddr> {
        let address = self.tie_breaker?;
        self.is_pair().then_some(address)
    }

    /// Looks up a member by name.
    pub fn member_named(&self, name: &str) -> Option<NodeId> {
        self.members
            .iter()
            .find(|(_, member)| member.name == name)
            .map(|(id, _)| *id)
    }

    /// The name of the node that opened `sid`, for messages.
    pub fn session_owner(&self, sid: SessionId) -> String {
        match self.sessions.get(&sid) {
            Some(session) => self.node_name(session.node),
            None => "an ended session".to_owned(),
        }
    }

    /// The name of `node` for messages, or its ID if it is not a member.
    pub fn node_name(&self, node: NodeId) -> String {
        match self.members.get(&node) {
            Some(member) => member.name.clone(),
            None => node.to_string(),
        }
    }

    /// Returns the invitations that can admit a node at `now`.
    pub fn open_invitations(
        &self,
        now: WallTime,
    ) -> impl Iterator<Item = (&InvitationId, &Invitation)> {
        self.invitations.iter().filter(move |(_, invitation)| {
            invitation.remaining() > 0 && now < invitation.expires_at
        })
    }

    /// Returns the member with `key` that has joined with `invitation`.
    pub fn admitted_with(&self, invitation: &Invitation, key: [u8; 32]) -> Option<NodeId> {
        invitation.used_by.iter().copied().find(|node| {
            self.members
                .get(node)
                .is_some_and(|member| member.key == key)
        })
    }

    /// Returns the member that a reinstalled machine with `name` and `role` may replace. A member
    /// with a session may still be serving VIPs.
    pub fn replaceable_member(&self, name: &str, role: Role) -> Option<NodeId> {
        let node = self.member_named(name)?;
        (self.members[&node].role == role && !self.has_session(node)).then_some(node)
    }

    /// The highest node ID that has been assigned.
    pub fn last_node(&self) -> NodeId {
        NodeId(self.last_node)
    }

    /// Whether `node` is a former member.
    pub fn was_removed(&self, node: NodeId) -> bool {
        node.0 <= self.last_node && !self.members.contains_key(&node)
    }

    /// Returns the groups of the anycast instance `vip`, one per director. Those with a holder are
    /// announced.
    pub fn anycast_groups(
        &self,
        vip: &str,
    ) -> impl Iterator<Item = (&GroupName, &Group)> + use<'_> {
        let prefix = anycast_group(vip, "");
        let following = self.groups.range(prefix.clone()..);
        following
            .take_while(move |(name, _)| name.starts_with(&prefix))
            .map(|(name, group)| (name, &**group))
    }

    /// Whether `sid` must leave the anycast group `group` to the other directors. False for any
    /// other group.
    ///
    /// A session is unfit if its node is drained or its priority is 0. Like an unfit holder of an
    /// exclusive group, it keeps serving until a fit one does.
    pub fn must_withdraw(&self, group: &str, sid: SessionId) -> bool {
        let Some((vip, _)) = split_anycast_group(group) else {
            return false;
        };
        let Some(own) = self.groups.get(group) else {
            return false;
        };
        if !own.candidates.contains_key(&sid) || self.is_fit(own, sid) {
            return false;
        }

        self.anycast_groups(vip).any(|(_, other)| {
            other
                .holder
                .as_ref()
                .is_some_and(|holder| self.is_fit(other, holder.sid))
        })
    }

    /// Whether `sid` is a candidate with a priority above 0, on a node that is not drained.
    fn is_fit(&self, group: &Group, sid: SessionId) -> bool {
        let member = self
            .sessions
            .get(&sid)
            .and_then(|session| self.members.get(&session.node));
        let candidate = group.candidates.get(&sid);

        member.is_some_and(|member| !member.drained)
            && candidate.is_some_and(|candidate| candidate.priority > 0)
    }

    /// Maps each held address to its group. For an anycast address, that is any of the groups that
    /// hold it.
    pub fn held_addresses(&self) -> BTreeMap<IpAddr, &GroupName> {
        self.holders()
            .flat_map(|(name, holder)| {
                holder
                    .definition
                    .addresses
                    .iter()
                    .map(move |address| (*address, name))
            })
            .collect()
    }

    fn group_holding(&self, address: IpAddr) -> Option<&GroupName> {
        self.holders()
            .find(|(_, holder)| holder.definition.addresses.contains(&address))
            .map(|(name, _)| name)
    }

    /// Returns the reason why `sid` could not be granted `group` even if it had no holder.
    pub fn ineligible_reason(&self, group: &str, sid: SessionId) -> Option<CommandError> {
        self.ineligible_reason_with(group, sid, |address| self.group_holding(address))
    }

    /// Like [`Self::ineligible_reason`], with a lookup in [`Self::held_addresses`]. Faster for many
    /// groups.
    pub fn ineligible_reason_with<'a>(
        &'a self,
        group: &str,
        sid: SessionId,
        group_holding: impl Fn(IpAddr) -> Option<&'a GroupName>,
    ) -> Option<CommandError> {
        let Some(candidate) = self.groups.get(group).and_then(|g| g.candidates.get(&sid)) else {
            return Some(self.not_candidate(sid, group));
        };
        let Some(session) = self.sessions.get(&sid) else {
            return Some(CommandError::SessionEnded);
        };

        if session.fenced.is_some() {
            return Some(CommandError::SessionFenced(self.session_owner(sid)));
        }
        if let Some(member) = self.members.get(&session.node)
            && member.drained
        {
            return Some(CommandError::Drained(member.name.clone()));
        }
        if self.must_withdraw(group, sid) {
            return Some(CommandError::Yielding(self.session_owner(sid)));
        }

        address_conflict(group, &candidate.definition, group_holding)
    }

    fn bootstrap(
        &mut self,
        id: ClusterId,
        name: &str,
        epoch: ClusterEpoch,
        first_member: &NewMember,
    ) -> Result {
        if let Some(cluster) = &self.cluster {
            return Err(CommandError::ClusterExists(cluster.name.clone()));
        }

        self.cluster = Some(Cluster::new(id, name.to_owned(), epoch));
        Ok(Outcome::Joined(self.add_member(first_member)))
    }

    fn invite(&mut self, id: InvitationId, invitation: Invitation) -> Result {
        // An identical invitation is a retry after a lost response.
        let stored = self
            .invitations
            .entry(id)
            .or_insert_with(|| invitation.clone());

        if *stored == invitation {
            Ok(Outcome::Done)
        } else {
            Err(CommandError::DuplicateInvitation)
        }
    }

    fn revoke_invitation(&mut self, id: InvitationId) -> Result {
        if let Some(invitation) = self.invitations.get(&id)
            && invitation.remaining() == 0
        {
            return Err(CommandError::InvitationUsed);
        }

        self.invitations.remove(&id);
        Ok(Outcome::Done)
    }

    fn join(&mut self, id: InvitationId, member: &NewMember, at: WallTime) -> Result {
        let invitation = self
            .invitations
            .get(&id)
            .ok_or(CommandError::UnknownInvitation)?;

        if let Some(node) = self.admitted_with(invitation, member.key) {
            let is_retry = self.members[&node].name == member.name;
            return if is_retry {
                Ok(Outcome::Joined(node))
            } else {
                Err(CommandError::InvitationUsed)
            };
        }

        if invitation.remaining() == 0 {
            return Err(CommandError::InvitationUsed);
        }
        if at >= invitation.expires_at {
            return Err(CommandError::InvitationExpired);
        }
        if member.role != invitation.role {
            return Err(CommandError::WrongRole {
                invited: invitation.role,
                requested: member.role,
            });
        }

        if self.member_named(&member.name).is_some() {
            let previous = self.replaceable_member(&member.name, member.role);
            let previous = previous.ok_or_else(|| CommandError::NameInUse(member.name.clone()))?;
            self.members.remove(&previous);
        }

        let node = self.add_member(member);
        if let Some(invitation) = self.invitations.get_mut(&id) {
            invitation.used_by.push(node);
        }

        self.invitations.retain(|_, invitation| {
            invitation.expires_at.saturating_add(INVITATION_RETENTION) > at
        });

        Ok(Outcome::Joined(node))
    }

    fn add_member(&mut self, member: &NewMember) -> NodeId {
        self.last_node += 1;
        let node = NodeId(self.last_node);
        self.members.insert(node, member.clone().into());
        node
    }

    fn register(
        &mut self,
        node: NodeId,
        incarnation: u64,
        rack: &str,
        address: &MeshAddress,
    ) -> Result {
        let member = self
            .members
            .get_mut(&node)
            .ok_or(CommandError::UnknownMember)?;
        if incarnation <= member.incarnation {
            return Err(CommandError::StaleIncarnation {
                name: member.name.clone(),
                incarnation,
                registered: member.incarnation,
            });
        }

        member.incarnation = incarnation;
        member.attempt = 0;
        rack.clone_into(&mut member.rack);
        member.address.clone_from(address);
        member.rejoining = false;
        member.stopping = false;

        Ok(Outcome::Done)
    }

    /// The process repeats the command until it is demoted, so its own incarnation is accepted.
    fn rejoin(
        &mut self,
        node: NodeId,
        incarnation: u64,
        address: &MeshAddress,
        index: u64,
        leadership: Leadership,
    ) -> Result {
        let member = self
            .members
            .get_mut(&node)
            .ok_or(CommandError::UnknownMember)?;
        if incarnation < member.incarnation {
            return Err(CommandError::StaleIncarnation {
                name: member.name.clone(),
                incarnation,
                registered: member.incarnation,
            });
        }

        member.incarnation = incarnation;
        member.address.clone_from(address);
        member.rejoining = true;

        Ok(Outcome::Rejoining(index, leadership))
    }

    fn announce_stop(&mut self, node: NodeId, incarnation: u64) -> Result {
        let member = self
            .members
            .get_mut(&node)
            .ok_or(CommandError::UnknownMember)?;
        if incarnation != member.incarnation {
            return Err(CommandError::StaleIncarnation {
                name: member.name.clone(),
                incarnation,
                registered: member.incarnation,
            });
        }

        member.stopping = true;
        Ok(Outcome::Done)
    }

    fn advance_epoch(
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

    fn replace_key(&mut self, node: NodeId, key: [u8; 32]) -> Result {
        let member = self
            .members
            .get_mut(&node)
            .ok_or(CommandError::UnknownMember)?;
        member.key = key;
        Ok(Outcome::Done)
    }

    fn open_session(
        &mut self,
        sid: SessionId,
        session: Session,
        closed_gate: Option<GateId>,
    ) -> Result {
        let member = self
            .members
            .get_mut(&session.node)
            .ok_or(CommandError::UnknownMember)?;
        if session.incarnation != member.incarnation || session.attempt <= member.attempt {
            return Err(CommandError::StaleSessionRequest(member.name.clone()));
        }
        if member.role != Role::Director {
            return Err(CommandError::NotDirector(member.name.clone()));
        }
        if session.promise < session.ttl || session.ttl.is_zero() {
            return Err(CommandError::InvalidLeaseTiming);
        }

        member.attempt = session.attempt;

        let superseded: Vec<_> = self
            .sessions
            .iter()
            .filter(|(_, s)| s.node == session.node && Some(s.gate) == closed_gate)
            .map(|(sid, s)| (*sid, s.incarnation))
            .collect();
        for (old, incarnation) in superseded {
            let cause = if incarnation == session.incarnation {
                ReleaseCause::RenewalFailed
            } else {
                ReleaseCause::Restarted
            };
            self.end_session(old, cause, sid.0)?;
        }

        self.sessions.insert(sid, session);
        Ok(Outcome::Opened(sid))
    }

    fn shorten_lease(&mut self, sid: SessionId, ttl: Duration, promise: Duration) -> Result {
        let session = self
            .sessions
            .get_mut(&sid)
            .ok_or(CommandError::SessionEnded)?;
        if promise < ttl || ttl.is_zero() {
            return Err(CommandError::InvalidLeaseTiming);
        }
        if ttl > session.ttl || promise > session.promise {
            return Err(CommandError::LeaseNotShorter);
        }

        session.ttl = ttl;
        session.promise = promise;
        session.lengthened = false;

        Ok(Outcome::Done)
    }

    fn close_session(
        &mut self,
        sid: SessionId,
        grants: &[(GroupName, SessionId)],
        index: u64,
    ) -> Result {
        self.end_session(sid, ReleaseCause::Stopped, index)?;
        Ok(self.grant_if_possible(grants, index))
    }

    /// Ends a session and its grants. The cause of a Fence takes precedence over `cause`, because
    /// the Fence ended the lease first.
    fn end_session(&mut self, sid: SessionId, cause: ReleaseCause, index: u64) -> Result<()> {
        let session = self
            .sessions
            .remove(&sid)
            .ok_or(CommandError::SessionEnded)?;

        let cause = session.fence_cause.map_or(cause, ReleaseCause::Fenced);
        let grants: Vec<_> = self
            .held_by(sid)
            .map(|(name, holder)| (name.clone(), holder.token))
            .collect();
        self.releases.record(index, grants, cause);

        let is_own =
            |holder: &Option<Grant>| holder.as_ref().is_some_and(|holder| holder.sid == sid);
        for group in self.groups.values_mut() {
            remove_candidate(group, sid, session.node);
            if is_own(&group.successor) {
                take_successor(Arc::make_mut(group));
            }
            if is_own(&group.holder) {
                promote_successor(Arc::make_mut(group), index);
            }
        }

        self.remove_empty_groups();
        Ok(())
    }

    fn declare_candidacy(
        &mut self,
        sid: SessionId,
        group: &GroupName,
        candidate: Candidate,
    ) -> Result {
        let session = self.sessions.get(&sid).ok_or(CommandError::SessionEnded)?;
        if session.fenced.is_some() {
            return Err(CommandError::SessionFenced(self.session_owner(sid)));
        }

        let group = self.groups.entry(group.clone()).or_default();
        Arc::make_mut(group).candidates.insert(sid, candidate);
        Ok(Outcome::Done)
    }

    fn withdraw_candidacy(&mut self, sid: SessionId, name: &str) -> Result {
        let session = self.sessions.get(&sid).ok_or(CommandError::SessionEnded)?;
        let group = self
            .groups
            .get_mut(name)
            .ok_or_else(|| CommandError::UnknownGroup(name.into()))?;

        let removed = remove_candidate(group, sid, session.node);
        if removed.is_none() {
            return Err(self.not_candidate(sid, name));
        }

        self.remove_group_if_empty(name);
        Ok(Outcome::Done)
    }

    fn fence(&mut self, sid: SessionId, cause: FenceCause, index: u64) -> Result {
        let session = self
            .sessions
            .get_mut(&sid)
            .ok_or(CommandError::SessionEnded)?;
        session.fenced.get_or_insert(index);
        session.fence_cause.get_or_insert(cause);

        for group in self.groups.values_mut() {
            remove_candidate(group, sid, session.node);
        }

        self.remove_empty_groups();
        Ok(Outcome::Done)
    }

    fn expire(
        &mut self,
        sid: SessionId,
        measured_by: Leadership,
        leadership: Leadership,
        grants: &[(GroupName, SessionId)],
        index: u64,
    ) -> Result {
        if measured_by != leadership {
            return Err(CommandError::LeadershipChanged);
        }

        let session = self.sessions.get(&sid).ok_or(CommandError::SessionEnded)?;
        if session.fenced.is_none() {
            return Err(CommandError::SessionNotFenced(self.session_owner(sid)));
        }

        // `end_session` replaces this cause with that of the Fence.
        self.end_session(sid, ReleaseCause::Fenced(FenceCause::Idle), index)?;
        Ok(self.grant_if_possible(grants, index))
    }

    /// Like [`Self::grant`], but never fails. A group with an ineligible grantee stays free.
    fn grant_if_possible(&mut self, grants: &[(GroupName, SessionId)], index: u64) -> Outcome {
        self.grant(grants, index).unwrap_or(Outcome::Done)
    }

    /// Grants each group whose grantee is eligible. Fails only if nothing was granted.
    fn grant(&mut self, grants: &[(GroupName, SessionId)], index: u64) -> Result {
        // Computed once, to avoid a scan of all groups for each grant.
        let mut held: BTreeMap<IpAddr, GroupName> = self
            .held_addresses()
            .into_iter()
            .map(|(address, group)| (address, group.clone()))
            .collect();

        let mut any_granted = false;
        let mut last_error = CommandError::NoGrants;
        for (group, sid) in grants {
            let ineligible = self.ineligible_reason_with(group, *sid, |address| held.get(&address));
            let result = match ineligible {
                Some(error) => Err(error),
                None => self.set_holder(group, *sid, index),
            };
            if let Err(error) = result {
                last_error = error;
                continue;
            }

            any_granted = true;
            if let Some(holder) = self.holder(group) {
                for address in &holder.definition.addresses {
                    held.insert(*address, group.clone());
                }
            }
        }

        if any_granted {
            Ok(Outcome::Done)
        } else {
            Err(last_error)
        }
    }

    /// The caller must check that `sid` is eligible.
    fn set_holder(&mut self, name: &GroupName, sid: SessionId, index: u64) -> Result {
        let token = self.token_at(index);
        let group = self
            .groups
            .get_mut(name)
            .ok_or_else(|| CommandError::UnknownGroup(name.into()))?;
        if let Some(holder) = group.holder.as_ref().map(|holder| holder.sid) {
            return Err(CommandError::GroupHeld(
                name.clone(),
                self.session_owner(holder),
            ));
        }

        let Some(candidate) = group.candidates.get(&sid) else {
            return Err(self.not_candidate(sid, name));
        };

        let definition = candidate.definition.clone();
        Arc::make_mut(group).holder = Some(Grant {
            sid,
            token,
            since: index,
            definition,
        });

        Ok(Outcome::Done)
    }

    fn amend(
        &mut self,
        name: &str,
        since: u64,
        definition: &GroupDefinition,
        index: u64,
    ) -> Result {
        let conflict = address_conflict(name, definition, |address| self.group_holding(address));
        if let Some(error) = conflict {
            return Err(error);
        }

        let group = self
            .groups
            .get_mut(name)
            .ok_or_else(|| CommandError::UnknownGroup(name.into()))?;
        if group.successor.is_some() {
            return Err(CommandError::TransferInProgress(name.into()));
        }

        match &mut Arc::make_mut(group).holder {
            Some(holder) if holder.since == since => {
                holder.since = index;
                holder.definition = definition.clone();
                Ok(Outcome::Done)
            }
            Some(_) | None => Err(CommandError::StaleAmendment(name.into())),
        }
    }

    /// An existing successor is never replaced, because it may already be serving the group.
    fn prepare_transfer(&mut self, sid: SessionId, successors: &[Handover], index: u64) -> Result {
        let token = self.token_at(index);
        let mut prepared = false;

        for Handover {
            group: name,
            to,
            cause,
        } in successors
        {
            // The successor takes over the holder's addresses, so they cannot conflict with another
            // group.
            let eligible = *to != sid && self.ineligible_reason_with(name, *to, |_| None).is_none();
            let Some(group) = self.groups.get_mut(name) else {
                continue;
            };
            let accepts_successor = eligible && group.successor.is_none();
            if !accepts_successor {
                continue;
            }

            if let Some(holder) = &group.holder
                && holder.sid == sid
                && let Some(candidate) = group.candidates.get(to)
                && candidate.definition == holder.definition
            {
                let definition = candidate.definition.clone();
                let group = Arc::make_mut(group);
                group.transfer_cause = Some(*cause);
                group.successor = Some(Grant {
                    sid: *to,
                    token,
                    since: index,
                    definition,
                });
                prepared = true;
            }
        }

        if prepared {
            Ok(Outcome::Done)
        } else {
            Err(CommandError::NoSuccessor(self.session_owner(sid)))
        }
    }

    fn release(
        &mut self,
        name: &GroupName,
        token: FencingToken,
        to: Option<SessionId>,
        cause: ReleaseCause,
        index: u64,
    ) -> Result {
        let group = self
            .groups
            .get_mut(name)
            .ok_or_else(|| CommandError::UnknownGroup(name.into()))?;

        let token_owner =
            |grant: &Option<Grant>| grant.as_ref().filter(|g| g.token == token).map(|g| g.sid);
        let holder = token_owner(&group.holder);
        let successor = token_owner(&group.successor);
        let sid = holder
            .or(successor)
            .ok_or(CommandError::StaleToken(token))?;

        let becomes_free = holder.is_some() && group.successor.is_none();
        let to = if becomes_free { to } else { None };

        if holder.is_some() {
            promote_successor(Arc::make_mut(group), index);
            self.releases.record(index, [(name.clone(), token)], cause);
        } else {
            take_successor(Arc::make_mut(group));
        }

        // A release also ends the candidacy, unless the session is to be granted the group again.
        if to != Some(sid)
            && let Some(session) = self.sessions.get(&sid)
        {
            remove_candidate(group, sid, session.node);
        }

        // If the next holder has become ineligible, the release still succeeds and the group stays
        // free.
        if let Some(to) = to
            && self.ineligible_reason(name, to).is_none()
        {
            self.set_holder(name, to, index).ok();
        }

        self.remove_group_if_empty(name);
        Ok(Outcome::Done)
    }

    fn pin(&mut self, name: &GroupName, node: Option<NodeId>) -> Result {
        if let Some(node) = node {
            self.check_pin(name, node)?;
        }

        let group = self
            .groups
            .get_mut(name)
            .ok_or_else(|| CommandError::UnknownGroup(name.into()))?;
        Arc::make_mut(group).pinned = node;
        Ok(Outcome::Done)
    }

    /// Fails unless `node` is an eligible candidate that holds the group or could take it over.
    fn check_pin(&self, name: &GroupName, node: NodeId) -> Result<()> {
        let member = self.members.get(&node).ok_or(CommandError::UnknownMember)?;
        let Some(sid) = self.candidate_on(name, node) else {
            return Err(CommandError::NotCandidate(
                member.name.clone(),
                name.clone(),
            ));
        };
        if let Some(error) = self.ineligible_reason(name, sid) {
            return Err(error);
        }

        let definition = self
            .groups
            .get(name)
            .and_then(|group| group.candidates.get(&sid))
            .map(|candidate| &candidate.definition);
        if let Some(holder) = self.holder(name)
            && holder.sid != sid
            && Some(&holder.definition) != definition
        {
            return Err(CommandError::DefinitionMismatch(
                member.name.clone(),
                name.clone(),
            ));
        }

        Ok(())
    }

    fn drain(&mut self, node: NodeId, drained: bool) -> Result {
        let member = self
            .members
            .get_mut(&node)
            .ok_or(CommandError::UnknownMember)?;
        member.drained = drained;

        if drained {
            for group in self.groups.values_mut() {
                if group.pinned == Some(node) {
                    Arc::make_mut(group).pinned = None;
                }
            }
        }

        Ok(Outcome::Done)
    }

    fn remove(&mut self, node: NodeId) -> Result {
        let member = self.members.get(&node).ok_or(CommandError::UnknownMember)?;
        if self.has_session(node) {
            return Err(CommandError::SessionOpen(member.name.clone()));
        }
        if self.members.len() == 1 {
            return Err(CommandError::LastMember(member.name.clone()));
        }

        let was_director = member.role == Role::Director;
        self.members.remove(&node);

        // A director keeps the CA key, from which it can derive the secret of any director's token.
        // It also receives the secret of any token that lists it.
        if was_director {
            self.invitations
                .retain(|_, invitation| invitation.remaining() == 0);
        }

        Ok(Outcome::Done)
    }

    /// Any service name is accepted, because the configuration is not part of the state.
    fn override_real_server(
        &mut self,
        service: &str,
        server: SocketAddr,
        setting: Option<RealServerOverride>,
    ) -> Result {
        let key = (service.to_owned(), server);
        match setting {
            Some(setting) => self.server_overrides.insert(key, setting),
            None => self.server_overrides.remove(&key),
        };

        Ok(Outcome::Done)
    }

    fn not_candidate(&self, sid: SessionId, group: &str) -> CommandError {
        CommandError::NotCandidate(self.session_owner(sid), group.to_owned())
    }

    fn remove_empty_groups(&mut self) {
        self.groups.retain(|_, group| !is_empty(group));
    }

    fn remove_group_if_empty(&mut self, name: &str) {
        if self.groups.get(name).is_some_and(|group| is_empty(group)) {
            self.groups.remove(name);
        }
    }
}

fn is_empty(group: &Group) -> bool {
    group.holder.is_none() && group.candidates.is_empty()
}

/// Ends the current grant. The successor, if any, becomes the holder.
fn promote_successor(group: &mut Group, index: u64) {
    group.holder = take_successor(group).map(|successor| Grant {
        since: index,
        ..successor
    });
}

/// Ends the transfer of `group`, and returns the successor's grant.
fn take_successor(group: &mut Group) -> Option<Grant> {
    group.transfer_cause = None;
    group.successor.take()
}

/// Removes the candidacy of `sid`, and with it any pin to its `node`.
fn remove_candidate(group: &mut Arc<Group>, sid: SessionId, node: NodeId) -> Option<Candidate> {
    if !group.candidates.contains_key(&sid) {
        return None;
    }

    let group = Arc::make_mut(group);
    if group.pinned == Some(node) {
        group.pinned = None;
    }

    group.candidates.remove(&sid)
}

/// Finds an address of `definition` that is held in a group that cannot share it with `group`.
fn address_conflict<'a>(
    group: &str,
    definition: &GroupDefinition,
    group_holding: impl Fn(IpAddr) -> Option<&'a GroupName>,
) -> Option<CommandError> {
    for &address in &definition.addresses {
        if let Some(other) = group_holding(address)
            && !may_share_addresses(group, other)
        {
            return Some(CommandError::AddressHeld(address, other.clone()));
        }
    }

    None
}

#[cfg(test)]
mod tests;
