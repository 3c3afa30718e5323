//! Decides which `cluster.toml` a node runs, and whether a new revision is kept or rolled back.
//!
//! A *revision* is a numbered version of `cluster.toml`. The replicated state holds only its
//! digest, and the directors exchange the *text* itself. A new revision is *pending* during its
//! *trial*, at the end of which it is confirmed or rolled back.
//!
//! On each node, [`progress`] selects the next step, and [`reconciler`] turns that step into
//! operations. On the leader, [`trial`] evaluates the reports that are defined in [`message`].

pub mod message;
pub mod progress;
pub mod reconciler;
pub mod trial;
