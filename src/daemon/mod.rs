//! The daemon process: starts and connects all components, and handles reloads, restarts and shutdown.

mod cluster_setup;
pub mod data_dir;
mod lifecycle;
mod logging;
mod readiness;
mod reload;
pub mod restart;
mod signals;

pub use lifecycle::run;
