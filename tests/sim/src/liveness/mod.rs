//! Checks that VIPs are served, and bounds their outages. The bounds are listed in the crate's README.md.

mod observe;
pub mod persistent;
mod recovery;
pub mod trials;
