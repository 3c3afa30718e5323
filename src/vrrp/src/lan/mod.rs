//! LAN probes, their budget, address conflicts and beacons.

pub mod beacon;
pub mod budget;
pub mod conflict;
pub mod deadline;
pub mod proxy;
pub mod reachability;
