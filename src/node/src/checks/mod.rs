//! The checks that a director runs, other than those of real servers.
//!
//! [`track`] follows the objects that change a director's priority, such as the state of a [`bfd`]
//! session. [`clients`] tests the VIPs of the other directors. The checks of real servers are in [`hamesh_balancer::health`], and can also use BFD.

pub mod bfd;
pub mod clients;
pub mod track;
