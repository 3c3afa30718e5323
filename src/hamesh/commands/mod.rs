//! The commands that an operator runs.

pub mod cli;
mod doctor;
pub(crate) mod setup;
