//! Handles comments, `@id` conditions, `$NAME` parameters, repetitions and includes.
//!
//! As in keepalived, substitution is textual, and a parameter is expanded where it is used. Each
//! output character keeps its source position for diagnostics. Substituted text takes the position
//! of the reference that it replaces.

use super::include::{self, IncludeChecks};
use super::repetition::{Repetition, is_parameter_name, parse_repetition};
use crate::diagnostic::{Diagnostic, ParseContext, Span};
use crate::source::SourceFile;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// The maximum number of lines from repetitions, parameters and included files together.
/// keepalived's largest example generates 400,000.
const MAX_GENERATED_LINES: usize = 500_000;
/// The maximum number of included files. A file counts each time that it is included.
const MAX_INCLUDED_FILES: usize = 10_000;
/// The maximum number of substitutions in one line, which stops recursive parameters.
const MAX_SUBSTITUTIONS: usize = 1_000;
/// The maximum length of a line without its comment, before and after a substitution.
const MAX_LINE_CHARS: usize = 65_536;
/// The maximum total length of the generated lines, and of the lines after each substitution. It
/// bounds the time of an expansion.
const MAX_EXPANDED_CHARS: usize = 500_000_000;
/// The maximum nesting depth of includes and multi-line parameters.
const MAX_NESTING: usize = 32;

/// A character and its byte range in the source file.
#[derive(Clone, Copy, Debug)]
pub(super) struct SourceChar {
    pub c: char,
    from: u32,
    to: u32,
}

/// A line without its comment.
#[derive(Clone, Debug)]
pub(super) struct Line {
    pub text: Vec<SourceChar>,
    pub file: Arc<SourceFile>,
    /// The number of enclosing includes and multi-line parameters.
    depth: usize,
}

impl Line {
    /// The source range that covers `chars`.
    pub fn span(&self, chars: &[SourceChar]) -> Span {
        let from = chars.iter().map(|ch| ch.from).min().unwrap_or(0);
        let to = chars.iter().map(|ch| ch.to).max().unwrap_or(0);
        Span::at(&self.file, from as usize..to as usize)
    }

    /// Replaces the characters in `range` with `value`, which takes over their source position.
    fn replace(&mut self, range: Range<usize>, value: &str) {
        let first = self.text[range.start];
        let last = self.text[range.end - 1];
        let from = first.from.min(last.from);
        let to = first.to.max(last.to);

        self.text
            .splice(range, value.chars().map(|c| SourceChar { c, from, to }));
    }
}

/// An entry in the stack of unread input.
enum Input {
    /// A file, unread from byte `offset`.
    File {
        file: Arc<SourceFile>,
        offset: usize,
        depth: usize,
    },
    /// One line of a multi-line parameter.
    Line(Line),
    /// A line that is emitted once per iteration.
    Repeat { repetition: Repetition, rest: Line },
}

/// The outcome of substituting the parameters of a line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Substitution {
    /// The line has no defined parameters.
    Unchanged,
    /// The line was changed in place.
    Changed,
    /// The line must be dropped. Either it caused an error, or it expanded to several lines, which
    /// were pushed as new input.
    Consumed,
}

/// The input has exceeded a limit, which has been reported.
struct LimitExceeded;

/// An iterator over the expanded lines of a file and its includes.
pub(super) struct Preprocessor<'a> {
    /// The ID that `@id` conditions are compared with.
    config_id: &'a str,
    cx: &'a ParseContext,
    /// The unread input, as a stack: the last entry is read next.
    inputs: Vec<Input>,
    /// The current value of each parameter, by name.
    definitions: BTreeMap<String, String>,
    include_checks: IncludeChecks,
    generated_lines: usize,
    expanded_chars: usize,
    /// The substitutions in the current line.
    substitutions: usize,
    included_files: usize,
    /// Undefined parameters that already have a diagnostic.
    reported_names: BTreeSet<String>,
}

impl<'a> Preprocessor<'a> {
    pub fn new(file: &Arc<SourceFile>, config_id: &'a str, cx: &'a ParseContext) -> Self {
        let inputs = vec![Input::File {
            file: file.clone(),
            offset: 0,
            depth: 0,
        }];
        Self {
            config_id,
            cx,
            inputs,
            definitions: BTreeMap::new(),
            include_checks: IncludeChecks::default(),
            generated_lines: 0,
            expanded_chars: 0,
            substitutions: 0,
            included_files: 0,
            reported_names: BTreeSet::new(),
        }
    }

    /// Takes the next line from `input`, and pushes the remainder back onto the stack. Returns
    /// `None` if `input` is exhausted, or if too many lines have been generated.
    fn take_line(&mut self, input: Input) -> Option<Line> {
        match input {
            Input::Line(line) => Some(line),
            Input::File {
                file,
                mut offset,
                depth,
            } => {
                let text = read_logical_line(&file, &mut offset)?;
                self.inputs.push(Input::File {
                    file: file.clone(),
                    offset,
                    depth,
                });

                let line = Line { text, file, depth };
                if line.text.len() > MAX_LINE_CHARS {
                    let message = format!("the line has more than {MAX_LINE_CHARS} characters");
                    self.give_up(&line.span(&line.text[..1]), message);
                    return None;
                }

                // Included lines count, because a file can be included many times.
                if depth > 0 {
                    self.count_line(&line.span(&line.text), line.text.len())
                        .ok()?;
                }
                Some(line)
            }
            Input::Repeat {
                mut repetition,
                rest,
            } => {
                self.definitions.extend(repetition.next()?);
                self.count_line(&rest.span(&rest.text), rest.text.len())
                    .ok()?;

                self.inputs.push(Input::Repeat {
                    repetition,
                    rest: rest.clone(),
                });
                Some(rest)
            }
        }
    }

    /// Counts a generated line of `length` characters.
    fn count_line(&mut self, span: &Span, length: usize) -> Result<(), LimitExceeded> {
        self.generated_lines += 1;
        if self.generated_lines > MAX_GENERATED_LINES {
            let message =
                format!("the configuration expands to more than {MAX_GENERATED_LINES} lines");
            self.give_up(span, message);
            return Err(LimitExceeded);
        }

        self.count_characters(span, length)
    }

    fn count_characters(&mut self, span: &Span, length: usize) -> Result<(), LimitExceeded> {
        self.expanded_chars += length;
        if self.expanded_chars > MAX_EXPANDED_CHARS {
            let message = format!("the expansion takes more than {MAX_EXPANDED_CHARS} characters");
            self.give_up(span, message);
            return Err(LimitExceeded);
        }

        Ok(())
    }

    /// Reports an exceeded limit, and discards all input.
    fn give_up(&mut self, span: &Span, message: String) {
        self.cx.error(span, message);
        self.inputs.clear();
    }

    /// Applies the conditions, definitions, repetitions and parameters in a line.
    ///
    /// Returns `None` if the line produces no output, or if its expansion was pushed as new input.
    fn expand(&mut self, mut line: Line) -> Option<Line> {
        self.substitutions = 0;
        loop {
            trim(&mut line.text);
            if line.text.first()?.c == '@' {
                let applies = self.strip_condition(&mut line);
                if !applies {
                    return None;
                }
            } else if starts_with(&line.text, "~SEQ") || starts_with(&line.text, "~LST") {
                self.push_repetition(line);
                return None;
            } else if let Some((name, value)) = parse_definition(&line.text) {
                self.definitions.insert(name, value);
                return None;
            } else {
                match self.substitute(&mut line) {
                    Substitution::Unchanged => return Some(line),
                    // The new text may start with a condition, a repetition or a definition.
                    Substitution::Changed => {}
                    Substitution::Consumed => return None,
                }
            }
        }
    }

    /// Strips a leading `@id` or `@^id`. Returns whether the line applies to this node.
    fn strip_condition(&self, line: &mut Line) -> bool {
        let end = first_word_len(&line.text);
        let word: String = line.text.drain(..end).skip(1).map(|ch| ch.c).collect();
        match word.strip_prefix('^') {
            Some(excluded) => excluded != self.config_id,
            None => word == self.config_id,
        }
    }
}

/// Parameters and repetitions.
impl Preprocessor<'_> {
    /// Replaces each reference to a defined parameter with its value.
    fn substitute(&mut self, line: &mut Line) -> Substitution {
        let mut offset = 0;
        let mut result = Substitution::Unchanged;
        while let Some(Reference { range, name }) = find_reference(&line.text, offset) {
            let span = line.span(&line.text[range.clone()]);
            let Some(value) = self.parameter_value(&name, &line.file, &span) else {
                offset = range.end;
                continue;
            };

            offset = range.start;
            // These expand to literal characters, which are not scanned again.
            if ["_HASH", "_BANG"].contains(&name.as_str()) {
                offset += value.chars().count();
            }

            line.replace(range, &value);
            result = Substitution::Changed;
            self.substitutions += 1;
            if self.count_characters(&span, line.text.len()).is_err() {
                return Substitution::Consumed;
            }

            if self.substitutions > MAX_SUBSTITUTIONS
                || line.text.len() > MAX_LINE_CHARS
                || line.depth > MAX_NESTING
            {
                self.cx.error(
                    &span,
                    format!(
                        "the expansion of `{name}` is recursive or too large: a line takes \
                         {MAX_SUBSTITUTIONS} substitutions, {MAX_LINE_CHARS} characters and \
                         {MAX_NESTING} levels"
                    ),
                );
                // Avoid repeating the costly expansion in every iteration of a sequence.
                self.definitions.insert(name, String::new());
                return Substitution::Consumed;
            }

            if value.contains('\n') {
                self.push_lines(line, &span);
                return Substitution::Consumed;
            }
        }

        result
    }

    /// Pushes the non-empty lines of a multi-line expansion as new input.
    fn push_lines(&mut self, expansion: &Line, span: &Span) {
        // The input is a stack, so the last line is pushed first.
        for text in expansion.text.rsplit(|ch| ch.c == '\n') {
            if text.is_empty() {
                continue;
            }
            if self.count_line(span, text.len()).is_err() {
                break;
            }

            self.inputs.push(Input::Line(Line {
                text: text.to_vec(),
                file: expansion.file.clone(),
                depth: expansion.depth + 1,
            }));
        }
    }

    /// Returns the current value of a user-defined or built-in parameter.
    fn parameter_value(&mut self, name: &str, file: &SourceFile, span: &Span) -> Option<String> {
        let mut words = name.split_whitespace();
        let head = words.next()?;
        let argument = words.next();

        let value = match (head, argument) {
            ("_PWD", None) => {
                let directory = file.path.parent().unwrap_or(Path::new(""));
                let directory = std::path::absolute(directory).unwrap_or(directory.into());
                Some(directory.to_string_lossy().into_owned())
            }
            ("_INSTANCE", None) => Some(self.config_id.to_owned()),
            ("_HASH", None) => Some("#".to_owned()),
            ("_BANG", None) => Some("!".to_owned()),
            ("_ENV", Some(variable)) => self.cx.files.env_var(variable),
            ("_RANDOM", minimum) => {
                let value = minimum.unwrap_or("0");
                let message = format!(
                    "`_RANDOM` would change on every reload; its minimum, {value}, is used"
                );
                self.cx
                    .report(Diagnostic::warning(span, message).help("use a fixed value"));
                Some(value.to_owned())
            }
            (name, None) => self.definitions.get(name).cloned(),
            (_, Some(_)) => None,
        };

        if value.is_none() && !self.reported_names.contains(name) {
            self.reported_names.insert(name.to_owned());
            self.cx.ignore(
                span,
                format!("undefined parameter `{name}` is left unexpanded, as in keepalived"),
            );
        }

        value
    }

    /// Parses a leading `~SEQ(...)` or `~LST(...)`, which repeats the rest of the line.
    fn push_repetition(&mut self, mut line: Line) {
        let span = line.span(&line.text);
        let Some(close) = find_closing_parenthesis(&line.text) else {
            self.cx
                .ignore(&span, "unclosed parenthesis; the line is ignored");
            return;
        };

        let rest = Line {
            text: line.text.split_off(close + 1),
            ..line.clone()
        };
        // `parse_repetition` expects no closing parenthesis.
        line.text.pop();

        if let Some(repetition) = self.expand_repetition(line) {
            self.inputs.push(Input::Repeat { repetition, rest });
        }
    }

    /// Substitutes the parameters in a `~SEQ` or `~LST` directive, and parses it. Returns `None`,
    /// after a diagnostic, if it is invalid.
    fn expand_repetition(&mut self, mut directive: Line) -> Option<Repetition> {
        let span = directive.span(&directive.text);
        let substitution = self.substitute(&mut directive);
        if substitution == Substitution::Consumed {
            let message = "the arguments of a sequence or list must expand to a single line";
            return self.cx.fail(&span, message);
        }

        let text: String = directive.text.iter().map(|ch| ch.c).collect();
        let repetition = parse_repetition(&text);
        if repetition.is_none() {
            let message = "invalid sequence or list; the line is ignored";
            let help = "use ~SEQ(NAME, START, STEP, END), ~LST(NAME, VALUE, ...) or \
                        ~LST({NAME, ...}, {VALUE, ...}, ...)";
            self.cx
                .report(Diagnostic::ignored(&span, message).help(help));
        }

        repetition
    }
}

/// Includes.
impl Preprocessor<'_> {
    /// Handles `include`, its variants and `include_check`. Returns false for any other line.
    fn handle_include(&mut self, line: &Line) -> bool {
        if !starts_with(&line.text, "include") {
            return false;
        }

        let text: String = line.text.iter().map(|ch| ch.c).collect();
        let (keyword, argument) = text.split_once(is_space).unwrap_or((&text, ""));
        if keyword == "include_check" {
            self.include_checks
                .update(argument, &line.span(&line.text), self.cx);
            return true;
        }

        let Some(checks) = self.include_checks.for_directive(keyword) else {
            return false;
        };

        self.include_files(line, keyword, argument.trim(), checks);
        true
    }

    /// Pushes the files that the directive `KEYWORD PATTERN` on `line` includes.
    fn include_files(&mut self, line: &Line, keyword: &str, pattern: &str, checks: IncludeChecks) {
        let span = line.span(&line.text);
        self.cx.check_exact_text(keyword, pattern, &span);

        if pattern.starts_with(['"', '\'']) {
            let message = format!(
                "the quotes are part of the path {pattern}; the include is skipped, \
                 as in keepalived"
            );
            self.cx
                .report(Diagnostic::ignored(&span, message).help("remove the quotes"));
            // Lets a reload detect that a previously included file is now skipped.
            let unquoted = span.file.resolve(pattern.trim_matches(['"', '\'']));
            let has_content = false;
            self.cx.record_include(&unquoted, has_content);
        } else if pattern.is_empty() {
            self.cx.ignore(
                &span,
                format!("`{keyword}` needs a path; the line is ignored"),
            );
        } else if line.depth >= MAX_NESTING {
            self.cx.error(
                &span,
                format!("includes are nested too deeply, beyond {MAX_NESTING} levels"),
            );
        } else {
            let files = include::read_matching(pattern, checks, &span, self.cx);
            self.push_files(files, line.depth + 1, &span);
        }
    }

    /// Pushes included files as new input, so that the first of them is read next.
    fn push_files(&mut self, files: Vec<Arc<SourceFile>>, depth: usize, span: &Span) {
        for file in files.into_iter().rev() {
            if self.is_being_read(&file.path) {
                self.cx.error(
                    span,
                    format!("{} is included recursively", file.path.display()),
                );
                continue;
            }

            self.included_files += 1;
            if self.included_files > MAX_INCLUDED_FILES {
                let message =
                    format!("the configuration includes more than {MAX_INCLUDED_FILES} files");
                self.give_up(span, message);
                break;
            }

            self.inputs.push(Input::File {
                file,
                offset: 0,
                depth,
            });
        }
    }

    /// Whether `path` is in the chain of includes that leads to the current line.
    fn is_being_read(&self, path: &Path) -> bool {
        let files = self.cx.files.as_ref();
        // A file at offset 0 has only been queued by a pattern with several matches.
        self.inputs.iter().any(|input| {
            let Input::File {
                file, offset: 1.., ..
            } = input
            else {
                return false;
            };
            files.canonical(&file.path) == files.canonical(path)
        })
    }
}

impl Iterator for Preprocessor<'_> {
    type Item = Line;

    fn next(&mut self) -> Option<Line> {
        loop {
            let input = self.inputs.pop()?;
            let Some(line) = self.take_line(input) else {
                continue;
            };
            let Some(line) = self.expand(line) else {
                continue;
            };
            let is_include = self.handle_include(&line);
            if !is_include {
                return Some(line);
            }
        }
    }
}

/// Reads one line, or a parameter definition with its continuation lines. Returns `None` at the end
/// of the file.
fn read_logical_line(file: &SourceFile, offset: &mut usize) -> Option<Vec<SourceChar>> {
    let mut text = read_physical_line(file, offset)?;
    if !is_definition(&text) {
        return Some(text);
    }

    let mut continues = strip_continuation(&mut text);
    while continues && text.len() <= MAX_LINE_CHARS {
        let begin = *offset;
        let Some(mut more) = read_physical_line(file, offset) else {
            break;
        };

        if more.is_empty() {
            // An empty line ends the definition, but a comment line does not.
            let source = &file.text[begin..*offset];
            if source.trim_end_matches(['\r', '\n']).is_empty() {
                break;
            }
            continue;
        }

        continues = strip_continuation(&mut more);
        let line_start = more.first().map_or(0, |ch| ch.from);
        text.push(SourceChar {
            c: '\n',
            from: line_start,
            to: line_start,
        });
        text.extend(more);
    }

    Some(text)
}

/// Whether `text` defines a parameter, after any `@id` conditions.
fn is_definition(mut text: &[SourceChar]) -> bool {
    while starts_with(text, "@") {
        text = &text[first_word_len(text)..];
        text = &text[leading_space_len(text)..];
    }

    parse_definition(text).is_some()
}

/// Removes a trailing `\` and the white space before it. Returns whether there was a `\`.
fn strip_continuation(text: &mut Vec<SourceChar>) -> bool {
    let backslash = text.pop_if(|ch| ch.c == '\\');
    trim(text);
    backslash.is_some()
}

/// Reads one line and strips white space and the comment. `#` and `!` are literal in double quotes
/// or after `\`.
fn read_physical_line(file: &SourceFile, offset: &mut usize) -> Option<Vec<SourceChar>> {
    let rest = file.text.get(*offset..).filter(|rest| !rest.is_empty())?;
    let line = rest.split_inclusive('\n').next()?;
    let begin = *offset;
    *offset += line.len();

    let mut text: Vec<SourceChar> = Vec::with_capacity(line.len().min(MAX_LINE_CHARS));
    let mut quoted = false;
    let mut escaped = false;
    for (index, c) in line.trim_end_matches(is_space).char_indices() {
        match c {
            '#' | '!' if !quoted && !escaped => break,
            '#' | '!' if !quoted => {
                // Remove the backslash.
                text.pop();
            }
            '"' if !escaped => quoted = !quoted,
            _ => {}
        }
        escaped = c == '\\' && !escaped;

        // `FileSource` limits files to far less than 4 GiB.
        let from = u32::try_from(begin + index).unwrap_or(u32::MAX);
        let to = u32::try_from(begin + index + c.len_utf8()).unwrap_or(u32::MAX);
        if !text.is_empty() || !is_space(c) {
            text.push(SourceChar { c, from, to });
        }

        // The caller refuses such a line.
        if text.len() > MAX_LINE_CHARS {
            return Some(text);
        }
    }

    trim(&mut text);
    Some(text)
}

/// Whether `c` separates words. keepalived treats non-ASCII white space, such as a no-break
/// space, as part of a word.
pub(super) fn is_space(c: char) -> bool {
    c.is_ascii() && c.is_whitespace()
}

fn trim(text: &mut Vec<SourceChar>) {
    while text.pop_if(|ch| is_space(ch.c)).is_some() {}
    text.drain(..leading_space_len(text));
}

fn leading_space_len(text: &[SourceChar]) -> usize {
    text.iter().take_while(|ch| is_space(ch.c)).count()
}

fn first_word_len(text: &[SourceChar]) -> usize {
    text.iter()
        .position(|ch| is_space(ch.c))
        .unwrap_or(text.len())
}

fn starts_with(text: &[SourceChar], prefix: &str) -> bool {
    text.len() >= prefix.len() && text.iter().zip(prefix.chars()).all(|(ch, c)| ch.c == c)
}

/// Returns the index of the parenthesis that closes the first opening one.
fn find_closing_parenthesis(text: &[SourceChar]) -> Option<usize> {
    let mut depth = 0;
    for (offset, ch) in text.iter().enumerate() {
        match ch.c {
            '(' => depth += 1,
            ')' if depth == 1 => return Some(offset),
            ')' => depth -= 1,
            _ => {}
        }
    }

    None
}

/// Parses `$NAME=VALUE` into name and value. A multi-line value starts on the next line.
fn parse_definition(text: &[SourceChar]) -> Option<(String, String)> {
    if !starts_with(text, "$") {
        return None;
    }

    let equals = text.iter().position(|ch| ch.c == '=')?;
    let name: String = text[1..equals].iter().map(|ch| ch.c).collect();
    if !is_parameter_name(&name) {
        return None;
    }

    let value: String = text[equals + 1..].iter().map(|ch| ch.c).collect();
    let value = value.trim_start_matches([' ', '\t']);
    Some((name, value.trim_prefix('\n').to_owned()))
}

/// A use of a parameter in a line.
struct Reference {
    /// The indices of its characters, including the `$` and any braces.
    range: Range<usize>,
    name: String,
}

/// Finds the first `${NAME}`, `${_ENV NAME}` or `$NAME` at or after the index `from`. A name
/// without braces ends at white space, `,` or `)`.
fn find_reference(text: &[SourceChar], from: usize) -> Option<Reference> {
    (from..text.len())
        .filter(|offset| text[*offset].c == '$')
        .find_map(|offset| parse_reference(text, offset))
}

/// Parses the reference whose `$` is at `offset`.
fn parse_reference(text: &[SourceChar], offset: usize) -> Option<Reference> {
    let braced = text.get(offset + 1)?.c == '{';
    let begin = offset + if braced { 2 } else { 1 };
    let ends = |ch: &SourceChar| {
        if braced {
            ch.c == '}'
        } else {
            is_space(ch.c) || [',', ')'].contains(&ch.c)
        }
    };
    let end = match text[begin..].iter().position(ends) {
        Some(length) => begin + length,
        None if braced => return None,
        None => text.len(),
    };

    let name: String = text[begin..end].iter().map(|ch| ch.c).collect();
    if !is_parameter_name(name.split_whitespace().next()?) {
        return None;
    }

    let range = offset..end + usize::from(braced);
    Some(Reference { range, name })
}
