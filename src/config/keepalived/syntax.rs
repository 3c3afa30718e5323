//! The syntax of keepalived.conf: lines of words, some with a block in braces.

use super::super::diagnostic::{Diagnostic, ParseContext, Span}; use crate::config::SourceFile;
use super::expand::{Line, Lines, ParseOptions};
use std::sync::Arc;

/// Keywords whose words may have escapes, as C has them, and single quotes. Elsewhere both are what they are.
const ESCAPED: [&str; 19] = [
    "notify",
    "notify_master",
    "notify_backup",
    "notify_fault",
    "notify_stop",
    "notify_deleted",
    "notify_master_rx_lower_pri",
    "notify_up",
    "notify_down",
    "quorum_up",
    "quorum_down",
    "script",
    "misc_path",
    "startup_script",
    "shutdown_script",
    "notify_fifo_script",
    "vrrp_notify_fifo_script",
    "lvs_notify_fifo_script",
    "regex",
];

/// Blocks within blocks; keepalived itself knows no more than five.
const DEEPEST: usize = 8;

/// A word, without its quotes.
#[derive(Clone, Debug)]
pub(super) struct Word {
    pub text: String,
    pub place: Span,
}

/// A line, and the block that belongs to it.
#[derive(Clone, Debug)]
pub(super) struct Statement {
    pub keyword: Word,
    pub arguments: Vec<Word>,
    pub block: Option<Vec<Self>>,
}

enum Token {
    Word(Word),
    Open(Span),
    Close(Span),
    EndOfLine,
}

/// The statements of the file; what is wrong with their form is noted.
pub(super) fn parse(source: &Arc<SourceFile>, setting: &ParseOptions, log: &ParseContext) -> Vec<Statement> {
    // One level per open block; the last statement of a level may still get arguments or its block.
    let mut levels: Vec<(Option<Span>, Vec<Statement>)> = vec![(None, Vec::new())];
    let mut continues = false;
    for token in tokens(source, setting, log) {
        let depth = levels.len();
        let Some((_, level)) = levels.last_mut() else { break };
        match token {
            Token::Word(word) => match level.last_mut().filter(|_| continues) {
                Some(statement) => statement.arguments.push(word),
                None => {
                    level.push(Statement { keyword: word, arguments: Vec::new(), block: None });
                    continues = true;
                }
            },
            Token::EndOfLine => continues = false,
            Token::Open(place) => {
                continues = false;
                if level.last().is_none_or(|statement| statement.block.is_some()) {
                    log.report(Diagnostic::error(&place, "a block without a keyword"));
                    return Vec::new();
                }
                if depth > DEEPEST {
                    log.report(Diagnostic::error(&place, "blocks are nested too deeply"));
                    return Vec::new();
                }
                levels.push((Some(place), Vec::new()));
            }
            Token::Close(place) => {
                continues = false;
                if depth == 1 {
                    log.report(Diagnostic::error(&place, "nothing is open here to be closed"));
                    return Vec::new();
                }
                close(&mut levels);
            }
        }
    }
    while levels.len() > 1 {
        if let Some((Some(open), _)) = levels.last() {
            log.report(Diagnostic::error(open, "this block is never closed"));
        }
        close(&mut levels);
    }
    levels.pop().map(|(_, statements)| statements).unwrap_or_default()
}

fn close(levels: &mut Vec<(Option<Span>, Vec<Statement>)>) {
    let block = levels.pop().map(|(_, block)| block);
    if let Some(owner) = levels.last_mut().and_then(|(_, level)| level.last_mut()) {
        owner.block = block;
    }
}

fn tokens(source: &Arc<SourceFile>, setting: &ParseOptions, log: &ParseContext) -> Vec<Token> {
    let mut tokens = Vec::new();
    for line in Lines::new(source, setting, log) {
        scan(&line, log, &mut tokens);
        tokens.push(Token::EndOfLine);
    }
    tokens
}

/// Words of a line. Behind a keyword of [`ESCAPED`] parts in quotes and parts without make up one word; behind others what is
/// in double quotes is a word of its own.
fn scan(line: &Line, log: &ParseContext, tokens: &mut Vec<Token>) {
    let text = &line.text;
    let (mut at, mut escapes) = (0, false);
    let mut begins = true;
    while let Some(glyph) = text.get(at) {
        let start = at;
        match glyph.c {
            '{' => tokens.push(Token::Open(line.place(&text[at..=at]))),
            '}' => tokens.push(Token::Close(line.place(&text[at..=at]))),
            c if c.is_whitespace() => {}
            _ => {
                let (mut word, mut quote) = (String::new(), None);
                while let Some(c) = text.get(at).map(|glyph| glyph.c) {
                    match quote {
                        None | Some('"' | '\'') if escapes && c == '\\' => {
                            let (escaped, length) = escape(|next| Some(text.get(at + 1 + next)?.c));
                            word.extend(escaped);
                            at += length;
                        }
                        None if c == '"' && !escapes && at > start => break,
                        None if c == '"' || c == '\'' && escapes => quote = Some(c),
                        // A name that is not defined, left as it is.
                        None if c == '{' && word.ends_with('$') => {
                            word.push(c);
                            quote = Some('}');
                        }
                        None if c.is_whitespace() || matches!(c, '{' | '}') => break,
                        Some('}') if c == '}' => {
                            word.push(c);
                            quote = None;
                        }
                        Some(open) if c == open => {
                            quote = None;
                            if !escapes {
                                at += 1;
                                break;
                            }
                        }
                        None | Some(_) => word.push(c),
                    }
                    at += 1;
                }
                let place = line.place(&text[start..at.min(text.len())]);
                if quote.is_some() {
                    log.report(Diagnostic::error(&place, "this quote is never closed"));
                }
                if begins {
                    escapes = ESCAPED.contains(&word.as_str());
                }
                begins = false;
                tokens.push(Token::Word(Word { text: word, place }));
                continue;
            }
        }
        if !glyph.c.is_whitespace() {
            (begins, escapes) = (true, false);
        }
        at += 1;
    }
}

/// What the characters behind a backslash mean, if it is one, and how many they are.
pub(super) fn escape(behind: impl Fn(usize) -> Option<char>) -> (Option<char>, usize) {
    let digits = |skip: usize, most: usize, radix: u32| {
        let digits: Vec<u32> = (skip..skip + most).map_while(|at| behind(at)?.to_digit(radix)).collect();
        let value = digits.iter().fold(0, |value, digit| value * radix + digit);
        (char::from_u32(value & 0xff).filter(|_| !digits.is_empty()), skip + digits.len())
    };
    let Some(c) = behind(0) else { return (Some('\\'), 0) };
    let plain = |c| (Some(c), 1);
    match c {
        'a' => plain('\x07'),
        'b' => plain('\x08'),
        'E' => plain('\x1b'),
        'f' => plain('\x0c'),
        'n' => plain('\n'),
        'r' => plain('\r'),
        't' => plain('\t'),
        'v' => plain('\x0b'),
        'x' => digits(1, 2, 16),
        '0'..='7' => digits(0, 3, 8),
        'c' => match behind(1) {
            Some(c) => (char::from_u32(u32::from(c) & 0x1f), 2),
            None => plain('c'),
        },
        c => plain(c),
    }
}
