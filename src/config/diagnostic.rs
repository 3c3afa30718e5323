//! What is wrong with a configuration, and where: collected, never thrown, and shown the way rustc does.

use annotate_snippets::{Annotation, AnnotationKind, Level, Origin, Renderer, Snippet};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A file that was read.
#[derive(Debug, PartialEq, Eq)]
pub struct SourceFile {
    /// As it was named.
    pub path: PathBuf,
    /// Its whole text.
    pub text: String,
}

impl SourceFile {
    pub(super) fn read(path: &Path) -> std::io::Result<Arc<Self>> {
        Ok(Arc::new(Self { path: path.to_owned(), text: decoded(&std::fs::read(path)?) }))
    }

    /// `path` as this file means it: relative to its own directory.
    pub(super) fn resolve(&self, path: &str) -> PathBuf {
        self.path.parent().unwrap_or(Path::new("")).join(path)
    }
}

/// What is no UTF-8 is Latin-1: old files have it in their comments.
pub(super) fn decoded(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text += chunk.valid();
        text.extend(chunk.invalid().iter().copied().map(char::from));
    }
    text
}

/// A place in a file; without a span, the file as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The file.
    pub file: Arc<SourceFile>,
    /// The bytes meant.
    pub range: Option<Range<usize>>,
}

impl Span {
    pub(super) fn at(source: &Arc<SourceFile>, span: Range<usize>) -> Self {
        Self { file: source.clone(), range: Some(span) }
    }

    pub(super) fn whole_file(source: &Arc<SourceFile>) -> Self {
        Self { file: source.clone(), range: None }
    }

    /// Line and column of its beginning, from 1; the column counts characters.
    pub fn line_column(&self) -> (usize, usize) {
        let start = self.range.as_ref().map_or(0, |span| span.start);
        let before = self.file.text.get(..start).unwrap_or_default();
        let line = before.rsplit('\n').next().unwrap_or_default();
        (before.matches('\n').count() + 1, line.chars().count() + 1)
    }
}

/// A value and where it stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Spanned<T> {
    pub value: T,
    pub span: Span,
}

impl<T> Spanned<T> {
    pub fn map<U>(self, f: impl FnOnce(T) -> U) -> Spanned<U> {
        Spanned { value: f(self.value), span: self.span }
    }
}

/// How bad it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// Nothing starts with it.
    Error,
    /// It works, and perhaps not as meant.
    Warning,
}

/// One thing to tell the operator. Its `Display` is the whole rendering, with the line it is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    /// How bad it is.
    pub severity: Severity,
    /// Where.
    pub span: Span,
    /// What, in one sentence without a full stop.
    pub message: String,
    label: Option<String>,
    pub(super) help: Option<String>,
    /// Another place that has to do with it.
    other: Option<(Span, String)>,
}

impl Diagnostic {
    pub(super) fn error(place: &Span, message: impl Into<String>) -> Self {
        let (place, message) = (place.clone(), message.into());
        Self { severity: Severity::Error, span: place, message, label: None, help: None, other: None }
    }

    pub(super) fn warning(place: &Span, message: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::error(place, message) }
    }

    pub(super) fn label(self, label: impl Into<String>) -> Self {
        Self { label: Some(label.into()), ..self }
    }

    pub(super) fn help(self, help: impl Into<String>) -> Self {
        Self { help: Some(help.into()), ..self }
    }

    pub(super) fn did_you_mean(self, nearest: Option<&str>) -> Self {
        match nearest {
            Some(nearest) => self.help(format!("did you mean `{nearest}`?")),
            None => self,
        }
    }

    pub(super) fn related(self, other: &Span, label: impl Into<String>) -> Self {
        Self { other: Some((other.clone(), label.into())), ..self }
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.severity {
            Severity::Error => Level::ERROR,
            Severity::Warning => Level::WARNING,
        };
        let title = level.primary_title(self.message.as_str());
        let mut group = match &self.span.range {
            Some(span) => {
                let here = (span, AnnotationKind::Primary, self.label.as_deref());
                let there = self.other.as_ref().and_then(|(place, label)| {
                    Some((&place.file, (place.range.as_ref()?, AnnotationKind::Context, Some(label.as_str()))))
                });
                match there {
                    Some((source, there)) if Arc::ptr_eq(source, &self.span.file) => {
                        title.element(snippet(source, &[here, there]))
                    }
                    there => title
                        .element(snippet(&self.span.file, &[here]))
                        .elements(there.map(|(source, there)| snippet(source, &[there]))),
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

/// Bytes of a file, and what is said of them.
type Mark<'a> = (&'a Range<usize>, AnnotationKind, Option<&'a str>);

/// The lines from the first mark to the last. Whatever the renderer is given it goes through: a thousand warnings would cost a
/// thousand times the file.
fn snippet<'a>(source: &'a SourceFile, marks: &[Mark<'a>]) -> Snippet<'a, Annotation<'a>> {
    let first = marks.iter().map(|(span, ..)| span.start).min().unwrap_or_default();
    let last = marks.iter().map(|(span, ..)| span.end).max().unwrap_or_default();
    let (before, from) = source.text.split_at(source.text[..first].rfind('\n').map_or(0, |end| end + 1));
    let lines = from[last - before.len()..].find('\n').map_or(from, |end| &from[..last - before.len() + end]);
    let lines = Snippet::source(lines).path(source.path.to_string_lossy()).line_start(before.matches('\n').count() + 1);
    lines.annotations(
        marks
            .iter()
            .map(|(span, kind, label)| kind.span(span.start - before.len()..span.end - before.len()).label(*label)),
    )
}

/// Everything that is wrong, in the order of the files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigErrors(Vec<Diagnostic>);

impl ConfigErrors {
    /// Each of them; there is at least one.
    pub fn iter(&self) -> std::slice::Iter<'_, Diagnostic> {
        self.0.iter()
    }
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, error) in self.0.iter().enumerate() {
            let gap = if i == 0 { "" } else { "\n\n" };
            write!(f, "{gap}{error}")?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigErrors {}

/// Where diagnostics are collected while files are read.
#[derive(Debug, Default)]
pub(super) struct ParseContext(RefCell<Vec<Diagnostic>>, RefCell<BTreeMap<PathBuf, bool>>);

impl ParseContext {
    pub fn report(&self, diagnostic: Diagnostic) {
        self.0.borrow_mut().push(diagnostic);
    }

    /// A file is included, or what may name several, and says something or not.
    pub fn record_include(&self, path: &Path, says_something: bool) {
        self.1.borrow_mut().insert(path.to_owned(), says_something);
    }

    /// All of these.
    pub fn included(&self) -> BTreeMap<PathBuf, bool> {
        self.1.borrow().clone()
    }

    /// Whether there is more in it than anybody reads: a sequence repeats what is wrong in its line half a million times.
    pub fn has_too_many_diagnostics(&self) -> bool {
        self.0.borrow().len() > 1000
    }

    /// `value` with the warnings, or all errors.
    pub fn finish<T>(self, value: impl FnOnce(Vec<Diagnostic>) -> Option<T>) -> Result<T, ConfigErrors> {
        let mut all = self.0.into_inner();
        // By file in the order of reading, then by position: the way a person goes through them.
        let mut files: Vec<Arc<SourceFile>> = Vec::new();
        for diagnostic in &all {
            if !files.iter().any(|file| Arc::ptr_eq(file, &diagnostic.span.file)) {
                files.push(diagnostic.span.file.clone());
            }
        }
        all.sort_by_key(|diagnostic| {
            let file = files.iter().position(|file| Arc::ptr_eq(file, &diagnostic.span.file));
            (file, diagnostic.span.range.as_ref().map(|span| span.start))
        });
        // What is wrong in a line that a sequence repeats is said once.
        all.dedup_by(|again, first| again.span == first.span && again.message == first.message);
        let (errors, warnings): (Vec<_>, Vec<_>) = all.into_iter().partition(|d| d.severity == Severity::Error);
        match value(warnings) {
            Some(value) if errors.is_empty() => Ok(value),
            Some(_) | None => Err(ConfigErrors(errors)),
        }
    }
}

/// The known word that a misspelled one was most likely meant to be.
pub(super) fn closest_match<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let (word, length) = (word.to_lowercase(), word.chars().count());
    let most = length.max(3) / 3;
    // One that is so much longer or shorter cannot be meant, and is not compared: a word may have 65,000 letters.
    let alike = known.into_iter().filter(|known| known.chars().count().abs_diff(length) <= most);
    let (distance, candidate) = alike.map(|known| (strsim::osa_distance(&word, &known.to_lowercase()), known)).min()?;
    (distance <= most).then_some(candidate)
}
