//! The daemon process: starts and connects all components, and handles reloads, restarts and
//! shutdown.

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

pub use error::DaemonError;
pub use lifecycle::run;
