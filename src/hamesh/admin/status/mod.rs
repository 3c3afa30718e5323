//! Collects the state of this node and its peers, and finds their problems.

pub mod collector;
pub mod counters;
mod diagnosis;
mod ending;
pub mod explain;
#[cfg(test)]
mod fixtures;
pub mod host_check;
pub mod maintenance;
pub mod monitor;
pub mod problem_kind;
pub mod recovery;
pub mod report;
pub mod snapshot;
mod standing;
pub mod survey;
