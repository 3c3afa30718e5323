//! Encodes a director's health check results as gossip facts.
//!
//! Targets are spread over 64 buckets of one fact each, so a change resends only one bucket. The
//! [`Layout`] lists the configured targets of each bucket. Directors with the same targets have the
//! same list, so a fact contains only the list's digest and two bits per target. With 10,000
//! targets a bucket has about 70 bytes. Weights and failure reasons have separate buckets, because
//! most targets have neither.
//!
//! | Key | Value |
//! |---|---|
//! | `seen/BUCKET` | `DIGEST BITMAP`, or `DIGEST BITMAP TARGETS` |
//! | `weight/BUCKET` | For each target: `TARGET[=N, +N or -N]%PERCENT;` |
//! | `why/BUCKET` | For each target: `TARGET`, then the reason and a newline |
//!
//! # Different configurations
//!
//! A director publishes `seen/BUCKET` for each bucket of its layout, even without results. If a
//! peer's digest differs from its own, it switches that bucket to the *listed* form. `TARGETS` then
//! names the targets that have a result, and the bitmap covers only those. Two directors therefore
//! share the results of all their common targets, one exchange after they first meet.
//!
//! A bitmap with an unknown digest and without a list yields no results.

mod decoder;
mod encoder;
mod layout;
mod states;
#[cfg(test)]
mod tests;
mod values;
mod weights;

pub use decoder::{Decoder, decode};
pub use encoder::{Encoder, encode};
pub use layout::Layout;
pub(crate) use values::hash;
pub use values::{Observation, ObservedWeight, TargetId, TargetState, WeightAdjustment};
