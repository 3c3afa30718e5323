//! The daemon process: starts and connects all components, and handles reloads, restarts and
//! shutdown.
//!
//! `lifecycle` is the entry point. It first lets `new_log` complete a pending `takeover` or
//! `recovery`, and then starts the cluster through `cluster_setup`. While the node runs, `reload`
//! applies new configurations, and `restart`, `rejoin` and `takeover` can each end the process so
//! that the supervisor starts another.

pub mod backup;
mod candidate;
mod cluster_setup;
pub mod data_dir;
mod error;
pub mod format_check;
mod lifecycle;
pub mod logging;
mod new_log;
mod readiness;
pub mod recovery;
mod rejoin;
mod reload;
pub mod restart;
pub mod signals;
mod takeover;

pub use error::{DaemonError, TRANSIENT_EXIT_CODE};
pub use lifecycle::run;
