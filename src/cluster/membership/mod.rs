//! Cluster membership.

pub mod planner;
