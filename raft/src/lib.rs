//! The Raft node that replicates the state of a hamesh cluster.
//!
//! [`Raft`] replicates the state of [`hamesh_state`] with openraft, and persists it in a [`Store`].
//!
//! openraft's types are never exported, stored or sent, so upgrading openraft cannot change a disk
//! or wire format.

mod adapter;
mod config;
mod election;
mod error;
mod log_guard;
mod node;
mod observer;
mod rpc;
mod status;
pub mod store;

pub use error::{
    BootstrapError, MembershipChangeError, ProposeError, ServeError, StartError, Stopped,
    TakeoverError,
};
pub use node::{Applied, Raft};
pub use observer::LogObserver;
pub use rpc::{MAX_COMMAND, MAX_MESSAGE, RaftTransport, Unreachable, validate_message};
// For the golden files.
#[doc(hidden)]
pub use rpc::{Request as RaftRequest, Response as RaftResponse};
pub use status::{RaftStatus, ReplicationStatus};
pub use store::{Store, StoreError};

#[cfg(test)]
mod tests;
