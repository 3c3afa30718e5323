//! Quorum leases for VIPs, and the nftables gate that enforces them.
//!
//! [`holder`], [`voter`], [`grantor`], [`power`] and [`tie_breaker`] are state machines without
//! I/O. Only [`gate`], [`record::RecordFile`] and [`clock::LeaseInstant::now`] make system calls.
//!
#![doc = include_str!("safety.md")]

pub mod clock;
pub mod gate;
pub mod grantor;
pub mod holder;
pub mod message;
pub mod power;
pub mod record;
#[cfg(test)]
mod testing;
pub mod tie_breaker;
pub mod voter;
