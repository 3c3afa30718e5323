//! Typed access to TOML values. Unlike serde, it continues after an error.
//!
//! An accessor reports an invalid value and returns `None`. A [`Section`] records the keys that
//! were looked up, so that it can reject all others.

use super::limits::find_exceeded_limit;
use crate::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use crate::privileged_item::PrivilegedItem;
use crate::source::SourceFile;
use crate::syntax::{check_free_name, limit_duration, lookup, parse_duration};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use toml::de::{DeTable, DeValue};

/// The keys whose text only people read.
const LABEL_KEYS: [&str; 2] = ["node.rack", "notify.mail.from"];

#[cfg(test)]
thread_local! {
    /// The dotted name and the known keys of each table read, to compare with the JSON Schemas.
    pub static READ_TABLES: RefCell<Vec<(String, Vec<&'static str>)>> = RefCell::default();
}

/// Parses a TOML document, and passes its root table to `read`, as [`Section::read`] does.
///
/// Returns `None` if the document has syntax errors.
pub fn read_document<T>(
    file: &Arc<SourceFile>,
    cx: &ParseContext,
    read: impl FnOnce(&Section<'_>) -> T,
) -> Option<T> {
    if let Some(limit) = find_exceeded_limit(&file.text) {
        let message = format!("the file exceeds the limit of {limit}");
        return cx.fail(&Span::whole_file(file), message);
    }

    let (table, errors) = DeTable::parse_recoverable(&file.text);
    for error in &errors {
        let span = Span {
            file: file.clone(),
            range: error.span(),
        };
        cx.error(&span, error.message());
    }

    if !errors.is_empty() {
        return None;
    }

    let table = table.into_inner();
    let root = Section {
        table: &table,
        root: &table,
        name: String::new(),
        known_keys: RefCell::default(),
        span: Span::whole_file(file),
        cx,
    };
    Some(root.read(read))
}

/// A TOML table.
pub struct Section<'a> {
    table: &'a DeTable<'a>,
    /// The table of the whole document.
    root: &'a DeTable<'a>,
    /// The dotted key, such as `vip.web`. Empty for the root.
    name: String,
    /// The keys that were looked up so far, whether or not the table has them.
    known_keys: RefCell<Vec<&'static str>>,
    pub span: Span,
    pub cx: &'a ParseContext,
}

impl<'a> Section<'a> {
    /// Returns the value of an optional key, and records the key as known.
    pub fn get(&self, key: &'static str) -> Option<Value<'a>> {
        self.known_keys.borrow_mut().push(key);
        Some(self.child(key, self.table.get(key)?))
    }

    /// Like [`Self::get`], but reports an error if the key is missing.
    pub fn required(&self, key: &'static str) -> Option<Value<'a>> {
        self.get(key).or_else(|| match self.name.as_str() {
            "" => self
                .cx
                .fail(&self.span, format!("section [{key}] is missing")),
            name => self.cx.fail(&self.span, format!("`{name}` needs `{key}`")),
        })
    }

    pub fn boolean(&self, key: &'static str) -> Option<bool> {
        Some(self.get(key)?.boolean()?.value)
    }

    /// Reads a boolean that defaults to false.
    pub fn flag(&self, key: &'static str) -> bool {
        self.boolean(key).unwrap_or(false)
    }

    pub fn integer<T: PartialOrd + TryFrom<i64> + Display>(
        &self,
        key: &'static str,
        range: RangeInclusive<T>,
    ) -> Option<T> {
        Some(self.get(key)?.integer(range)?.value)
    }

    pub fn string(&self, key: &'static str) -> Option<String> {
        Some(self.get(key)?.string()?.value)
    }

    /// Reads a string without control characters.
    pub fn free_name(&self, key: &'static str) -> Option<String> {
        let name = self.get(key)?.string()?;
        check_free_name(&name, self.cx).then_some(name.value)
    }

    pub fn path(&self, key: &'static str) -> Option<PathBuf> {
        Some(self.get(key)?.path()?.value)
    }

    pub fn duration(&self, key: &'static str) -> Option<Duration> {
        Some(self.get(key)?.duration()?.value)
    }

    /// Reads a duration, and rejects one that exceeds `max`.
    pub fn duration_up_to(&self, key: &'static str, max: Duration) -> Option<Duration> {
        limit_duration(max, self.get(key)?.duration()?, key, self.cx)
    }

    pub fn choice<T: Copy>(&self, key: &'static str, choices: &[(&'static str, T)]) -> Option<T> {
        Some(self.get(key)?.choice(choices)?.value)
    }

    /// Reads `key = "NAME"`, and checks that the document has `[target_section.NAME]`. That section
    /// reports its own errors.
    pub fn reference(&self, key: &'static str, target_section: &str) -> Option<String> {
        let Spanned { value: name, span } = self.get(key)?.string()?;
        let sections = self.root.get(target_section);
        let sections = sections.and_then(|value| value.get_ref().as_table());
        let keys = sections.into_iter().flat_map(DeTable::keys);
        let defined: Vec<&str> = keys.map(|key| &**key.get_ref()).collect();
        if defined.contains(&&*name) {
            return Some(name);
        }

        let message = format!("there is no section [{target_section}.{name}]");
        let error = Diagnostic::error(&span, message);
        let is_command = key == "script" && name.contains([' ', '/']);
        self.cx.report(if is_command {
            error.help(
                "`script` takes a name, not a command: write `script = \"NAME\"`, and add \
                 [track_script.NAME] with `command = [\"PROGRAM\", \"ARGUMENT\"]`",
            )
        } else {
            error.did_you_mean(&name, defined)
        });
        Some(name)
    }

    /// Iterates over a list that defaults to empty.
    pub fn list(&self, key: &'static str) -> std::vec::IntoIter<Value<'a>> {
        self.get(key)
            .and_then(Value::list)
            .unwrap_or_default()
            .into_iter()
    }

    /// Reads an inline table with [`Value::read_table`].
    pub fn read_table<T>(
        &self,
        key: &'static str,
        read: impl FnOnce(&Self) -> Option<T>,
    ) -> Option<T> {
        self.get(key)?.read_table(read)
    }

    /// Reads `[key]`. Diagnostics about the whole section point at its name.
    pub fn read_section<T>(&self, key: &'static str, read: impl FnOnce(&Self) -> T) -> Option<T> {
        let value = self.get(key)?;
        let (name, _) = self.table.get_key_value(key)?;
        let span = Span::at(&self.span.file, name.span());
        Some(value.section(span)?.read(read))
    }

    /// Reads every `[key.NAME]`, in file order.
    pub fn read_sections<T, C: FromIterator<T>>(
        &self,
        key: &'static str,
        read: impl Fn(Spanned<String>, &Self) -> Option<T>,
    ) -> C {
        let entries = self.get(key).and_then(Value::entries).unwrap_or_default();
        entries
            .into_iter()
            .filter_map(|(name, value)| {
                let section = value.section(name.span.clone())?;
                section.read(|section| read(name, section))
            })
            .collect()
    }

    /// Calls `read`, then reports every key that it did not look up as unknown.
    ///
    /// `read` must therefore look up all its keys before it returns early. That is why required
    /// fields come last in struct literals.
    pub fn read<T>(self, read: impl FnOnce(&Self) -> T) -> T {
        let result = read(&self);

        let known_keys = self.known_keys.borrow();
        #[cfg(test)]
        READ_TABLES.with_borrow_mut(|tables| tables.push((self.name.clone(), known_keys.clone())));

        for (key, value) in self.entries() {
            if known_keys.contains(&key.value.as_str()) {
                continue;
            }

            let kind = if value.is_table() && self.name.is_empty() {
                "section"
            } else {
                "key"
            };
            let error = Diagnostic::error(&key.span, format!("unknown {kind} `{}`", value.name));
            self.cx
                .report(error.did_you_mean(&key.value, known_keys.iter().copied()));
        }

        result
    }

    /// Reports an error about the whole table.
    pub fn error(&self, message: impl Into<String>) {
        self.cx.error(&self.span, message);
    }

    /// Returns all keys with their values, in file order.
    fn entries(&self) -> Vec<(Spanned<String>, Value<'a>)> {
        let mut entries = Vec::new();
        for (key, value) in self.table {
            let name = Span::at(&self.span.file, key.span()).attach(key.get_ref().to_string());
            entries.push((name, self.child(key.get_ref(), value)));
        }

        entries.sort_by_key(|(key, _)| key.span.start());
        entries
    }

    /// Wraps the value of `key`, and derives its dotted name.
    fn child(&self, key: &str, value: &'a toml::Spanned<DeValue<'a>>) -> Value<'a> {
        let name = if self.name.is_empty() {
            key.to_owned()
        } else {
            format!("{}.{key}", self.name)
        };

        Value {
            value: value.get_ref(),
            name,
            span: Span::at(&self.span.file, value.span()),
            root: self.root,
            cx: self.cx,
        }
    }
}

/// A setting that has either one value for all nodes, or a value for each node.
pub struct PerNode<T> {
    /// The value for all nodes. `None` if it is missing or invalid, or if `by_node` is used.
    pub shared: Option<T>,
    /// The values by node name.
    pub by_node: BTreeMap<String, T>,
}

impl<T> PerNode<T> {
    /// Creates a setting that is the same on all nodes.
    pub fn shared(value: Option<T>) -> Self {
        Self {
            shared: value,
            by_node: BTreeMap::new(),
        }
    }
}

/// A TOML value of any type.
pub struct Value<'a> {
    value: &'a DeValue<'a>,
    root: &'a DeTable<'a>,
    /// The dotted key, such as `vip.web.addresses[0]`.
    name: String,
    pub span: Span,
    cx: &'a ParseContext,
}

impl<'a> Value<'a> {
    pub fn is_table(&self) -> bool {
        self.value.is_table()
    }

    pub fn is_boolean(&self) -> bool {
        self.value.as_bool().is_some()
    }

    pub fn is_list(&self) -> bool {
        self.value.is_array()
    }

    /// Interprets the value as a table. Errors about the whole table will point at `span`.
    fn section(&self, span: Span) -> Option<Section<'a>> {
        let table = self.value.as_table().or_else(|| self.expected("a table"))?;
        Some(Section {
            table,
            name: self.name.clone(),
            known_keys: RefCell::default(),
            span,
            root: self.root,
            cx: self.cx,
        })
    }

    /// Reads a table with a fixed set of keys. See [`Section::read`].
    pub fn read_table<T>(self, read: impl FnOnce(&Section<'a>) -> Option<T>) -> Option<T> {
        self.section(self.span.clone())?.read(read)
    }

    /// Returns the entries of a table whose keys are names, in file order.
    pub fn entries(self) -> Option<Vec<(Spanned<String>, Self)>> {
        let mut entries = self.section(self.span.clone())?.entries();
        entries.retain(|(name, _)| check_free_name(name, self.cx));
        Some(entries)
    }

    /// Reads each value of a table with arbitrary keys.
    pub fn read_map<T>(self, read: impl Fn(Self) -> Option<T>) -> BTreeMap<String, T> {
        let cx = self.cx;
        self.entries()
            .into_iter()
            .flatten()
            .filter_map(|(key, value)| {
                cx.check_exact_text("this name", &key.value, &key.span);
                Some((key.value, read(value)?))
            })
            .collect()
    }

    /// Reads either one value for all nodes, or a table of values by node name.
    pub fn per_node<T>(self, read: impl Fn(Self) -> Option<T>) -> PerNode<T> {
        if self.is_table() {
            PerNode {
                shared: None,
                by_node: self.read_map(read),
            }
        } else {
            PerNode::shared(read(self))
        }
    }

    /// Returns the items of a list.
    pub fn list(self) -> Option<Vec<Self>> {
        let array = self.value.as_array().or_else(|| self.expected("a list"))?;
        let item = |(i, value): (usize, &'a toml::Spanned<DeValue<'a>>)| Value {
            value: value.get_ref(),
            name: format!("{}[{i}]", self.name),
            span: Span::at(&self.span.file, value.span()),
            root: self.root,
            cx: self.cx,
        };
        Some(array.iter().enumerate().map(item).collect())
    }

    /// Accepts a single value or a non-empty list.
    pub fn one_or_more(self) -> Vec<Self> {
        match self.value.as_array() {
            None => vec![self],
            Some(array) if array.is_empty() => self
                .expected("a value or a non-empty list")
                .unwrap_or_default(),
            Some(_) => self.list().unwrap_or_default(),
        }
    }

    pub fn string(self) -> Option<Spanned<String>> {
        let text = self.value.as_str().or_else(|| self.expected("a string"))?;
        if !LABEL_KEYS.contains(&self.name.as_str()) {
            self.cx.check_exact_text(&self.name, text, &self.span);
        }

        self.accept(text.to_owned())
    }

    /// Reads a string, a whole number or a boolean as text.
    pub fn scalar_text(self) -> Option<String> {
        if self.is_boolean() {
            Some(self.boolean()?.value.to_string())
        } else if self.value.is_integer() {
            Some(self.integer(i64::MIN..=i64::MAX)?.value.to_string())
        } else {
            Some(self.string()?.value)
        }
    }

    /// Reads the path of a file that root may read, and records it as a [`PrivilegedItem`].
    pub fn path(self) -> Option<Spanned<PathBuf>> {
        let cx = self.cx;
        let path = self.output_path()?;
        cx.record_privileged(PrivilegedItem::Read {
            path: path.value.clone(),
        });
        Some(path)
    }

    /// Reads a path, relative to the directory of the configuration file. The caller records
    /// the [`PrivilegedItem`].
    pub fn output_path(self) -> Option<Spanned<PathBuf>> {
        let Spanned { value, span } = self.string()?;
        Some(span.attach(span.file.resolve(&value)))
    }

    /// Splits a string at whitespace. A blank string yields one empty word, so that its parser
    /// reports an error.
    pub fn words(self) -> Option<Vec<Spanned<String>>> {
        let Spanned { value: text, span } = self.string()?;
        let mut words: Vec<_> = text.split_whitespace().collect();
        if words.is_empty() {
            words.push("");
        }

        let with_span = |word: &str| span.attach(word.to_owned());
        Some(words.into_iter().map(with_span).collect())
    }

    pub fn boolean(self) -> Option<Spanned<bool>> {
        let value = self
            .value
            .as_bool()
            .or_else(|| self.expected("true or false"))?;
        self.accept(value)
    }

    pub fn integer<T: PartialOrd + TryFrom<i64> + Display>(
        self,
        range: RangeInclusive<T>,
    ) -> Option<Spanned<T>> {
        let integer = self
            .value
            .as_integer()
            .or_else(|| self.expected("a whole number"))?;
        let number = i64::from_str_radix(integer.as_str(), integer.radix())
            .ok()
            .and_then(|n| T::try_from(n).ok());

        match number {
            Some(number) if range.contains(&number) => self.accept(number),
            _ => {
                let problem = format!("must be between {} and {}", range.start(), range.end());
                self.cx.reject(self.error(problem))
            }
        }
    }

    pub fn duration(self) -> Option<Spanned<Duration>> {
        let text = self
            .value
            .as_str()
            .or_else(|| self.expected("a duration such as \"1s\" or \"200ms\""))?;

        match parse_duration(text) {
            Ok(duration) => self.accept(duration),
            Err(humantime::DurationError::NumberOverflow) => {
                self.cx.reject(self.error("is too long"))
            }
            Err(reason) => {
                let error = self.error(format!("is not a duration: {reason}"));
                self.cx
                    .reject(error.help("write \"1s\", \"200ms\", \"1.5s\" or \"2m\""))
            }
        }
    }

    /// Parses a string with [`FromStr`]. `description` and `example` appear in the error.
    pub fn parse<T: FromStr>(self, description: &str, example: &str) -> Option<Spanned<T>> {
        self.parse_with(description, example, |text| text.parse().ok())
    }

    /// Like [`Self::parse`], with a function that returns `None` for an invalid string.
    pub fn parse_with<T>(
        self,
        description: &str,
        example: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Option<Spanned<T>> {
        let text = self
            .value
            .as_str()
            .or_else(|| self.expected(&format!("{description} such as \"{example}\"")))?;
        if let Some(value) = parse(text) {
            return self.accept(value);
        }

        let error = self
            .error(format!("is not {description}"))
            .help(format!("for example \"{example}\""));
        self.cx.reject(error)
    }

    /// Looks a string up in a table of `(name, value)` pairs.
    pub fn choice<T: Copy>(self, choices: &[(&'static str, T)]) -> Option<Spanned<T>> {
        let text = self.value.as_str().or_else(|| self.expected("a string"))?;
        if let Some(value) = lookup(choices, text) {
            return self.accept(value);
        }

        let names: Vec<_> = choices.iter().map(|(name, _)| *name).collect();
        let error = self
            .error(format!("cannot be \"{text}\""))
            .label(format!("one of \"{}\"", names.join("\", \"")));
        self.cx.reject(error.did_you_mean(text, names))
    }

    /// Reports that the value has the wrong type.
    pub fn expected<T>(&self, description: &str) -> Option<T> {
        let found = self.value.type_str();
        let article = if found.starts_with(['a', 'i', 'o']) {
            "an"
        } else {
            "a"
        };

        let error = self
            .error(format!("must be {description}"))
            .label(format!("this is {article} {found}"));
        self.cx.reject(error)
    }

    /// Builds an error whose message starts with the value's key.
    fn error(&self, problem: impl Display) -> Diagnostic {
        Diagnostic::error(&self.span, format!("`{}` {problem}", self.name))
    }

    /// Returns `value` as the result of an accessor, with this value's location.
    fn accept<T>(self, value: T) -> Option<Spanned<T>> {
        Some(self.span.attach(value))
    }
}
