//! `GET /v1/webhooks/{name}/requests`.

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, State};
use serde::Deserialize;

use crate::http::AppState;
use crate::http::problem::Problem;
use crate::http::queries::{path_param, query_params, row_limit};
use crate::http::response::{Json, JsonResult};
use crate::http::routes::Caller;
use crate::telemetry::request_log::{LoggedRequest, RequestFilter};
use outboxd_event::quote::MASK;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RequestsQuery {
    event: Option<String>,
    tenant: Option<String>,
    #[serde(default)]
    failed: bool,
    limit: Option<u32>,
}

pub(super) async fn requests(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    name: Result<Path<String>, PathRejection>,
    query: Result<Query<RequestsQuery>, QueryRejection>,
) -> JsonResult<Vec<LoggedRequest>> {
    let RequestsQuery { event, tenant, failed, limit } = query_params(query)?;
    let filter = RequestFilter { event, tenant, only_failed: failed, limit: row_limit(limit)? as usize };
    let found = app.services.webhook_requests(&path_param(name)?, &filter);
    let mut requests = found.map_err(|error| Problem::from_store_error(&error))?;
    if !caller.may_operate() {
        requests.iter_mut().for_each(hide_payload);
    }
    Ok(Json::new(requests))
}

/// Masks the path, which may be computed from the payload, and the body of the response, which may repeat it.
fn hide_payload(request: &mut LoggedRequest) {
    if !request.path.is_empty() {
        request.path = format!("/{MASK}");
    }
    if request.status.is_some() && !request.response.is_empty() {
        request.response = MASK.into();
    }
}
