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
        self.peek().inspect(|c| self.offset += c.len_utf8())
    }

    fn accept(&mut self, prefix: &str) -> bool {
        let found = self.rest().starts_with(prefix);
        self.offset += if found { prefix.len() } else { 0 };
        found
    }

    fn take_while(&mut self, predicate: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        let length = rest.find(|c| !predicate(c)).unwrap_or(rest.len());
        self.offset += length;
        &rest[..length]
    }

    /// Parses up to and including `terminator`, or to the end of the text.
    fn parse_list(&mut self, terminator: Option<char>) -> Vec<Pipeline> {
        let (mut list, mut pipeline, mut command) =
            (Vec::new(), Pipeline::new(), Command::default());
        let mut subshells = 0_usize;
        while let Some(c) = self.peek() {
            let is_empty = command.words.is_empty() && command.inputs.is_empty();
            let operator = self
                .rest()
                .strip_prefix(|c: char| c.is_ascii_digit() || c == '&')
                .unwrap_or(self.rest());
            if self.accept("\\\n") || matches!(c, ' ' | '\t' | '\r') && self.advance().is_some() {
                // Separates words.
            } else if c == '#' {
                self.take_while(|c| c != '\n' && (c != '`' || terminator != Some(c)));
            } else if operator.starts_with(['<', '>']) {
                self.parse_redirection(&mut command, terminator);
            } else if self.accept("()") {
                command = Command::default();
            } else if c == '|' && !self.rest().starts_with("||") {
                self.advance();
                pipeline.push(std::mem::take(&mut command));
                self.take_while(char::is_whitespace);
            } else if matches!(c, ';' | '&' | '|' | '\n' | '(' | ')') || Some(c) == terminator {
                self.advance();
                self.take_while(|next| next == c && matches!(c, '&' | '|'));
                if Some(c) == terminator && (c != ')' || subshells == 0) {
                    break;
                }
                pipeline.extend((!is_empty).then(|| std::mem::take(&mut command)));
                match c {
                    '(' => subshells += 1,
                    ')' if subshells == 0 => pipeline.clear(),
                    ')' => subshells -= 1,
                    '\n' => self.skip_here_documents(),
                    _ => {}
                }
                list.extend((!pipeline.is_empty()).then(|| std::mem::take(&mut pipeline)));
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
        self.take_while(|c| matches!(c, ' ' | '\t') && operator != ">&-");
        let target = if operator == ">&-" {
            Word::default()
        } else {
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
            if self
                .rest()
                .split_inclusive('\n')
                .inspect(|line| length += line.len())
                .any(|line| line.trim() == delimiter)
            {
                self.offset += length;
            }
        }
    }

    fn parse_word(&mut self, terminator: Option<char>) -> Word {
        let (start, mut word, mut is_quoted) = (self.offset, Word::default(), false);
        while let Some(c) = self.peek() {
            let is_separator = " \t\r\n;&|<>()".contains(c) && !is_quoted;
            if is_separator || c == '`' && terminator == Some('`') {
                break;
            }
            let from = self.offset;
            self.advance();
            match c {
                '"' => is_quoted = !is_quoted,
                '\\' => word.text.extend(self.advance().filter(|c| *c != '\n')),
                '\'' if !is_quoted => {
                    word.text += self.take_while(|c| c != '\'');
                    self.advance();
                }
                '$' if self.accept("{") => {
                    self.take_while(|c| !matches!(c, '}' | '\n'));
                    word.text += &self.text[from..self.offset];
                }
                '$' | '`' if self.depth < MAX_DEPTH && (c == '`' || self.accept("(")) => {
                    self.depth += 1;
                    word.substitutions.extend(self.parse_list(Some(if c == '`' {
                        c
                    } else {
                        ')'
                    })));
                    self.depth -= 1;
                    word.text += &self.text[from..self.offset];
                }
                _ => word.text.push(c),
            }
        }
        Word {
            range: start..self.offset,
            ..word
        }
    }
}
