//! Health checks of real servers, shared between directors.
//!
//! A *target* is an address and a check. It is checked by the holder of its VIP and by a few
//! *observers* chosen by rendezvous hashing, however many services use it. The directors gossip
//! their results. A new holder therefore starts with a correct IPVS table, and a director can
//! distinguish a failed server from a fault in its own network path.
//!
//! The targets of an anycast VIP are checked by all its directors, and the majority decides about
//! replies.
//!
//! [`HealthMonitor`] is the sans-I/O state machine. Its caller performs the [`Action`]s.
//!
//! # The path of a check result
//!
//! 1. `monitor` schedules a check, and the caller runs it through [`check`].
//! 2. `check_state` applies `rise` and `fall`. A changed state is published by gossip at once, and
//!    first successes are published once a second.
//! 3. `verdict` combines it with the results of the other directors.
//! 4. `policy` selects the tier of real servers to use, and derives their weights. If none has a
//!    weight, `paths` decides whether the VIP should move.
//! 5. [`crate::lvs`] applies the difference to the kernel's table, if this node holds the VIP.
//!
//! Steps 3 to 5 visit only the services that use the changed target; `catalog` is the index for
//! that. A reload evaluates all services, and a periodic audit compares the whole table.

mod catalog;
pub mod check;
mod check_state;
mod encoding;
#[cfg(test)]
mod fixtures;
mod monitor;
mod paths;
mod peers;
mod policy;
mod status;
mod target;
mod untested;
mod verdict;

pub use monitor::{Action, Event, HealthChange, HealthMonitor};
pub use paths::GroupPlacement;
pub use peers::STALLED_KEY;
pub use policy::stops_connections;
pub use status::{
    NodeNames, ObservationStatus, ServerCounts, ServerPhase, ServerQuery, ServerState,
    ServerStatus, ServerUse, ServicePage, ServiceState, ServiceStatus, StateFilter,
};
pub use target::{CheckReport, CheckResult, Target};
