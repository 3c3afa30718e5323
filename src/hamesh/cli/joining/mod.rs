//! The commands that create a cluster and add nodes to it, and the steps that they share.

pub mod drafts;
mod namesake;
pub mod provision;
pub mod removed_node;
mod secret_file;
mod secret_join;
pub mod setup;
pub mod token;
