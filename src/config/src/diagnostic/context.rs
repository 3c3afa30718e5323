//! [`ParseContext`], which the parsers read files through and report their problems to.

use super::message::{ConfigErrors, Diagnostic, Severity, Span};
use crate::finding::Code;
use crate::privileged_item::PrivilegedItem;
use crate::source::{FileKind, FileSource, MemoryFiles, SourceFile};
use hamesh_model::text::{UNDECODABLE, is_damaged, name_misleading};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// After this many diagnostics, no more corrections are suggested.
const MAX_SUGGESTIONS: usize = 1000;
/// The most errors, and the most warnings, that are kept until the end of parsing. Further ones are
/// only counted.
const MAX_STORED: usize = 100_000;
/// The most different errors, and the most different warnings, that a result lists.
const MAX_LISTED: usize = 100;
/// The total size of the files of one configuration. A file counts each time that it is included.
const MAX_TOTAL_BYTES: usize = 256 << 20;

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
            diagnostic.ignores_text = true;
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

    /// Like [`Self::warn`], for text that has no effect.
    pub fn ignore(&self, span: &Span, message: impl Into<String>) {
        self.report(Diagnostic::ignored(span, message));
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
            self.set_code(first, Code::UnreadableAddress);
        }
        address
    }

    /// Runs `parse`, which reads the port or prefix length `text`. A letter ends such a number, as
    /// in `8O`, and so changes the address. The warnings then become findings.
    pub fn read_address_number<T>(&self, text: &str, parse: impl FnOnce() -> T) -> T {
        let first = self.diagnostics.borrow().len();
        let number = parse();

        if text.contains(char::is_alphabetic) {
            self.set_code(first, Code::UnreadableAddress);
        }
        number
    }

    /// Runs `report`, whose warnings become findings with `code`.
    pub fn with_code(&self, code: Code, report: impl FnOnce()) {
        let first = self.diagnostics.borrow().len();
        report();
        self.set_code(first, code);
    }

    /// Gives `code` to the diagnostics from the index `first` on, unless they have one.
    fn set_code(&self, first: usize, code: Code) {
        for diagnostic in &mut self.diagnostics.borrow_mut()[first..] {
            diagnostic.code.get_or_insert(code);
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
    let mut unlisted = Vec::new();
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
            if diagnostic.ignores_text {
                unlisted.push(diagnostic);
            }
        }
    }

    if omitted > 0
        && let Some(last) = listed.last()
    {
        let message = format!("{omitted} more problems are not listed; correct those above first");
        let mut remainder = Diagnostic::warning(&Span::whole_file(&last.span.file), message);
        remainder.unlisted = unlisted;
        if last.severity == Severity::Error {
            remainder.severity = Severity::Error;
        }
        listed.push(remainder);
    }
    listed
}
