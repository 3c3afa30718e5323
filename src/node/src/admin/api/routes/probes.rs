//! The health URLs for load balancers and supervisors.
//!
//! They never queue behind the expensive responses of other routes.

use super::context::{Api, NoParameters};
use crate::admin::api::error::{ApiError, ErrorResponse};
use crate::failover::FailoverStatus;
use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use hamesh_vrrp::router::StateKind;
use serde::Serialize;
use std::sync::Arc;
use utoipa::ToSchema;

/// The body of a successful probe.
#[derive(Serialize, ToSchema)]
pub(super) struct ProbeResponse {
    /// The name of the node that responds.
    node: String,
}

type ProbeResult = Result<Json<ProbeResponse>, ApiError>;

/// Responds with status 503 and the reason if there is a `failure`, or else with this node's name.
fn respond(api: &Api, failure: Option<String>) -> ProbeResult {
    match failure {
        Some(reason) => Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason)),
        None => Ok(Json(ProbeResponse {
            node: api.collector.identity.record.name.clone(),
        })),
    }
}

/// Requests a fresh status from the lease thread, and fails if that thread does not respond.
async fn query_lease_thread(api: &Api) -> Result<Arc<FailoverStatus>, ApiError> {
    let status = api.collector.failover.current_status().await;
    status.ok_or_else(|| {
        ApiError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "the lease thread does not respond",
        )
    })
}

/// Checks that the daemon works, with or without a quorum.
#[utoipa::path(method(get, options), path = "/healthz", responses(
    (status = OK, description = "The lease thread responds", body = ProbeResponse),
    (status = SERVICE_UNAVAILABLE, description = "It does not", body = ErrorResponse),
))]
pub(super) async fn check_liveness(State(api): State<Api>, _: Query<NoParameters>) -> ProbeResult {
    query_lease_thread(&api).await?;
    respond(&api, None)
}

/// Checks that this node has a quorum, and that all VIPs of the cluster are served.
#[utoipa::path(method(get, options), path = "/readyz", responses(
    (status = OK, description = "Ready", body = ProbeResponse),
    (
        status = SERVICE_UNAVAILABLE,
        description = "There is no quorum, or a VIP is not served",
        body = ErrorResponse
    ),
))]
pub(super) async fn check_readiness(
    State(api): State<Api>,
    _: Query<NoParameters>,
) -> Result<Response, ApiError> {
    let renderer = api.readiness.clone();
    let check = async move {
        query_lease_thread(&api).await?;
        let failure = api.collector.check_readiness().await.err();
        let Json(response) = respond(&api, failure)?;
        Ok(response)
    };
    renderer.json(String::new(), check).await
}

/// Checks that this node serves a VIP under a valid lease.
#[utoipa::path(
    method(get, options),
    path = "/v1/vips/{name}/master",
    params(("name" = String, Path, example = "web")),
    responses(
        (status = OK, description = "This node serves the VIP", body = ProbeResponse),
        (status = SERVICE_UNAVAILABLE, description = "It does not", body = ErrorResponse),
    )
)]
pub(super) async fn check_master(
    State(api): State<Api>,
    Path(name): Path<String>,
    _: Query<NoParameters>,
) -> ProbeResult {
    api.find_vip(&name)?;

    let status = query_lease_thread(&api).await?;
    let failure = match status.director.instances.get(&name) {
        None => Some(format!("this node is not a candidate for {name}")),
        Some(vip) if vip.vrrp.state.kind() != StateKind::Master => Some(format!(
            "{name} is in the state {} on this node",
            vip.vrrp.state.kind()
        )),
        Some(vip) if !vip.gate_open => Some(format!("this node has no valid lease for {name}")),
        Some(_) => None,
    };
    respond(&api, failure)
}
