//! Hides private text, such as the output of scripts, in the responses to anonymous clients.
//!
//! [`mark_private`](hamesh_model::text::mark_private) encloses such text in brackets at its source.
//! The brackets stay with it in problems, events and revisions, also on other nodes. The filter
//! works on the bytes of a response, so it covers every route and every field.

use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::Response;
use futures_util::TryStreamExt;
use hamesh_model::text::{PRIVATE_END, PRIVATE_START};

/// An anonymous client sees this between the brackets.
const PLACEHOLDER: &str = "hidden";
/// The length of each bracket in UTF-8.
const BRACKET_BYTES: usize = PRIVATE_START.len();

/// The length of a body after [`hide_private_text`], as an extension of its response. A streamed
/// response without it loses its `Content-Length`.
#[derive(Clone, Copy)]
pub(super) struct PublicLength(usize);

impl PublicLength {
    pub(super) fn measure(body: &[u8], content_type: &str) -> Self {
        let filtered = PrivacyFilter::new(content_type).apply(body);
        Self(filtered.map_or(body.len(), |public| public.len()))
    }
}

/// Replaces each private text in the body of `response` with [`PLACEHOLDER`].
pub(super) async fn hide_private_text(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    let content_type = head.headers.get(CONTENT_TYPE);
    let content_type = content_type.and_then(|value| value.to_str().ok());
    let mut filter = PrivacyFilter::new(content_type.unwrap_or_default());
    let mut hide = move |chunk: Bytes| filter.apply(&chunk).map_or(chunk, Bytes::from);

    head.headers.remove(CONTENT_LENGTH);
    if let Some(&PublicLength(length)) = head.extensions.get::<PublicLength>() {
        head.headers.insert(CONTENT_LENGTH, length.into());
    }

    // A body of known size is already in memory, and axum sends its new length.
    let body = if HttpBody::size_hint(&body).exact().is_some() {
        let bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
        Body::from(hide(bytes))
    } else {
        Body::from_stream(body.into_data_stream().map_ok(hide))
    };
    Response::from_parts(head, body)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Public,
    Private,
    /// In private text, after the backslash of a JSON escape.
    Escape,
}

/// Filters one body, which may be split into chunks at any byte.
///
/// Truncated private text has no closing bracket. It then ends with its JSON string, or with its
/// line in other formats.
struct PrivacyFilter {
    is_json: bool,
    position: Position,
    /// The last bytes of the input.
    recent: [u8; BRACKET_BYTES],
}

impl PrivacyFilter {
    fn new(content_type: &str) -> Self {
        Self {
            // The data of each event is JSON.
            is_json: matches!(content_type, "application/json" | "text/event-stream"),
            position: Position::Public,
            recent: [0; BRACKET_BYTES],
        }
    }

    /// Returns the public form of the next chunk, or `None` if the chunk needs no change.
    fn apply(&mut self, chunk: &[u8]) -> Option<Vec<u8>> {
        let last_of_bracket = PRIVATE_START.as_bytes()[BRACKET_BYTES - 1];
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
        let terminator = if self.is_json { b'"' } else { b'\n' };

        match self.position {
            Position::Public if self.ends_with(PRIVATE_START) => {
                public.push(byte);
                public.extend_from_slice(PLACEHOLDER.as_bytes());
                public.extend_from_slice(PRIVATE_END.as_bytes());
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
            Position::Private if self.ends_with(PRIVATE_END) => Position::Public,
            Position::Private if self.is_json && byte == b'\\' => Position::Escape,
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
    use axum::Json;
    use axum::response::IntoResponse;
    use futures_util::stream;
    use hamesh_model::text::mark_private;
    use serde_json::json;
    use std::io;

    /// Tries to end the private text early in each possible way.
    const OUTPUT: &str = "secret \" secret ⟧ secret \\\" secret \n secret ⟦ secret \\";

    async fn read_filtered(response: impl IntoResponse) -> String {
        let body = hide_private_text(response.into_response())
            .await
            .into_body();
        let bytes = to_bytes(body, usize::MAX).await.unwrap();
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[tokio::test]
    async fn private_text_is_hidden_in_chunks_of_any_size() {
        let text = format!("a {} b… {}", mark_private(OUTPUT), mark_private(OUTPUT));
        let public = "a ⟦hidden⟧ b… ⟦hidden⟧";

        for (content_type, body, expected) in [
            ("text/plain", text.clone(), public.to_owned()),
            (
                "application/json",
                json!([text, "c"]).to_string(),
                json!([public, "c"]).to_string(),
            ),
        ] {
            let length = PublicLength::measure(body.as_bytes(), content_type);
            assert_eq!(length.0, expected.len());

            for size in 1..=body.len() {
                let chunks = body.as_bytes().chunks(size);
                let chunks: Vec<io::Result<_>> = chunks.map(|chunk| Ok(chunk.to_vec())).collect();
                let streamed = Body::from_stream(stream::iter(chunks));
                let response = ([(CONTENT_TYPE, content_type)], streamed);
                assert_eq!(read_filtered(response).await, expected, "{size}");
            }
        }
    }

    #[tokio::test]
    async fn truncated_private_text_is_hidden_to_the_end_of_its_string() {
        let marked = mark_private(OUTPUT);
        for (end, _) in marked.char_indices().skip(1) {
            let truncated = &marked[..end];
            assert_eq!(
                read_filtered(Json([truncated, "next"])).await,
                r#"["⟦hidden⟧","next"]"#
            );
            assert_eq!(
                read_filtered(format!("{truncated}\nnext")).await,
                "⟦hidden⟧\nnext"
            );
        }
    }

    #[tokio::test]
    async fn length_of_private_text_is_not_sent() {
        let text = mark_private(OUTPUT);
        let response = ([(CONTENT_LENGTH, text.len())], text).into_response();

        let filtered = hide_private_text(response).await;
        assert!(!filtered.headers().contains_key(CONTENT_LENGTH));
    }
}
