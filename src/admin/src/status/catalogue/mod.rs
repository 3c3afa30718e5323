//! The catalogue of problems, with one function per condition and one file per subject.
//!
//! Each function returns an [`Occurrence`] with the condition's code, severity, message and advice.
//! Nodes are identified by name. The diagnosis collects the occurrences in a `ProblemSet`.

mod config;
mod host;
mod lan;
mod mesh;
mod occurrence;
mod pair;
mod quorum;
mod service;
mod set;
mod vip;

pub use config::*;
pub use host::*;
pub use lan::*;
pub use mesh::*;
pub use occurrence::Occurrence;
pub(super) use occurrence::{ProblemId, Recording, Subject};
pub use pair::*;
pub use quorum::*;
pub use service::*;
pub(super) use set::ProblemSet;
pub use vip::*;
