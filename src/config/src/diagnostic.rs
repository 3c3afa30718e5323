//! Collects configuration errors and warnings, and renders them in the style of rustc.
//!
//! The parsers report each problem as a [`Diagnostic`] to a shared [`ParseContext`] and continue,
//! so that one run finds all problems. [`ParseContext::finish`] then returns either the result with
//! its warnings, or the [`ConfigErrors`].

use super::finding::Code;
use super::privileged_item::PrivilegedItem;
use super::redact::{enclosing_lines, redact_lines, redact_message};
use super::source::{FileKind, FileSource, MemoryFiles, SourceFile};
use annotate_snippets::{Annotation, AnnotationKind, Level, Origin, Renderer, Snippet};
use hamesh_model::private_text::{PrivateText, remove_marks};
use hamesh_model::text::{UNDECODABLE, is_damaged, name_misleading};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// After this many diagnostics, no more corrections are suggested.
const MAX_SUGGESTIONS: usize = 1000;
/// The most errors, and the most warnings, that are kept until the end of parsing. Further ones are
/// only counted.
const MAX_STORED: usize = 100_000;
/// The most different errors, and the most different warnings, that a result lists.
const MAX_LISTED: usize = 100;
/// An excerpt that is longer is left out.
const MAX_EXCERPT_BYTES: usize = 1 << 20;
/// The total size of the files of one configuration. A file counts each time that it is included.
const MAX_TOTAL_BYTES: usize = 256 << 20;

/// A location in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The file.
    pub file: Arc<SourceFile>,
    /// Byte offsets, or `None` for the whole file.
    pub range: Option<Range<usize>>,
}

impl Span {
    pub(super) fn at(file: &Arc<SourceFile>, range: Range<usize>) -> Self {
        Self {
            file: file.clone(),
            range: Some(range),
        }
    }

    pub(super) fn whole_file(file: &Arc<SourceFile>) -> Self {
        Self {
            file: file.clone(),
            range: None,
        }
    }

    /// Returns `value` with this location.
    pub(super) fn attach<T>(&self, value: T) -> Spanned<T> {
        Spanned {
            value,
            span: self.clone(),
        }
    }

    pub(super) fn start(&self) -> Option<usize> {
        self.range.as_ref().map(|range| range.start)
    }

    /// Returns the line and column of the start, both counted from 1. Columns count characters.
    pub fn line_column(&self) -> (usize, usize) {
        let start = self.start().unwrap_or(0);
        let before = self.file.text.get(..start).unwrap_or_default();
        let line = before.rsplit('\n').next().unwrap_or_default();
        (before.matches('\n').count() + 1, line.chars().count() + 1)
    }
}

/// A value with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spanned<T> {
    pub value: T,
    pub span: Span,
}

impl<T> Spanned<T> {
    pub fn map<U>(self, f: impl FnOnce(T) -> U) -> Spanned<U> {
        Spanned {
            value: f(self.value),
            span: self.span,
        }
    }
}

/// The consequence of a [`Diagnostic`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The configuration is rejected.
    Error,
    /// A part cannot work as intended. `config check` and the change that introduces it are refused,
    /// but a node that already has it starts. It is listed among the warnings.
    Fault,
    /// The configuration is accepted, but may not work as intended.
    Warning,
}

/// An error or warning.
///
/// `Display` renders it with an excerpt of the file, in which passwords are hidden.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    /// Error or warning.
    pub severity: Severity,
    /// The location of the problem.
    pub span: Span,
    /// One sentence without a full stop.
    pub message: String,
    /// Printed next to the underlined span.
    label: Option<String>,
    /// Advice that is printed below the excerpt.
    pub(super) help: Option<String>,
    /// A second labelled location, such as an earlier definition.
    related: Option<Spanned<String>>,
    /// Set if a command may refuse the configuration because of this warning.
    code: Option<Code>,
    /// Whether the problem is a block that is still open at the end of the input.
    is_unclosed_block: bool,
    /// The number of further places with the same warning.
    pub(crate) repetitions: usize,
    /// The line and the column, once parsing has ended. Finding them scans the file.
    position: Option<(usize, usize)>,
}

impl Diagnostic {
    pub(super) fn error(span: &Span, message: impl Into<String>) -> Self {
        Self {
            severity: Severity::Error,
            span: span.clone(),
            message: message.into(),
            label: None,
            help: None,
            related: None,
            code: None,
            is_unclosed_block: false,
            repetitions: 0,
            position: None,
        }
    }

    pub(super) fn fault(span: &Span, message: impl Into<String>) -> Self {
        Self {
            severity: Severity::Fault,
            code: Some(Code::MisreadText),
            ..Self::error(span, message)
        }
    }

    /// Whether the severity is [`Severity::Fault`].
    pub fn is_fault(&self) -> bool {
        self.severity == Severity::Fault
    }

    pub(super) fn warning(span: &Span, message: impl Into<String>) -> Self {
        Self {
            severity: Severity::Warning,
            ..Self::error(span, message)
        }
    }

    /// The code of the finding that this warning is, if it is one.
    pub fn code(&self) -> Option<Code> {
        self.code
    }

    /// The number of further places with the same warning.
    pub fn repetitions(&self) -> usize {
        self.repetitions
    }

    /// Identifies the place by its text, which stays the same when other lines change. That text
    /// can be a secret.
    pub fn subject(&self) -> String {
        let file = &self.span.file;
        match &self.span.range {
            Some(range) => file.text[range.clone()].to_owned(),
            None => file.path.display().to_string(),
        }
    }

    /// Returns `FILE:LINE:COLUMN: SEVERITY: MESSAGE; HELP`, and a pointer to `config check`. Unlike
    /// `Display`, it quotes no line. The message and the help are [private](PrivateText), because a
    /// typing error can put a secret anywhere.
    pub fn summary(&self) -> String {
        let (line, column) = self.position.unwrap_or_else(|| self.span.line_column());
        let position = if self.span.range.is_some() {
            format!(":{line}:{column}")
        } else {
            String::new()
        };

        let help = match &self.help {
            Some(help) => format!("; {help}"),
            None => String::new(),
        };

        let path = self.span.file.path.display();
        let severity = match self.severity {
            Severity::Error | Severity::Fault => "error",
            Severity::Warning => "warning",
        };
        let text = PrivateText::new(remove_marks(&(self.title() + &help)));
        format!("{path}{position}: {severity}: {text} (run `hamesh config check` for details)")
    }

    /// The message, with the number of its places if there are several.
    pub(crate) fn title(&self) -> String {
        match self.repetitions {
            0 => self.message.clone(),
            others => format!("{} (in {} places)", self.message, others + 1),
        }
    }

    /// Names a misleading character between the start of the line and the end of the span.
    fn find_misleading_character(&self) -> Option<String> {
        let text = &self.span.file.text;
        let range = self.span.range.as_ref()?;

        // A syntax error can have an empty span before the character.
        let start = enclosing_lines(text, range).start;
        let end = text.ceil_char_boundary(range.end + 1);
        text[start..end].chars().find_map(name_misleading)
    }

    /// Prepares the diagnostic for its readers. These steps are too slow for unlisted ones.
    fn complete(mut self) -> Self {
        if let Some(range) = &self.span.range {
            self.message = redact_message(self.message, &self.span.file.text, range);
        }
        if !self.is_fault()
            && let Some(character) = self.find_misleading_character()
        {
            self.help = Some(format!("the line has {character}; type it again"));
        }

        self.position = Some(self.span.line_column());
        self
    }

    /// Makes a warning a finding, unless `code` is `None`.
    pub(super) fn with_code(self, code: Option<Code>) -> Self {
        Self { code, ..self }
    }

    /// Marks a warning about a script that would stop working under hamesh.
    pub(super) fn blocking_migration(self) -> Self {
        Self {
            code: Some(Code::UnportableScript),
            ..self
        }
    }

    /// Marks a warning about a block that is still open at the end of the input.
    pub(super) fn unclosed_block(self) -> Self {
        Self {
            is_unclosed_block: true,
            ..self
        }
    }

    pub(super) fn label(self, label: impl Into<String>) -> Self {
        Self {
            label: Some(label.into()),
            ..self
        }
    }

    pub(super) fn help(self, help: impl Into<String>) -> Self {
        Self {
            help: Some(help.into()),
            ..self
        }
    }

    /// Suggests the candidate that `word` is most likely a misspelling of, if there is one.
    pub(super) fn did_you_mean<'a>(
        self,
        word: &str,
        candidates: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        let length = word.chars().count();
        let word = word.to_lowercase();
        // Allow one edit for every three characters.
        let max_distance = length.max(3) / 3;

        // Compare lengths first, because the edit distance is expensive for very long words.
        let closest = candidates
            .into_iter()
            .filter(|candidate| candidate.chars().count().abs_diff(length) <= max_distance)
            .map(|candidate| {
                let distance = strsim::osa_distance(&word, &candidate.to_lowercase());
                (distance, candidate)
            })
            .filter(|(distance, _)| *distance <= max_distance)
            .min();

        Self {
            help: closest.map(|(_, candidate)| format!("did you mean `{candidate}`?")),
            ..self
        }
    }

    /// Adds a second labelled location, such as an earlier definition.
    pub(super) fn related(self, span: &Span, label: impl Into<String>) -> Self {
        Self {
            related: Some(span.attach(label.into())),
            ..self
        }
    }

    /// Whether a partly written file would explain the problem: an unclosed block, or a last line
    /// that is incomplete.
    pub(super) fn suggests_truncation(&self) -> bool {
        if self.is_unclosed_block {
            return true;
        }

        let Some(start) = self.span.start() else {
            return false;
        };
        let Some(rest) = self.span.file.text.get(start..) else {
            return false;
        };

        let is_last_line = !rest.contains('\n');
        is_last_line && !rest.trim_end().ends_with('}')
    }

    /// Returns the underline of the related location, unless that is a whole file.
    fn related_underline(&self) -> Option<(&Arc<SourceFile>, Underline<'_>)> {
        let Spanned { value: label, span } = self.related.as_ref()?;
        let underline = Underline {
            range: span.range.as_ref()?,
            kind: AnnotationKind::Context,
            label: Some(label),
        };
        Some((&span.file, underline))
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.severity {
            Severity::Error | Severity::Fault => Level::ERROR,
            Severity::Warning => Level::WARNING,
        };
        let title = level.primary_title(self.title());

        let text = &self.span.file.text;
        let mut group = match &self.span.range {
            Some(range) if enclosing_lines(text, range).len() > MAX_EXCERPT_BYTES => {
                let (line, _) = self.position.unwrap_or_else(|| self.span.line_column());
                title.element(Origin::path(self.span.file.path.to_string_lossy()).line(line))
            }
            Some(range) => {
                let primary = Underline {
                    range,
                    kind: AnnotationKind::Primary,
                    label: self.label.as_deref(),
                };
                match self.related_underline() {
                    Some((file, related)) if Arc::ptr_eq(file, &self.span.file) => {
                        title.element(excerpt(file, &[primary, related]))
                    }
                    Some((file, related)) => title
                        .element(excerpt(&self.span.file, &[primary]))
                        .element(excerpt(file, &[related])),
                    None => title.element(excerpt(&self.span.file, &[primary])),
                }
            }
            None => title.element(Origin::path(self.span.file.path.to_string_lossy())),
        };

        if let Some(help) = &self.help {
            group = group.element(Level::HELP.message(help.as_str()));
        }

        f.write_str(&Renderer::plain().render(&[group]))
    }
}

/// A byte range to underline in an excerpt.
struct Underline<'a> {
    range: &'a Range<usize>,
    kind: AnnotationKind,
    label: Option<&'a str>,
}

/// Extracts the lines from the first underline to the last. The renderer scans all its input, so
/// passing it the whole file would be slow for large files with many warnings.
fn excerpt<'a>(file: &'a SourceFile, underlines: &[Underline<'a>]) -> Snippet<'a, Annotation<'a>> {
    let text = &file.text;
    let first = underlines
        .iter()
        .map(|underline| underline.range.start)
        .min()
        .unwrap_or_default();
    let last = underlines
        .iter()
        .map(|underline| underline.range.end)
        .max()
        .unwrap_or_default();
    let Range { start, end } = enclosing_lines(text, &(first..last));

    let annotations = underlines.iter().map(|Underline { range, kind, label }| {
        kind.span(range.start - start..range.end - start)
            .label(*label)
    });

    Snippet::source(redact_lines(text, start..end))
        .path(file.path.to_string_lossy())
        .line_start(text[..start].matches('\n').count() + 1)
        .annotations(annotations)
}

/// The errors in a configuration, ordered by file and position. A warning is included if it names a
/// misleading character, because that can be their cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n\n"))]
pub struct ConfigErrors(Vec<Diagnostic>);

impl ConfigErrors {
    /// Iterates over the errors. There is at least one.
    pub fn iter(&self) -> std::slice::Iter<'_, Diagnostic> {
        self.0.iter()
    }

    /// Returns the [`Diagnostic::summary`] of each error, one per line.
    pub fn summary(&self) -> String {
        let lines: Vec<_> = self.iter().map(Diagnostic::summary).collect();
        lines.join("\n")
    }
}

/// Gives the parsers access to files, and collects their diagnostics.
///
/// A function that takes a context reports invalid input to it. The function then returns `None` or
/// a default, so that parsing can continue.
pub struct ParseContext {
    pub files: Box<dyn FileSource>,
    /// Whether the result is written as TOML instead of being run.
    pub is_converting: bool,
    /// Whether the file is meant for another host, on which all its scripts can run.
    pub keeps_unusable_scripts: bool,
    /// Whether to warn about scripts in a `keepalived.conf` that need the real keepalived.
    pub scans_scripts: bool,
    /// Whether only the text is examined. An error that depends on another file is then omitted.
    pub ignores_files: bool,
    diagnostics: RefCell<Vec<Diagnostic>>,
    /// The number of diagnostics of each severity, including those that were not stored.
    counts: RefCell<BTreeMap<Severity, usize>>,
    bytes_read: Cell<usize>,
    /// Whether each included file or pattern has any content.
    included: RefCell<BTreeMap<PathBuf, bool>>,
    /// The commands and files that a TOML file names.
    privileged_items: RefCell<BTreeSet<PrivilegedItem>>,
    /// While [`Self::recover`] runs, the text that is appended to an error to make it a warning.
    fallback: RefCell<Option<String>>,
}

impl ParseContext {
    pub fn new(files: impl FileSource + 'static) -> Self {
        Self {
            files: Box::new(files),
            is_converting: false,
            keeps_unusable_scripts: false,
            scans_scripts: false,
            ignores_files: false,
            diagnostics: RefCell::default(),
            counts: RefCell::default(),
            bytes_read: Cell::default(),
            included: RefCell::default(),
            privileged_items: RefCell::default(),
            fallback: RefCell::default(),
        }
    }

    /// Like [`Self::new`], with [`Self::scans_scripts`] set.
    pub fn with_script_scan(files: impl FileSource + 'static) -> Self {
        Self {
            scans_scripts: true,
            ..Self::new(files)
        }
    }

    /// Creates a context without files, with [`Self::ignores_files`] set.
    pub fn without_files() -> Self {
        Self {
            ignores_files: true,
            ..Self::new(MemoryFiles::default())
        }
    }

    // Reading files.

    pub fn read(&self, path: &Path) -> io::Result<Arc<SourceFile>> {
        self.check_total_size()?;
        let bytes = self.files.read(path)?;

        self.bytes_read.update(|total| total + bytes.len());
        self.check_total_size()?;
        Ok(Arc::new(SourceFile::decode(path, &bytes)))
    }

    fn check_total_size(&self) -> io::Result<()> {
        if self.bytes_read.get() > MAX_TOTAL_BYTES {
            let limit = MAX_TOTAL_BYTES >> 20;
            return Err(io::Error::other(format!(
                "the files exceed {limit} MiB in total"
            )));
        }
        Ok(())
    }

    /// Reads up to `limit` bytes of a script. Returns `None` for a binary, or anything but a
    /// readable regular file.
    pub fn read_script(&self, path: &Path, limit: usize) -> Option<Arc<SourceFile>> {
        let kind = self.files.kind(path)?;
        if !matches!(kind, FileKind::File | FileKind::Executable) {
            return None;
        }

        let bytes = self.files.read_start(path, limit).ok()?;
        if bytes.contains(&0) {
            return None;
        }

        Some(Arc::new(SourceFile::decode(path, &bytes)))
    }

    /// Reads a top-level file, and reports an error if that fails.
    pub fn open(&self, path: &Path) -> Option<Arc<SourceFile>> {
        let span = Span::whole_file(&Arc::new(SourceFile::decode(path, &[])));
        match self.read(path) {
            Ok(file) => Some(file),
            Err(error) => self.fail(&span, format!("cannot read the file: {error}")),
        }
    }

    /// Records an included file or pattern, so that a reload can detect that it has become empty.
    pub fn record_include(&self, path: &Path, has_content: bool) {
        self.included
            .borrow_mut()
            .insert(path.to_owned(), has_content);
    }

    /// Returns the recorded includes, and whether each has content.
    pub fn included(&self) -> BTreeMap<PathBuf, bool> {
        self.included.borrow().clone()
    }

    /// Records a command or a file that root would use.
    pub fn record_privileged(&self, item: PrivilegedItem) {
        self.privileged_items.borrow_mut().insert(item);
    }

    /// Ends parsing, and returns the items of [`Self::record_privileged`] unless there are errors.
    pub fn into_privileged_items(self) -> Result<BTreeSet<PrivilegedItem>, ConfigErrors> {
        let items = self.privileged_items.take();
        self.finish(|_| Some(items))
    }

    // Reporting problems.

    /// Records a diagnostic. Within [`Self::recover`], an error becomes a warning.
    pub fn report(&self, mut diagnostic: Diagnostic) {
        if diagnostic.severity == Severity::Error
            && let Some(fallback) = self.fallback.borrow().as_ref()
        {
            diagnostic.severity = Severity::Warning;
            diagnostic.message = format!("{}; {fallback}", diagnostic.message);
        }

        let mut counts = self.counts.borrow_mut();
        let count = counts.entry(diagnostic.severity).or_default();
        *count += 1;
        if *count <= MAX_STORED {
            self.diagnostics.borrow_mut().push(diagnostic);
        }
    }

    /// Reports a fault if `text`, the value of `key`, had undecodable bytes, and a warning if it has a
    /// character that only looks like ASCII, or is invisible.
    pub fn check_exact_text(&self, key: &str, text: &str, span: &Span) {
        if is_damaged(text) {
            let fault = Diagnostic::fault(span, format!("the value of {key} {UNDECODABLE}"));
            self.report_fault(fault);
        } else if let Some(name) = text
            .chars()
            .filter(|it| !it.is_ascii())
            .find_map(name_misleading)
        {
            self.warn(span, format!("the value of {key} contains {name}"));
        }
    }

    /// Reports a fault, and returns false, if a carriage return alone ends a line of `file`.
    /// keepalived would read the following lines as a part of that one.
    pub fn require_line_feeds(&self, file: &Arc<SourceFile>) -> bool {
        let Some(index) = file
            .text
            .lines()
            .position(|line| line.trim().contains('\r'))
        else {
            return true;
        };

        let message = format!(
            "in line {}, the lines end with a carriage return only",
            index + 1
        );
        let fault = Diagnostic::fault(&Span::whole_file(file), message);
        self.report_fault(fault.help("save the file with Unix or Windows line ends"));
        false
    }

    /// Reports a [`Severity::Fault`]. A conversion would make it permanent, and so fails.
    pub fn report_fault(&self, mut fault: Diagnostic) {
        if self.is_converting {
            fault.severity = Severity::Error;
        }
        self.without_recovery(|| self.report(fault));
    }

    pub fn error(&self, span: &Span, message: impl Into<String>) {
        self.report(Diagnostic::error(span, message));
    }

    /// Like [`Self::report`], but returns `None` for the caller to pass on.
    pub fn reject<T>(&self, diagnostic: Diagnostic) -> Option<T> {
        self.report(diagnostic);
        None
    }

    /// Like [`Self::reject`], but an error remains an error even within [`Self::recover`].
    pub fn refuse<T>(&self, diagnostic: Diagnostic) -> Option<T> {
        self.without_recovery(|| self.reject(diagnostic))
    }

    /// Like [`Self::error`], but returns `None` for the caller to pass on.
    pub fn fail<T>(&self, span: &Span, message: impl Into<String>) -> Option<T> {
        self.reject(Diagnostic::error(span, message))
    }

    pub fn warn(&self, span: &Span, message: impl Into<String>) {
        self.report(Diagnostic::warning(span, message));
    }

    // Turning errors into warnings.

    /// Runs `parse`, and reports its errors as warnings of the form "PROBLEM; FALLBACK". `fallback`
    /// states what the caller does instead, such as "the route is skipped". If calls are nested,
    /// the innermost applies.
    pub fn recover<T>(&self, fallback: impl Into<String>, parse: impl FnOnce() -> T) -> T {
        self.with_fallback(Some(fallback.into()), parse)
    }

    /// Runs `parse`, which reads an address. If that fails, its warnings become findings.
    pub fn read_address<T>(&self, parse: impl FnOnce() -> Option<T>) -> Option<T> {
        let first = self.diagnostics.borrow().len();
        let address = parse();

        if address.is_none() {
            self.mark_unreadable(first);
        }
        address
    }

    /// Runs `parse`, which reads the port or prefix length `text`. A letter ends such a number, as
    /// in `8O`, and so changes the address. The warnings then become findings.
    pub fn read_address_number<T>(&self, text: &str, parse: impl FnOnce() -> T) -> T {
        let first = self.diagnostics.borrow().len();
        let number = parse();

        if text.contains(char::is_alphabetic) {
            self.mark_unreadable(first);
        }
        number
    }

    /// Turns the diagnostics from the index `first` on into findings.
    fn mark_unreadable(&self, first: usize) {
        for diagnostic in &mut self.diagnostics.borrow_mut()[first..] {
            diagnostic.code.get_or_insert(Code::UnreadableAddress);
        }
    }

    /// Runs `parse`, whose errors remain errors even within [`Self::recover`].
    pub fn without_recovery<T>(&self, parse: impl FnOnce() -> T) -> T {
        self.with_fallback(None, parse)
    }

    fn with_fallback<T>(&self, fallback: Option<String>, parse: impl FnOnce() -> T) -> T {
        let outer = self.fallback.replace(fallback);
        let parsed = parse();
        self.fallback.replace(outer);
        parsed
    }

    // The result.

    /// Returns the diagnostics reported so far.
    pub fn diagnostics(&self) -> Vec<Diagnostic> {
        self.diagnostics.borrow().clone()
    }

    /// Whether there are so many diagnostics that no more corrections should be searched for.
    ///
    /// keepalived's `~SEQ` can repeat an invalid line half a million times.
    pub fn has_too_many_diagnostics(&self) -> bool {
        self.diagnostics.borrow().len() > MAX_SUGGESTIONS
    }

    /// Ends parsing. Passes the warnings to `build`, and returns its result
    /// unless there are errors.
    pub fn finish<T>(
        self,
        build: impl FnOnce(Vec<Diagnostic>) -> Option<T>,
    ) -> Result<T, ConfigErrors> {
        let mut diagnostics = self.diagnostics.into_inner();

        // Files are ordered by their first diagnostic.
        let mut file_order = BTreeMap::new();
        for (index, diagnostic) in diagnostics.iter().enumerate() {
            file_order
                .entry(Arc::as_ptr(&diagnostic.span.file))
                .or_insert(index);
        }
        diagnostics.sort_by_key(|Diagnostic { span, .. }| {
            (file_order[&Arc::as_ptr(&span.file)], span.start())
        });

        // Report a line only once even if `~SEQ` repeats it.
        diagnostics.dedup_by(|a, b| a.message == b.message && a.span == b.span);

        let counts = self.counts.into_inner();
        let unstored = |severity| {
            counts
                .get(&severity)
                .map_or(0, |it| it.saturating_sub(MAX_STORED))
        };
        let (errors, warnings): (Vec<_>, Vec<_>) = diagnostics
            .into_iter()
            .partition(|diagnostic| diagnostic.severity == Severity::Error);
        let warnings = shorten(merge_equal(warnings), unstored(Severity::Warning));

        let mut causes = Vec::new();
        if !errors.is_empty() {
            let is_cause =
                |it: &&Diagnostic| it.is_fault() || it.find_misleading_character().is_some();
            causes.extend(warnings.iter().filter(is_cause).cloned());
        }

        match build(warnings) {
            Some(value) if errors.is_empty() => Ok(value),
            Some(_) | None => {
                let errors = shorten(errors, unstored(Severity::Error));
                Err(ConfigErrors([errors, causes].concat()))
            }
        }
    }
}

/// Replaces equal warnings with the first of them, which then counts the others.
fn merge_equal(warnings: Vec<Diagnostic>) -> Vec<Diagnostic> {
    let mut merged: Vec<Diagnostic> = Vec::new();
    let mut indices = BTreeMap::new();
    for warning in warnings {
        // A reload must see each file that may be truncated.
        let truncated_file = warning
            .suggests_truncation()
            .then(|| warning.span.file.path.clone());
        let key = (
            warning.message.clone(),
            warning.help.clone(),
            warning.code.map(|_| warning.subject()),
            truncated_file,
        );

        let index = *indices.entry(key).or_insert(merged.len());
        match merged.get_mut(index) {
            Some(first) => first.repetitions += 1,
            None => merged.push(warning),
        }
    }

    merged
}

/// Keeps the first [`MAX_LISTED`] diagnostics, and adds one that counts the others. Those on which a
/// refusal depends have a limit of their own, so that they are never crowded out.
fn shorten(diagnostics: Vec<Diagnostic>, mut omitted: usize) -> Vec<Diagnostic> {
    let mut listed = Vec::new();
    let mut counts = BTreeMap::<_, usize>::new();
    for diagnostic in diagnostics {
        let kind = (
            diagnostic.severity,
            diagnostic.code,
            diagnostic.severity == Severity::Warning && diagnostic.suggests_truncation(),
        );
        let count = counts.entry(kind).or_default();
        *count += 1;

        if *count <= MAX_LISTED {
            listed.push(diagnostic.complete());
        } else {
            omitted += diagnostic.repetitions + 1;
        }
    }

    if omitted > 0
        && let Some(last) = listed.last()
    {
        let message = format!("{omitted} more problems are not listed; correct those above first");
        let mut remainder = Diagnostic::warning(&Span::whole_file(&last.span.file), message);
        if last.severity == Severity::Error {
            remainder.severity = Severity::Error;
        }
        listed.push(remainder);
    }
    listed
}
