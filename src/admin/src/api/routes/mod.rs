//! The routes of the API, which are the same on both listeners.
//!
//! The OpenAPI document is generated from the handlers, and includes their doc comments.

mod commands;
mod config;
mod context;
mod events;
mod health_urls;
mod routers;
mod server;
mod status;
mod survey;
mod tokens;
mod traffic;

pub(super) use context::Api;
pub use events::EventList;
pub use routers::{RouterAddress, RouterEntry, RouterGroup, RouterList, RouterState};
pub use server::{DirectorProgress, ServerProgress};
pub use tokens::TokenList;

use super::access::{Peer, check_host};
use super::dashboard;
use super::error::{ApiError, ErrorResponse, convert_rejection};
use super::privacy::hide_private_text;
use axum::extract::{Query, Request, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state, map_request, map_response};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use context::NoParameters;
use std::sync::LazyLock;
use utoipa::OpenApi;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Content, Ref, ResponseBuilder};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "hamesh",
        description = "The status, history and commands of a hamesh cluster, as seen from one node."
    ),
    components(schemas(
        ErrorResponse,
        hamesh_node::cluster::history::EventKind,
        hamesh_balancer::health::ServerState
    ))
)]
struct Document;

/// All routes except the dashboard's, together with their OpenAPI descriptions.
fn documented_routes() -> OpenApiRouter<Api> {
    OpenApiRouter::with_openapi(Document::openapi())
        .routes(routes!(status::get_status))
        .routes(routes!(status::get_service))
        .routes(routes!(server::get_server))
        .routes(routes!(traffic::get_traffic))
        .routes(routes!(status::get_vip))
        .routes(routes!(routers::list_routers))
        .routes(routes!(status::get_metrics))
        .routes(routes!(survey::get_survey))
        .routes(routes!(events::list_events))
        .routes(routes!(events::stream_events))
        .routes(routes!(tokens::list_tokens))
        .routes(routes!(commands::get_access))
        .routes(routes!(commands::send_command))
        .routes(routes!(config::get_config, config::apply_config))
        .routes(routes!(config::list_member_configs))
        .routes(routes!(config::list_revisions))
        .routes(routes!(config::decide_revision))
        .routes(routes!(health_urls::check_liveness))
        .routes(routes!(health_urls::check_readiness))
        .routes(routes!(health_urls::check_master))
        .routes(routes!(get_openapi))
}

/// Builds the router of one listener.
pub(super) fn router(api: Api) -> Router {
    let api_routes = Router::from(documented_routes().with_state(api.clone()));
    with_common_rules(api_routes.merge(dashboard::routes()))
        .layer(from_fn_with_state(api, filter_anonymous_response))
}

/// Hides the private text in the response, unless the client may read it.
async fn filter_anonymous_response(
    State(api): State<Api>,
    Extension(peer): Extension<Peer>,
    request: Request,
    next: Next,
) -> Response {
    let may_read = peer.may_read_private_text(request.headers(), api.config().admin.token.as_ref());

    let response = next.run(request).await;
    if may_read {
        response
    } else {
        hide_private_text(response).await
    }
}

/// Adds the behaviour that all routes share: the `Host` check, JSON errors and default headers.
fn with_common_rules(router: Router) -> Router {
    let unknown_path = async |uri: Uri| {
        ApiError::new(
            StatusCode::NOT_FOUND,
            format!("there is no path {}; see /v1/openapi.json", uri.path()),
        )
    };
    let unknown_method = async |method: Method, uri: Uri| {
        ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            format!("{} does not support {method}", uri.path()),
        )
    };

    router
        .fallback(unknown_path)
        .method_not_allowed_fallback(unknown_method)
        .layer(map_request(check_host))
        .layer(map_response(convert_rejection))
        .layer(map_response(add_default_headers))
}

async fn add_default_headers(mut response: Response) -> Response {
    for (name, value) in [
        (CACHE_CONTROL, "no-store"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        response
            .headers_mut()
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }

    response
}

/// Returns this document.
#[utoipa::path(
    get,
    path = "/v1/openapi.json",
    responses((status = OK, description = "OpenAPI 3.1", body = Object))
)]
async fn get_openapi(_: Query<NoParameters>) -> impl IntoResponse {
    // Generating it takes milliseconds, during which the health URLs would wait.
    static DOCUMENT: LazyLock<String> =
        LazyLock::new(|| openapi_document().to_json().unwrap_or_default());

    let content_type = HeaderValue::from_static("application/json");
    ([(CONTENT_TYPE, content_type)], DOCUMENT.as_str())
}

/// Generates the OpenAPI document, and adds the token scheme and every operation's error response.
fn openapi_document() -> utoipa::openapi::OpenApi {
    let mut document = documented_routes().into_openapi();
    let bearer = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    document
        .components
        .get_or_insert_default()
        .add_security_scheme("token", bearer);

    let content = Content::new(Some(Ref::from_schema_name("ErrorResponse")));
    let rejected = ResponseBuilder::new()
        .description("The request is invalid or not permitted")
        .content("application/json", content)
        .build();
    for path in document.paths.paths.values_mut() {
        // The health URLs have one handler for GET and OPTIONS, but operation IDs must be unique.
        if let Some(operation) = &mut path.options {
            operation.operation_id = None;
        }

        let operations = [&mut path.get, &mut path.options, &mut path.post];
        for operation in operations.into_iter().flatten() {
            operation
                .responses
                .responses
                .insert("4XX".to_owned(), rejected.clone().into());
        }
    }

    document
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::command::AdminCommand;
    use axum::Json;
    use axum::body::{Body, to_bytes};
    use axum::routing::{get, post};
    use hyper::service::Service;
    use hyper_util::service::TowerToHyperService;
    use regex::Regex;

    #[tokio::test]
    async fn openapi_document_is_generated_once() {
        let fetch = async || {
            let response = get_openapi(Query(NoParameters {})).await.into_response();
            to_bytes(response.into_body(), usize::MAX).await.unwrap()
        };

        let first = fetch().await;
        assert!(first.starts_with(b"{\"openapi\":"));
        assert_eq!(first.as_ptr(), fetch().await.as_ptr());
    }

    #[tokio::test]
    async fn invalid_requests_get_a_reason_in_json() {
        let router = Router::new().route("/document", get(get_openapi));
        let router =
            with_common_rules(router.route("/command", post(async |_: Json<AdminCommand>| ())));
        let json = ("content-type", "application/json");
        for (method, uri, (header, value), body, status, reason) in [
            (
                "GET",
                "/missing",
                json,
                "",
                404,
                "there is no path /missing",
            ),
            (
                "DELETE",
                "/document",
                json,
                "",
                405,
                "does not support DELETE",
            ),
            ("GET", "/document?x=1", json, "", 400, "unknown field `x`"),
            (
                "GET",
                "/document",
                ("host", "example.com"),
                "",
                403,
                "Host header",
            ),
            (
                "GET",
                "/missing",
                ("host", "example.com"),
                "",
                403,
                "Host header",
            ),
            ("POST", "/command", json, "{", 400, "EOF"),
            (
                "POST",
                "/command",
                json,
                r#""reboot""#,
                422,
                "unknown variant `reboot`",
            ),
            (
                "POST",
                "/command",
                json,
                r#"{"drain_node":{"node":"a","now":true}}"#,
                422,
                "unknown field `now`",
            ),
            // A form on another site can send only such types without the browser asking for
            // permission first.
            (
                "POST",
                "/command",
                ("content-type", "text/plain"),
                r#""reload""#,
                415,
                "application/json",
            ),
        ] {
            let request = Request::builder()
                .method(method)
                .uri(uri)
                .header(header, value);
            let request = request
                .extension(Peer::Unix(0.into()))
                .body(Body::from(body))
                .unwrap();
            let (head, body) = TowerToHyperService::new(router.clone())
                .call(request)
                .await
                .unwrap()
                .into_parts();
            let ErrorResponse { error, .. } =
                serde_json::from_slice(&to_bytes(body, usize::MAX).await.unwrap()).unwrap();
            assert!(
                head.status == status && error.contains(reason),
                "{method} {uri}: {}: {error}",
                head.status
            );
            assert_eq!(head.headers["content-type"], "application/json");
            assert_eq!(head.headers.contains_key("allow"), status == 405);
        }
    }

    #[test]
    fn document_defines_every_schema_that_it_refers_to() {
        let document = openapi_document();
        let (text, schemas) = (
            document.to_json().unwrap(),
            document.components.unwrap().schemas,
        );
        let pattern = Regex::new(r##""#/components/schemas/([^"]+)""##).unwrap();
        let names: Vec<_> = pattern
            .captures_iter(&text)
            .map(|found| found[1].to_owned())
            .collect();
        assert!(names.iter().any(|name| name == "Event"));
        assert_eq!(names.iter().find(|name| !schemas.contains_key(*name)), None);
    }

    #[test]
    fn manual_describes_every_path() {
        let manual = include_str!("../../../../../deploy/docs/reference/api.md");
        for path in openapi_document().paths.paths.keys() {
            assert!(
                manual.contains(&format!(
                    " {}`",
                    path.replace("{name}", "NAME").replace("{server}", "SERVER")
                )),
                "api.md lacks {path}"
            );
        }
    }
}
