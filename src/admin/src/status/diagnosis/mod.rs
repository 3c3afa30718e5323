//! Finds the problems of the local node and of the cluster.
//!
//! Each check examines one area, usually in a `Snapshot`, and adds its findings to a `ProblemSet`.
//! `causes` then relates the findings of all checks and nodes to each other.

pub(super) mod causes;
pub(super) mod cluster;
pub(super) mod local;
#[cfg(test)]
mod tests;
