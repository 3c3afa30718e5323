//! Quorum leases for VIPs.
//!
//! [`holder`], [`voter`], [`grantor`], [`power`] and [`tie_breaker`] are state machines that
//! perform no I/O and read no clock. `hamesh-gate` enforces their leases in the kernel, in the steps
//! that [`arming`] chooses.
//!
#![doc = include_str!("safety.md")]

pub mod arming;
pub mod clock;
pub mod grantor;
pub mod holder;
pub mod message;
pub mod pace;
pub mod pair;
pub mod placement;
pub mod power;
pub mod record;
#[cfg(test)]
mod testing;
pub mod tie_breaker;
pub mod voter;
