//! The two processes of `hamesh run`: the supervisor, which stays root, and its child, the daemon.

pub(crate) mod daemon;
pub(crate) mod supervisor;
