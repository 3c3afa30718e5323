//! Load balancing: decides which real servers receive traffic, and programs IPVS accordingly.

pub mod health;
mod host_access;
pub mod lvs;
pub mod pools;
mod service_change;
#[cfg(test)]
mod testing;

pub use host_access::{DirectAccess, HostAccess};
pub use service_change::ServiceChange;
