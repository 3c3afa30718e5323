//! The daemon process: starts and connects all components, and handles reloads, restarts and shutdown.

mod cluster_setup;
pub mod data_dir;
mod error;
pub mod format_check;
mod lifecycle;
mod logging;
pub mod recovery;
mod reload;
pub mod restart;
mod signals;
mod systemd;

pub use error::DaemonError;
pub use lifecycle::run;
pub use logging::print_fatal_error;
