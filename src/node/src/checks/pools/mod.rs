//! Server pools that change at run time, by command or by DNS.
//!
//! The changes are [replicated state](hamesh_state::pool), so all directors use the same servers,
//! and a restart loses none. `effective` adds them to the configuration that the health checks and
//! IPVS use, if a director has [approved](crate::cluster::approval) them. On each director, `task`
//! looks up the DNS names through `dns`, and ends the drains of removed servers when `drains`
//! has timed them out.

mod dns;
mod drains;
mod effective;
mod task;

pub use effective::EffectiveConfig;
pub use task::{LookupErrors, PoolInputs, start};
