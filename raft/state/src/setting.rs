//! The parts of the state that operators change, in the form in which one log passes them to
//! another.
//!
//! The rules are under "Merging two logs" in `fencing/src/safety.md`.

use crate::overrides::ServerOverrides;
use crate::pool::ServerList;
use crate::primitives::NodeId;
use crate::revision::Revision;
use crate::version::Version;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// SHA-256 of a node's public key (SubjectPublicKeyInfo, DER).
pub type KeyHash = [u8; 32];

/// Identifies a [`Setting`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum SettingId {
    /// The confirmed revision of `cluster.toml`.
    Configuration,
    /// The address of the tie-breaker.
    TieBreaker,
    /// Whether this member is drained.
    Drain(NodeId),
    /// The added and removed servers of the service with this name.
    Servers(String),
    /// The overrides of the servers of the service with this name.
    Overrides(String),
}

/// A value that a merge keeps or replaces as a whole.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[expect(
    missing_docs,
    reason = "fields are documented unless their name and type suffice"
)]
pub enum Setting {
    /// The revisions that are or have been in effect, oldest first.
    Configuration(Vec<Revision>),
    TieBreaker(Option<IpAddr>),
    Drain {
        node: NodeId,
        drained: bool,
    },
    Servers {
        service: String,
        added: ServerList,
        /// See [`crate::pool::Pool::excluded`].
        excluded: BTreeSet<SocketAddr>,
    },
    Overrides {
        service: String,
        overrides: BTreeMap<SocketAddr, ServerOverrides>,
    },
}

impl Setting {
    /// Identifies the setting of which this is a value.
    pub fn id(&self) -> SettingId {
        match self {
            Self::Configuration(_) => SettingId::Configuration,
            Self::TieBreaker(_) => SettingId::TieBreaker,
            Self::Drain { node, .. } => SettingId::Drain(*node),
            Self::Servers { service, .. } => SettingId::Servers(service.clone()),
            Self::Overrides { service, .. } => SettingId::Overrides(service.clone()),
        }
    }

    /// Whether nothing would be lost if this value replaced `other`.
    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
        if let (Self::Configuration(own), Self::Configuration(other)) = (self, other) {
            let digest = |revisions| Revision::last_confirmed(revisions).map(|last| last.digest);
            return digest(own) == digest(other);
        }

        self == other
    }
}

/// The history of one [`Setting`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Provenance {
    /// The changes that have led to the present value.
    pub version: Version,
    /// The values that have lost against concurrent changes, until an operator's next change.
    pub lost: Vec<Setting>,
}

/// The keys and members that the cluster refuses for good. Both sets only grow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Revocations {
    /// The keys that have been replaced, those of removed members, and the digests of
    /// [`Command::Revoke`](crate::command::Command::Revoke).
    pub keys: BTreeSet<KeyHash>,
    /// The removed members, each with its last key. Two logs can give one ID to different nodes.
    pub members: BTreeSet<(NodeId, KeyHash)>,
}

impl Revocations {
    /// Whether every revocation of `other` is among these.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        self.keys.is_superset(&other.keys) && self.members.is_superset(&other.members)
    }
}

/// A part of another log's state. Merging it a second time has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Merge {
    /// A setting that the other log has changed.
    Setting(Setting, Provenance),
    /// All revocations of the other log, and the present key of each of its members.
    Revocations(Revocations, BTreeMap<NodeId, KeyHash>),
}
