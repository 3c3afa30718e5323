//! The route behind `hamesh token list`.

use super::context::{Api, NoParameters};
use crate::admin::api::access::Peer;
use crate::admin::api::error::ApiError;
use crate::cluster::timestamp;
use axum::extract::{Query, State};
use axum::{Extension, Json};
use hamesh_mesh::wall_now;
use hamesh_state::command::Role;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The join tokens that can still admit a node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TokenList {
    /// In order of expiry.
    pub tokens: Vec<TokenStatus>,
}

/// A join token, without its secret.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TokenStatus {
    /// 16 hexadecimal digits.
    pub id: String,
    /// The role of the invited node.
    #[schema(value_type = String, pattern = "^(director|witness)$")]
    pub role: Role,
    /// The expiry time.
    #[serde(serialize_with = "timestamp::serialize")]
    pub expires_at: Timestamp,
    /// How many more nodes it admits.
    pub remaining: u32,
}

/// Returns the join tokens that can still admit a node. Not permitted over TCP.
#[utoipa::path(
    get,
    path = "/v1/tokens",
    responses((status = OK, description = "The tokens", body = TokenList))
)]
pub(super) async fn list_tokens(
    State(api): State<Api>,
    Extension(peer): Extension<Peer>,
    _: Query<NoParameters>,
) -> Result<Json<TokenList>, ApiError> {
    peer.ensure_local("token list")?;

    let state = api.collector.cluster.state();
    let mut tokens: Vec<_> = state
        .open_invitations(wall_now())
        .map(|(id, invitation)| TokenStatus {
            id: id.to_string(),
            role: invitation.role,
            expires_at: Timestamp::UNIX_EPOCH
                .checked_add(invitation.expires_at)
                .unwrap_or(Timestamp::MAX),
            remaining: invitation.remaining(),
        })
        .collect();
    tokens.sort_by_key(|token| token.expires_at);

    Ok(Json(TokenList { tokens }))
}
