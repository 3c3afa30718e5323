//! Runs one attempt of a health check.
//!
//! [`run()`] selects the method of a check, and each protocol has its own module. Every attempt has
//! a timeout, reads a bounded amount of data and follows no redirects.

mod deadline;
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

pub use error::CheckError;
pub use run::{run, run_next};
pub use udp::LateErrors;
