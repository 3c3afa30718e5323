//! The cluster's certificate authority, node identities and TLS configurations.

pub mod authority;
pub mod identity;
pub(super) mod tls;
