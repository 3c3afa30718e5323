//! Builds the tree of statements from tokens. Misplaced braces have the same effect as in keepalived.

use super::grammar::{Block, Process, nested_block, top_level_block};
use super::preprocessor::Preprocessor;
use super::token::{Token, Word, tokenize};
use crate::config::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use crate::config::source::SourceFile;
use std::collections::BTreeMap;
use std::sync::Arc;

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
        Spanned { value, span: self.span().clone() }
    }

    /// The first word and the arguments.
    pub fn words(&self) -> Vec<Word> {
        std::iter::once(&self.head).chain(&self.arguments).cloned().collect()
    }

    /// The statements in the block, if there is one.
    pub fn children(&self) -> &[Self] {
        self.block.as_deref().unwrap_or_default()
    }
}

/// Selects the statements that start with `keyword`.
pub fn with_keyword<'a>(statements: &'a [Statement], keyword: &'static str) -> impl Iterator<Item = &'a Statement> {
    statements.iter().filter(move |statement| statement.keyword() == keyword)
}

/// Returns the top-level statements of `file`, including lines that belong to no block.
pub fn parse(file: &Arc<SourceFile>, config_id: &str, cx: &ParseContext) -> Vec<Statement> {
    let tokens: Vec<_> = Preprocessor::new(file, config_id, cx).flat_map(|line| tokenize(&line, cx)).collect();
    warn_unbalanced_braces(&tokens, cx);
    let mut parser = Parser { tokens: &tokens, position: 0, cx };
    let (mut statements, mut in_block) = (BTreeMap::new(), vec![false; tokens.len()]);
    let mut loose_lines = BTreeMap::new();
    for process in [Process::Parent, Process::Vrrp, Process::Checker] {
        parser.position = 0;
        while let Some(token) = parser.next_token() {
            let Token::Words(head, arguments) = token else { continue };
            let start = parser.position - 1;
            match top_level_block(&head.value) {
                Some((owner, block)) if owner == process => {
                    statements.insert(start, parser.parse_statement(head, arguments, Some(block)));
                    in_block[start..parser.position].fill(true);
                }
                Some(_) => parser.skip_block(),
                None => drop(loose_lines.insert(start, parser.parse_statement(head, arguments, None))),
            }
        }
    }
    statements.extend(loose_lines.into_iter().filter(|(start, _)| !in_block[*start]));
    statements.into_values().collect()
}

fn warn_unbalanced_braces(tokens: &[Token], cx: &ParseContext) {
    let mut unclosed = Vec::new();
    for token in tokens {
        match token {
            Token::Open(span) => unclosed.push(span),
            Token::Close(span) if unclosed.pop().is_none() => {
                cx.warn(span, "unmatched `}`; it is ignored outside a block, as in keepalived");
            }
            Token::Close(_) | Token::Words(..) => {}
        }
    }
    if let Some(span) = unclosed.first() {
        let warning = Diagnostic::warning(span, "unclosed block; it includes the rest of the file, as in keepalived");
        cx.report(warning.help("add the missing `}`").unclosed_block());
    }
}

struct Parser<'a> {
    tokens: &'a [Token],
    position: usize,
    cx: &'a ParseContext,
}

impl<'a> Parser<'a> {
    fn next_token(&mut self) -> Option<&'a Token> {
        let token = self.tokens.get(self.position)?;
        self.position += 1;
        Some(token)
    }

    /// Consumes the next token and returns true if it is `{`.
    fn skip_opening_brace(&mut self) -> bool {
        matches!(self.tokens.get(self.position), Some(Token::Open(_))) && self.next_token().is_some()
    }

    fn skip_block(&mut self) {
        let mut depth = usize::from(self.skip_opening_brace());
        while depth > 0 {
            match self.next_token() {
                Some(Token::Open(_)) => depth += 1,
                Some(Token::Close(_)) => depth -= 1,
                Some(Token::Words(..)) => {}
                None => return,
            }
        }
    }

    fn parse_statement(&mut self, head: &Word, arguments: &[Word], block: Option<Block>) -> Statement {
        let block = block.map(|block| self.parse_block(head, block));
        Statement { head: head.clone(), arguments: arguments.to_vec(), block }
    }

    /// Parses the block of `keyword`, up to its `}` or the end of the input.
    fn parse_block(&mut self, Word { value: keyword, span }: &Word, block: Block) -> Vec<Statement> {
        if !self.skip_opening_brace() {
            let message = format!("`{keyword}` has no `{{`; its block extends to the next `}}`, as in keepalived");
            let warning = Diagnostic::warning(span, message).help("put the contents in braces");
            self.cx.report(if self.position == self.tokens.len() { warning.unclosed_block() } else { warning });
        }
        let mut statements = Vec::new();
        loop {
            match self.next_token() {
                Some(Token::Words(head, arguments)) => {
                    let nested = nested_block(keyword, &head.value).filter(|_| block == Block::Statements);
                    statements.push(self.parse_statement(head, arguments, nested));
                }
                Some(Token::Open(brace)) => {
                    let message = format!("unexpected `{{`; the next `}}` ends `{keyword}`, as in keepalived");
                    self.cx.report(Diagnostic::warning(brace, message).related(span, "in this block"));
                }
                Some(Token::Close(_)) | None => return statements,
            }
        }
    }
}
