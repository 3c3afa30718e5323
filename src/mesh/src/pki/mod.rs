//! The cluster's certificate authority, node identities and TLS configurations.
//!
//! [`authority`] issues certificates. [`credentials`] holds a node's keys and certificates, and
//! [`identity`] stores them on disk. `tls` presents and verifies them in handshakes. `succession`
//! covers the replacement of a node's key, and [`ca_rotation`] that of the CA.

pub mod authority;
pub mod ca_rotation;
pub mod credentials;
pub mod identity;
pub mod incarnation;
mod parsed;
pub(super) mod succession;
pub(super) mod tls;
