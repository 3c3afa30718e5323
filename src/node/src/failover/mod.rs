//! Runs the [director](hamesh_director), the voter and the grantor against the real kernel and
//! network.
//!
//! The lease thread has real-time priority, and handles everything that a renewal or an
//! advertisement depends on. It never waits for a disk, for route netlink or for a status request.
//! The netlink thread changes addresses, routes and devices on its behalf, and monitors the
//! interfaces.
//!
//! `handle` starts the lease thread, and `resume` prepares the host on it. `event_loop` then
//! passes each input to `lease_service` (the voter and the grantor) or to `executor` (the
//! director). The executor performs the director's actions through `gate_driver`, `netlink` and
//! `tx`, and receives packets through `rx`.

mod announcer;
mod cleanup;
mod cpu_budget;
mod error;
mod event_loop;
mod executor;
pub mod fault_injection;
mod firewall_test;
mod foreign;
mod gate_config;
mod gate_driver;
mod handle;
mod lease_service;
mod link_monitor;
mod netlink;
mod off_lan_file;
mod probe_targets;
mod resets;
mod resume;
mod route_installer;
mod ruleset;
mod rx;
mod sockets;
mod static_network;
mod tie_breaker;
pub mod tie_breaker_lan;
mod tx;

pub use cleanup::{remove_claims, remove_gate};
pub use error::FailoverError;
pub use event_loop::FailoverStatus;
pub use foreign::check_nothing_is_taken;
pub use gate_driver::GateStatus;
pub use handle::{Failover, recover};
pub use lease_service::LeaseInputs;
pub use resume::{NoOtherMaster, check_no_other_master, has_lease_record, lease_record_file};
pub use route_installer::RejectedEntry;
pub use static_network::StaticNetwork;
