//! The two processes of `hamesh run`: the supervisor, which stays root, and its child, the daemon.
//!
//! The daemon sends the requests and reports of `host::privsep` to the supervisor. Both processes
//! parse the same snapshot of the configuration files, and the supervisor limits the requests to
//! it. The supervisor also delivers notifications, on its `notify` thread.

pub mod daemon;
pub mod supervisor;
