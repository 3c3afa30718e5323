//! Splits preprocessed lines into words and braces, with keepalived's quoting rules.

use super::preprocessor::Line;
use crate::config::diagnostic::{ParseContext, Span, Spanned};

/// The arguments of these keywords support backslash escapes and single quotes, and adjacent quoted and unquoted parts
/// form one word. After other keywords only double quotes are special, and a quoted part is a separate word.
const SHELL_QUOTED_KEYWORDS: &[&str] = &[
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

/// A word without its quotes.
pub type Word = Spanned<String>;

pub(super) enum Token {
    Word(Word),
    Open(Span),
    Close(Span),
    EndOfLine,
}

pub(super) fn tokenize(line: &Line, cx: &ParseContext) -> Vec<Token> {
    let mut tokens = Vec::new();
    let (mut index, mut shell_quoting) = (0, false);
    while let Some(c) = line.text.get(index).map(|ch| ch.c) {
        if c.is_whitespace() {
            index += 1;
        } else if matches!(c, '{' | '}') {
            let span = line.span(&line.text[index..=index]);
            tokens.push(if c == '{' { Token::Open(span) } else { Token::Close(span) });
            shell_quoting = false;
            index += 1;
        } else {
            let word = scan_word(line, &mut index, shell_quoting, cx);
            let is_keyword = !matches!(tokens.last(), Some(Token::Word(_)));
            if is_keyword {
                shell_quoting = SHELL_QUOTED_KEYWORDS.contains(&word.value.as_str());
            }
            tokens.push(Token::Word(word));
        }
    }
    tokens.push(Token::EndOfLine);
    tokens
}

/// Reads the word at `index`, and advances `index` past it.
fn scan_word(line: &Line, index: &mut usize, shell_quoting: bool, cx: &ParseContext) -> Word {
    let (text, start) = (&line.text, *index);
    let (mut word, mut terminator) = (String::new(), None);
    while let Some(c) = text.get(*index).map(|ch| ch.c) {
        match terminator {
            None | Some('"' | '\'') if shell_quoting && c == '\\' => {
                let (decoded, length) = decode_escape(|offset| Some(text.get(*index + 1 + offset)?.c));
                word.extend(decoded);
                *index += length;
            }
            None if c == '"' && !shell_quoting && *index > start => break,
            None if c == '"' || c == '\'' && shell_quoting => terminator = Some(c),
            // The braces of an undefined `${NAME}` are part of the word.
            None if c == '{' && word.ends_with('$') => {
                word.push(c);
                terminator = Some('}');
            }
            None if c.is_whitespace() || matches!(c, '{' | '}') => break,
            Some('}') if c == '}' => {
                word.push(c);
                terminator = None;
            }
            Some(quote) if c == quote => {
                terminator = None;
                if !shell_quoting {
                    *index += 1;
                    break;
                }
            }
            None | Some(_) => word.push(c),
        }
        *index += 1;
    }
    let span = line.span(&text[start..text.len().min(*index)]);
    if terminator.is_some() {
        cx.error(&span, "unclosed quote");
    }
    Word { value: word, span }
}

/// Decodes a C-style escape. `peek(0)` is the character after the backslash. Returns the decoded character, if any,
/// and the number of characters consumed after the backslash.
pub fn decode_escape(peek: impl Fn(usize) -> Option<char>) -> (Option<char>, usize) {
    let numeric = |skip: usize, max_digits: usize, radix: u32| {
        let digits: Vec<u32> = (skip..skip + max_digits).map_while(|offset| peek(offset)?.to_digit(radix)).collect();
        let value = digits.iter().fold(0, |value, digit| value * radix + digit);
        (char::from_u32(value & 0xff).filter(|_| !digits.is_empty()), skip + digits.len())
    };
    let Some(c) = peek(0) else { return (Some('\\'), 0) };
    let single = |c| (Some(c), 1);
    match c {
        'a' => single('\x07'),
        'b' => single('\x08'),
        'E' => single('\x1b'),
        'f' => single('\x0c'),
        'n' => single('\n'),
        'r' => single('\r'),
        't' => single('\t'),
        'v' => single('\x0b'),
        'x' => numeric(1, 2, 16),
        '0'..='7' => numeric(0, 3, 8),
        'c' => peek(1).map_or(single('c'), |control| (char::from_u32(u32::from(control) & 0x1f), 2)),
        c => single(c),
    }
}
