//! Server pools that change at run time, by command or by DNS.
//!
//! The changes are [replicated state](hamesh_state::pool), so all directors use the same servers,
//! and a restart loses none. `effective` adds them to the configuration that the health checks and
//! IPVS use, if a director has [approved](crate::cluster::approval) them.
//!
//! On each director, `task` looks up the DNS names through `dns`, and derives their lists with
//! `answers`. It also ends the drains that `drains` has timed out.

mod answers;
mod dns;
mod drains;
mod effective;
mod task;

pub use effective::EffectiveConfig;
pub use task::{LookupProblem, LookupProblems, PoolInputs, start};
