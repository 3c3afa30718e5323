//! The commands of the replicated log, and the identifiers that they use.
//!
//! [`crate::state::State::apply`] defines the effect of each command.

use crate::address::{Family, MeshAddress};
use crate::cause::{FenceCause, ReleaseCause};
use crate::codec::FormatLevel;
use crate::pool::PoolChange;
use crate::setting::Merge;
use derive_more::Display;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

pub use crate::overrides::{RealServerOverride, ServerOverrides};
pub use crate::primitives::{Leadership, NodeId, WallTime, to_hex};
pub use crate::revision::{ConfigDigest, NewRevision, Trial};

/// The values that a join token depends on, besides its invitation.
///
/// They only serve to report whether the token still works. A witness that leads could forge them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TokenPins {
    /// The addresses that the joining node contacts.
    pub addresses: Vec<SocketAddr>,
    /// SHA-256 of the public keys that it accepts there.
    pub director_keys: Vec<[u8; 32]>,
    /// SHA-256 of the only `cluster.toml` that it copies.
    pub config_hash: Option<[u8; 32]>,
    /// SHA-256 of the certificate of the CA that has authenticated a director's secret.
    pub ca_hash: Option<[u8; 32]>,
}

/// Identifies a lease session by the log index of its [`Command::OpenSession`].
#[derive(
    Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[display("s{_0}")]
pub struct SessionId(pub u64);

/// The name of a group, the unit of a lease: a sync group, an instance outside any, or an
/// [`anycast_group`].
pub type GroupName = String;

/// The group under which one director serves the anycast instance `vip`, for example `web@lb1`.
///
/// Configured names cannot contain `@`.
pub fn anycast_group(vip: &str, node_name: &str) -> GroupName {
    format!("{vip}@{node_name}")
}

/// The instance and the node name of an [`anycast_group`], or `None` for any other group.
pub fn split_anycast_group(group: &str) -> Option<(&str, &str)> {
    group.split_once('@')
}

/// Returns the name by which operators know the lease of `group`: `web` for `web@lb1`, and
/// otherwise `group` itself.
pub fn public_name(group: &str) -> &str {
    split_anycast_group(group).map_or(group, |(vip, _)| vip)
}

/// Whether two groups may hold an address at the same time: they are one group, or belong to one
/// anycast instance.
///
/// This is an equivalence relation, so comparing a group with any one holder of an address is
/// enough.
pub fn may_share_addresses(group: &str, other: &str) -> bool {
    let vip = |group| split_anycast_group(group).map(|(vip, _)| vip);
    group == other || vip(group).is_some_and(|own| vip(other) == Some(own))
}

/// Identifies a grant; see [`crate::state::State::token_at`]. The tokens of a group only increase,
/// also across restarts and forced recovery.
#[derive(
    Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct FencingToken(pub u64);

/// A range of fencing tokens. A forced recovery begins a new epoch, and so does a majority that
/// overrules one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClusterEpoch {
    /// Starts at 1 and increases with each epoch. Restoring an old backup can repeat a value.
    pub counter: u32,
    /// The lowest token of the epoch. It orders the epochs of a cluster.
    pub first_token: u64,
}

impl ClusterEpoch {
    /// A clock that is further behind the tokens counts as wrong.
    const MAX_CLOCK_LAG: Duration = Duration::from_mins(1);

    /// The epoch of a new cluster.
    pub const FIRST: Self = Self {
        counter: 1,
        first_token: 0,
    };

    /// Returns the epoch that follows this one on a node that knows no token above `last_token`.
    ///
    /// It must begin above every token that the cluster has used, including those that this node
    /// never saw. It therefore begins at the Unix time in microseconds, because no log grows by a
    /// million entries per second, but at least 10^6 tokens after `last_token`. If the clock is
    /// more than a minute behind `last_token`, it begins 10^9 tokens after that. Until the year
    /// 2255, a token is exact as a JSON number (RFC 8259 section 6).
    #[must_use]
    pub fn next(self, last_token: u64, now: WallTime) -> Self {
        const MICROS_PER_SECOND: u64 = 1_000_000;
        // An epoch that began far ahead of a correct clock would supersede later ones that do not
        // know it.
        const MIN_GAP: u64 = 1_000_000;
        const WRONG_CLOCK_GAP: u64 = 1_000_000_000;

        let clock = now.as_secs() * MICROS_PER_SECOND + u64::from(now.subsec_micros());
        let last_token = last_token.max(self.first_token);
        let is_clock_wrong = Duration::from_micros(last_token) > now + Self::MAX_CLOCK_LAG;
        let gap = if is_clock_wrong {
            WRONG_CLOCK_GAP
        } else {
            MIN_GAP
        };

        Self {
            counter: self.counter.saturating_add(1),
            first_token: clock.max(last_token.saturating_add(gap)),
        }
    }

    /// The time at which the epoch began, according to its first token.
    pub fn start_time(self) -> WallTime {
        Duration::from_micros(self.first_token)
    }

    /// Whether the epoch began more than a minute after `now`, so that one of two clocks is wrong.
    pub fn is_ahead_of(self, now: WallTime) -> bool {
        self.start_time() >= now + Self::MAX_CLOCK_LAG
    }

    /// Whether this epoch began after `other`.
    pub fn supersedes(self, other: Self) -> bool {
        self.first_token > other.first_token
    }

    /// Whichever of the two epochs began later.
    #[must_use]
    pub fn later(self, other: Self) -> Self {
        if other.supersedes(self) { other } else { self }
    }

    /// Identifies the log that begins with this epoch.
    pub fn log_origin(self) -> LogOrigin {
        LogOrigin(self.first_token)
    }
}

/// Identifies a Raft log by its first index. A forced recovery begins a new log. Nodes with
/// different logs do not connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogOrigin(pub u64);

/// The random identifier of a cluster.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[display("{_0:032x}")]
pub struct ClusterId(pub u128);

/// The random identifier of a gate. It is stored in the nftables ruleset, so it has the same
/// lifetime.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[display("{_0:032x}")]
pub struct GateId(pub u128);

/// The role of a node.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum Role {
    /// Can hold VIPs.
    Director,
    /// Votes but holds no VIPs, and needs no privileges.
    Witness,
}

/// The virtual router and addresses of a VIP group, as configured on one node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupDefinition {
    /// The address family of the virtual router.
    pub family: Family,
    /// The virtual router's id, 1 to 255 (RFC 9568 section 5.2.3). 0 if the addresses are announced
    /// as host routes.
    pub vrid: u8,
    /// The VIPs, sorted.
    pub addresses: Vec<IpAddr>,
    /// The links of the link-local VIPs that other groups have on other links, sorted. The group
    /// claims any other VIP on all links.
    pub zones: Vec<Zone>,
}

/// A link-local IPv6 address on one link (RFC 4007 section 6).
#[derive(Clone, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[display("{address}%{interface}")]
pub struct Zone {
    /// The address.
    pub address: IpAddr,
    /// Identifies the link. It must have this name on all directors.
    pub interface: String,
}

impl GroupDefinition {
    /// The links to which `address` is limited. There are none if it is claimed on all links.
    pub fn zones_of(&self, address: IpAddr) -> impl Iterator<Item = &Zone> {
        self.zones
            .iter()
            .filter(move |zone| zone.address == address)
    }

    /// Whether `address` is limited to some links.
    pub fn is_zoned(&self, address: IpAddr) -> bool {
        self.zones_of(address).next().is_some()
    }

    /// Whether both groups limit `address` to some links, and have none of them in common.
    pub fn is_on_other_links(&self, other: &Self, address: IpAddr) -> bool {
        self.is_zoned(address)
            && other.is_zoned(address)
            && self
                .zones_of(address)
                .all(|zone| !other.zones.contains(zone))
    }

    /// Whether this is the same virtual router with at least the same addresses.
    pub fn covers(&self, other: &Self) -> bool {
        self.family == other.family
            && self.vrid == other.vrid
            && other.zones.iter().all(|zone| self.zones.contains(zone))
            && other
                .addresses
                .iter()
                .all(|address| self.addresses.binary_search(address).is_ok())
    }
}

/// The public identifier of an invitation. A join token contains it together with the secret.
#[derive(
    Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[display("{_0:016x}")]
pub struct InvitationId(pub u64);

/// The host that an operator wants to make the tie-breaker.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TieBreakerChoice {
    /// The gateway of the directors.
    #[display("at the gateway")]
    Gateway,
    /// The host with this address.
    Address(IpAddr),
}

impl From<Option<IpAddr>> for TieBreakerChoice {
    fn from(address: Option<IpAddr>) -> Self {
        address.map_or(Self::Gateway, Self::Address)
    }
}

/// A node that is being added to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NewMember {
    /// The node name, unique in the cluster.
    pub name: String,
    /// Must match the role of the invitation.
    pub role: Role,
    /// The failure domain. Voters are spread across racks.
    pub rack: String,
    /// The addresses of the mesh endpoint.
    pub address: MeshAddress,
    /// SHA-256 of the node's public key (SubjectPublicKeyInfo, DER).
    pub key: [u8; 32],
}

/// A change to the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[expect(
    missing_docs,
    reason = "fields are documented unless their name and type suffice"
)]
pub enum Command {
    /// Creates the cluster with one member.
    Bootstrap {
        cluster: ClusterId,
        /// The display name of the cluster.
        name: String,
        epoch: ClusterEpoch,
        /// Receives node ID 1.
        first_member: NewMember,
        /// See [`crate::state::State::pending_tie_breaker`].
        #[serde(default, with = "crate::codec::Since::<3>")]
        tie_breaker: Option<TieBreakerChoice>,
    },
    /// Creates an invitation.
    Invite {
        id: InvitationId,
        /// SHA-256 of the secret.
        secret_hash: [u8; 32],
        /// The role of the invited node.
        role: Role,
        expires_at: WallTime,
        /// How many nodes it admits.
        count: u32,
        #[serde(default, with = "crate::codec::Since::<2>")]
        pins: Option<TokenPins>,
    },
    /// Deletes an invitation that can still admit a node. Succeeds if it does not exist.
    RevokeInvitation { id: InvitationId },
    /// Uses an invitation and assigns a node ID. The node replaces a member with the same name and
    /// role.
    Join {
        /// The proposer has already verified the secret of this invitation.
        invitation: InvitationId,
        member: NewMember,
        /// The proposer's wall clock.
        at: WallTime,
    },
    /// Records a start of the daemon on a node. The new process must declare again the candidacies
    /// for the groups that it does not hold.
    Register {
        node: NodeId,
        /// The node's start counter. Must be greater than the registered value.
        incarnation: u64,
        rack: String,
        /// The current addresses of the mesh endpoint.
        address: MeshAddress,
    },
    /// Records a start of a node whose log is unusable. The leader keeps the node out of the Raft
    /// membership until its next [`Command::Register`].
    Rejoin {
        node: NodeId,
        /// Must not be less than the registered value.
        incarnation: u64,
        /// The current addresses of the mesh endpoint.
        address: MeshAddress,
    },
    /// Records that a process is stopping on request. Until its next [`Command::Register`], the
    /// leader does not count on the node for a quorum.
    AnnounceStop {
        node: NodeId,
        /// Must be the registered value.
        incarnation: u64,
    },
    /// Continues the log in a later epoch, because another log may have issued higher tokens than
    /// this one.
    AdvanceEpoch {
        /// Must begin above the tokens of this log.
        epoch: ClusterEpoch,
        /// A token of the other log. The command is refused if the current epoch already begins
        /// above it.
        foreign_token: FencingToken,
    },
    /// Replaces the registered key of a member. Its previous key is revoked.
    ReplaceKey {
        node: NodeId,
        /// SHA-256 of the new public key (SubjectPublicKeyInfo, DER).
        key: [u8; 32],
    },
    /// Opens a session, under which a director holds its leases.
    OpenSession {
        node: NodeId,
        /// Must equal the registered incarnation.
        incarnation: u64,
        /// Increases with each request of the process, so that a delayed request cannot replace a
        /// newer session.
        attempt: u64,
        /// How long the holder may serve after sending a renewal that a quorum acknowledges.
        ttl: Duration,
        /// How long after an acknowledgement a voter prevents expiry. At least `ttl`.
        promise: Duration,
        /// The gate that enforces the session's leases.
        gate: GateId,
        /// A gate that this process has closed. The node's older sessions on that gate end
        /// immediately. Sessions on other gates remain until they are fenced and expire.
        closed_gate: Option<GateId>,
    },
    /// Ends a session that has stopped serving all its groups.
    CloseSession {
        sid: SessionId,
        /// The next holders of its groups.
        grants: Vec<(GroupName, SessionId)>,
    },
    /// Makes a session a candidate for a [batch](crate::batch) of groups, or updates its
    /// candidacies.
    DeclareCandidacy {
        sid: SessionId,
        declarations: Vec<Declaration>,
    },
    /// Ends a batch of candidacies. A holder keeps a group until it releases it.
    ///
    /// Groups without a candidacy are skipped. The command is refused only if that leaves none.
    WithdrawCandidacy {
        sid: SessionId,
        groups: Vec<GroupName>,
    },
    /// Releases a batch of groups after their gate has closed, and withdraws the candidacies of the
    /// releasing sessions.
    ///
    /// Grants that have already ended are skipped. The command is refused only if that leaves none.
    Release(Vec<Release>),
    /// Names the successors for a planned move.
    ///
    /// A successor may serve as soon as the holder reports its gate closed, so the outage includes
    /// no Raft commit. A group with an heir can only move to that session.
    PrepareTransfer {
        /// The current holder.
        sid: SessionId,
        /// The successor for each group. A stopping holder sends an empty list, which the leader
        /// expands to all groups of the session.
        successors: Vec<Handover>,
    },
    /// Names or dismisses the heirs of a batch of groups.
    ///
    /// Outdated choices are skipped. The command is refused only if that leaves none.
    ChooseHeirs(Vec<HeirChoice>),
    /// Changes the addresses of a group without moving it. The group must have no successor with
    /// other addresses.
    ///
    /// The holder closes the gate for removed addresses before this command, and opens it for new
    /// ones afterwards.
    Amend {
        group: GroupName,
        /// Must equal [`crate::state::Grant::since`], so that a delayed or duplicate command has no
        /// effect.
        since: u64,
        /// The group with its new addresses.
        definition: GroupDefinition,
    },
    /// Stops voters from acknowledging the renewals of a session.
    Fence { sid: SessionId, cause: FenceCause },
    /// Ends a fenced session whose lease has run out.
    Expire {
        sid: SessionId,
        /// The leadership that verified the expiry. The command is refused if another leadership
        /// appends it.
        measured_by: Leadership,
        /// The next holders of the session's groups.
        grants: Vec<(GroupName, SessionId)>,
    },
    /// Grants a batch of groups that have no holder.
    Grant { grants: Vec<(GroupName, SessionId)> },
    /// Prefers a node for a group regardless of priorities, until the node is drained or its
    /// candidacy ends.
    Pin {
        group: GroupName,
        /// The preferred node, or `None` to unpin.
        node: Option<NodeId>,
    },
    /// Drains or undrains a node. A drained node receives no grants, and the leader moves its
    /// groups away.
    Drain { node: NodeId, drained: bool },
    /// Removes a member permanently. Its name and address can be reused.
    Remove { node: NodeId },
    /// Sets or clears an operator's override for a real server.
    OverrideRealServer {
        /// The name of the service in the configuration.
        service: String,
        server: SocketAddr,
        /// Replaces all overrides of the server. `None` clears them.
        setting: Option<ServerOverrides>,
    },
    /// Adds a pending revision of `cluster.toml`, which the nodes then install.
    StartTrial(Box<NewRevision>),
    /// Confirms the pending revision, or rolls it back.
    EndTrial {
        revision: u64,
        /// The reason for a rollback, or `None` to confirm.
        failure: Option<String>,
    },
    /// Sets or clears the tie-breaker; see [`crate::state::State::active_tie_breaker`].
    SetTieBreaker { address: Option<IpAddr> },
    /// Makes all nodes write their files at this level, which ends the possibility of a downgrade.
    /// Never lowers it.
    RaiseFormatLevel(FormatLevel),
    /// Changes the real servers of a service.
    ChangePool {
        /// The name of the service in the configuration.
        service: String,
        change: PoolChange,
    },
    /// Stores the key of the [approvals](crate::pool::Approval), encrypted for the holders of the
    /// next CA's key.
    AddSealedKey(Vec<u8>),
    /// Adds a part of the log that a rejoining director is about to give up.
    Merge(Box<Merge>),
    /// Excludes a secret, or the name of a removed member, from joins by secret for good. The value
    /// is a SHA-256 digest of either.
    Revoke(#[serde(deserialize_with = "crate::codec::Since::<2>::require")] [u8; 32]),
}

/// The candidacy for one group in a [`Command::DeclareCandidacy`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Declaration {
    /// The requested group.
    pub group: GroupName,
    /// The group as configured on the candidate's node.
    pub definition: GroupDefinition,
    /// The effective VRRP priority. A holder uses 0 to request a transfer to another node.
    pub priority: u8,
    /// Whether the candidate may preempt a holder with a lower priority.
    pub preempt: bool,
}

/// The end of one grant in a [`Command::Release`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Release {
    /// The released group.
    pub group: GroupName,
    /// The grant that ends, which is the holder's or the successor's.
    pub token: FencingToken,
    /// The next holder, chosen by the leader. A successor takes precedence. A session that is named
    /// here itself remains a candidate, and receives a new token if the group has become free.
    pub to: Option<SessionId>,
    /// Why the session gives the group up.
    pub cause: ReleaseCause,
}

/// The planned move of one group in a [`Command::PrepareTransfer`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Handover {
    /// The group that moves.
    pub group: GroupName,
    /// The successor.
    pub to: SessionId,
    /// The leader's reason, which the holder repeats in its [`Command::Release`].
    pub cause: ReleaseCause,
}

/// The change to one group in a [`Command::ChooseHeirs`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HeirChoice {
    /// The held group.
    pub group: GroupName,
    /// The grant that the choice refers to: the holder's for a new heir, or the heir's for a
    /// dismissal.
    pub token: FencingToken,
    /// The new heir, or `None` to dismiss the present one.
    pub heir: Option<SessionId>,
}

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Outcome {
    /// The command succeeded.
    Done,
    /// `Bootstrap` or `Join` added this node.
    Joined(NodeId),
    /// `OpenSession` opened this session.
    Opened(SessionId),
    /// `Rejoin` was committed at this index and under this leadership.
    Rejoining(u64, Leadership),
    /// The state is unchanged. Contains the text of the [`crate::state::CommandError`].
    Refused(String),
}
