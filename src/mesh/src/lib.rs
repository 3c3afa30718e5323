//! Mutually authenticated QUIC connections between the members of a cluster.
//!
//! [`pki`] provides the certificates, [`transport`] carries Raft, gossip and lease traffic, and
//! [`join`] adds members.

mod clock;
pub mod join;
pub mod pki;
pub mod transport;

pub use clock::wall_now;
pub use pki::identity::peers;

#[cfg(test)]
mod tests;
