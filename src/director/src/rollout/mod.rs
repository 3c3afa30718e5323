//! Decides which `cluster.toml` a node runs, and whether a new revision is confirmed or rolled back.

pub mod message;
pub mod progress;
pub mod reconciler;
pub mod trial;
