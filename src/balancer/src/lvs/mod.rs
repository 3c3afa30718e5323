//! Keeps the kernel's IPVS table equal to the desired services that this node holds a lease for.
//!
//! The reconciler has its own thread, because programming a large table takes longer than a lease
//! renewal can wait.
//!
//! Other threads send commands through [`Lvs`]: the health monitor sets the desired services, and
//! the director enables and disables them by group. `tables` computes the difference from the
//! kernel's table, `claims` orders it, and `reconciler` applies it.

mod claims;
mod eviction;
mod handle;
mod ownership;
mod progress;
mod reconciler;
mod replay;
mod settings;
mod tables;

pub use handle::{IpvsMode, Lvs};
pub use ownership::{find_taken_service, remove_stale_services};
pub use reconciler::{IpvsStatus, LvsError, ServerReading};
