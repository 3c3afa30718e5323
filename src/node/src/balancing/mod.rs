//! The threads that connect [`hamesh_balancer`] to the cluster.
//!
//! [`HealthChecker`] runs the health checks, exchanges their results by gossip, and passes the
//! desired services to the IPVS reconciler. If its thread stalls, `watchdog` marks the published
//! results as outdated.
//!
//! `pool_task` looks up the DNS names of the services, and proposes the changes to their pools.

mod health_checker;
pub mod pool_task;
mod watchdog;

pub use health_checker::{CheckDurations, HealthChecker, HealthHandles};
