//! Health checks of real servers, shared between directors.
//!
//! A *target* is an address and a check. It is probed by the holder of its VIP and by a few
//! *observers* chosen by rendezvous hashing, however many services use it. The directors gossip
//! their results. A new holder therefore starts with a correct IPVS table, and a director can
//! distinguish a failed server from a fault in its own network path.
//!
//! The targets of an anycast VIP are probed by all its directors, and the majority decides.
//!
//! [`HealthMonitor`] is the sans-I/O state machine, and [`HealthChecker`] runs it on a thread.

mod catalog;
mod check_state;
mod checker;
mod cross_check;
mod encoding;
#[cfg(test)]
mod fixtures;
mod monitor;
mod peers;
mod policy;
pub mod probe;
mod status;
mod target;
mod verdict;

pub use checker::{CheckDurations, HealthChecker, HealthHandles};
pub use hamesh_gossip::observation::WeightAdjustment;
pub use monitor::{Action, Event, HealthChange, HealthMonitor, ServerDetail};
pub use status::{
    NodeNames, ObservationStatus, ServerCounts, ServerQuery, ServerState, ServerStatus,
    ServicePage, ServiceStatus,
};
pub use target::{CheckReport, CheckResult, Target};
