//! Helpers shared by the unit tests of several crates.

pub mod ipvs;
mod property;
pub mod veth;
mod wait;

pub use property::proptest_config;
pub use wait::{TIMEOUT, wait_until};
