//! The routes of the replicated configuration.

#![expect(
    unused_qualifications,
    reason = "in the code that utoipa generates for query parameters"
)]

use super::commands::Operator;
use super::context::{Api, NoParameters};
use crate::api::access::Peer;
use crate::api::command::CommandResponse;
use crate::api::error::{ApiError, ErrorResponse};
use crate::api::http::Connection;
use crate::api::revisions::{ConfigText, Decision, MemberConfigs, RevisionEntry, RevisionList};
use crate::rollout::{Change, MAX_TEXT_BYTES, Plan, Rollout, RolloutError};
use crate::status::maintenance::nodes_out_of_service;
use crate::status::quorum_wait::wait_for_quorum;
use axum::body::{Body, to_bytes};
use axum::extract::{FromRequestParts, Query, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use hamesh_config::redact_cluster_file;
use hamesh_node::cluster::proposer::ProposalError;
use serde::Deserialize;
use tokio::task::spawn_blocking;
use utoipa::IntoParams;

/// The size limit for the body of `POST /v1/config`. JSON escapes can double the size of a valid
/// text, and the rest leaves room for the other fields.
const MAX_CHANGE_BYTES: usize = 3 * MAX_TEXT_BYTES;

/// Extracts an operator on the admin socket, and rejects any other client.
///
/// The routes that use it are not served over TCP, because they return secrets, or change which
/// scripts run as root.
pub(super) struct LocalOperator(Peer);

impl FromRequestParts<Api> for LocalOperator {
    type Rejection = ApiError;

    async fn from_request_parts(request: &mut Parts, api: &Api) -> Result<Self, ApiError> {
        if let Some(peer) = request.extensions.get::<Peer>() {
            peer.ensure_local("config")?;
        }

        let Operator(peer) = Operator::from_request_parts(request, api).await?;
        Ok(Self(peer))
    }
}

impl LocalOperator {
    /// Looks up the operator's user name, which can block.
    async fn name(self) -> String {
        spawn_blocking(move || self.0.look_up_name())
            .await
            .unwrap_or_default()
    }
}

impl From<RolloutError> for ApiError {
    fn from(error: RolloutError) -> Self {
        let status = match error {
            RolloutError::Witness => StatusCode::FORBIDDEN,
            RolloutError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            RolloutError::UnknownRevision(_) | RolloutError::TextUnavailable(_) => {
                StatusCode::NOT_FOUND
            }
            RolloutError::Rejected(_)
            | RolloutError::ExportFailed(..)
            | RolloutError::Proposal(ProposalError::Refused(_)) => StatusCode::CONFLICT,
            RolloutError::NotUndone { .. } => StatusCode::GATEWAY_TIMEOUT,
            RolloutError::Proposal(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error)
    }
}

/// Waits for the quorum that a revision needs. The error also names the way that needs none.
async fn require_quorum(api: &Api) -> Result<(), ApiError> {
    const ADVICE: &str = "To change only this node, edit its cluster.toml and run `hamesh reload`";

    let result = wait_for_quorum(&api.collector).await;
    result.map_err(|error| {
        ApiError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("{error}. {ADVICE}"),
        )
    })
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct TextParameters {
    /// The number of a revision. Defaults to the text that this node runs.
    revision: Option<u64>,
}

/// Returns the text of a `cluster.toml`. Over TCP, it needs the token, and passwords and the
/// values of agent parameters are redacted.
#[utoipa::path(
    get,
    path = "/v1/config",
    security(("token" = [])),
    params(TextParameters),
    responses((status = OK, description = "The text", body = ConfigText))
)]
pub(super) async fn get_config(
    State(api): State<Api>,
    Operator(peer): Operator,
    Query(query): Query<TextParameters>,
) -> Result<Json<ConfigText>, ApiError> {
    let text = api.commands.rollout.text(query.revision).await?;
    let text = match peer {
        Peer::Unix(_) => text,
        Peer::Tcp { .. } => redact_cluster_file(&text),
    };

    Ok(Json(ConfigText { text }))
}

/// Validates a `cluster.toml` on all reachable directors, and commits it as a pending revision. Not
/// permitted over TCP.
#[utoipa::path(
    post,
    path = "/v1/config",
    request_body = Change,
    responses(
        (status = OK, description = "The expected effect", body = Plan),
        (status = SERVICE_UNAVAILABLE, description = "There is no quorum", body = ErrorResponse),
    )
)]
pub(super) async fn apply_config(
    State(api): State<Api>,
    operator: LocalOperator,
    Extension(connection): Extension<Connection>,
    _: Query<NoParameters>,
    body: Body,
) -> Result<Json<Plan>, ApiError> {
    let _exemption = connection.exempt();
    let body = to_bytes(body, MAX_CHANGE_BYTES)
        .await
        .map_err(|_| RolloutError::TooLarge)?;
    let change: Change = serde_json::from_slice(&body)
        .map_err(|error| ApiError::new(StatusCode::BAD_REQUEST, error))?;

    if !change.dry_run {
        require_quorum(&api).await?;
    }

    let author = operator.name().await;
    let out_of_service = nodes_out_of_service(&api.collector.collect().await);
    let plan = api
        .commands
        .rollout
        .apply(change, &author, &out_of_service)
        .await?;
    Ok(Json(plan))
}

/// Lists the recent revisions, without their texts.
#[utoipa::path(
    get,
    path = "/v1/config/revisions",
    responses((status = OK, description = "The revisions", body = RevisionList))
)]
pub(super) async fn list_revisions(
    State(api): State<Api>,
    Extension(peer): Extension<Peer>,
    _: Query<NoParameters>,
) -> Result<Response, ApiError> {
    let rollout = api.commands.rollout.clone();
    if peer.is_local_operator() {
        return Ok(Json(collect_revisions(&rollout).await).into_response());
    }

    // The renderer limits the requests that readers can cause on the directors during a trial.
    let collect = async move {
        let mut list = collect_revisions(&rollout).await;
        for entry in &mut list.revisions {
            entry.digest = None;
        }
        Ok(list)
    };
    api.surveys.json("revisions".to_owned(), collect).await
}

/// Lists the revisions, and queries the directors for the progress of a pending one.
async fn collect_revisions(rollout: &Rollout) -> RevisionList {
    let mut revisions = Vec::new();
    for revision in rollout.state().revisions.iter() {
        let mut entry = RevisionEntry::from(revision);
        if let Some(trial) = revision.trial() {
            entry.reason = rollout.impairment(revision.number, trial).await;
        }
        revisions.push(entry);
    }

    RevisionList { revisions }
}

/// Confirms a pending revision or rolls it back. Not permitted over TCP.
///
/// The response waits until the reachable directors have performed a rollback, or until both
/// directors of a pair have stored a confirmation. That also applies to a decision that the cluster
/// has made by itself.
#[utoipa::path(
    post,
    path = "/v1/config/decision",
    request_body = Decision,
    responses(
        (status = OK, description = "The decision is in effect", body = CommandResponse),
        (status = SERVICE_UNAVAILABLE, description = "There is no quorum", body = ErrorResponse),
        (
            status = GATEWAY_TIMEOUT,
            description = "A director has not performed the rollback in time",
            body = ErrorResponse
        ),
    )
)]
pub(super) async fn decide_revision(
    State(api): State<Api>,
    operator: LocalOperator,
    Extension(connection): Extension<Connection>,
    _: Query<NoParameters>,
    Json(decision): Json<Decision>,
) -> Result<Json<CommandResponse>, ApiError> {
    let _exemption = connection.exempt();
    let Decision { revision, confirm } = decision;
    let rollout = &api.commands.rollout;

    if rollout.needs_decision(revision, confirm) {
        require_quorum(&api).await?;
        let user = operator.name().await;
        rollout.decide(revision, confirm, &user).await?;
    }

    // A takeover ends a pending trial too, so a rollback cannot be lost.
    let output = if confirm {
        let notes = api.commands.store_change().await;
        if let Err(error) = api.commands.ensure_log_continues().await {
            return Err(ApiError::new(error.status(), error));
        }
        format!("revision {revision} is confirmed{notes}")
    } else {
        rollout.wait_until_undone(revision).await?;
        format!("revision {revision} is rolled back")
    };
    Ok(Json(CommandResponse::completed(output)))
}

/// Returns the configuration that each director runs, as TOML. Not permitted over TCP.
#[utoipa::path(
    get,
    path = "/v1/config/members",
    responses((status = OK, description = "The configurations", body = MemberConfigs))
)]
pub(super) async fn list_member_configs(
    State(api): State<Api>,
    _: LocalOperator,
    _: Query<NoParameters>,
) -> Result<Json<MemberConfigs>, ApiError> {
    let mut members = MemberConfigs::default();
    for (node, config) in api.commands.rollout.export_all().await? {
        if config.is_converted {
            members.conversions.insert(node, config.text);
        } else {
            members.cluster_files.insert(node, config.text);
        }
    }

    Ok(Json(members))
}
