//! The health URLs for load balancers and supervisors.
//!
//! They never queue behind the expensive responses of other routes.

use super::context::{Api, NoParameters};
use crate::api::error::{ApiError, ErrorResponse};
use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use hamesh_node::failover::FailoverStatus;
use hamesh_vrrp::router::StateKind;
use serde::Serialize;
use std::fmt::Display;
use std::sync::Arc;
use utoipa::ToSchema;

/// The body of a successful response.
#[derive(Serialize, ToSchema)]
pub(super) struct HealthResponse {
    /// The name of the node that responds.
    node: String,
}

impl HealthResponse {
    fn new(api: &Api) -> Self {
        Self {
            node: api.collector.identity.record.name.clone(),
        }
    }
}

type HealthResult = Result<Json<HealthResponse>, ApiError>;

/// The response of a health URL whose condition does not hold.
fn unavailable(reason: impl Display) -> ApiError {
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason)
}

/// Requests a fresh status from the lease thread, and fails if that thread does not respond.
async fn query_lease_thread(api: &Api) -> Result<Arc<FailoverStatus>, ApiError> {
    let status = api.collector.failover.current_status().await;
    status.ok_or_else(|| unavailable("the lease thread does not respond"))
}

/// Checks that the daemon works, with or without a quorum.
#[utoipa::path(method(get, options), path = "/healthz", responses(
    (status = OK, description = "The lease thread responds", body = HealthResponse),
    (status = SERVICE_UNAVAILABLE, description = "It does not", body = ErrorResponse),
))]
pub(super) async fn check_liveness(State(api): State<Api>, _: Query<NoParameters>) -> HealthResult {
    query_lease_thread(&api).await?;
    Ok(Json(HealthResponse::new(&api)))
}

/// Checks that this node has a quorum, and that all VIPs of the cluster are served.
#[utoipa::path(method(get, options), path = "/readyz", responses(
    (status = OK, description = "Ready", body = HealthResponse),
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
        api.collector.check_readiness().await.map_err(unavailable)?;
        Ok(HealthResponse::new(&api))
    };
    renderer.json("readiness".to_owned(), check).await
}

/// Checks that this node serves a VIP under a valid lease.
#[utoipa::path(
    method(get, options),
    path = "/v1/vips/{name}/master",
    params(("name" = String, Path, example = "web")),
    responses(
        (status = OK, description = "This node serves the VIP", body = HealthResponse),
        (status = SERVICE_UNAVAILABLE, description = "It does not", body = ErrorResponse),
    )
)]
pub(super) async fn check_master(
    State(api): State<Api>,
    Path(name): Path<String>,
    _: Query<NoParameters>,
) -> HealthResult {
    api.ensure_vip_exists(&name)?;

    let status = query_lease_thread(&api).await?;
    let Some(vip) = status.director.instances.get(&name) else {
        return Err(unavailable(format!(
            "this node is not a candidate for {name}"
        )));
    };

    let state = vip.vrrp.state.kind();
    if state != StateKind::Master {
        return Err(unavailable(format!(
            "{name} is in the state {state} on this node"
        )));
    }
    if !vip.gate_open {
        return Err(unavailable(format!(
            "this node has no valid lease for {name}"
        )));
    }

    Ok(Json(HealthResponse::new(&api)))
}
