//! The error responses of the API.

use crate::rollout::MAX_TEXT_BYTES;
use axum::Json;
use axum::body::to_bytes;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, WWW_AUTHENTICATE};
use axum::response::{IntoResponse, Response};
use hamesh_config::{Config, ServiceConfig};
use hamesh_model::text::list_first;
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use utoipa::ToSchema;

/// A list of 1,000 servers with IPv6 addresses and weights fits, even if it is indented.
pub(super) const MAX_BODY_BYTES: usize = 256 << 10;
/// The most alternatives that a [`NotFound`] error lists.
const MAX_LISTED_NAMES: usize = 20;

/// The body of every response with a status of 400 or more.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ErrorResponse {
    /// The reason, for a person to read.
    pub error: String,
    /// Present and true if a command has moved a VIP, whose client check then fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub applied: bool,
}

/// The failure of a request, which is sent as an [`ErrorResponse`].
#[derive(Clone, Debug)]
pub(super) struct ApiError {
    pub(super) status: StatusCode,
    pub(super) reason: String,
    /// See [`ErrorResponse::applied`].
    pub(super) is_applied: bool,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, reason: impl Display) -> Self {
        Self {
            status,
            reason: reason.to_string(),
            is_applied: false,
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let challenge =
            (self.status == StatusCode::UNAUTHORIZED).then_some([(WWW_AUTHENTICATE, "Bearer")]);
        let body = Json(ErrorResponse {
            error: self.reason,
            applied: self.is_applied,
        });
        (self.status, challenge, body).into_response()
    }
}

/// A name in a request that refers to nothing.
#[derive(Debug, thiserror::Error)]
#[error("there is no {kind} `{name}`; available: {available}")]
pub struct NotFound {
    kind: &'static str,
    name: String,
    available: String,
}

impl NotFound {
    /// Reports that no object of this `kind`, such as "VIP", is called `name`.
    pub fn new(
        kind: &'static str,
        name: impl ToString,
        available: impl Iterator<Item: ToString>,
    ) -> Self {
        let listed = list_first(MAX_LISTED_NAMES, available);
        let available = if listed.is_empty() {
            "none".to_owned()
        } else {
            listed
        };

        Self {
            kind,
            name: name.to_string(),
            available,
        }
    }
}

impl From<NotFound> for ApiError {
    fn from(error: NotFound) -> Self {
        Self::new(StatusCode::NOT_FOUND, error)
    }
}

/// Converts axum's plain-text rejection of a path, query or body to an [`ErrorResponse`].
pub(super) async fn convert_rejection(response: Response) -> Response {
    let is_json = response
        .headers()
        .get(CONTENT_TYPE)
        .is_some_and(|value| value == "application/json");
    if is_json || !response.status().is_client_error() {
        return response;
    }

    let (mut head, body) = response.into_parts();
    let text = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let error = if head.status == StatusCode::PAYLOAD_TOO_LARGE {
        format!(
            "the request exceeds the limit of {} KiB, or {} KiB for a configuration",
            MAX_BODY_BYTES >> 10,
            MAX_TEXT_BYTES >> 10
        )
    } else if text.is_empty() {
        head.status.to_string()
    } else {
        String::from_utf8_lossy(&text).into_owned()
    };

    head.headers.remove(CONTENT_TYPE);
    head.headers.remove(CONTENT_LENGTH);
    let body = ErrorResponse {
        error,
        applied: false,
    };
    (head, Json(body)).into_response()
}

pub(super) fn find_service<'a>(
    config: &'a Config,
    name: &str,
) -> Result<&'a ServiceConfig, NotFound> {
    let service = config.services.get(name);
    service.ok_or_else(|| NotFound::new("service", name, config.services.keys()))
}
