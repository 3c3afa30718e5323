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

struct Parser<'a> {
    text: &'a str,
    offset: usize,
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

    /// Parses up to and including `terminator`, or to the end of the text.
    fn parse_list(&mut self, terminator: Option<char>) -> Vec<Pipeline> {
        let mut list = Vec::new();
        let mut pipeline = Pipeline::new();
        let mut command = Command::default();
        let mut subshells = 0_usize;

        while let Some(c) = self.peek() {
            if self.is_at("\\\n") {
                self.offset += "\\\n".len();
            } else if matches!(c, ' ' | '\t' | '\r') {
                self.advance();
            } else if c == '#' {
                self.take_while(|c| c != '\n' && (c != '`' || terminator != Some(c)));
            } else if self.is_at_redirection() {
                self.parse_redirection(&mut command, terminator);
            } else if self.is_at("()") {
                self.offset += "()".len();
                command = Command::default();
            } else if c == '|' && !self.is_at("||") {
                self.advance();
                pipeline.push(std::mem::take(&mut command));
                self.take_while(char::is_whitespace);
            } else if matches!(c, ';' | '&' | '|' | '\n' | '(' | ')') || Some(c) == terminator {
                self.advance();
                self.take_while(|next| next == c && matches!(c, '&' | '|'));
                if Some(c) == terminator && (c != ')' || subshells == 0) {
                    break;
                }

                if !command.words.is_empty() || !command.inputs.is_empty() {
                    pipeline.push(std::mem::take(&mut command));
                }

                match c {
                    '(' => subshells += 1,
                    ')' if subshells == 0 => pipeline.clear(),
                    ')' => subshells -= 1,
                    '\n' => self.skip_here_documents(),
                    _ => {}
                }

                if !pipeline.is_empty() {
                    list.push(std::mem::take(&mut pipeline));
                }
            } else {
                command.words.push(self.parse_word(terminator));
                command.end = self.offset;
            }
        }

        pipeline.push(command);
        list.push(pipeline);
        list
    }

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

    /// Skips nothing if a delimiter is missing, because `<<` is also an arithmetic operator.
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

    fn parse_word(&mut self, terminator: Option<char>) -> Word {
        let start = self.offset;
        let mut word = Word::default();
        let mut is_quoted = false;

        while let Some(c) = self.peek() {
            let is_separator = " \t\r\n;&|<>()".contains(c) && !is_quoted;
            if is_separator || c == '`' && terminator == Some('`') {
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

    fn parse_substitution(&mut self, terminator: char) -> Vec<Pipeline> {
        self.depth += 1;
        let list = self.parse_list(Some(terminator));
        self.depth -= 1;
        list
    }
}
