//! Hides private text, such as the output of scripts, in the responses to anonymous clients.
//!
//! A [`PrivateText`](hamesh_model::private_text::PrivateText) can be part of any message, from any
//! node. The filter is therefore applied to the whole body, and covers every field.

use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::Response;
use futures_util::TryStreamExt;
use hamesh_model::private_text::{PrivacyFilter, Syntax};

/// The length of a body after [`hide_private_text`], as an extension of its response. A streamed
/// response without it loses its `Content-Length`.
#[derive(Clone, Copy)]
pub(super) struct PublicLength(usize);

impl PublicLength {
    pub(super) fn measure(body: &[u8], content_type: &str) -> Self {
        let filtered = create_filter(content_type).apply(body);
        Self(filtered.map_or(body.len(), |public| public.len()))
    }
}

/// Exempts a response from the filter, as its extension. The body has names but no messages, and a
/// bracket in a name must not cut it short.
#[derive(Clone, Copy)]
pub(super) struct WithoutMessages;

/// Hides each private text in the body of `response`.
pub(super) async fn hide_private_text(response: Response) -> Response {
    if response.extensions().get::<WithoutMessages>().is_some() {
        return response;
    }

    let (mut head, body) = response.into_parts();
    let content_type = head.headers.get(CONTENT_TYPE);
    let content_type = content_type.and_then(|value| value.to_str().ok());
    let mut filter = create_filter(content_type.unwrap_or_default());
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

/// Returns the filter for a body with `content_type`.
fn create_filter(content_type: &str) -> PrivacyFilter {
    let syntax = match content_type {
        // The data of each event is JSON.
        "application/json" | "text/event-stream" => Syntax::Json,
        _ => Syntax::Lines,
    };
    PrivacyFilter::new(syntax)
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Json;
    use axum::response::IntoResponse;
    use futures_util::stream;
    use hamesh_model::private_text::PrivateText;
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
        let output = PrivateText::new(OUTPUT);
        let text = format!("a {output} b… {output}");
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
    async fn bracket_in_a_name_leaves_a_metric_whole() {
        let line = "hamesh_vip_served{vip=\"a⟦b\"} 1\n";
        let response = (axum::Extension(WithoutMessages), line);
        assert_eq!(read_filtered(response).await, line);
    }

    #[tokio::test]
    async fn truncated_private_text_is_hidden_to_the_end_of_its_string() {
        let marked = PrivateText::new(OUTPUT).to_string();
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
        let text = PrivateText::new(OUTPUT).to_string();
        let response = ([(CONTENT_LENGTH, text.len())], text).into_response();

        let filtered = hide_private_text(response).await;
        assert!(!filtered.headers().contains_key(CONTENT_LENGTH));
    }
}
