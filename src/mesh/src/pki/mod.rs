//! The cluster's certificate authority, node identities and TLS configurations.

pub mod authority;
pub mod ca_rotation;
pub mod credentials;
pub mod identity;
pub mod incarnation;
mod parsed;
pub(super) mod succession;
pub(super) mod tls;
