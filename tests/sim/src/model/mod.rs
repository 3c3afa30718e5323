//! An exhaustive search of a cluster with two directors, three voters and one VIP. See README.md in
//! this directory.

mod cluster;
mod nodes;
mod search;
mod shared;
mod spaces;
mod step;
mod trace;

pub use spaces::{MAX_STATES, check};
