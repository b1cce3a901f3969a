//! What the dashboard reads beside the status: events, dead letters, changes, the past, the last lines of the log.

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

/// How many rows a list has where nothing is said.
const ROWS: u32 = 100;

/// Which events; each narrows.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Which {
    status: Option<Status>,
    /// `type/id`.
    aggregate: Option<String>,
    #[serde(rename = "type")]
    event_type: Option<String>,
    /// Created at this instant or later.
    from: Option<String>,
    /// Created before this instant. A date includes that day.
    to: Option<String>,
    /// `seq` of `next` in the answer before.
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

/// Which part of a list.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Page {
    /// `id` of the last row of the page before.
    after: Option<i64>,
    limit: Option<u32>,
}

/// How many rows.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Limit {
    limit: Option<u32>,
}

/// Which samples of the past.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Past {
    span: Option<Span>,
    /// Only those after this instant.
    since: Option<String>,
}

pub(super) async fn events(State(app): State<App>, which: Result<Query<Which>, QueryRejection>) -> Answer {
    let Which { status, aggregate, event_type, from, to, after, limit } = query(which)?;
    let limit = rows(limit)?;
    let aggregate = match aggregate.as_deref().map(|text| text.split_once('/')) {
        None => None,
        Some(Some((kind, id))) => Some((kind.to_owned(), id.to_owned())),
        Some(None) => {
            return Err(bad("aggregate is a type and an id with a slash between them, such as asset/asset-042"));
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
    // one search at a time, so that metrics and status keep a connection; the semaphore is never closed
    let _turn = app.searches.acquire().await;
    let search = move |conn: &_| browse::list(conn, &filter, limit, limits::HTTP_SEARCH, now);
    let found = app.services.ingest.look(search).await.map_err(|trouble| troubled(&app, &trouble))?;
    let facts = app.services.board.read();
    let row = |shown: &browse::Shown| {
        let mut row = json!(shown);
        // only the running daemon knows it
        row["waits_for"] = waits_for(&shown.line, shown.behind.as_ref(), shown.is_leased, &facts, now).into();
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
    let event = app.services.ingest.look(find).await.map_err(|trouble| troubled(&app, &trouble))?;
    let board = &app.services.board;
    let moments = timeline(&event, &board.attempts().of(event.line.seq), &board.read(), now);
    Ok(json_response(StatusCode::OK, &json!({"event": event, "timeline": moments})))
}

pub(super) async fn event_payload(State(app): State<App>, id: Result<Path<String>, PathRejection>) -> Answer {
    let (id, now) = (path(id)?, app.services.clock.now());
    read(&app, move |conn| browse::payload(conn, &id, now)?.ok_or_else(|| no_event(&id))).await
}

/// Dead letters of the inbox.
pub(super) async fn letters(State(app): State<App>, page: Result<Query<Page>, QueryRejection>) -> Answer {
    let Page { after, limit } = query(page)?;
    let limit = rows(limit)?;
    read(&app, move |conn| letters::list(conn, "dead", after.unwrap_or(0), limit as usize)).await
}

pub(super) async fn letter_payload(State(app): State<App>, id: Result<Path<i64>, PathRejection>) -> Answer {
    let id = path(id)?;
    read(&app, move |conn| {
        let letter = letters::show(conn, id)?;
        Ok(browse::Payload { payload: letter.payload, headers: letter.headers_json })
    })
    .await
}

pub(super) async fn audit(State(app): State<App>, limit: Result<Query<Limit>, QueryRejection>) -> Answer {
    let limit = rows(query(limit)?.limit)?;
    read(&app, move |conn| browse::changes(conn, limit)).await
}

pub(super) async fn history(State(app): State<App>, past: Result<Query<Past>, QueryRejection>) -> Answer {
    let Past { span, since } = query(past)?;
    let since = since.map(|text| instant("since", &text)).transpose()?;
    let samples = app.services.history.samples(span.unwrap_or_default(), since.unwrap_or(0));
    Ok(json_response(StatusCode::OK, &json!(samples)))
}

/// The last warnings and errors.
pub(super) async fn log() -> Response {
    let shown = |line: recent::Line| {
        json!({
            "at": time::rfc3339(line.at),
            "level": if line.is_error { "error" } else { "warning" },
            "message": line.message,
            "detail": line.detail,
            "count": line.count,
        })
    };
    let lines: Vec<Value> = recent::lines().into_iter().map(shown).collect();
    json_response(StatusCode::OK, &Value::Array(lines))
}

async fn read<T: Serialize + Send + 'static>(
    app: &App,
    job: impl FnOnce(&rusqlite::Connection) -> Result<T, StoreError> + Send + 'static,
) -> Answer {
    let found = app.services.ingest.look(job).await.map_err(|trouble| troubled(app, &trouble))?;
    Ok(json_response(StatusCode::OK, &json!(found)))
}

fn rows(limit: Option<u32>) -> Result<u32, Problem> {
    match limit.unwrap_or(ROWS) {
        limit @ 1..=limits::HTTP_LIST => Ok(limit),
        other => Err(bad(format!("limit is from 1 to {}, not {other}", limits::HTTP_LIST))),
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

fn query<T>(given: Result<Query<T>, QueryRejection>) -> Result<T, Problem> {
    given.map(|Query(value)| value).map_err(|rejection| bad(rejection.body_text()))
}

fn path<T>(given: Result<Path<T>, PathRejection>) -> Result<T, Problem> {
    given.map(|Path(value)| value).map_err(|rejection| bad(rejection.body_text()))
}

fn no_event(id: &str) -> StoreError {
    StoreError::NotFound(format!("there is no event {id}; retention may have removed it"))
}
