//! Checks that decide which priority a director has.
//!
//! [`track`] follows the objects that change a director's priority, such as the state of a [`bfd`]
//! session. The checks of real servers are in [`hamesh_balancer::health`], and can also use BFD.

pub mod bfd;
pub mod track;
