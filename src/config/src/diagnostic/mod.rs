//! Collects configuration errors and warnings, and renders them in the style of rustc.
//!
//! The parsers report each problem as a [`Diagnostic`] to a shared [`ParseContext`] and continue,
//! so that one run finds all problems. [`ParseContext::finish`] then returns either the result with
//! its warnings, or the [`ConfigErrors`].

mod context;
mod message;

pub use context::ParseContext;
pub(crate) use message::find_similar;
pub use message::{ConfigErrors, Diagnostic, Severity, Span, Spanned};
