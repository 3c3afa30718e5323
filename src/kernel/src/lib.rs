//! Wrappers around Linux interfaces: netlink, IPVS, sockets, namespaces, sysctl, files, child
//! processes, scheduling, timers, memory, the watchdog, the lease clocks and the lease record.

pub mod address;
mod bpf;
pub mod clock;
pub mod command_line;
mod error;
pub mod files;
pub mod inherit;
pub mod ipvs;
pub mod link;
pub mod main_thread;
pub mod memory;
pub mod neighbour;
mod netlink;
pub mod netns;
pub mod ownership;
pub mod process;
pub mod random;
pub mod realtime;
pub mod record_file;
mod route_message;
pub mod routing;
pub mod socket;
pub mod sysctl;
pub mod tcp;
#[cfg(test)]
mod tests;
pub mod thread;
pub mod timer;
pub mod watchdog;

pub use error::KernelError;
