//! The probes behind each check type. They have a timeout, read a bounded amount of data and follow
//! no redirects.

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
