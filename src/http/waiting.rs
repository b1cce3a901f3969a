//! The routes of the inbox's waiting events, and their retry through `POST /v1/operate`.

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use serde::Deserialize;
use serde_json::Value;

use crate::control::ingest::{IngestError, WhenBusy};
use crate::control::operate::to_fault;
use crate::control::operate::waiting::RetryPlan;
use crate::database::writer::JobKind;
use crate::http::events::ingest_problem;
use crate::http::problem::{Problem, bad_request};
use crate::http::queries::{path_param, query_params, read_json, row_limit};
use crate::http::{AppState, RouteResult};
use outboxd_core::event::Millis;
use outboxd_core::inbox::apply::Inboxes;
use outboxd_core::inbox::waiting::browse::{self, WaitingFilter, WaitingId};
use outboxd_core::maintenance::browse::EventPayload;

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
    fn into_filter(self) -> WaitingFilter {
        let Self { inbox, event_type, reason, after, .. } = self;
        WaitingFilter { inbox, event_type, reason, matching: None, after: after.unwrap_or_default() }
    }
}

fn inboxes_and_time(app: &AppState) -> (Inboxes, Millis) {
    (app.services.database.inboxes.borrow().clone(), app.services.clock.now())
}

pub(super) async fn list(
    State(app): State<AppState>,
    params: Result<Query<WaitingQuery>, QueryRejection>,
) -> RouteResult {
    let query = query_params(params)?;
    let (limit, filter, (inboxes, now)) = (row_limit(query.limit)?, query.into_filter(), inboxes_and_time(&app));
    let _permit = app.search_permit.acquire().await;
    read_json(&app, move |conn| browse::list(conn, &inboxes, &filter, limit as usize, now)).await
}

pub(super) async fn counts(
    State(app): State<AppState>,
    params: Result<Query<WaitingQuery>, QueryRejection>,
) -> RouteResult {
    let query = query_params(params)?;
    if query.after.is_some() || query.limit.is_some() {
        return Err(bad_request("after and limit apply only to /v1/inbox/waiting"));
    }
    let (filter, (inboxes, now)) = (query.into_filter(), inboxes_and_time(&app));
    let _permit = app.search_permit.acquire().await;
    read_json(&app, move |conn| browse::groups(conn, &inboxes, &filter, now)).await
}

pub(super) async fn payload(State(app): State<AppState>, id: Result<Path<WaitingId>, PathRejection>) -> RouteResult {
    let (id, (inboxes, now)) = (path_param(id)?, inboxes_and_time(&app));
    read_json(&app, move |conn| {
        let event = browse::show(conn, &inboxes, id, now)?;
        Ok(EventPayload { payload: event.payload, headers: event.headers_json })
    })
    .await
}

/// Retries waiting events in as many transactions as that takes.
pub(super) async fn retry(app: &AppState, ids: Vec<WaitingId>, actor: &str) -> Result<Value, Problem> {
    let mut plan = RetryPlan::new(ids);
    while let Some(request) = plan.next_request() {
        let job = app.services.job(&request, actor, Millis::MAX);
        plan.record(match app.services.database.ingest.write(JobKind::Operate, None, WhenBusy::Wait, job).await {
            Err(IngestError::Store(error)) if to_fault(&error).exit == 1 => Err(to_fault(&error).what),
            result => Ok(result.map_err(|error| ingest_problem(app, &error))?),
        });
    }
    Ok(plan.into_rows().into())
}
