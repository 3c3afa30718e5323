//! Decides which members vote and lead, and when a stopping node may leave.

pub mod departure;
pub mod planner;
