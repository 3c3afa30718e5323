//! An error or a warning with its place in a file, and its rendering.

use crate::finding::Code;
use crate::redact::{enclosing_lines, redact_lines, redact_message};
use crate::source::SourceFile;
use annotate_snippets::{Annotation, AnnotationKind, Level, Origin, Renderer, Snippet};
use hamesh_model::private_text::{PrivateText, remove_marks};
use hamesh_model::text::name_misleading;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// An excerpt that is longer is left out.
const MAX_EXCERPT_BYTES: usize = 1 << 20;

/// A location in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The file.
    pub file: Arc<SourceFile>,
    /// Byte offsets, or `None` for the whole file.
    pub range: Option<Range<usize>>,
}

impl Span {
    pub(crate) fn at(file: &Arc<SourceFile>, range: Range<usize>) -> Self {
        Self {
            file: file.clone(),
            range: Some(range),
        }
    }

    pub(crate) fn whole_file(file: &Arc<SourceFile>) -> Self {
        Self {
            file: file.clone(),
            range: None,
        }
    }

    /// Returns `value` with this location.
    pub(crate) fn attach<T>(&self, value: T) -> Spanned<T> {
        Spanned {
            value,
            span: self.clone(),
        }
    }

    pub(crate) fn start(&self) -> Option<usize> {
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
    pub(crate) help: Option<String>,
    /// A second labelled location, such as an earlier definition.
    related: Option<Spanned<String>>,
    /// Set if a command may refuse the configuration because of this warning.
    pub(super) code: Option<Code>,
    /// Whether the problem is a block that is still open at the end of the input.
    is_unclosed_block: bool,
    /// Whether the parser has skipped text, or has found an instance without addresses.
    pub(super) ignores_text: bool,
    /// If this diagnostic only counts the unlisted ones, those of them that ignore text.
    pub(super) unlisted: Vec<Self>,
    /// The number of further places with the same warning.
    pub(crate) repetitions: usize,
    /// The line and the column, once parsing has ended. Finding them scans the file.
    position: Option<(usize, usize)>,
}

impl Diagnostic {
    pub(crate) fn error(span: &Span, message: impl Into<String>) -> Self {
        Self {
            severity: Severity::Error,
            span: span.clone(),
            message: message.into(),
            label: None,
            help: None,
            related: None,
            code: None,
            is_unclosed_block: false,
            ignores_text: false,
            unlisted: Vec::new(),
            repetitions: 0,
            position: None,
        }
    }

    pub(crate) fn fault(span: &Span, message: impl Into<String>) -> Self {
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

    pub(crate) fn warning(span: &Span, message: impl Into<String>) -> Self {
        Self {
            severity: Severity::Warning,
            ..Self::error(span, message)
        }
    }

    /// A warning about text that has no effect.
    pub(crate) fn ignored(span: &Span, message: impl Into<String>) -> Self {
        Self {
            ignores_text: true,
            ..Self::warning(span, message)
        }
    }

    /// The code of the finding that this warning is.
    pub fn code(&self) -> Code {
        self.code.unwrap_or(Code::OtherWarning)
    }

    /// Lists the warnings of ignored text that this one is, or that it counts. A typing error that
    /// removes something has such a warning. [Complete](Self::complete) one before you show it.
    pub fn list_ignored(&self) -> impl Iterator<Item = &Self> {
        let own = self.ignores_text.then_some(self);
        own.into_iter().chain(&self.unlisted)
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
    pub(super) fn find_misleading_character(&self) -> Option<String> {
        let text = &self.span.file.text;
        let range = self.span.range.as_ref()?;

        // A syntax error can have an empty span before the character.
        let start = enclosing_lines(text, range).start;
        let end = text.ceil_char_boundary(range.end + 1);
        text[start..end].chars().find_map(name_misleading)
    }

    /// Prepares the diagnostic for its readers, unless that has been done. These steps are too slow
    /// for all unlisted ones.
    #[must_use]
    pub fn complete(mut self) -> Self {
        if self.position.is_some() {
            return self;
        }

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
    pub(crate) fn with_code(self, code: Option<Code>) -> Self {
        Self { code, ..self }
    }

    /// Marks a warning about a script that would stop working under hamesh.
    pub(crate) fn blocking_migration(self) -> Self {
        Self {
            code: Some(Code::UnportableScript),
            ..self
        }
    }

    /// Marks a warning about a block that is still open at the end of the input.
    pub(crate) fn unclosed_block(self) -> Self {
        Self {
            is_unclosed_block: true,
            ..self
        }
    }

    pub(crate) fn label(self, label: impl Into<String>) -> Self {
        Self {
            label: Some(label.into()),
            ..self
        }
    }

    pub(crate) fn help(self, help: impl Into<String>) -> Self {
        Self {
            help: Some(help.into()),
            ..self
        }
    }

    /// Suggests the candidate that `word` is most likely a misspelling of, if there is one.
    pub(crate) fn did_you_mean<'a>(
        self,
        word: &str,
        candidates: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        let closest = find_similar(word, candidates);
        Self {
            help: closest.map(|candidate| format!("did you mean `{candidate}`?")),
            ..self
        }
    }

    /// Adds a second labelled location, such as an earlier definition.
    pub(crate) fn related(self, span: &Span, label: impl Into<String>) -> Self {
        Self {
            related: Some(span.attach(label.into())),
            ..self
        }
    }

    /// Whether a partly written file would explain the problem: an unclosed block, or a last line
    /// that is incomplete.
    pub(crate) fn suggests_truncation(&self) -> bool {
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

/// Returns the candidate that `word` is most likely a misspelling of, if there is one.
pub(crate) fn find_similar<'a>(
    word: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let length = word.chars().count();
    let word = word.to_lowercase();
    // Allow one edit for every three characters.
    let max_distance = length.max(3) / 3;

    // Compare lengths first, because the edit distance is expensive for very long words.
    candidates
        .into_iter()
        .filter(|candidate| candidate.chars().count().abs_diff(length) <= max_distance)
        .map(|candidate| {
            let distance = strsim::osa_distance(&word, &candidate.to_lowercase());
            (distance, candidate)
        })
        .filter(|(distance, _)| *distance <= max_distance)
        .min()
        .map(|(_, candidate)| candidate)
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
pub struct ConfigErrors(pub(super) Vec<Diagnostic>);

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
