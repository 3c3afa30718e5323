//! Changes to this host other than addresses: the IPVS table, notifications, resources and
//! requests to root.

pub mod lvs;
pub mod notify;
pub(crate) mod privsep;
pub mod resources;
