//! Splits preprocessed lines into words and braces, with keepalived's quoting rules.

use super::preprocessor::{Line, is_space};
use crate::diagnostic::{ParseContext, Span, Spanned};
use std::ops::Range;

/// The keywords whose arguments follow [`Quoting::Shell`].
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

/// The other keywords whose argument is a secret, a path or a text to compare. Like a command, it
/// must have been decoded exactly.
const EXACT_KEYWORDS: &[&str] = &[
    "auth_pass",
    "key",
    "password",
    "file",
    "path",
    "process",
    "ca",
    "certificate",
    "notify_fifo",
    "vrrp_notify_fifo",
    "lvs_notify_fifo",
    "state_dump_file",
    "stats_dump_file",
    "json_dump_file",
];

/// The offsets of the digits in `\xHH`, counted from the character after the backslash.
const HEX_DIGITS: Range<usize> = 1..3;
/// The offsets of the digits in the octal escape `\NNN`.
const OCTAL_DIGITS: Range<usize> = 0..3;

/// A word without its quotes.
pub type Word = Spanned<String>;

/// The rules for quotes within a word.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Quoting {
    /// Only double quotes are special, and a quoted part is a separate word.
    Plain,
    /// Backslash escapes and single quotes also work, and adjacent parts form one word.
    Shell,
}

/// A brace, or the words between braces.
#[derive(Clone)]
pub(super) enum Token {
    /// The first word and the others, up to a brace or the end of the line.
    Words {
        head: Word,
        arguments: Vec<Word>,
    },
    Open(Span),
    Close(Span),
}

/// Splits one line into tokens. A brace outside quotes is always a token of its own.
pub(super) fn tokenize(line: &Line, cx: &ParseContext) -> Vec<Token> {
    let mut tokens = Vec::new();
    let mut index = 0;
    while let Some(c) = char_at(line, index) {
        if is_space(c) {
            index += 1;
        } else if matches!(c, '{' | '}') {
            let span = line.span(&line.text[index..=index]);
            tokens.push(if c == '{' {
                Token::Open(span)
            } else {
                Token::Close(span)
            });
            index += 1;
        } else if let Some(Token::Words { head, arguments }) = tokens.last_mut() {
            let quoting = if SHELL_QUOTED_KEYWORDS.contains(&head.value.as_str()) {
                Quoting::Shell
            } else {
                Quoting::Plain
            };
            let word = scan_word(line, &mut index, quoting, cx);

            if let Some(word) = &word
                && (quoting == Quoting::Shell || EXACT_KEYWORDS.contains(&head.value.as_str()))
            {
                cx.check_exact_text(&head.value, &word.value, &word.span);
            }
            arguments.extend(word);
        } else {
            let head = scan_word(line, &mut index, Quoting::Plain, cx);
            tokens.extend(head.map(|head| Token::Words {
                head,
                arguments: Vec::new(),
            }));
        }
    }

    tokens
}

/// Reads the word at `index`, and advances `index` past it.
///
/// Returns `None`, after a warning, if a quote is not closed.
fn scan_word(line: &Line, index: &mut usize, quoting: Quoting, cx: &ParseContext) -> Option<Word> {
    let start = *index;
    let value = match quoting {
        Quoting::Plain => scan_plain_word(line, index),
        Quoting::Shell => scan_shell_word(line, index),
    };

    let span = line.span(&line.text[start..line.text.len().min(*index)]);
    let Some(value) = value else {
        cx.ignore(
            &span,
            "unclosed quote; the rest of the line is ignored, as in keepalived",
        );
        return None;
    };

    Some(Word { value, span })
}

/// [`scan_word`] for [`Quoting::Plain`].
fn scan_plain_word(line: &Line, index: &mut usize) -> Option<String> {
    let rest = &line.text[*index..];
    let word = if char_at(line, *index) == Some('"') {
        let Some(length) = rest[1..].iter().position(|ch| ch.c == '"') else {
            *index = line.text.len();
            return None;
        };
        *index += length + 2;
        &rest[1..=length]
    } else {
        let end = rest.iter().position(|ch| ch.c == '"' || ends_word(ch.c));
        let length = end.unwrap_or(rest.len());
        *index += length;
        &rest[..length]
    };

    Some(word.iter().map(|ch| ch.c).collect())
}

/// [`scan_word`] for [`Quoting::Shell`].
fn scan_shell_word(line: &Line, index: &mut usize) -> Option<String> {
    let mut word = String::new();
    let mut open_quote = None;

    while let Some(c) = char_at(line, *index) {
        match (open_quote, c) {
            (_, '\\') => {
                let escape = decode_escape(|offset| char_at(line, *index + 1 + offset));
                word.extend(escape.decoded);
                *index += escape.length;
            }
            (None, '"' | '\'') => open_quote = Some(c),
            (None, _) if ends_word(c) => break,
            (Some(quote), _) if c == quote => open_quote = None,
            _ => word.push(c),
        }
        *index += 1;
    }

    open_quote.is_none().then_some(word)
}

fn char_at(line: &Line, index: usize) -> Option<char> {
    line.text.get(index).map(|ch| ch.c)
}

/// Whether `c` ends a word outside quotes.
fn ends_word(c: char) -> bool {
    is_space(c) || matches!(c, '{' | '}')
}

/// A decoded backslash escape.
pub struct Escape {
    /// The character that the escape stands for, or `None` for `\x` without digits.
    pub decoded: Option<char>,
    /// The number of characters after the backslash that belong to the escape.
    pub length: usize,
}

/// Decodes a C-style escape. `peek(0)` is the character after the backslash.
pub fn decode_escape(peek: impl Fn(usize) -> Option<char>) -> Escape {
    let Some(first) = peek(0) else {
        return Escape {
            decoded: Some('\\'),
            length: 0,
        };
    };

    let decoded = match first {
        'a' => '\x07',
        'b' => '\x08',
        'E' => '\x1b',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\x0b',
        'x' => return decode_number(peek, HEX_DIGITS, 16),
        '0'..='7' => return decode_number(peek, OCTAL_DIGITS, 8),
        'c' => match peek(1) {
            // `\cX` is the control character Ctrl-X.
            Some(letter) => {
                let decoded = char::from_u32(u32::from(letter) & 0x1f);
                return Escape { decoded, length: 2 };
            }
            None => 'c',
        },
        literal => literal,
    };

    Escape {
        decoded: Some(decoded),
        length: 1,
    }
}

/// Decodes the leading digits at `offsets` as one byte.
fn decode_number(
    peek: impl Fn(usize) -> Option<char>,
    offsets: Range<usize>,
    radix: u32,
) -> Escape {
    let start = offsets.start;
    let digits: Vec<u32> = offsets
        .map_while(|offset| peek(offset)?.to_digit(radix))
        .collect();
    if digits.is_empty() {
        return Escape {
            decoded: None,
            length: start,
        };
    }

    let value = digits.iter().fold(0, |value, digit| value * radix + digit);
    Escape {
        decoded: char::from_u32(value & 0xff),
        length: start + digits.len(),
    }
}
