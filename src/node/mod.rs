//! The shell: one running node. It owns tokio, tasks and time, and wires minds to hands.
//!
//! Threads of control, apart from each other (L4):
//! - the **lane**, one real-time thread: lease plane, voter's answers, grantor, holder, VRRP and gate;
//! - the **notices**, one thread for scripts, FIFOs and mail, which nothing waits for;
//! - the **interfaces**, one thread for addresses and links, which the lane waits for in a claim only;
//! - the **admin** socket (with reloads) and the **metrics** port, one thread each;
//! - everything else on tokio's workers: the mesh, Raft and its disk, gossip.
//!
//! The lane never waits for the rest. What it wants proposed goes through a bounded queue; what the log has decided comes
//! back as the applied state. The voter stands under one lock that both sides take for microseconds (H9).

mod address_change;
mod announce;
mod beside;
mod certificate;
mod claim;
mod cleanup;
mod core;
mod daemon;
mod director;
mod elsewhere;
mod errands;
mod fault_injection;
mod fixed;
mod flight;
mod host_check;
mod interfaces;
mod lan;
mod lane;
mod lans;
mod lease_tracker;
mod members;
mod memory;
mod outbox;
mod pace;
mod ports;
mod prepare;
mod probe_targets;
mod readiness;
mod reload;
mod requests;
mod restart;
mod roster;
mod say;
mod served;
mod service;
mod signals;
mod status;
mod voice;
mod warnings;

pub use crate::lvs::IpvsMode;
pub use cleanup::remove_gate;
pub(crate) use core::Core;
pub use daemon::{Ending, mark_founding, run};
pub use prepare::shut_gate;
pub(crate) use reload::reload;
pub use restart::{Running, is_rehearsal};
pub use status::Picture;
pub(crate) use status::number;
pub use warnings::unforwarded;

/// Loads the configuration of a director with the given cluster.toml.
#[cfg(test)]
pub(crate) fn configured(cluster: &str) -> crate::config::Config {
    let dir = tempfile::tempdir().unwrap();
    let node = "[node]\nname = \"lb1\"\nlisten = \"10.0.0.1:7112\"\ncluster = \"cluster.toml\"\n";
    std::fs::write(dir.path().join("hamesh.toml"), node).unwrap();
    std::fs::write(dir.path().join("cluster.toml"), cluster).unwrap();
    crate::config::load(&dir.path().join("hamesh.toml")).unwrap()
}
