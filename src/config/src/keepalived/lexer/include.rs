//! Finds and reads the files of an `include` directive.

use super::glob::{TooManyMatches, expand_braces, find_paths, has_wildcard};
use crate::diagnostic::{Diagnostic, ParseContext, Span};
use crate::source::{FileKind, SourceFile};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The requirements on included files, which `include_check` sets.
///
/// There are none by default, so a missing file is not an error.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct IncludeChecks {
    /// Every match must be a regular, non-executable file.
    readable: bool,
    /// The named file, or the directory that a wildcard searches, must exist.
    exists: bool,
    /// A wildcard must match at least one file.
    wildcard_match: bool,
    /// Every alternative in braces must exist.
    brace_match: bool,
}

impl IncludeChecks {
    const ALL: Self = Self {
        readable: true,
        exists: true,
        wildcard_match: true,
        brace_match: true,
    };

    /// Adds the checks that `keyword` implies. Returns `None` if it is not an include directive.
    pub fn for_directive(self, keyword: &str) -> Option<Self> {
        match keyword {
            "include" => Some(self),
            "includer" => Some(Self {
                readable: true,
                ..self
            }),
            "includem" => Some(Self {
                readable: true,
                exists: true,
                ..self
            }),
            "includew" => Some(Self {
                readable: true,
                exists: true,
                wildcard_match: true,
                ..self
            }),
            "includeb" => Some(Self {
                readable: true,
                brace_match: true,
                ..self
            }),
            "includea" => Some(Self::ALL),
            _ => None,
        }
    }

    /// Applies `include_check OPTIONS`. Options with `+` or `-` modify the current checks, and
    /// others replace them.
    pub fn update(&mut self, options: &str, span: &Span, cx: &ParseContext) {
        if options.trim().is_empty() {
            *self = Self::ALL;
        } else if !options.trim_start().starts_with(['+', '-']) {
            *self = Self::default();
        }

        for option in options.split_whitespace() {
            let enabled = !option.starts_with('-');
            match option.trim_start_matches(['+', '-']) {
                // keepalived documents `readable` but implements `read`.
                "readable" | "read" => self.readable = enabled,
                "match" => self.exists = enabled,
                "wildcard_match" => self.wildcard_match = enabled,
                "brace_match" => self.brace_match = enabled,
                _ => {
                    let help = "use readable, match, wildcard_match or brace_match, \
                        optionally after + or -";
                    let message =
                        format!("unknown `include_check` option `{option}`; it is ignored");
                    cx.report(Diagnostic::warning(span, message).help(help));
                }
            }
        }
    }
}

/// Reads the files that match `pattern`, which is relative to the file that contains `span`.
pub(super) fn read_matching(
    pattern: &str,
    checks: IncludeChecks,
    span: &Span,
    cx: &ParseContext,
) -> Vec<Arc<SourceFile>> {
    let paths = find_matching(pattern, checks, span, cx).unwrap_or_else(|error| {
        cx.error(span, error.to_string());
        Vec::new()
    });

    let mut files = Vec::new();
    for path in paths {
        match cx.read(&path) {
            Ok(file) => {
                cx.require_line_feeds(&file);
                cx.record_include(&path, !file.text.trim().is_empty());
                files.push(file);
            }
            // keepalived skips an unreadable file. Here it is an error, because a node with a
            // partial configuration would appear healthy.
            Err(error) => cx.error(span, format!("cannot read {}: {error}", path.display())),
        }
    }

    files
}

/// Returns the regular files that match `pattern`, and reports missing or skipped files
/// as `checks` requires.
fn find_matching(
    pattern: &str,
    checks: IncludeChecks,
    span: &Span,
    cx: &ParseContext,
) -> Result<Vec<PathBuf>, TooManyMatches> {
    let alternatives = expand_braces(pattern)?;
    let mut paths = Vec::new();
    let mut any_missing = false;
    for alternative in &alternatives {
        let resolved = span.file.resolve(alternative);
        let matches = find_paths(&resolved, cx.files.as_ref())?;

        let missing = matches.is_empty() && !may_match_nothing(alternative, &resolved, cx);
        any_missing |= missing;

        let (regular, skipped): (Vec<_>, Vec<_>) = matches
            .into_iter()
            .partition(|path| cx.files.kind(path) == Some(FileKind::File));
        for path in skipped {
            report_skipped(&path, checks, span, cx);
            // Lets a reload detect that a previously included file is now skipped.
            cx.record_include(&path, false);
        }

        cx.record_include(&resolved, !regular.is_empty());
        if missing && checks.brace_match && alternatives.len() > 1 {
            cx.error(span, format!("no file matches `{alternative}`"));
        }
        paths.extend(regular);
    }

    if paths.is_empty() {
        // Naming a file that does not exist differs from a wildcard that matches nothing.
        let is_required = if any_missing {
            checks.exists && alternatives.len() == 1
        } else {
            checks.wildcard_match && has_wildcard(pattern)
        };

        if is_required {
            cx.error(span, format!("no file matches `{pattern}`"));
        } else if any_missing {
            cx.ignore(
                span,
                format!("no file matches `{pattern}`; the include is skipped, as in keepalived"),
            );
        }
    }

    Ok(paths)
}

/// Whether `pattern` is a wildcard in an existing directory, and so does not count as missing if
/// it has no matches. `resolved` is the pattern joined to the directory of the including file.
fn may_match_nothing(pattern: &str, resolved: &Path, cx: &ParseContext) -> bool {
    if !has_wildcard(pattern) {
        return false;
    }
    let Some(directory) = resolved.parent() else {
        return true;
    };

    let name = directory.to_string_lossy();
    name.is_empty() || has_wildcard(&name) || cx.files.kind(directory) == Some(FileKind::Directory)
}

/// Reports a match that is not a regular, non-executable file.
fn report_skipped(path: &Path, checks: IncludeChecks, span: &Span, cx: &ParseContext) {
    let reason = if cx.files.kind(path) == Some(FileKind::Executable) {
        "executable"
    } else {
        "not a regular file"
    };
    let message = format!(
        "{} is skipped because it is {reason}, as in keepalived",
        path.display()
    );

    let diagnostic = if checks.readable {
        Diagnostic::error(span, message)
    } else {
        Diagnostic::ignored(span, message)
    };
    cx.report(diagnostic);
}
