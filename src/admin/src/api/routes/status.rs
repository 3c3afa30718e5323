//! The routes that describe the present state of the cluster.

#![expect(
    unused_qualifications,
    reason = "in the code that utoipa generates for query parameters"
)]

use super::context::{Api, NoParameters};
use crate::api::error::{ApiError, NotFound};
use crate::api::metrics;
use crate::api::privacy::WithoutMessages;
use crate::status::explain::Explanation;
use crate::status::full::FullStatus;
use crate::status::report::Status;
use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use hamesh_balancer::health::{ServerQuery, ServicePage, StateFilter};
use serde::Deserialize;
use utoipa::IntoParams;

/// The number of real servers on a page, if the request has no `limit`.
const DEFAULT_PAGE_SIZE: usize = 100;
const MAX_PAGE_SIZE: usize = 1000;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct StatusParameters {
    /// With `false`, real servers are counted but not listed, which is much cheaper.
    #[param(default = true)]
    servers: Option<bool>,
}

/// Returns the nodes, VIPs, services and problems of the cluster.
#[utoipa::path(
    get,
    path = "/v1/status",
    params(StatusParameters),
    responses((status = OK, description = "Also sent without a quorum", body = Status))
)]
pub(super) async fn get_status(
    State(api): State<Api>,
    Query(parameters): Query<StatusParameters>,
) -> Result<Response, ApiError> {
    let key = "status".to_owned();
    if parameters.servers == Some(false) {
        let collect = async move { Ok(api.collector.collect().await) };
        return api.summaries.json(key, collect).await;
    }

    let collect = async move { Ok(FullStatus::collect(api.collector).await) };
    api.listings.json(key, collect).await
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct ServiceParameters {
    /// The number of matching servers to skip.
    offset: Option<usize>,
    /// The maximum number of servers to return.
    #[param(default = 100, maximum = 1000)]
    limit: Option<usize>,
    /// Only servers in this state.
    #[param(inline)]
    state: Option<StateFilter>,
    /// Only servers whose address and port contain this text.
    search: Option<String>,
}

/// Returns a service with one page of its real servers.
///
/// Servers that are down come first, then those that any director reports as down, then the drained
/// ones, then the others.
#[utoipa::path(
    get,
    path = "/v1/services/{name}",
    params(("name" = String, Path, example = "web"), ServiceParameters),
    responses((status = OK, description = "The service", body = ServicePage))
)]
pub(super) async fn get_service(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(ServiceParameters {
        offset,
        limit,
        state,
        search,
    }): Query<ServiceParameters>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let name = api.resolve_service_name(name);
    let config = api.config();
    let limit = limit.unwrap_or(DEFAULT_PAGE_SIZE);
    if limit > MAX_PAGE_SIZE {
        return Err(ApiError::new(
            StatusCode::BAD_REQUEST,
            format!("limit must be at most {MAX_PAGE_SIZE}"),
        ));
    }

    let query = ServerQuery {
        state,
        search: search.unwrap_or_default(),
        offset: offset.unwrap_or(0),
        limit,
    };
    let collect = async move {
        let page = api.collector.service_page(&name, &query);
        Ok(page.ok_or_else(|| NotFound::new("service", name, config.services.keys()))?)
    };
    api.summaries.json(uri.to_string(), collect).await
}

/// Explains who holds a VIP and why, and who would take over.
#[utoipa::path(
    get,
    path = "/v1/vips/{name}",
    params(("name" = String, Path, example = "web")),
    responses((status = OK, description = "The explanation", body = Explanation))
)]
pub(super) async fn get_vip(
    State(api): State<Api>,
    Path(name): Path<String>,
    _: Query<NoParameters>,
    uri: Uri,
) -> Result<Response, ApiError> {
    api.ensure_vip_exists(&name)?;

    let explain = async move {
        let removed = || {
            ApiError::new(
                StatusCode::NOT_FOUND,
                format!("the VIP `{name}` has been removed"),
            )
        };
        api.collector.explain(&name).await.ok_or_else(removed)
    };
    api.summaries.json(uri.to_string(), explain).await
}

/// Returns the metrics of this node.
#[utoipa::path(
    get,
    path = "/metrics",
    responses((
        status = OK,
        description = "The Prometheus text format",
        body = String,
        content_type = "text/plain"
    ))
)]
pub(super) async fn get_metrics(
    State(api): State<Api>,
    _: Query<NoParameters>,
) -> Result<Response, ApiError> {
    let render = async move {
        let status = api.collector.collect().await;
        let services = metrics::checked_services(&status);
        let listings = api.collector.list_servers(services);
        Ok(metrics::render(&status, listings).into())
    };
    let content_type = "text/plain; version=0.0.4; charset=utf-8";
    let listings = &api.listings;
    let mut response = listings
        .respond("metrics".to_owned(), content_type, render)
        .await?;
    response.extensions_mut().insert(WithoutMessages);
    Ok(response)
}
