//! Applies good and bad revisions of `cluster.toml` in the middle of random faults.

mod agent;
mod cluster;
mod schedule;

pub use schedule::run;
