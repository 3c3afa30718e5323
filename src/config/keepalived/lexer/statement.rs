//! Builds the tree of statements from tokens.

use super::preprocessor::Preprocessor;
use super::token::{Token, Word, tokenize};
use crate::config::diagnostic::{ParseContext, Span, Spanned};
use crate::config::source::SourceFile;
use std::sync::Arc;

/// keepalived's own grammar needs five levels.
const MAX_BLOCK_DEPTH: usize = 8;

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

    /// Like [`Self::children`], but reports an error if there is no block.
    pub fn require_block(&self, cx: &ParseContext) -> &[Self] {
        if self.block.is_none() {
            cx.error(self.span(), format!("`{}` needs a block in braces", self.keyword()));
        }
        self.children()
    }

    /// Reports an error if there is a block, which would otherwise be skipped silently.
    pub fn forbid_block(&self, cx: &ParseContext) {
        if self.block.is_some() {
            cx.error(self.span(), format!("`{}` does not take a block", self.keyword()));
        }
    }
}

/// Selects the statements that start with `keyword`.
pub fn with_keyword<'a>(statements: &'a [Statement], keyword: &'static str) -> impl Iterator<Item = &'a Statement> {
    statements.iter().filter(move |statement| statement.keyword() == keyword)
}

/// Returns the top-level statements of `file`, or none after a misplaced brace.
pub fn parse(file: &Arc<SourceFile>, config_id: &str, cx: &ParseContext) -> Vec<Statement> {
    let mut tokens = Preprocessor::new(file, config_id, cx).flat_map(|line| tokenize(&line, cx));
    let statements = parse_block(&mut tokens, None, 0, cx);
    // After an error, still report the lexical errors in the rest of the file.
    tokens.for_each(drop);
    statements.unwrap_or_default()
}

/// Parses up to the brace that closes `opening_brace`, or to the end of the input. Returns `None` on a fatal error.
fn parse_block(
    tokens: &mut impl Iterator<Item = Token>,
    opening_brace: Option<&Span>,
    depth: usize,
    cx: &ParseContext,
) -> Option<Vec<Statement>> {
    let mut statements: Vec<Statement> = Vec::new();
    let mut follows_word = false;
    while let Some(token) = tokens.next() {
        let is_word = matches!(token, Token::Word(_));
        match (token, statements.last_mut()) {
            (Token::Word(word), Some(last)) if follows_word => last.arguments.push(word),
            (Token::Word(head), _) => statements.push(Statement { head, arguments: Vec::new(), block: None }),
            (Token::EndOfLine, _) => {}
            (Token::Open(span), Some(last)) if last.block.is_none() => {
                if depth >= MAX_BLOCK_DEPTH {
                    return cx.fail(&span, "blocks are nested too deeply");
                }
                last.block = Some(parse_block(tokens, Some(&span), depth + 1, cx)?);
            }
            (Token::Open(span), _) => return cx.fail(&span, "expected a keyword before `{`"),
            (Token::Close(_), _) if opening_brace.is_some() => return Some(statements),
            (Token::Close(span), _) => return cx.fail(&span, "unmatched `}`"),
        }
        follows_word = is_word;
    }
    if let Some(span) = opening_brace {
        cx.error(span, "unclosed block");
    }
    Some(statements)
}
