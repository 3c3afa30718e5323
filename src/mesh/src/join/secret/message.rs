//! The messages that follow the proofs of the secret.

use super::promise::Promise;
use hamesh_state::address::MeshAddress;
use hamesh_state::command::{ClusterId, Role};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// A random number for one uninterrupted period in which a host is an applicant.
pub type RunId = u64;

/// A request from an applicant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Returns [`Response::Standing`].
    Survey,
    /// Returns [`Response::Invited`].
    Invite {
        /// The applicant's node name.
        name: String,
        /// The applicant's role.
        role: Role,
    },
    /// Returns [`Response::Promised`] once the promise is durable.
    Promise {
        /// The promise to make.
        promise: Promise,
        /// The receiver's run in the founder's survey.
        run: RunId,
    },
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The responder's state.
    Standing(Standing),
    /// The text of a join token.
    Invited(String),
    /// The promise is stored.
    Promised,
    /// The request was refused.
    Refused(Refusal),
}

/// The state of a listed host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// It is a director of this cluster.
    Member(ClusterId),
    /// It is in no cluster, and is not joining one.
    Applicant {
        /// Its `--peers`.
        peers: BTreeSet<SocketAddr>,
        /// Its current run.
        run: RunId,
    },
}

/// The reason for refusing a [`Request`]. Each message continues the address of the responder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum Refusal {
    #[error("has changed its state meanwhile")]
    Outdated,
    #[error("{0}")]
    Promised(Promise),
    #[error("cannot admit a node now: {0}")]
    NotReady(String),
    #[error("admits only witnesses with this secret")]
    WitnessSecret,
    #[error("refuses the secret, which has been revoked. Put the cluster's current one in place")]
    Revoked,
    #[error(
        "refuses the name {0}, which was removed from the cluster. To bring it back, run \
         `hamesh token` on a director, and `hamesh join TOKEN` here"
    )]
    Removed(String),
    #[error(
        "still counts {name} at {address} as running. Stop that member to replace it, or choose \
         another name with --node-name"
    )]
    NameInUse { name: String, address: MeshAddress },
}
