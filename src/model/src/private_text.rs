//! Text that may contain secrets, such as the output of a script.
//!
//! Such text is a [`PrivateText`] from the moment it is read, so a message cannot include it
//! unmarked. The mark survives in every message, file and node that the text reaches.
//! [`PrivacyFilter`] removes the text again for readers who are not authenticated. The form of the
//! mark is known only to these two types.

use serde::{Deserialize, Serialize};
use std::fmt;

const OPENING_BRACKET: &str = "⟦";
const CLOSING_BRACKET: &str = "⟧";
/// The length of each bracket in UTF-8.
const BRACKET_BYTES: usize = OPENING_BRACKET.len();
/// The text between the brackets after filtering.
const PLACEHOLDER: &str = "hidden";

/// Text that anonymous clients of the API must not read.
///
/// `Display` and `Debug` mark it for [`PrivacyFilter`], as in `⟦port 8080 refused⟧`. A message that
/// contains it may lose its end, but must keep its start. `Serialize` does not mark it, and is only
/// for messages between the daemon and its supervisor.
#[derive(Default, Serialize, Deserialize)]
pub struct PrivateText(String);

impl PrivateText {
    /// Declares `text` private.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Whether there is no text.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `pattern` occurs in the text.
    pub fn contains(&self, pattern: &str) -> bool {
        self.0.contains(pattern)
    }

    /// Returns the unmarked text. The caller must keep it out of the status and the events.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for PrivateText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A bracket or a line break in the text would end the mark early.
        let text = self
            .0
            .replace(OPENING_BRACKET, "[")
            .replace(CLOSING_BRACKET, "]")
            .replace(char::is_control, " ");
        write!(f, "{OPENING_BRACKET}{text}{CLOSING_BRACKET}")
    }
}

impl fmt::Debug for PrivateText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Whether `text` has a character of the mark.
pub fn has_mark(text: &str) -> bool {
    text.contains(OPENING_BRACKET) || text.contains(CLOSING_BRACKET)
}

/// Removes the marks, but not the text between them, for a reader who may see that.
pub fn remove_marks(text: &str) -> String {
    text.replace(OPENING_BRACKET, "")
        .replace(CLOSING_BRACKET, "")
}

/// The syntax of a filtered document. It determines the end of a truncated [`PrivateText`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Syntax {
    /// The text ends with its JSON string.
    Json,
    /// The text ends with its line.
    Lines,
}

/// Returns the public form of a complete `document`.
pub fn hide_private_text(document: &str, syntax: Syntax) -> String {
    match PrivacyFilter::new(syntax).apply(document.as_bytes()) {
        Some(public) => String::from_utf8_lossy_owned(public),
        None => document.to_owned(),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Public,
    Private,
    /// In private text, after the backslash of a JSON escape.
    Escape,
}

/// Replaces each [`PrivateText`] in one document with `⟦hidden⟧`. The document may be split into
/// chunks at any byte.
pub struct PrivacyFilter {
    syntax: Syntax,
    position: Position,
    /// The last bytes of the input.
    recent: [u8; BRACKET_BYTES],
}

impl PrivacyFilter {
    /// Creates the filter for the start of a document.
    pub fn new(syntax: Syntax) -> Self {
        Self {
            syntax,
            position: Position::Public,
            recent: [0; BRACKET_BYTES],
        }
    }

    /// Returns the public form of the next chunk, or `None` if the chunk needs no change.
    pub fn apply(&mut self, chunk: &[u8]) -> Option<Vec<u8>> {
        let last_of_bracket = OPENING_BRACKET.as_bytes()[BRACKET_BYTES - 1];
        if self.position == Position::Public && !chunk.contains(&last_of_bracket) {
            for &byte in &chunk[chunk.len().saturating_sub(BRACKET_BYTES)..] {
                self.remember(byte);
            }
            return None;
        }

        let mut public = Vec::with_capacity(chunk.len());
        for &byte in chunk {
            self.remember(byte);
            self.position = self.advance(byte, &mut public);
        }
        Some(public)
    }

    fn remember(&mut self, byte: u8) {
        let [_, first, second] = self.recent;
        self.recent = [first, second, byte];
    }

    /// Appends the output for `byte` to `public`, and returns the position after that byte.
    fn advance(&self, byte: u8, public: &mut Vec<u8>) -> Position {
        let is_json = self.syntax == Syntax::Json;
        let terminator = if is_json { b'"' } else { b'\n' };

        match self.position {
            Position::Public if self.ends_with(OPENING_BRACKET) => {
                public.push(byte);
                public.extend_from_slice(PLACEHOLDER.as_bytes());
                public.extend_from_slice(CLOSING_BRACKET.as_bytes());
                Position::Private
            }
            Position::Public => {
                public.push(byte);
                Position::Public
            }
            Position::Private if byte == terminator => {
                public.push(byte);
                Position::Public
            }
            Position::Private if self.ends_with(CLOSING_BRACKET) => Position::Public,
            Position::Private if is_json && byte == b'\\' => Position::Escape,
            Position::Private | Position::Escape => Position::Private,
        }
    }

    fn ends_with(&self, bracket: &str) -> bool {
        self.recent.as_slice() == bracket.as_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_hidden_however_it_is_formatted() {
        let text = PrivateText::new("open ⟧ sesame\nnow");
        let message = format!("{text} {:?}", Some(&text));

        let public = PrivacyFilter::new(Syntax::Lines).apply(message.as_bytes());
        assert_eq!(public.unwrap(), "⟦hidden⟧ Some(⟦hidden⟧)".as_bytes());
    }
}
