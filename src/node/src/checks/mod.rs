//! Checks that decide which real servers are used, and which priority a director has.
//!
//! [`health`] checks the real servers, and [`track`] follows the objects that change a director's
//! priority. Both can use the state of a [`bfd`] session.

pub mod bfd;
pub mod health;
pub mod track;
