//! Load balancing: decides which real servers receive traffic, and programs IPVS accordingly.

pub mod lvs;
mod service_change;
#[cfg(test)]
mod testing;

pub use service_change::ServiceChange;
