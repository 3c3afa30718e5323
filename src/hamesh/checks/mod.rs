//! Checks that decide which real servers are used, and which priority a director has.

pub mod bfd;
pub mod health;
pub mod track;
