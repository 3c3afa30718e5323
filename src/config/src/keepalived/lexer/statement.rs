//! Builds the tree of statements from tokens.
//!
//! Misplaced braces have the same effect as in keepalived.

use super::grammar::{Block, ESSENTIAL_BLOCKS, Process, nested_block, top_level_block};
use super::preprocessor::Preprocessor;
use super::token::{Token, Word, tokenize};
use crate::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use crate::finding::Code;
use crate::source::SourceFile;
use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;

/// The maximum number of words and braces. 100,000 real servers with checks have 2,000,000.
const MAX_WORDS: usize = 4_000_000;
/// The maximum number of lines outside all blocks. A file with more is of another kind.
const MAX_STRAY_LINES: usize = 10_000;

/// A line of the form `HEAD [ARGUMENT ...] [{ BLOCK }]`.
#[derive(Clone, Debug)]
pub struct Statement {
    /// The first word: a keyword or, in a list, an address or a name.
    pub head: Word,
    pub arguments: Vec<Word>,
    pub block: Option<Vec<Self>>,
}

impl Statement {
    /// The text of the first word.
    pub fn keyword(&self) -> &str {
        &self.head.value
    }

    /// The position of the first word.
    pub fn span(&self) -> &Span {
        &self.head.span
    }

    /// Attaches the position of the first word to `value`.
    pub fn spanned<T>(&self, value: T) -> Spanned<T> {
        self.span().attach(value)
    }

    /// The first word and the arguments.
    pub fn words(&self) -> Vec<Word> {
        std::iter::once(&self.head)
            .chain(&self.arguments)
            .cloned()
            .collect()
    }

    /// The statements in the block, if there is one.
    pub fn children(&self) -> &[Self] {
        self.block.as_deref().unwrap_or_default()
    }
}

/// Selects the statements that start with `keyword`.
pub fn with_keyword<'a>(
    statements: &'a [Statement],
    keyword: &'static str,
) -> impl Iterator<Item = &'a Statement> {
    statements
        .iter()
        .filter(move |statement| statement.keyword() == keyword)
}

/// Returns the top-level statements of `file`, including lines that belong to no block.
pub fn parse(file: &Arc<SourceFile>, config_id: &str, cx: &ParseContext) -> Vec<Statement> {
    let mut open_braces = Vec::new();
    let tokens = Preprocessor::new(file, config_id, cx).flat_map(|line| tokenize(&line, cx));
    let words = Cell::new(0);
    let tokens = tokens.take_while(|token| {
        let count = match token {
            Token::Words { arguments, .. } => arguments.len() + 1,
            Token::Open(_) | Token::Close(_) => 1,
        };
        words.update(|total| total + count);
        words.get() <= MAX_WORDS
    });
    let tokens = tokens.inspect(|token| track_braces(token, &mut open_braces, cx));
    let parser = Parser {
        tokens,
        window: VecDeque::new(),
        window_start: 0,
        position: 0,
        is_in_essential_block: false,
        cx,
    };
    let statements = parser.parse_file(&words);

    let whole_file = Span::whole_file(file);
    let Some(statements) = statements else {
        let message = format!(
            "this is no keepalived.conf: more than {MAX_STRAY_LINES} lines are outside all blocks"
        );
        cx.error(&whole_file, message);
        return Vec::new();
    };
    if words.get() > MAX_WORDS {
        cx.error(
            &whole_file,
            format!("the configuration has more than {MAX_WORDS} words"),
        );
        return Vec::new();
    }

    if let Some(span) = open_braces.first() {
        let warning = Diagnostic::ignored(
            span,
            "unclosed block; it includes the rest of the file, as in keepalived",
        );
        cx.report(warning.help("add the missing `}`").unclosed_block());
    }

    statements
}

/// Maintains the stack of open braces, and warns about a `}` that closes none.
fn track_braces(token: &Token, open_braces: &mut Vec<Span>, cx: &ParseContext) {
    match token {
        Token::Open(span) => open_braces.push(span.clone()),
        Token::Close(span) => {
            let opening = open_braces.pop();
            if opening.is_none() {
                cx.ignore(
                    span,
                    "unmatched `}`; it is ignored outside a block, as in keepalived",
                );
            }
        }
        Token::Words { .. } => {}
    }
}

/// The progress of one of keepalived's processes through the file.
#[derive(Clone, Copy)]
struct ProcessCursor {
    process: Process,
    /// The index in the file of the next token that the process reads.
    position: usize,
}

/// Builds statements from a stream of tokens, and can return to a token that it has already read.
struct Parser<'a, I> {
    tokens: I,
    /// The tokens that some of keepalived's processes have read, and others have not.
    window: VecDeque<Token>,
    /// The index in the file of the first token in `window`.
    window_start: usize,
    /// The index in the file of the next token.
    position: usize,
    /// Whether the current top-level block is one of [`ESSENTIAL_BLOCKS`].
    is_in_essential_block: bool,
    cx: &'a ParseContext,
}

impl<I: Iterator<Item = Token>> Parser<'_, I> {
    /// Reads the file once for each of keepalived's [processes](Process).
    ///
    /// The process that is furthest behind reads next. Statements are therefore found in file
    /// order, and only the tokens of about one block are in memory. Returns `None` if the file
    /// exceeds [`MAX_STRAY_LINES`]. It builds no statements from a block in which the count of
    /// `words` exceeds [`MAX_WORDS`], because they would double the memory.
    fn parse_file(mut self, words: &Cell<usize>) -> Option<Vec<Statement>> {
        let mut cursors =
            [Process::Parent, Process::Vrrp, Process::Checker].map(|process| ProcessCursor {
                process,
                position: 0,
            });
        let mut statements = Vec::new();
        // Each token before `parsed_end` has been parsed or skipped.
        let mut parsed_end = 0;
        let mut stray_lines = 0;

        while stray_lines <= MAX_STRAY_LINES {
            cursors.sort_by_key(|cursor| cursor.position);
            let ProcessCursor {
                process,
                position: start,
            } = cursors[0];
            self.restart_at(start);
            let Some(token) = self.next_token() else {
                return Some(statements);
            };

            if let Token::Words { head, arguments } = token.clone() {
                let statement = match top_level_block(&head.value) {
                    Some((owner, block)) if owner == process => {
                        self.read_block_ahead();
                        if words.get() > MAX_WORDS {
                            return Some(Vec::new());
                        }

                        self.is_in_essential_block =
                            ESSENTIAL_BLOCKS.contains(&head.value.as_str());
                        Some(self.parse_statement(head, arguments, Some(block)))
                    }
                    Some(_) => {
                        self.skip_block();
                        None
                    }
                    // A line outside all blocks is parsed only by the first process to reach it.
                    None if start >= parsed_end => {
                        stray_lines += 1;
                        Some(self.parse_statement(head, arguments, None))
                    }
                    None => None,
                };

                if let Some(statement) = statement {
                    statements.push(statement);
                    parsed_end = parsed_end.max(self.position);
                }
            }

            cursors[0].position = self.position;
        }

        None
    }

    /// Continues at `position`, and discards the tokens before it.
    fn restart_at(&mut self, position: usize) {
        self.window.drain(..position - self.window_start);
        self.window_start = position;
        self.position = position;
    }

    fn peek_token(&mut self) -> Option<&Token> {
        let index = self.position - self.window_start;
        if index == self.window.len() {
            self.window.extend(self.tokens.next());
        }

        self.window.get(index)
    }

    fn next_token(&mut self) -> Option<&Token> {
        self.peek_token()?;
        self.position += 1;
        self.window.get(self.position - 1 - self.window_start)
    }

    /// Consumes the next token and returns true if it is `{`.
    fn skip_opening_brace(&mut self) -> bool {
        let is_brace = matches!(self.peek_token(), Some(Token::Open(_)));
        if is_brace {
            self.position += 1;
        }

        is_brace
    }

    /// Skips a block of another process, up to the matching `}`. Skips nothing if no `{` follows.
    fn skip_block(&mut self) {
        let mut depth = usize::from(self.skip_opening_brace());
        while depth > 0 {
            match self.next_token() {
                Some(Token::Open(_)) => depth += 1,
                Some(Token::Close(_)) => depth -= 1,
                Some(Token::Words { .. }) => {}
                None => return,
            }
        }
    }

    /// Loads the tokens of the block that follows, without consuming them.
    fn read_block_ahead(&mut self) {
        let start = self.position;
        self.skip_block();
        self.position = start;
    }

    /// Parses the rest of a statement. `block` is the kind of block that its keyword takes, if any.
    fn parse_statement(
        &mut self,
        head: Word,
        arguments: Vec<Word>,
        block: Option<Block>,
    ) -> Statement {
        let block = block.map(|block| self.parse_block(&head, block));
        Statement {
            head,
            arguments,
            block,
        }
    }

    /// Parses the block that follows `head`, up to its `}` or the end of the input.
    fn parse_block(&mut self, head: &Word, block: Block) -> Vec<Statement> {
        let Word {
            value: keyword,
            span,
        } = head;
        let has_brace = self.skip_opening_brace();
        if !has_brace {
            let message = format!(
                "`{keyword}` has no `{{`; its block extends to the next `}}`, as in keepalived"
            );
            let mut warning = Diagnostic::ignored(span, message).help("put the contents in braces");
            if self.peek_token().is_none() {
                warning = warning.unclosed_block();
            }
            self.cx.report(warning);
        }

        let mut statements = Vec::new();
        loop {
            match self.next_token().cloned() {
                Some(Token::Words { head, arguments }) => {
                    let nested = match block {
                        Block::Statements => nested_block(keyword, &head.value),
                        Block::List => None,
                    };
                    statements.push(self.parse_statement(head, arguments, nested));
                }
                Some(Token::Open(brace)) => {
                    let message = format!(
                        "unexpected `{{`; the next `}}` ends `{keyword}`, as in keepalived"
                    );
                    let code = self.is_in_essential_block.then_some(Code::BrokenBlock);
                    let warning = Diagnostic::ignored(&brace, message).with_code(code);
                    self.cx.report(warning.related(span, "in this block"));
                }
                Some(Token::Close(_)) | None => break,
            }
        }

        statements.shrink_to_fit();
        statements
    }
}
