//! Turns the text of `keepalived.conf` into statements, in three stages: [`preprocessor`],
//! [`token`], [`statement`].

mod glob;
mod grammar;
mod include;
mod preprocessor;
mod repetition;
mod statement;
#[cfg(test)]
mod tests;
mod token;

pub(crate) use grammar::is_top_level_block;
pub(super) use statement::{Statement, parse, with_keyword};
pub(super) use token::{Word, decode_escape};
