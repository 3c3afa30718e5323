//! Checks that VIPs are served, and bounds their outages. The bounds are listed in the crate's
//! README.md.

pub mod forced_recovery;
pub mod observe;
pub mod pair;
pub mod pair_incident;
pub mod persistent;
pub mod recovery;
pub mod replacement;
pub mod status;
pub mod stopped_clocks;
pub mod switch_gap;
pub mod tolerated_gap;
pub mod trials;
