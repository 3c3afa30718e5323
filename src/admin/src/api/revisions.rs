//! The request and response bodies of the routes below `/v1/config`.

use hamesh_node::cluster::timestamp;
use hamesh_state::state::{Revision, RevisionStatus};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The text of a `cluster.toml`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ConfigText {
    pub text: String,
}

/// The revisions that the cluster remembers.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RevisionList {
    /// Oldest first.
    pub revisions: Vec<RevisionEntry>,
}

/// One version of `cluster.toml`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RevisionEntry {
    pub number: u64,
    /// The SHA-256 of the text, in hexadecimal. Null for a client that may not read the text,
    /// because the digest would let it test guesses of a password in that text.
    pub digest: Option<String>,
    /// The user and node that applied it, as `root@lb1`.
    pub author: String,
    #[serde(serialize_with = "timestamp::serialize")]
    pub time: Timestamp,
    pub state: RevisionState,
    /// Why the revision was rolled back, or why a pending one is not in full effect.
    pub reason: Option<String>,
    /// Whether the revision is pending until an operator confirms it.
    pub needs_confirmation: bool,
}

/// The stage of a revision. A local one is a file that ran before the next revision, and was never
/// distributed. A lost one was confirmed while the directors were apart, and so was a later one.
#[derive(
    Clone, Copy, Debug, derive_more::Display, PartialEq, Eq, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "snake_case")]
#[display(rename_all = "lowercase")]
pub enum RevisionState {
    Local,
    Pending,
    Confirmed,
    #[display("rolled back")]
    RolledBack,
    Lost,
}

/// An operator's decision about a pending revision.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Decision {
    pub revision: u64,
    /// False rolls the revision back.
    pub confirm: bool,
}

impl From<&Revision> for RevisionEntry {
    fn from(revision: &Revision) -> Self {
        let (state, reason) = match &revision.status {
            RevisionStatus::Local => (RevisionState::Local, None),
            RevisionStatus::Pending(_) => (RevisionState::Pending, None),
            RevisionStatus::Confirmed => (RevisionState::Confirmed, None),
            RevisionStatus::RolledBack(reason) => (RevisionState::RolledBack, Some(reason.clone())),
            RevisionStatus::Lost => (RevisionState::Lost, None),
        };
        let time = Timestamp::UNIX_EPOCH
            .checked_add(revision.time)
            .unwrap_or_default();

        Self {
            number: revision.number,
            digest: Some(revision.digest.to_string()),
            author: revision.author.clone(),
            time,
            state,
            reason,
            needs_confirmation: revision
                .trial()
                .is_some_and(|trial| trial.confirm_within.is_some()),
        }
    }
}

/// The configuration of each director, by node name.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct MemberConfigs {
    /// The directors that use a `cluster.toml`, with its text.
    pub cluster_files: BTreeMap<String, String>,
    /// The directors that use a `keepalived.conf`, with its conversion.
    pub conversions: BTreeMap<String, String>,
}
