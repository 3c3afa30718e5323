//! A TOML table builder.
//!
//! Unlike the `toml` serialiser, it keeps nested tables inline and supports comments.

use hamesh_model::text::escape_controls;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;
use toml_writer::{ToTomlKey, ToTomlValue, TomlKeyBuilder, TomlStringBuilder};

/// A value that can be written as TOML.
pub(super) trait ToToml {
    /// Returns the TOML text, or `None` to omit the key.
    fn to_toml(&self) -> Option<String>;
}

/// Entries of the form `key = value`, in insertion order.
#[derive(Default, PartialEq)]
pub(super) struct Table(Vec<String>);

impl Table {
    /// Creates a table with one entry, or an empty table if `value` is `None`.
    pub fn with(key: &str, value: impl ToToml) -> Self {
        Self::default().set(key, value)
    }

    /// Adds an entry, unless `value` is `None`.
    pub fn set(mut self, key: &str, value: impl ToToml) -> Self {
        if let Some(value) = value.to_toml() {
            self.0.push(format!("{} = {value}", quote_key(key)));
        }
        self
    }

    /// Adds an entry, unless `value` equals `default`.
    pub fn set_unless<T: ToToml + PartialEq>(self, key: &str, value: T, default: T) -> Self {
        if value == default {
            self
        } else {
            self.set(key, value)
        }
    }

    /// Adds an entry, unless `value` is false, zero or empty.
    pub fn optional<T: ToToml + PartialEq + Default>(self, key: &str, value: T) -> Self {
        self.set_unless(key, value, T::default())
    }

    /// Adds the name under which `choices` lists `value`, unless `value` equals `default`.
    pub fn choice<T: PartialEq>(
        self,
        key: &str,
        choices: &[(&'static str, T)],
        value: T,
        default: T,
    ) -> Self {
        self.set_unless(key, name_of(choices, value), name_of(choices, default))
    }

    /// Adds a single value, an array of several values, or nothing if there are none.
    pub fn one_or_many<T: ToToml>(self, key: &str, values: Vec<T>) -> Self {
        if values.len() > 1 {
            self.set(key, values)
        } else {
            self.set(key, values.first())
        }
    }

    /// Adds an array with one element per line.
    pub fn rows(mut self, key: &str, rows: impl Iterator<Item = Self>) -> Self {
        let rows: String = rows
            .filter_map(|row| row.to_toml())
            .map(|row| format!("    {row},\n"))
            .collect();
        self.0.push(format!("{key} = [\n{rows}]"));
        self
    }

    /// Adds a comment line. The table must be written with [`Table::section`].
    pub fn comment(mut self, text: &str) -> Self {
        self.0.push(format!("# {text}"));
        self
    }

    /// Adds all entries of `other` at the end.
    pub fn append(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    /// Writes the table under a `[dotted.header]`. An empty table produces no text.
    pub fn section(&self, header: &[&str]) -> String {
        if self.0.is_empty() {
            return String::new();
        }

        let header: Vec<_> = header.iter().copied().map(quote_key).collect();
        format!("\n[{}]\n{}\n", header.join("."), self.0.join("\n"))
    }
}

/// Converts each item, for use as a TOML array.
pub(super) fn array<T, U>(items: impl IntoIterator<Item = T>, convert: impl Fn(T) -> U) -> Vec<U> {
    items.into_iter().map(convert).collect()
}

/// Returns the name under which `choices` lists `value`, or an empty string if it is not listed.
pub(super) fn name_of<T: PartialEq>(choices: &[(&'static str, T)], value: T) -> &'static str {
    choices
        .iter()
        .find(|(_, choice)| *choice == value)
        .map_or("", |(name, _)| name)
}

/// Writes a string on one line, so that no part of it can be taken for a comment line.
fn quote(text: impl ToString) -> String {
    let text = text.to_string();
    let builder = TomlStringBuilder::new(&text);
    if text.contains('\n') {
        builder.as_basic().to_toml_value()
    } else {
        builder.as_default().to_toml_value()
    }
}

/// Quotes `key`, unless TOML allows it as a bare key.
pub(super) fn quote_key(key: &str) -> String {
    TomlKeyBuilder::new(key).as_default().to_toml_key()
}

/// Returns a comment of one line. TOML allows no control character in it.
pub(super) fn comment_line(text: &str) -> String {
    format!("# {}\n", escape_controls(text))
}

/// Implements [`ToToml`] for each listed type with the function after the arrow.
macro_rules! to_toml_with {
    ($($type:ty),+ => $format:expr) => {$(
        impl ToToml for $type {
            fn to_toml(&self) -> Option<String> {
                Some($format(self))
            }
        }
    )+};
}

to_toml_with!(bool, u8, u16, u32, i16, i32, i64, NonZeroU32 => ToString::to_string);
to_toml_with!(&str, String, IpAddr, SocketAddr => quote);
to_toml_with!(PathBuf => |path: &Self| quote(path.display()));
to_toml_with!(Duration => |duration: &Self| quote(humantime::format_duration(*duration)));

impl ToToml for Table {
    fn to_toml(&self) -> Option<String> {
        if self.0.is_empty() {
            return Some("{}".to_owned());
        }

        Some(format!("{{ {} }}", self.0.join(", ")))
    }
}

impl<T: ToToml> ToToml for Vec<T> {
    fn to_toml(&self) -> Option<String> {
        let items: Vec<_> = self.iter().filter_map(T::to_toml).collect();
        Some(format!("[{}]", items.join(", ")))
    }
}

impl<T: ToToml> ToToml for Option<T> {
    fn to_toml(&self) -> Option<String> {
        self.as_ref()?.to_toml()
    }
}

impl<T: ToToml> ToToml for &T {
    fn to_toml(&self) -> Option<String> {
        T::to_toml(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_is_read_back_from_one_line() {
        for text in ["a.b", "a'b\"c", "a\\b", "a\n# CHANGED: b", "\x1b\x7f", ""] {
            let entry = format!("{} = {}\n", quote_key(text), quote(text));
            let document = comment_line(text) + &entry;
            assert_eq!(document.lines().count(), 2, "{document}");

            let table: toml::Table = document.parse().unwrap();
            assert_eq!(table[text].as_str(), Some(text));
        }
    }
}
