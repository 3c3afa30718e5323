//! The route behind the cluster checks of `hamesh doctor`.

use super::context::{Api, NoParameters};
use crate::api::error::ApiError;
use crate::status::survey::{self, Survey};
use axum::extract::{Query, State};
use axum::response::Response;

/// Returns every member's connections, clock and VRRP counters.
#[utoipa::path(
    get,
    path = "/v1/survey",
    responses((status = OK, description = "Also sent without a quorum", body = Survey))
)]
pub(super) async fn get_survey(
    State(api): State<Api>,
    _: Query<NoParameters>,
) -> Result<Response, ApiError> {
    let collect = async move { Ok(survey::collect(&api.collector).await) };
    api.surveys.json("survey".to_owned(), collect).await
}
