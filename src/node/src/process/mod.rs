//! The two processes of `hamesh run`: the supervisor, which stays root, and its child, the daemon.

pub mod daemon;
pub mod supervisor;
