//! The replicated state of a hamesh cluster, and the Raft node that maintains it.
//!
//! [`codec`], [`command`], [`disk`], [`followers`], [`membership`], [`state`] and [`voters`]
//! perform no I/O. [`Raft`] replicates the state with openraft and persists it in a [`Store`].
//!
//! openraft's types are never exported, stored or sent, so upgrading openraft cannot change a disk
//! or wire format.

mod adapter;
pub mod address;
pub mod codec;
pub mod command;
mod config;
pub mod disk;
mod election;
pub mod entry;
mod error;
pub mod followers;
mod log_guard;
mod log_status;
pub mod membership;
mod node;
mod observer;
mod rpc;
pub mod state;
mod status;
pub mod store;
pub mod voters;

pub use config::Timing;
pub use entry::{EntryPayload, LogEntry};
pub use error::{
    BootstrapError, MembershipChangeError, ProposeError, ServeError, StartError, Stopped,
};
pub use log_status::{LogFault, LogStatus};
pub use node::{Applied, Raft};
pub use observer::{ClusterView, LogObserver};
pub use rpc::{MAX_COMMAND, MAX_MESSAGE, RaftTransport, Unreachable, validate_message};
// For the golden files.
#[doc(hidden)]
pub use rpc::{Request as RaftRequest, Response as RaftResponse};
pub use status::{RaftStatus, ReplicationStatus};
pub use store::{Store, StoreError};

#[cfg(test)]
mod tests;
