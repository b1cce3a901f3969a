//! Read-only routes for the dashboard: events, dead letters, the audit log, metrics history and recent log lines.

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::admin::history::Span;
use crate::admin::http::events::troubled;
use crate::admin::http::problem::{Problem, bad};
use crate::admin::http::{Answer, App, json_response};
use crate::admin::timeline::{timeline, waits_for};
use crate::limits;
use crate::telemetry::recent;
use outboxd_core::event::{Millis, Seq};
use outboxd_core::inbox::letters;
use outboxd_core::outbox::browse;
use outboxd_core::outbox::figures::Filter;
use outboxd_core::sqlite::error::StoreError;
use outboxd_core::time;

/// The number of rows in a list if the request has no `limit`.
const ROWS: u32 = 100;

/// The query parameters of `GET /v1/events`. An event must match all of them.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Which {
    status: Option<Status>,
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
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Status {
    Pending,
    Published,
    Failed,
}

/// Pagination parameters.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Page {
    /// The cursor: the `id` of the last row of the previous page.
    after: Option<i64>,
    limit: Option<u32>,
}

/// The query parameters of a list without pagination.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Limit {
    limit: Option<u32>,
}

/// The query parameters of `GET /v1/history`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Past {
    span: Option<Span>,
    /// Returns only samples taken after this time.
    since: Option<String>,
}

pub(super) async fn events(State(app): State<App>, params: Result<Query<Which>, QueryRejection>) -> Answer {
    let Which { status, aggregate, event_type, from, to, after, limit } = query(params)?;
    let limit = rows(limit)?;
    let aggregate = match aggregate.as_deref().map(|text| text.split_once('/')) {
        None => None,
        Some(Some((kind, id))) => Some((kind.to_owned(), id.to_owned())),
        Some(None) => {
            return Err(bad("aggregate must have the form TYPE/ID, such as asset/asset-042"));
        }
    };
    let status = status.map(|status| match status {
        Status::Pending => "pending".to_owned(),
        Status::Published => "published".to_owned(),
        Status::Failed => "failed".to_owned(),
    });
    let created_since = from.map(|text| instant("from", &text)).transpose()?;
    let created_before = to.map(|text| upper_bound("to", &text)).transpose()?;
    let filter = Filter { status, aggregate, event_type, created_since, created_before, after };
    let now = app.services.clock.now();
    // Run one search at a time, so that metrics and status always have a connection. The semaphore is never closed.
    let _permit = app.searches.acquire().await;
    let search = move |conn: &_| browse::list(conn, &filter, limit, limits::HTTP_SEARCH, now);
    let found = app.services.ingest.look(search).await.map_err(|error| troubled(&app, &error))?;
    let status = app.services.board.read();
    let row = |event: &browse::Shown| {
        let mut row = json!(event);
        // This is not stored in the database. Only the running daemon knows it.
        row["waits_for"] = waits_for(&event.line, event.behind.as_ref(), event.is_leased, &status, now).into();
        row
    };
    let rows: Vec<Value> = found.events.iter().map(row).collect();
    // Deprecated in favor of `next`: false if the search timed out before it reached the limit or the last event.
    let complete = found.next.is_none() || rows.len() >= limit as usize;
    Ok(json_response(StatusCode::OK, &json!({"events": rows, "next": found.next, "complete": complete})))
}

pub(super) async fn event(State(app): State<App>, id: Result<Path<String>, PathRejection>) -> Answer {
    let (id, now) = (path(id)?, app.services.clock.now());
    let find = move |conn: &_| browse::event(conn, &id, now)?.ok_or_else(|| no_event(&id));
    let event = app.services.ingest.look(find).await.map_err(|error| troubled(&app, &error))?;
    let board = &app.services.board;
    let entries = timeline(&event, &board.attempts().of(event.line.seq), &board.read(), now);
    Ok(json_response(StatusCode::OK, &json!({"event": event, "timeline": entries})))
}

pub(super) async fn event_payload(State(app): State<App>, id: Result<Path<String>, PathRejection>) -> Answer {
    let (id, now) = (path(id)?, app.services.clock.now());
    read(&app, move |conn| browse::payload(conn, &id, now)?.ok_or_else(|| no_event(&id))).await
}

/// Lists the inbox's dead letters.
pub(super) async fn letters(State(app): State<App>, page: Result<Query<Page>, QueryRejection>) -> Answer {
    let Page { after, limit } = query(page)?;
    let limit = rows(limit)?;
    read(&app, move |conn| letters::list(conn, "dead", after.unwrap_or(0), limit as usize)).await
}

pub(super) async fn letter_payload(State(app): State<App>, id: Result<Path<i64>, PathRejection>) -> Answer {
    let id = path(id)?;
    read(&app, move |conn| {
        let message = letters::show(conn, id)?;
        Ok(browse::Payload { payload: message.payload, headers: message.headers_json })
    })
    .await
}

pub(super) async fn audit(State(app): State<App>, limit: Result<Query<Limit>, QueryRejection>) -> Answer {
    let limit = rows(query(limit)?.limit)?;
    read(&app, move |conn| browse::changes(conn, limit)).await
}

pub(super) async fn history(State(app): State<App>, params: Result<Query<Past>, QueryRejection>) -> Answer {
    let Past { span, since } = query(params)?;
    let since = since.map(|text| instant("since", &text)).transpose()?;
    let samples = app.services.history.samples(span.unwrap_or_default(), since.unwrap_or(0));
    Ok(json_response(StatusCode::OK, &json!(samples)))
}

/// Lists the most recent warnings and errors.
pub(super) async fn log() -> Response {
    let to_json = |line: recent::Line| {
        json!({
            "at": time::rfc3339(line.at),
            "level": if line.is_error { "error" } else { "warning" },
            "message": line.message,
            "detail": line.detail,
            "count": line.count,
        })
    };
    let lines: Vec<Value> = recent::lines().into_iter().map(to_json).collect();
    json_response(StatusCode::OK, &Value::Array(lines))
}

async fn read<T: Serialize + Send + 'static>(
    app: &App,
    job: impl FnOnce(&rusqlite::Connection) -> Result<T, StoreError> + Send + 'static,
) -> Answer {
    let found = app.services.ingest.look(job).await.map_err(|error| troubled(app, &error))?;
    Ok(json_response(StatusCode::OK, &json!(found)))
}

fn rows(limit: Option<u32>) -> Result<u32, Problem> {
    match limit.unwrap_or(ROWS) {
        limit @ 1..=limits::HTTP_LIST => Ok(limit),
        other => Err(bad(format!("limit must be between 1 and {}, not {other}", limits::HTTP_LIST))),
    }
}

/// Parses a query parameter as a time. An integer that is none of the [`time::FORMS`] is milliseconds since 1970.
fn instant(name: &str, text: &str) -> Result<Millis, Problem> {
    let invalid = || bad(format!("{name} must be {} (write + as %2B)", time::FORMS));
    time::parse(text).or_else(|| text.parse().ok()).ok_or_else(invalid)
}

/// Parses an exclusive upper bound. A date without a time includes that day.
fn upper_bound(name: &str, text: &str) -> Result<Millis, Problem> {
    let start = instant(name, text)?;
    Ok(time::parse_end(text).filter(|end| *end > start).map_or(start, |end| end + 1))
}

fn query<T>(extracted: Result<Query<T>, QueryRejection>) -> Result<T, Problem> {
    extracted.map(|Query(value)| value).map_err(|rejection| bad(rejection.body_text()))
}

fn path<T>(extracted: Result<Path<T>, PathRejection>) -> Result<T, Problem> {
    extracted.map(|Path(value)| value).map_err(|rejection| bad(rejection.body_text()))
}

fn no_event(id: &str) -> StoreError {
    StoreError::NotFound(format!("there is no event {id}; retention may have removed it"))
}
