//! The effect of a configuration, in a form that both programs can be reduced to.

use hamesh_lab::host::find_program;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::PathBuf;

/// A set of lines such as `instance web: priority 150`.
#[derive(Default)]
pub struct Effect(BTreeSet<String>);

impl Effect {
    pub fn add(&mut self, subject: &str, property: &str, value: impl Display) {
        self.0.insert(format!("{subject}: {property} {value}"));
    }

    /// The lines that `other` lacks.
    pub fn without<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a String> {
        self.0.difference(&other.0)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Formats a command line, with the program resolved as keepalived resolves it.
pub fn command<S: AsRef<str>>(argv: &[S]) -> String {
    let mut words = argv.iter().map(AsRef::as_ref);
    let program = words.next().unwrap_or_default();
    let resolved = find_program(program).and_then(|path| path.canonicalize().ok());
    format!(
        "{} {:?}",
        resolved.unwrap_or_else(|| PathBuf::from(program)).display(),
        words.collect::<Vec<_>>()
    )
}

/// Formats HTTP status codes as ranges, for example `200-299 304`.
pub fn status_codes(codes: &BTreeSet<u16>) -> String {
    let codes = codes.iter().copied().collect::<Vec<_>>();
    let ranges = codes
        .chunk_by(|left, right| left + 1 == *right)
        .map(|range| match range {
            [first, .., last] => format!("{first}-{last}"),
            _ => range[0].to_string(),
        });
    ranges.collect::<Vec<_>>().join(" ")
}
