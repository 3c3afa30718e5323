//! A builder for the tables of a converted file.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;
use toml_edit::{Array, Value};
use toml_writer::{ToTomlValue, TomlStringBuilder};

/// A value that can be written as TOML.
pub(super) trait ToToml {
    /// Returns the TOML value, or `None` to omit the key.
    fn to_toml(&self) -> Option<Value>;
}

/// Keys and values, in insertion order. A nested table is inline.
#[derive(Default)]
pub(super) struct Table(pub toml_edit::Table);

impl Table {
    /// Creates a table with one entry, or an empty table if `value` is `None`.
    pub fn with(key: &str, value: impl ToToml) -> Self {
        Self::default().set(key, value)
    }

    /// Adds an entry, unless `value` is `None`.
    pub fn set(mut self, key: &str, value: impl ToToml) -> Self {
        if let Some(value) = value.to_toml() {
            self.0.insert(key, value.into());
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

    /// Adds a nested table, unless it is empty.
    pub fn optional_table(self, key: &str, table: Self) -> Self {
        self.set(key, (!table.0.is_empty()).then_some(table))
    }

    /// Adds an array of tables, unless it is empty.
    pub fn optional_tables(self, key: &str, tables: Vec<Self>) -> Self {
        self.set(key, (!tables.is_empty()).then_some(tables))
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
    pub fn rows(mut self, key: &str, rows: impl Iterator<Item = impl ToToml>) -> Self {
        let mut array = Array::new();
        for row in rows.filter_map(|row| row.to_toml()) {
            array.push_formatted(row.decorated("\n    ", ""));
        }
        array.set_trailing_comma(true);
        array.set_trailing("\n");

        self.0.insert(key, toml_edit::value(array));
        self
    }

    /// Adds a comment line above the entry `key`. It appears only if the table is a section.
    pub fn comment(mut self, key: &str, text: &str) -> Self {
        if let Some(mut key) = self.0.key_mut(key) {
            key.leaf_decor_mut().set_prefix(format!("# {text}\n"));
        }
        self
    }

    /// Adds all entries of `other` at the end, without their comments.
    pub fn append(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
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

/// Returns a string that stays on one line, so that no part of it can be taken for a comment line.
fn one_line_string(text: impl ToString) -> Option<Value> {
    let text = text.to_string();
    if !text.contains('\n') {
        return Some(text.into());
    }

    // toml_edit accepts another notation than its default only from its parser.
    let quoted = TomlStringBuilder::new(&text).as_basic().to_toml_value();
    quoted.parse().ok()
}

/// Implements [`ToToml`] for each listed type with the function after the arrow.
macro_rules! to_toml_with {
    ($($type:ty),+ => $format:expr) => {$(
        impl ToToml for $type {
            fn to_toml(&self) -> Option<Value> {
                $format(self)
            }
        }
    )+};
}

to_toml_with!(bool => |flag: &Self| Some((*flag).into()));
to_toml_with!(u8, u16, u32, i16, i32, i64 => |number: &Self| Some(integer(*number)));
to_toml_with!(NonZeroU32 => |number: &Self| Some(integer(number.get())));
to_toml_with!(&str, String, IpAddr, SocketAddr => one_line_string);
to_toml_with!(PathBuf => |path: &Self| one_line_string(path.display()));
to_toml_with!(Duration => |time: &Self| one_line_string(humantime::format_duration(*time)));
to_toml_with!(Table => |table: &Self| Some(table.0.clone().into_inline_table().into()));

fn integer(number: impl Into<i64>) -> Value {
    Value::from(number.into())
}

impl<T: ToToml> ToToml for Vec<T> {
    fn to_toml(&self) -> Option<Value> {
        Some(self.iter().filter_map(T::to_toml).collect())
    }
}

impl<T: ToToml> ToToml for Option<T> {
    fn to_toml(&self) -> Option<Value> {
        self.as_ref()?.to_toml()
    }
}

impl<T: ToToml> ToToml for &T {
    fn to_toml(&self) -> Option<Value> {
        T::to_toml(self)
    }
}
