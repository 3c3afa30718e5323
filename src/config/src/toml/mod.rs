//! The parser for `hamesh.toml` and `cluster.toml`.
//!
//! `reader` provides typed access to TOML tables, and each other module reads some sections with
//! it. [`parse_node`] and [`parse_cluster`] return raw values, which `validate` checks against each
//! other. The `load_*` functions then read the secrets that `hamesh.toml` refers to.
//!
//! A new key also needs an entry in `deploy/schema/` and in the manual. `schema_tests` checks both.

mod admin;
mod check;
mod cluster;
pub mod defaults;
mod instance;
pub mod limits;
mod mismatch;
mod node;
mod notify;
mod power_fencing;
mod reader;
mod resource;
#[cfg(test)]
mod schema_tests;
mod service;
mod track;

pub use admin::load_credentials;
pub use cluster::parse_cluster;
pub use mismatch::mismatch_advice;
pub use node::parse_node;
pub use power_fencing::load_power_fencing;
