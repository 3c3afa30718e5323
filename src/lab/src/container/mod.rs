//! Hosts that boot systemd: systemd-nspawn containers on an overlay of this machine's root file
//! system, or of the one that [`ROOT_VARIABLE`] names.
//!
//! A container has every program that is installed in that system, with all services disabled. Its
//! changes are kept in memory. Containers need root, and must be created inside the
//! [`sandbox`](super::sandbox), whose exit removes the processes and mounts of a killed test.

mod cgroup;
mod disk;
mod lan;
mod machine;

pub use disk::ROOT_VARIABLE;
pub use lan::Lan;
pub use machine::{Container, Output};
