//! The route behind `hamesh token list`.

use super::context::{Api, NoParameters};
use crate::api::access::Peer;
use crate::api::error::ApiError;
use crate::status::quorum_wait::ensure_quorum;
use axum::extract::{Query, State};
use axum::{Extension, Json};
use hamesh_mesh::wall_now;
use hamesh_node::cluster::timestamp;
use hamesh_node::cluster::token_defect::TokenDefect;
use hamesh_state::command::Role;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The join tokens that have not expired, ended or been used up.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TokenList {
    /// In order of expiry.
    pub tokens: Vec<TokenStatus>,
    /// The ID of the secret with which this director admits hosts, unless that is revoked.
    pub secret: Option<String>,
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
    /// Whether it is known to admit a new host now.
    pub usable: bool,
    /// Why it is not usable.
    pub reason: Option<String>,
}

/// Returns the open join tokens, and whether each still works. Not permitted over TCP.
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

    let current = match ensure_quorum(&api.collector).await {
        Ok(()) => api.commands.admission.current_pins(),
        Err(_) => Err(TokenDefect::NoQuorum),
    };

    let state = api.collector.cluster.state();
    let mut tokens = Vec::new();
    for (id, invitation) in state.open_invitations(wall_now()) {
        let defect = match &current {
            Ok(current) => current.check(invitation.pins.as_ref()).err(),
            Err(defect) => Some(defect.clone()),
        };

        tokens.push(TokenStatus {
            id: id.to_string(),
            role: invitation.role,
            expires_at: Timestamp::UNIX_EPOCH
                .checked_add(invitation.expires_at)
                .unwrap_or(Timestamp::MAX),
            remaining: invitation.remaining(),
            usable: defect.is_none(),
            reason: defect.map(|defect| defect.to_string()),
        });
    }
    tokens.sort_by_key(|token| token.expires_at);

    let stored = api.commands.admission.load_secret().await;
    let secret = stored
        .filter(|secret| !state.is_revoked(&secret.digest()))
        .map(|secret| secret.id());

    Ok(Json(TokenList { tokens, secret }))
}
