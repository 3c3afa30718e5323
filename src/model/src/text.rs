//! Decodes the text that people save or paste, and formats the parts that several messages share.

use std::path::Path;

/// The maximum length of a [`single_line`], in characters.
const MAX_TEXT_LENGTH: usize = 1000;

/// Completes a message about text that [`decode`] has replaced.
pub const UNDECODABLE: &str = "has bytes that are not UTF-8; save the file as UTF-8";

/// Decodes a file or an input as UTF-8, or as UTF-16 after its byte order mark. The mark is removed,
/// and undecodable bytes become U+FFFD.
pub fn decode(bytes: &[u8]) -> String {
    let (text, _, _) = encoding_rs::UTF_8.decode(bytes);
    text.into_owned()
}

/// Whether [`decode`] has replaced a part of `text`.
pub fn is_damaged(text: &str) -> bool {
    text.contains(char::REPLACEMENT_CHARACTER)
}

/// A line of a password file cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("line {0} {UNDECODABLE}")]
pub struct UndecodableLine(usize);

/// Decodes the contents of a key or password file, without trailing line breaks.
pub fn decode_secret(bytes: &[u8]) -> Result<String, UndecodableLine> {
    let text = decode(bytes);
    match text.lines().position(is_damaged) {
        Some(index) => Err(UndecodableLine(index + 1)),
        None => Ok(text.trim_end_matches(['\r', '\n']).to_owned()),
    }
}

/// Names `character` if a reader would overlook it or take it for ASCII, as in `a no-break space
/// (U+00A0)`. Editors, mail programs and web pages insert such characters.
pub fn name_misleading(character: char) -> Option<String> {
    let name = match character {
        '\t' | '\n' | '\r' | ' ' => return None,
        '\0' => "a NUL byte, as in a binary file or in UTF-16 without a byte order mark",
        '\u{a0}' | '\u{202f}' => "a no-break space",
        '\u{ad}' => "a soft hyphen",
        '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' => {
            "an invisible character"
        }
        '\u{2010}'..='\u{2015}' | '\u{2212}' => "a typographic dash",
        '\u{2018}'..='\u{201f}' => "a typographic quote",
        '\u{feff}' => "a byte order mark",
        char::REPLACEMENT_CHARACTER => return Some("a byte that is not UTF-8".to_owned()),
        _ if character.is_whitespace() || character.is_control() => "an invisible character",
        _ => return None,
    };

    Some(format!("{name} (U+{:04X})", u32::from(character)))
}

/// Joins the first `shown` items and counts the others, as in `a, b and 3 more`. Without items, the
/// result is empty.
pub fn list_first(shown: usize, items: impl IntoIterator<Item: ToString>) -> String {
    let mut items = items.into_iter();
    let first = items.by_ref().take(shown);
    let first: Vec<_> = first.map(|item| item.to_string()).collect();
    let listed = first.join(", ");

    match items.count() {
        0 => listed,
        others => format!("{listed} and {others} more"),
    }
}

/// Lists up to three names, or else two and the number of the others.
pub fn summarize_names(names: &[String]) -> String {
    const MAX_ITEMS: usize = 3;

    // The number of omitted names takes the place of the last item.
    let listed = if names.len() > MAX_ITEMS {
        MAX_ITEMS - 1
    } else {
        MAX_ITEMS
    };
    list_first(listed, names)
}

/// Makes text from a script, a server or another node safe to print on a terminal.
///
/// Control characters become spaces, and a text longer than 1,000 characters ends in `…`.
pub fn single_line(text: &str) -> String {
    let mut characters = text.trim().chars().map(|character| {
        if character.is_control() {
            ' '
        } else {
            character
        }
    });

    let mut line: String = characters.by_ref().take(MAX_TEXT_LENGTH - 1).collect();
    if let Some(last) = characters.next() {
        let is_cut = characters.next().is_some();
        line.push(if is_cut { '…' } else { last });
    }

    line
}

/// Writes each control character as an escape sequence, such as `\n` or `\u{1b}`.
pub fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }

    escaped
}

/// Quotes `word` for a POSIX shell, if it needs that.
pub fn quote(word: impl ToString) -> String {
    // A NUL is the only cause of an error.
    let quoter = shlex::Quoter::new().allow_nul(true);
    quoter
        .quote(&word.to_string())
        .unwrap_or_default()
        .into_owned()
}

/// Quotes `path` for a shell. `./` keeps a leading `-` from starting an option.
pub fn quote_path(path: impl AsRef<Path>) -> String {
    let path = path.as_ref().to_string_lossy();
    if path.starts_with('-') {
        quote(format!("./{path}"))
    } else {
        quote(path)
    }
}

/// Quotes the arguments of a command for a shell, as in `web --to lb2`.
///
/// If an operand starts with `-`, the result has the form `--to lb2 -- -web`.
pub fn quote_arguments(operands: &[&str], options: &[&str]) -> String {
    let words = if operands.iter().any(|operand| operand.starts_with('-')) {
        [options, &["--"], operands].concat()
    } else {
        [operands, options].concat()
    };

    let words: Vec<_> = words.into_iter().map(quote).collect();
    words.join(" ")
}

/// As [`quote_arguments`], for one operand that no option follows.
pub fn quote_operand(operand: &str) -> String {
    quote_arguments(&[operand], &[])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_becomes_one_bounded_line() {
        assert_eq!(single_line("a\nb\x1b[2Jc\n"), "a b [2Jc");
        let cut = single_line(&"é".repeat(5000));
        assert_eq!(
            (cut.chars().count(), cut.ends_with('…')),
            (MAX_TEXT_LENGTH, true)
        );
        assert_eq!(single_line(&cut), cut);
    }

    #[test]
    fn byte_order_mark_selects_the_encoding_and_is_removed() {
        let files: [&[u8]; 4] = [
            b"B\xc3\xbc",
            b"\xef\xbb\xbfB\xc3\xbc",
            b"\xff\xfeB\0\xfc\0",
            b"\xfe\xff\0B\0\xfc",
        ];
        for bytes in files {
            assert_eq!(decode(bytes), "Bü");
        }
    }

    #[test]
    fn undecodable_secret_is_refused_with_its_line() {
        assert_eq!(decode_secret(b"\xef\xbb\xbfsecret\r\n").unwrap(), "secret");

        let error = decode_secret(b"geh\xe4im\n").unwrap_err().to_string();
        assert!(error.starts_with("line 1 has bytes that are not UTF-8"));
    }

    #[test]
    fn quoted_name_is_one_word_of_a_shell() {
        for name in [
            "web shop; echo $(id)",
            "it's",
            r"a\b",
            "[fd00::1]:80",
            "a=b",
            "",
        ] {
            assert_ne!(quote(name), name);
            assert_eq!(shlex::split(&quote(name)).unwrap(), [name]);
        }
        assert_eq!(quote("10.0.0.1:80/tcp"), "10.0.0.1:80/tcp");
    }

    #[test]
    fn leading_hyphen_starts_no_option() {
        assert_eq!(quote_arguments(&["web"], &["--to", "lb2"]), "web --to lb2");
        assert_eq!(
            quote_arguments(&["-web"], &["--to", "lb2"]),
            "--to lb2 -- -web"
        );
        assert_eq!(quote_operand("-a b"), "-- '-a b'");
        assert_eq!(quote_path("-a b"), "'./-a b'");
    }

    #[test]
    fn only_control_characters_are_escaped() {
        assert_eq!(escape_controls("é\"\n\x1b\u{9b}"), r#"é"\n\u{1b}\u{9b}"#);
    }
}
