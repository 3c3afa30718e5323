//! Turns the text of `keepalived.conf` into a tree of statements, in three stages.
//!
//! [`preprocessor`] removes comments, and expands parameters, repetitions and includes. [`token`]
//! splits the resulting lines into words and braces. [`statement`] nests them into blocks, by the
//! rules in [`grammar`].

mod glob;
mod grammar;
mod include;
mod preprocessor;
mod repetition;
mod statement;
#[cfg(test)]
mod tests;
mod token;

pub(super) use grammar::ESSENTIAL_BLOCKS;
pub(crate) use grammar::is_top_level_block;
pub(super) use statement::{Statement, parse, with_keyword};
pub(super) use token::{Word, decode_escape};
