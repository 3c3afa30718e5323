//! The cluster's event history, and the problems that each node currently has.
//!
//! Every event is recorded by one node and copied to the others over the mesh. Raft is not
//! involved, so events are also recorded without a quorum. Nothing here affects leases or failover.
//!
//! Other threads record and read events through a [`History`], which holds the `log` in memory. The
//! [`HistoryTask`] stores that log in a `file`, and runs the `replication`. The modules
//! `transfers`, `members`, `interruptions` and `outages` derive events from changes of state.
//!
//! # The path of an event
//!
//! 1. The status monitor samples this node's problems, and records when they begin and end.
//! 2. `replication` sends new events and the current problems to the peers.
//! 3. `transfers` finds a change of holder in the replicated state, with the cause that its log
//!    entry recorded. The previous holder's problems add the details.
//! 4. `log` drops the copies that several nodes have recorded, and `file` stores the rest.

mod event;
mod event_code;
mod file;
mod handle;
mod interruptions;
mod log;
mod members;
mod outages;
mod replication;
mod task;
mod transfers;

pub use crate::problem::Severity;
pub use event::{Event, EventFilter, NewEvent, Transfer, TransferCause, sort_by_time};
pub use event_code::{EventCode, EventKind};
pub use file::read_stored_events;
pub use handle::History;
pub use interruptions::{HeldGroup, InterruptionTracker, Lapse, LeaseSample};
pub use outages::{Evidence, OutageTracker};
pub use replication::Message;
pub use task::{HistoryInputs, HistoryTask};
