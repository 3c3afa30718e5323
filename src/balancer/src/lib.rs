//! Load balancing: decides which real servers receive traffic, and programs IPVS accordingly.

pub mod lvs;
#[cfg(test)]
mod testing;
