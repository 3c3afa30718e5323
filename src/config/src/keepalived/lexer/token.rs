//! Splits preprocessed lines into words and braces, with keepalived's quoting rules.

use super::preprocessor::{Line, is_space};
use crate::diagnostic::{ParseContext, Span, Spanned};

/// The arguments of these keywords support backslash escapes and single quotes, and adjacent quoted
/// and unquoted parts form one word. After other keywords only double quotes are special, and a
/// quoted part is a separate word.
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

#[derive(Clone)]
pub(super) enum Token {
    /// The first word and the others, up to a brace or the end of the line.
    Words(Word, Vec<Word>),
    Open(Span),
    Close(Span),
}

pub(super) fn tokenize(line: &Line, cx: &ParseContext) -> Vec<Token> {
    let mut tokens = Vec::new();
    let mut index = 0;
    while let Some(c) = line.text.get(index).map(|ch| ch.c) {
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
        } else if let Some(Token::Words(head, arguments)) = tokens.last_mut() {
            let shell_quoting = SHELL_QUOTED_KEYWORDS.contains(&head.value.as_str());
            arguments.extend(scan_word(line, &mut index, shell_quoting, cx));
        } else {
            let head = scan_word(line, &mut index, false, cx);
            tokens.extend(head.map(|head| Token::Words(head, Vec::new())));
        }
    }

    tokens
}

/// Reads the word at `index`, and advances `index` past it. Returns `None` if a quote is not
/// closed.
fn scan_word(
    line: &Line,
    index: &mut usize,
    shell_quoting: bool,
    cx: &ParseContext,
) -> Option<Word> {
    let text = &line.text;
    let start = *index;
    let mut word = String::new();
    let mut terminator = None;

    while let Some(c) = text.get(*index).map(|ch| ch.c) {
        match terminator {
            None | Some('"' | '\'') if shell_quoting && c == '\\' => {
                let (decoded, length) =
                    decode_escape(|offset| Some(text.get(*index + 1 + offset)?.c));
                word.extend(decoded);
                *index += length;
            }
            None if c == '"' && !shell_quoting && *index > start => break,
            None if c == '"' || c == '\'' && shell_quoting => terminator = Some(c),
            None if is_space(c) || matches!(c, '{' | '}') => break,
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
        cx.warn(
            &span,
            "unclosed quote; the rest of the line is ignored, as in keepalived",
        );
        return None;
    }

    Some(Word { value: word, span })
}

/// Decodes a C-style escape. `peek(0)` is the character after the backslash. Returns the decoded
/// character, if any, and the number of characters consumed after the backslash.
pub fn decode_escape(peek: impl Fn(usize) -> Option<char>) -> (Option<char>, usize) {
    let numeric = |skip: usize, max_digits: usize, radix: u32| {
        let digits: Vec<u32> = (skip..skip + max_digits)
            .map_while(|offset| peek(offset)?.to_digit(radix))
            .collect();
        if digits.is_empty() {
            return (None, skip);
        }

        let value = digits.iter().fold(0, |value, digit| value * radix + digit);
        (char::from_u32(value & 0xff), skip + digits.len())
    };

    let Some(c) = peek(0) else {
        return (Some('\\'), 0);
    };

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
        'c' => match peek(1) {
            Some(control) => (char::from_u32(u32::from(control) & 0x1f), 2),
            None => single('c'),
        },
        c => single(c),
    }
}
