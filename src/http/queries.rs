//! Read-only routes for the dashboard: events, dead letters, the audit log, metrics history and recent log lines.

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::control::history::HistoryRange;
use crate::control::timeline::{timeline, waits_for, webhooks};
use crate::http::events::ingest_problem;
use crate::http::problem::{Problem, bad_request};
use crate::http::routes::Caller;
use crate::http::{AppState, RouteResult, json_response};
use crate::limits;
use crate::telemetry::recent_log;
use outboxd_core::event::time;
use outboxd_core::event::{Millis, Seq};
use outboxd_core::inbox::messages;
use outboxd_core::jetstream::subject::SubjectFields;
use outboxd_core::maintenance::browse;
use outboxd_core::maintenance::statistics::{EventFilter, RETRYING};
use outboxd_core::outbox::submit::SubjectRule;
use outboxd_core::sqlite::error::StoreError;

/// The number of rows in a list if the request has no `limit`.
const DEFAULT_LIMIT: u32 = 100;

/// The query parameters of `GET /v1/events`. An event must match all of them.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EventsQuery {
    status: Option<StatusFilter>,
    /// The aggregate as `type/id`.
    aggregate: Option<String>,
    #[serde(rename = "type")]
    event_type: Option<String>,
    /// The inclusive lower bound of the creation time.
    from: Option<String>,
    /// The exclusive upper bound of the creation time. A date without a time includes that day.
    to: Option<String>,
    /// The cursor: `next.seq` of the previous response.
    after: Option<Seq>,
    limit: Option<u32>,
    /// Lists the events with their state at this webhook.
    webhook: Option<String>,
    /// Adds the start of each payload, if the caller may read payloads.
    preview: Option<bool>,
}

/// The query parameters of `GET /v1/events/{id}`. Unknown ones are ignored.
#[derive(Debug, Default, Deserialize)]
pub(super) struct EventQuery {
    webhook: Option<String>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum StatusFilter {
    Pending,
    Published,
    Failed,
    Retrying,
}

/// Pagination parameters.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PageQuery {
    /// The cursor: the `id` of the last row of the previous page.
    after: Option<i64>,
    limit: Option<u32>,
}

/// The query parameters of a list without pagination.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LimitQuery {
    limit: Option<u32>,
}

/// The query parameters of `GET /v1/history`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HistoryQuery {
    span: Option<HistoryRange>,
    /// Returns only samples taken after this time.
    since: Option<String>,
}

impl EventsQuery {
    fn into_filter(self) -> Result<EventFilter, Problem> {
        let Self { status, aggregate, event_type, from, to, after, webhook, .. } = self;
        let aggregate = match aggregate.as_deref().map(|text| text.split_once('/')) {
            None => None,
            Some(Some((kind, id))) => Some((kind.to_owned(), id.to_owned())),
            Some(None) => {
                return Err(bad_request("aggregate must have the form TYPE/ID, such as asset/asset-042"));
            }
        };
        let status = status.map(|status| match status {
            StatusFilter::Pending => "pending".to_owned(),
            StatusFilter::Published => "published".to_owned(),
            StatusFilter::Failed => "failed".to_owned(),
            StatusFilter::Retrying => RETRYING.to_owned(),
        });
        let created_since = from.map(|text| parse_time("from", &text)).transpose()?;
        let created_before = to.map(|text| parse_upper_bound("to", &text)).transpose()?;
        Ok(EventFilter { status, aggregate, event_type, created_since, created_before, after, webhook })
    }
}

pub(super) async fn events(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    params: Result<Query<EventsQuery>, QueryRejection>,
) -> RouteResult {
    let query = query_params(params)?;
    let limit = row_limit(query.limit)?;
    let has_previews = query.preview == Some(true) && caller.may_operate();
    let filter = query.into_filter()?;
    let now = app.services.clock.now();
    // Run one search at a time, so that metrics and status always have a connection. The semaphore is never closed.
    let _permit = app.search_permit.acquire().await;
    let search = move |conn: &_| {
        let found = browse::list(conn, &filter, limit, limits::HTTP_SEARCH_TIMEOUT, now)?;
        let previewed = if has_previews { found.events.as_slice() } else { &[] };
        let previews: Vec<_> =
            previewed.iter().map(|event| browse::preview(conn, event.line.seq)).collect::<Result<_, StoreError>>()?;
        Ok((found, previews))
    };
    let (found, previews) =
        app.services.database.ingest.read_for_monitoring(search).await.map_err(|error| ingest_problem(&app, &error))?;
    let status = app.services.shared_status().snapshot();
    let row = |event: &browse::ListedEvent| {
        let mut row = json!(event);
        // This is not stored in the database. Only the running daemon knows it.
        row["waits_for"] = match &event.delivery {
            Some(delivery) => webhooks::waits_for(delivery, &status),
            None => waits_for(&event.line, event.behind.as_ref(), event.is_leased, &status, now),
        }
        .into();
        row
    };
    let mut rows: Vec<Value> = found.events.iter().map(row).collect();
    for (row, preview) in rows.iter_mut().zip(previews) {
        row["preview"] = json!(preview);
    }
    // Deprecated in favor of `next`: false if the search timed out before it reached the limit or the last event.
    let complete = found.next.is_none() || rows.len() >= limit as usize;
    Ok(json_response(StatusCode::OK, &json!({"events": rows, "next": found.next, "complete": complete})))
}

/// Counts the events that match the filters of [`events`], by state and by type.
pub(super) async fn event_counts(
    State(app): State<AppState>,
    params: Result<Query<EventsQuery>, QueryRejection>,
) -> RouteResult {
    let query = query_params(params)?;
    let is_retrying = matches!(query.status, Some(StatusFilter::Retrying));
    if query.after.is_some() || query.limit.is_some() || query.preview.is_some() || is_retrying {
        return Err(bad_request("after, limit, preview and status=retrying apply only to /v1/events"));
    }
    let filter = query.into_filter()?;
    let _permit = app.search_permit.acquire().await;
    read_json(&app, move |conn| browse::counts(conn, &filter, limits::HTTP_SEARCH_TIMEOUT / 3)).await
}

pub(super) async fn event(
    State(app): State<AppState>,
    id: Result<Path<String>, PathRejection>,
    params: Result<Query<EventQuery>, QueryRejection>,
) -> RouteResult {
    let (id, now) = (path_param(id)?, app.services.clock.now());
    let EventQuery { webhook } = query_params(params)?;
    let find =
        move |conn: &_| browse::event_at(conn, &id, webhook.as_deref(), now)?.ok_or_else(|| event_not_found(&id));
    let event =
        app.services.database.ingest.read_for_monitoring(find).await.map_err(|error| ingest_problem(&app, &error))?;
    let shared_status = app.services.shared_status();
    let entries =
        timeline(&event, &shared_status.database.attempts().for_event(event.line.seq), &shared_status.snapshot(), now);
    let mut body = json!({"event": event, "timeline": entries});
    body["event"]["subject"] =
        app.services.database.ingest.subject_rule().and_then(|rule| subject(&event, &rule)).into();
    Ok(json_response(StatusCode::OK, &body))
}

/// Renders the subject under the current template, because it is not stored. Returns `None` if the subject is too long,
/// or if the event is not bound for the stream or was finished without it.
fn subject(event: &browse::EventOverview, rule: &SubjectRule) -> Option<String> {
    let line = &event.line;
    if event.describes_webhooks || (line.status == "published" && line.stream_seq.is_none()) {
        return None;
    }
    let fields = SubjectFields {
        aggregate_type: &line.aggregate_type,
        aggregate_id: &line.aggregate_id,
        event_type: &line.event_type,
        event_id: &line.event_id,
        schema_version: event.schema_version,
        source: &rule.source,
    };
    rule.template.render(&fields).ok()
}

pub(super) async fn event_payload(State(app): State<AppState>, id: Result<Path<String>, PathRejection>) -> RouteResult {
    let (id, now) = (path_param(id)?, app.services.clock.now());
    read_json(&app, move |conn| browse::payload(conn, &id, now)?.ok_or_else(|| event_not_found(&id))).await
}

/// Lists the inbox's dead letters.
pub(super) async fn dead_letters(
    State(app): State<AppState>,
    page: Result<Query<PageQuery>, QueryRejection>,
) -> RouteResult {
    let PageQuery { after, limit } = query_params(page)?;
    let limit = row_limit(limit)?;
    read_json(&app, move |conn| messages::list(conn, "dead", after.unwrap_or(0), limit as usize)).await
}

pub(super) async fn inbox_payload(State(app): State<AppState>, id: Result<Path<i64>, PathRejection>) -> RouteResult {
    let id = path_param(id)?;
    read_json(&app, move |conn| {
        let message = messages::show(conn, id)?;
        Ok(browse::EventPayload { payload: message.payload, headers: message.headers_json })
    })
    .await
}

pub(super) async fn audit(
    State(app): State<AppState>,
    limit: Result<Query<LimitQuery>, QueryRejection>,
) -> RouteResult {
    let limit = row_limit(query_params(limit)?.limit)?;
    read_json(&app, move |conn| browse::audit_entries(conn, limit)).await
}

pub(super) async fn history(
    State(app): State<AppState>,
    params: Result<Query<HistoryQuery>, QueryRejection>,
) -> RouteResult {
    let HistoryQuery { span, since } = query_params(params)?;
    let since = since.map(|text| parse_time("since", &text)).transpose()?;
    let samples = app.services.database.history.samples(span.unwrap_or_default(), since.unwrap_or(0));
    Ok(json_response(StatusCode::OK, &json!(samples)))
}

/// Lists the most recent warnings and errors.
pub(super) async fn log() -> Response {
    let to_json = |line: recent_log::LogLine| {
        json!({
            "at": time::rfc3339(line.at),
            "level": if line.is_error { "error" } else { "warning" },
            "message": line.message,
            "detail": line.detail,
            "count": line.count,
        })
    };
    let lines: Vec<Value> = recent_log::lines().into_iter().map(to_json).collect();
    json_response(StatusCode::OK, &Value::Array(lines))
}

pub(super) async fn read_json<T: Serialize + Send + 'static>(
    app: &AppState,
    job: impl FnOnce(&rusqlite::Connection) -> Result<T, StoreError> + Send + 'static,
) -> RouteResult {
    let found =
        app.services.database.ingest.read_for_monitoring(job).await.map_err(|error| ingest_problem(app, &error))?;
    Ok(json_response(StatusCode::OK, &json!(found)))
}

pub(super) fn row_limit(limit: Option<u32>) -> Result<u32, Problem> {
    match limit.unwrap_or(DEFAULT_LIMIT) {
        limit @ 1..=limits::HTTP_LIST_ROWS => Ok(limit),
        other => Err(bad_request(format!("limit must be between 1 and {}, not {other}", limits::HTTP_LIST_ROWS))),
    }
}

/// Parses a query parameter as a time. An integer that is none of the [`time::FORMS`] is milliseconds since 1970.
fn parse_time(name: &str, text: &str) -> Result<Millis, Problem> {
    let invalid = || bad_request(format!("{name} must be {} (write + as %2B)", time::FORMS));
    time::parse(text).or_else(|| text.parse().ok()).ok_or_else(invalid)
}

/// Parses an exclusive upper bound. A date without a time includes that day.
fn parse_upper_bound(name: &str, text: &str) -> Result<Millis, Problem> {
    let start = parse_time(name, text)?;
    Ok(time::parse_end(text).filter(|end| *end > start).map_or(start, |end| end + 1))
}

pub(super) fn query_params<T>(extracted: Result<Query<T>, QueryRejection>) -> Result<T, Problem> {
    extracted.map(|Query(value)| value).map_err(|rejection| bad_request(rejection.body_text()))
}

pub(super) fn path_param<T>(extracted: Result<Path<T>, PathRejection>) -> Result<T, Problem> {
    extracted.map(|Path(value)| value).map_err(|rejection| bad_request(rejection.body_text()))
}

fn event_not_found(id: &str) -> StoreError {
    StoreError::NotFound(format!("there is no event {id}; retention may have removed it"))
}
