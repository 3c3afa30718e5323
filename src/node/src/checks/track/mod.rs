//! Tracks interfaces, scripts, network services, files, processes, BFD sessions and service
//! quorums.
//!
//! A tracked object changes the priority of a VRRP instance or puts it into FAULT, by keepalived's
//! rules for weights.
//!
//! `tracker` computes these effects without I/O. `task` is the thread that runs the scripts and
//! checks for it, `files` watches the tracked files, and `process_timer` paces the counts of
//! processes.

pub mod debounce;
mod files;
mod process_timer;
mod task;
#[cfg(test)]
mod tests;
mod tracker;

pub use files::read_value;
pub use task::{TrackHandle, TrackInputs, start};
pub use tracker::{ScriptStatus, TrackState, TrackStatus};
pub use tracker::{effective_priority, priority_delta};
