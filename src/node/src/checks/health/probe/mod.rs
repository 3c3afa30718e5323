//! The probes behind each check type.
//!
//! [`run()`] selects the probe for a check, and each protocol has its own module. Every probe has a
//! timeout, reads a bounded amount of data and follows no redirects.

pub mod dns;
mod error;
mod http;
pub mod local;
pub mod ping;
mod run;
pub mod smtp;
mod socket;
#[cfg(test)]
mod tests;
mod tls;
mod udp;

pub use error::ProbeError;
pub use run::run;
