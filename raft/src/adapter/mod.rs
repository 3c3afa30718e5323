//! Connects openraft to this crate's store, state and types.
//!
//! [`LogStore`] and [`StateMachine`] implement openraft's storage traits. Both report their changes
//! through one [`LogNotifier`]. [`from_openraft`] and [`to_openraft`] convert values at the
//! boundary, so that openraft's types are never stored or sent.

pub(crate) mod from_openraft;
mod log;
mod notifier;
mod state_machine;
pub(crate) mod to_openraft;
mod types;

pub(crate) use log::LogStore;
pub(crate) use notifier::LogNotifier;
pub(crate) use state_machine::{OpenRaft, StateMachine};
pub(crate) use types::{Proposal, TypeConfig};
