//! Hosts that boot systemd: systemd-nspawn containers on an overlay of this machine's root file
//! system.
//!
//! A container has every program that is installed on the machine, with all services disabled. Its
//! changes are kept in memory. Containers need root, and must be created inside the
//! [`sandbox`](super::sandbox), whose exit removes the processes and mounts of a killed test.

mod cgroup;
mod disk;
mod lan;
mod machine;

pub use lan::Lan;
pub use machine::{Container, Output};
