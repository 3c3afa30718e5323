//! Splits a shell script into pipelines, commands and words (POSIX.1-2017, XCU chapter 2).
//!
//! Any text is accepted. Control structures are not parsed: `if` and `do` are ordinary first words.

use std::ops::Range;

/// Limits recursion into command substitutions.
const MAX_DEPTH: usize = 16;

/// Commands that are joined by `|`.
pub(super) type Pipeline = Vec<Command>;

/// A simple command.
#[derive(Default)]
pub(super) struct Command {
    pub words: Vec<Word>,
    /// The files of `<` redirections.
    pub inputs: Vec<Word>,
    /// The offset after the last word or redirection.
    pub end: usize,
}

/// A program name or an argument.
#[derive(Default)]
pub(super) struct Word {
    /// The text without quotes. Variables and command substitutions are not expanded.
    pub text: String,
    /// Byte offsets in the script, including quotes.
    pub range: Range<usize>,
    /// The contents of its command substitutions.
    pub substitutions: Vec<Pipeline>,
}

/// Parses `script[range]`. Comments, here-documents and `case` patterns are omitted.
pub(super) fn parse(script: &str, range: Range<usize>) -> Vec<Pipeline> {
    Parser {
        text: &script[..range.end],
        offset: range.start,
        depth: 0,
        here_documents: Vec::new(),
    }
    .parse_list(None)
}

/// The pipelines that [`Parser::parse_list`] has collected so far.
#[derive(Default)]
struct ListBuilder {
    list: Vec<Pipeline>,
    pipeline: Pipeline,
    command: Command,
    /// The number of subshells whose `)` is still to come.
    open_subshells: usize,
}

impl ListBuilder {
    /// Ends the current command and its pipeline at `separator`, such as `;` or a parenthesis.
    fn end_pipeline(&mut self, separator: char) {
        if !self.command.words.is_empty() || !self.command.inputs.is_empty() {
            self.end_command();
        }

        match separator {
            '(' => self.open_subshells += 1,
            // A `)` without a `(` ends a `case` pattern, which is not a command.
            ')' if self.open_subshells == 0 => self.pipeline.clear(),
            ')' => self.open_subshells -= 1,
            _ => {}
        }

        if !self.pipeline.is_empty() {
            self.list.push(std::mem::take(&mut self.pipeline));
        }
    }

    fn end_command(&mut self) {
        self.pipeline.push(std::mem::take(&mut self.command));
    }

    fn finish(mut self) -> Vec<Pipeline> {
        self.end_command();
        self.list.push(self.pipeline);
        self.list
    }
}

struct Parser<'a> {
    text: &'a str,
    /// The byte offset of the next character in `text`.
    offset: usize,
    /// The number of command substitutions that enclose `offset`.
    depth: usize,
    /// The delimiters of the here-documents that start after the current line.
    here_documents: Vec<String>,
}

impl<'a> Parser<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.offset..]
    }

    fn peek(&self) -> Option<char> {
        self.rest().chars().next()
    }

    fn advance(&mut self) -> Option<char> {
        let c = self.peek()?;
        self.offset += c.len_utf8();
        Some(c)
    }

    fn is_at(&self, prefix: &str) -> bool {
        self.rest().starts_with(prefix)
    }

    /// Whether a redirection such as `<`, `2>` or `&>` starts here.
    fn is_at_redirection(&self) -> bool {
        let rest = self.rest();
        let operator = rest
            .strip_prefix(|c: char| c.is_ascii_digit() || c == '&')
            .unwrap_or(rest);
        operator.starts_with(['<', '>'])
    }

    fn take_while(&mut self, predicate: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        let length = rest.find(|c| !predicate(c)).unwrap_or(rest.len());
        self.offset += length;
        &rest[..length]
    }

    /// Parses pipelines up to and including `terminator`, or to the end of the text.
    ///
    /// `terminator` is the `)` or the backtick that closes the enclosing command substitution.
    fn parse_list(&mut self, terminator: Option<char>) -> Vec<Pipeline> {
        let mut builder = ListBuilder::default();

        while let Some(c) = self.peek() {
            let is_terminator = Some(c) == terminator;
            match c {
                '\\' if self.is_at("\\\n") => self.offset += "\\\n".len(),
                ' ' | '\t' | '\r' => self.offset += 1,
                '#' => self.skip_comment(terminator),
                _ if self.is_at_redirection() => {
                    self.parse_redirection(&mut builder.command, terminator);
                }
                // In `name() { ... }`, the name defines a function and is not a command.
                '(' if self.is_at("()") => {
                    self.offset += "()".len();
                    builder.command = Command::default();
                }
                '|' if !self.is_at("||") => {
                    self.advance();
                    builder.end_command();
                    self.take_while(char::is_whitespace);
                }
                _ if is_terminator || ";&|\n()".contains(c) => {
                    self.skip_separator(c);

                    let closes_subshell = c == ')' && builder.open_subshells > 0;
                    if is_terminator && !closes_subshell {
                        break;
                    }

                    builder.end_pipeline(c);
                    if c == '\n' {
                        self.skip_here_documents();
                    }
                }
                _ => {
                    builder.command.words.push(self.parse_word(terminator));
                    builder.command.end = self.offset;
                }
            }
        }

        builder.finish()
    }

    /// Skips to the end of the line, or to the backtick that closes a command substitution.
    fn skip_comment(&mut self, terminator: Option<char>) {
        let is_in_backticks = terminator == Some('`');
        self.take_while(|c| !(c == '\n' || (is_in_backticks && c == '`')));
    }

    /// Skips `separator`, together with its repetition in `&&` or `||`.
    fn skip_separator(&mut self, separator: char) {
        self.advance();
        if matches!(separator, '&' | '|') {
            self.take_while(|c| c == separator);
        }
    }

    /// Parses a redirection of `command`. Only input files and here-documents are recorded.
    fn parse_redirection(&mut self, command: &mut Command, terminator: Option<char>) {
        self.take_while(|c| c.is_ascii_digit());
        let operator = self.take_while(|c| matches!(c, '<' | '>' | '&' | '-'));

        let target = if operator == ">&-" {
            Word::default()
        } else {
            self.take_while(|c| matches!(c, ' ' | '\t'));
            self.parse_word(terminator)
        };
        command.end = self.offset;

        match operator {
            "<<" | "<<-" => self.here_documents.push(target.text),
            "<" => command.inputs.push(target),
            _ => {}
        }
    }

    /// Skips the bodies of the here-documents that the previous line has announced.
    ///
    /// Skips nothing if the delimiter never appears, because `<<` is also an arithmetic operator.
    fn skip_here_documents(&mut self) {
        for delimiter in std::mem::take(&mut self.here_documents) {
            let mut length = 0;
            for line in self.rest().split_inclusive('\n') {
                length += line.len();
                if line.trim() == delimiter {
                    self.offset += length;
                    break;
                }
            }
        }
    }

    /// Parses one word, and removes its quotes and backslashes.
    fn parse_word(&mut self, terminator: Option<char>) -> Word {
        let start = self.offset;
        let mut word = Word::default();
        let mut is_quoted = false;

        while let Some(c) = self.peek() {
            let is_separator = " \t\r\n;&|<>()".contains(c) && !is_quoted;
            let closes_substitution = c == '`' && terminator == Some('`');
            if is_separator || closes_substitution {
                break;
            }

            let from = self.offset;
            self.advance();
            match c {
                '"' => is_quoted = !is_quoted,
                '\\' => match self.advance() {
                    Some('\n') | None => {}
                    Some(escaped) => word.text.push(escaped),
                },
                '\'' if !is_quoted => {
                    word.text += self.take_while(|c| c != '\'');
                    self.advance();
                }
                '$' if self.is_at("{") => {
                    self.take_while(|c| !matches!(c, '}' | '\n'));
                    word.text += &self.text[from..self.offset];
                }
                '$' if self.depth < MAX_DEPTH && self.is_at("(") => {
                    self.advance();
                    word.substitutions.extend(self.parse_substitution(')'));
                    word.text += &self.text[from..self.offset];
                }
                '`' if self.depth < MAX_DEPTH => {
                    word.substitutions.extend(self.parse_substitution('`'));
                    word.text += &self.text[from..self.offset];
                }
                _ => word.text.push(c),
            }
        }

        word.range = start..self.offset;
        word
    }

    /// Parses the commands of a substitution whose opening `$(` or backtick has been consumed.
    fn parse_substitution(&mut self, terminator: char) -> Vec<Pipeline> {
        self.depth += 1;
        let list = self.parse_list(Some(terminator));
        self.depth -= 1;
        list
    }
}
