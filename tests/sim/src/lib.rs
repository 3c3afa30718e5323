//! A deterministic simulator for the director and the lease protocol, and a model checker. See
//! README.md.

pub mod model;
pub mod simulator;

mod changes;
mod checks;
mod clocks;
mod cluster_file;
mod coverage;
mod disk;
mod environment;
mod event;
mod executor;
mod faults;
mod gate;
mod host;
mod host_checks;
mod kernel;
mod lan;
mod liveness;
mod log;
mod networks;
mod node;
mod pair;
mod parallel;
mod persistent_fault;
mod queue;
mod raft;
mod replica;
mod rollout;
mod settings;
mod version;
mod world;

pub use liveness::pair_incident::Limit;
