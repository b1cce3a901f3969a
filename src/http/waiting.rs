//! The routes of the inbox's waiting events.

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, State};
use axum::http::StatusCode;
use serde::Deserialize;

use crate::http::AppState;
use crate::http::problem::{Problem, bad_request};
use crate::http::queries::{path_param, query_params, read, row_limit};
use crate::http::response::JsonResult;
use crate::http::routes::Caller;
use outboxd_admin::reports::browse::EventPayload;
use outboxd_event::{Millis, quote};
use outboxd_inbox::commands::browse::{self, WaitingFilter, WaitingGroups, WaitingId, WaitingRow};
use outboxd_inbox::handlers::inboxes::Inboxes;

/// The query parameters of the list and of the counts. An event must match all of them.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct WaitingQuery {
    inbox: Option<String>,
    #[serde(rename = "type")]
    event_type: Option<String>,
    reason: Option<String>,
    /// The cursor: the `id` of the last row of the previous page.
    after: Option<WaitingId>,
    limit: Option<u32>,
}

impl WaitingQuery {
    fn into_filter(self, caller: Caller) -> Result<WaitingFilter, Problem> {
        let Self { inbox, event_type, reason, after, .. } = self;
        // The result would confirm a guess of the masked text.
        if !caller.may_operate() && reason.as_deref().is_some_and(quote::is_in) {
            let detail = "this reason may quote a payload, so filtering by it needs the role `operate`";
            return Err(Problem::new(StatusCode::FORBIDDEN, detail));
        }
        Ok(WaitingFilter { inbox, event_type, reason, matching: None, after: after.unwrap_or_default() })
    }
}

fn inboxes_and_time(app: &AppState) -> (Inboxes, Millis) {
    (app.services.database.inboxes.borrow().clone(), app.services.clock.now())
}

pub(super) async fn list(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    params: Result<Query<WaitingQuery>, QueryRejection>,
) -> JsonResult<Vec<WaitingRow>> {
    let query = query_params(params)?;
    let limit = row_limit(query.limit)?;
    let filter = query.into_filter(caller)?;
    let (inboxes, now) = inboxes_and_time(&app);
    let _permit = app.search_permit.acquire().await;
    read(&app, move |conn| browse::list(conn, &inboxes, &filter, limit as usize, now)).await
}

pub(super) async fn counts(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    params: Result<Query<WaitingQuery>, QueryRejection>,
) -> JsonResult<WaitingGroups> {
    let query = query_params(params)?;
    if query.after.is_some() || query.limit.is_some() {
        return Err(bad_request("after and limit apply only to /v1/inbox/waiting"));
    }
    let filter = query.into_filter(caller)?;
    let (inboxes, now) = inboxes_and_time(&app);
    let _permit = app.search_permit.acquire().await;
    read(&app, move |conn| browse::groups(conn, &inboxes, &filter, now)).await
}

pub(super) async fn payload(
    State(app): State<AppState>,
    id: Result<Path<WaitingId>, PathRejection>,
) -> JsonResult<EventPayload> {
    let id = path_param(id)?;
    let (inboxes, now) = inboxes_and_time(&app);
    read(&app, move |conn| {
        let event = browse::show(conn, &inboxes, id, now)?;
        Ok(EventPayload { payload: event.payload, headers: event.headers_json })
    })
    .await
}
