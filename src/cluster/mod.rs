//! Cluster membership.

pub mod membership;
