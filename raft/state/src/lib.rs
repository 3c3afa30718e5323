//! The replicated state of a hamesh cluster, and the rules that follow from it.
//!
//! [`state::State`] changes only by a [`command::Command`]. [`codec`] encodes both for the disk and
//! the network. The other modules decide who votes ([`voters`]), which nodes can be trusted with
//! the log ([`disk`], [`followers`], [`LogStatus`]), which of two logs continues ([`log_choice`]),
//! what it takes from the other ([`setting`]), how a node returns to it ([`rejoin`]), and how a
//! member is reached ([`paths`]).
//!
//! This crate performs no I/O and reads no clock. `hamesh-raft` replicates the state, and the
//! simulator runs the same code on its own model of Raft.

pub mod address;
pub mod batch;
pub mod cause;
pub mod codec;
pub mod command;
pub mod disk;
pub mod entry;
pub mod followers;
pub mod leader_contact;
pub mod log_choice;
pub mod log_status;
pub mod membership;
pub mod mutex;
mod overrides;
pub mod paths;
pub mod pool;
mod primitives;
pub mod rejoin;
mod revision;
pub mod setting;
pub mod state;
mod timing;
pub mod version;
mod view;
pub mod voters;

pub use entry::{EntryPayload, LogEntry};
pub use log_status::{LogFault, LogStatus};
pub use timing::Timing;
pub use view::ClusterView;
