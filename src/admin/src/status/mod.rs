//! Collects the state of this node and its peers, and finds their problems.
//!
//! `collector` takes a `snapshot` of the daemon's components. `diagnosis` searches it for the
//! problems that `catalogue` lists, and the result is the status defined in `report`. `monitor`
//! repeats the diagnosis in the background, and records when each problem begins and ends.
//!
//! The status contains every conclusion and all advice. `hamesh status`, `doctor`, `explain` and
//! the dashboard only format them, so that they cannot disagree.

pub mod catalogue;
pub(crate) mod clients;
pub mod collector;
mod conclusions;
pub mod connection;
mod diagnosis;
mod ending;
mod evidence;
pub mod explain;
#[cfg(test)]
mod fixtures;
pub mod forwarders;
pub(crate) mod full;
pub(crate) mod heirs;
pub mod host_check;
pub(crate) mod maintenance;
pub mod monitor;
mod own_leases;
mod pair;
pub mod quorum_wait;
mod racks;
pub mod recovery;
mod redundancy;
pub mod report;
pub(crate) mod snapshot;
mod standing;
pub mod survey;
mod verdicts;
