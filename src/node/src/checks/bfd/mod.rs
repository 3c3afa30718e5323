//! Bidirectional Forwarding Detection in asynchronous mode (RFC 5880), single-hop (RFC 5881) and
//! multihop (RFC 5883).
//!
//! Trackers and health checks share the sessions through [`Bfd::status`]. Echo and authentication
//! are not supported.
//!
//! `session` is the state machine for one neighbour, and `session_table` passes each `packet` to
//! its session. Neither performs I/O: `task` runs them on a thread, with the sockets of `socket`.

pub mod packet;
mod session;
mod session_table;
mod socket;
mod task;
#[cfg(test)]
mod tests;

pub use packet::State;
pub use session_table::SessionStatus;
pub use socket::listen_address;
pub use task::{Bfd, BfdError, BfdSetup};
