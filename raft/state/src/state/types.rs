//! The data of the replicated state.

use super::releases::Releases;
use super::revisions::Revisions;
use crate::address::MeshAddress;
use crate::cause::{FenceCause, ReleaseCause};
use crate::codec::FormatLevel;
use crate::command::{
    ClusterEpoch, ClusterId, FencingToken, GateId, GroupDefinition, GroupName, InvitationId,
    LogOrigin, NewMember, NodeId, Role, ServerOverrides, SessionId, TieBreakerChoice, TokenPins,
    WallTime,
};
use crate::pool::Pool;
use crate::setting::{Provenance, Revocations, SettingId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

#[cfg(doc)]
use crate::command::Command;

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
    pub server_overrides: BTreeMap<(String, SocketAddr), ServerOverrides>,
    /// The changes to the configured real servers, by service name. No pool is empty.
    pub pools: BTreeMap<String, Arc<Pool>>,
    /// The values of the last few [`Command::AddSealedKey`]s, oldest first.
    pub sealed_keys: Vec<Vec<u8>>,
    /// The recent versions of the replicated `cluster.toml`.
    pub revisions: Revisions,
    /// The tie-breaker that the operator has chosen. It has an effect only in a pair.
    pub tie_breaker: Option<IpAddr>,
    /// The tie-breaker from before a forced recovery. It returns once both directors of a pair have
    /// tested it.
    #[serde(default, with = "crate::codec::Since::<2>")]
    pub suspended_tie_breaker: Option<IpAddr>,
    /// The tie-breaker that was chosen at the founding, until the first [`Command::SetTieBreaker`].
    #[serde(default, with = "crate::codec::Since::<3>")]
    pub(super) founding_tie_breaker: Option<TieBreakerChoice>,
    /// The settings that an operator has ever changed.
    pub(super) provenance: Arc<BTreeMap<SettingId, Provenance>>,
    pub(super) revocations: Arc<Revocations>,
    /// The first token of the epoch that the last restore of a backup began, or 0. The changes of
    /// earlier epochs that the backup lacks are not merged.
    pub(super) restored_at: u64,
    pub(super) releases: Releases,
    /// The highest node ID that has been assigned.
    pub(super) last_node: u64,
    /// Zero until the first [`Command::RaiseFormatLevel`].
    pub(super) raised_level: FormatLevel,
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
    pub(super) token_offset: u64,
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
    pub(super) attempt: u64,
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
    /// `None` if the invitation was created at format level 1.
    #[serde(default, with = "crate::codec::Since::<2>")]
    pub pins: Option<TokenPins>,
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
    /// The gate that enforces the session's leases.
    pub gate: GateId,
    /// The first [`Command::Fence`] for this session. It is never replaced or cleared.
    pub fenced: Option<AppliedFence>,
}

impl Session {
    /// Whether a [`Command::Fence`] for this session has been applied.
    pub fn is_fenced(&self) -> bool {
        self.fenced.is_some()
    }
}

/// The log entry that fenced a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AppliedFence {
    /// The log index of the entry.
    pub index: u64,
    /// Why the leader fenced the session.
    pub cause: FenceCause,
}

/// A VIP group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Group {
    /// The current grant.
    pub holder: Option<Grant>,
    /// The grant that takes effect when the holder's grant ends. Only its own `Release`, or the end
    /// of its session, takes the group from that session.
    pub successor: Option<Grant>,
    /// Why the leader named `successor`. `None` if there is no successor.
    pub succession: Option<Succession>,
    /// The sessions that can serve the group, normally including the holder.
    pub candidates: BTreeMap<SessionId, Candidate>,
    /// The preferred node; see [`Command::Pin`].
    pub pinned: Option<NodeId>,
}

/// The purpose of a group's successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Succession {
    /// A planned move for this cause. The holder gives the group up.
    Transfer(ReleaseCause),
    /// The holder keeps the group, and the successor serves it if the holder's lease lapses.
    Heir,
    /// An heir that must release its token, so that another successor can be named.
    DismissedHeir,
}

impl Group {
    /// The successor, if its purpose is `succession`.
    pub fn successor_as(&self, succession: Succession) -> Option<&Grant> {
        if self.succession != Some(succession) {
            return None;
        }

        self.successor.as_ref()
    }

    /// The successor, if the group is being transferred to it.
    pub fn transfer(&self) -> Option<&Grant> {
        self.transfer_cause().and(self.successor.as_ref())
    }

    /// Why the group is being transferred, if it is.
    pub fn transfer_cause(&self) -> Option<ReleaseCause> {
        match self.succession? {
            Succession::Transfer(cause) => Some(cause),
            Succession::Heir | Succession::DismissedHeir => None,
        }
    }

    /// Whether the definition of `candidate` allows a planned move to it. It must equal the holder's,
    /// unless the holder yields with priority 0.
    pub fn may_move_to(&self, candidate: &Candidate) -> bool {
        let Some(holder) = &self.holder else {
            return true;
        };

        let candidacy = self.candidates.get(&holder.sid);
        let is_yielding = candidacy.is_some_and(|candidacy| candidacy.priority == 0);
        candidate.definition == holder.definition || (is_yielding && candidate.priority > 0)
    }

    /// The successor, if it is an heir. It may be dismissed.
    pub fn heir(&self) -> Option<&Grant> {
        match self.succession? {
            Succession::Heir | Succession::DismissedHeir => self.successor.as_ref(),
            Succession::Transfer(_) => None,
        }
    }

    /// The successor, if it may claim once the holder's lease has lapsed. An heir keeps that right
    /// while the group is being transferred to it.
    pub fn lapse_successor(&self) -> Option<&Grant> {
        let transfer = self.transfer().filter(|grant| grant.is_inherited());
        self.heir().or(transfer)
    }
}

/// The assignment of a group to a session.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// The session.
    pub sid: SessionId,
    /// The fencing token.
    pub token: FencingToken,
    /// The log index of the last change: the grant itself, the promotion from successor to holder,
    /// an amendment, or the dismissal of an heir.
    pub since: u64,
    /// The session must apply the log up to this index to serve the group.
    ///
    /// For an heir, this is the index of the [`Command::ChooseHeirs`] entry that named it. The
    /// voters report the end of the holder's lease to the heir, so the index is kept when the
    /// holder's session ends, and when a transfer to the heir begins.
    pub required_index: u64,
    /// The virtual router and the addresses that the grant covers.
    pub definition: GroupDefinition,
}

impl Grant {
    /// Whether the grant has changed, but still requires only the entry that named its session as
    /// the heir; see [`Self::required_index`]. That session may have failed since.
    pub fn is_inherited(&self) -> bool {
        self.required_index < self.since
    }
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
