//! Formatting that several kinds of message share.

/// The maximum length of a [`single_line`], in characters.
const MAX_TEXT_LENGTH: usize = 1000;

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

/// Quotes `word` for a POSIX shell, if it needs that.
pub fn quote(word: impl ToString) -> String {
    let word = word.to_string();
    let is_plain = word
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/._-=".contains(c));

    if is_plain {
        word
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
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
}
