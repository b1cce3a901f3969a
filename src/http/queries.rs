//! Read-only routes for the dashboard: events, dead letters, the audit log, metrics history and recent log lines.

use std::time::Duration;

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, State};
use rustix::time::{ClockId, clock_gettime};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::control::history::{HistoryRange, Sample};
use crate::control::timeline::{TimelineEntry, timeline, waits_for, webhooks};
use crate::http::AppState;
use crate::http::events::ingest_problem;
use crate::http::problem::{Problem, bad_request};
use crate::http::response::{Json, JsonResult};
use crate::http::routes::Caller;
use crate::limits;
use crate::telemetry::recent_log::{self, LogLine};
use outboxd_admin::reports::browse::{
    self, EventCounts, EventFilter, EventOverview, EventPayload, EventRef, EventStatus, ListedEvent, PayloadPreview,
    SearchCursor, StatusFilter,
};
use outboxd_capture::external::admin::waiting::WaitingRow;
use outboxd_event::jetstream::subject::SubjectFields;
use outboxd_event::{Millis, Seq, time};
use outboxd_inbox::store::messages::{self, MessageSummary};
use outboxd_store::outbox::audit::AuditEntry;
use outboxd_store::outbox::submit::SubjectRule;
use outboxd_store::sqlite::error::StoreError;

/// The number of rows in a list if the request has no `limit`.
const DEFAULT_LIMIT: u32 = 100;

/// The query parameters of `GET /v1/events`. An event must match all of them.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EventsQuery {
    status: Option<StatusFilter>,
    /// The aggregate as `type/id`.
    aggregate: Option<String>,
    /// The id of an aggregate of any type.
    aggregate_id: Option<String>,
    /// A type, or a pattern with `*`.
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
    #[serde(default)]
    by: EventKey,
}

/// The column by which the path of a request identifies an event.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
enum EventKey {
    #[default]
    EventId,
    Seq,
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
        let Self { status, aggregate, aggregate_id, event_type, from, to, after, webhook, .. } = self;
        let aggregate = match aggregate.as_deref().map(|text| text.split_once('/')) {
            None => None,
            Some(Some((kind, id))) => Some((kind.to_owned(), id.to_owned())),
            Some(None) => {
                return Err(bad_request("aggregate must have the form TYPE/ID, such as asset/asset-042"));
            }
        };
        let created_since = from.map(|text| parse_time("from", &text)).transpose()?;
        let created_before = to.map(|text| parse_upper_bound("to", &text)).transpose()?;
        let event_types = Vec::from_iter(event_type);
        Ok(EventFilter {
            status,
            aggregate,
            aggregate_id,
            event_types,
            subject: None,
            created_since,
            created_before,
            after,
            webhook,
        })
    }
}

/// One page of events.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct EventList {
    events: Vec<EventLine>,
    /// The position at which the search reached its time limit or row limit, even if it found nothing. Pass its `seq` as
    /// `after` to continue. Null if there are no more events.
    next: Option<SearchCursor>,
}

/// An event in a list: columns of `outbox_events`, and what it waits for or blocks. Times are UTC.
#[derive(Debug, Serialize, JsonSchema)]
struct EventLine {
    #[serde(flatten)]
    event: ListedEvent,
    /// A description of what a pending event is waiting for. Empty for other events.
    waits_for: String,
    /// The start of the payload's `data` member, or of the payload if it has none. Present with `preview=true` if the
    /// caller may read payloads. Null if the event was deleted meanwhile.
    #[serde(skip_serializing_if = "Option::is_none")]
    preview: Option<Option<PayloadPreview>>,
}

pub(super) async fn events(
    State(app): State<AppState>,
    Extension(caller): Extension<Caller>,
    params: Result<Query<EventsQuery>, QueryRejection>,
) -> JsonResult<EventList> {
    let query = query_params(params)?;
    let limit = row_limit(query.limit)?;
    let has_previews = query.preview == Some(true) && caller.may_operate();
    let filter = query.into_filter()?;
    let now = app.services.clock.now();
    // Run one search at a time, so that metrics and status always have a connection. The semaphore is never closed.
    let _permit = app.search_permit.acquire().await;
    let found = read(&app, move |conn| {
        let page = browse::list(conn, &filter, limit, limits::HTTP_SEARCH_TIMEOUT, now)?;
        let preview = |event: &ListedEvent| has_previews.then(|| browse::preview(conn, event.line.seq)).transpose();
        let previews: Vec<_> = page.events.iter().map(preview).collect::<Result<_, _>>()?;
        Ok((page, previews))
    });
    let found = found.await?;
    let status = app.services.shared_status().snapshot();
    let line = |(event, preview): (ListedEvent, _)| {
        // This is not stored in the database. Only the running daemon knows it.
        let waits_for = match &event.delivery {
            Some(delivery) => webhooks::waits_for(delivery, &status),
            None => waits_for(&event.line, event.behind.as_ref(), event.is_leased, &status, now),
        };
        EventLine { event, waits_for, preview }
    };
    Ok(found.map(|(page, previews)| EventList {
        events: page.events.into_iter().zip(previews).map(line).collect(),
        next: page.next,
    }))
}

/// Counts the events that match the filters of [`events`], by state and by type.
pub(super) async fn event_counts(
    State(app): State<AppState>,
    params: Result<Query<EventsQuery>, QueryRejection>,
) -> JsonResult<EventCounts> {
    let query = query_params(params)?;
    if query.after.is_some() || query.limit.is_some() || query.preview.is_some() {
        return Err(bad_request("after, limit and preview apply only to /v1/events"));
    }
    let filter = query.into_filter()?;
    let _permit = app.search_permit.acquire().await;
    read(&app, move |conn| browse::counts(conn, &filter, limits::HTTP_SEARCH_TIMEOUT / 4)).await
}

/// An event and what has happened to it.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct EventHistory {
    event: EventWhole,
    /// Oldest first, followed by what the event is waiting for.
    timeline: Vec<TimelineEntry>,
}

/// An event without its payload. Times are UTC.
#[derive(Debug, Serialize, JsonSchema)]
struct EventWhole {
    #[serde(flatten)]
    overview: EventOverview,
    /// The subject under the current `relay.subject`. Null without a stream, at a webhook, and for an event that was
    /// finished without the stream.
    subject: Option<String>,
}

pub(super) async fn event(
    State(app): State<AppState>,
    id: Result<Path<String>, PathRejection>,
    params: Result<Query<EventQuery>, QueryRejection>,
) -> JsonResult<EventHistory> {
    let id = path_param(id)?;
    let now = app.services.clock.now();
    let EventQuery { webhook, by } = query_params(params)?;
    let seq = match by {
        EventKey::EventId => None,
        EventKey::Seq => Some(id.parse().map_err(|_| bad_request(format!("with by=seq, {id:?} must be an integer")))?),
    };
    let found = read(&app, move |conn| {
        let wanted = seq.map_or(EventRef::Id(&id), EventRef::Seq);
        browse::event_at(conn, wanted, webhook.as_deref(), now)?.ok_or_else(|| event_not_found(conn, wanted))
    });
    Ok(found.await?.map(|overview| {
        let status = app.services.shared_status();
        let attempts = status.database.attempts().for_event(overview.line.seq);
        let timeline = timeline(&overview, &attempts, &status.snapshot(), now);
        let subject = app.services.database.ingest.subject_rule().and_then(|rule| subject(&overview, &rule));
        EventHistory { event: EventWhole { overview, subject }, timeline }
    }))
}

/// Renders the subject under the current template, because it is not stored. Returns `None` if the subject is too long,
/// or if the event is not bound for the stream or was finished without it.
fn subject(event: &EventOverview, rule: &SubjectRule) -> Option<String> {
    let line = &event.line;
    if event.describes_webhooks || (line.status == EventStatus::Published && line.stream_seq.is_none()) {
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

pub(super) async fn event_payload(
    State(app): State<AppState>,
    id: Result<Path<String>, PathRejection>,
) -> JsonResult<EventPayload> {
    let id = path_param(id)?;
    let now = app.services.clock.now();
    read(&app, move |conn| browse::payload(conn, &id, now)?.ok_or_else(|| event_not_found(conn, EventRef::Id(&id))))
        .await
}

/// Lists the inbox's dead letters.
pub(super) async fn dead_letters(
    State(app): State<AppState>,
    page: Result<Query<PageQuery>, QueryRejection>,
) -> JsonResult<Vec<MessageSummary>> {
    let PageQuery { after, limit } = query_params(page)?;
    let limit = row_limit(limit)?;
    read(&app, move |conn| messages::list(conn, "dead", after.unwrap_or(0), limit as usize)).await
}

pub(super) async fn inbox_payload(
    State(app): State<AppState>,
    id: Result<Path<i64>, PathRejection>,
) -> JsonResult<EventPayload> {
    let id = path_param(id)?;
    read(&app, move |conn| {
        let message = messages::show(conn, id)?;
        Ok(EventPayload { payload: message.payload, headers: message.headers_json })
    })
    .await
}

pub(super) async fn audit(
    State(app): State<AppState>,
    limit: Result<Query<LimitQuery>, QueryRejection>,
) -> JsonResult<Vec<AuditEntry>> {
    let limit = row_limit(query_params(limit)?.limit)?;
    read(&app, move |conn| browse::audit_entries(conn, limit)).await
}

pub(super) async fn history(
    State(app): State<AppState>,
    params: Result<Query<HistoryQuery>, QueryRejection>,
) -> JsonResult<Vec<Sample>> {
    let HistoryQuery { span, since } = query_params(params)?;
    let since = since.map(|text| parse_time("since", &text)).transpose()?;
    let samples = app.services.database.history.samples(span.unwrap_or_default(), since.unwrap_or(0));
    Ok(Json::new(samples))
}

/// Lists the most recent warnings and errors.
pub(super) async fn log() -> Json<Vec<LogLine>> {
    Json::new(recent_log::lines())
}

/// Runs a query and notes its CPU time, which unlike its duration does not depend on the load of the machine.
pub(super) async fn read<T: Send + 'static>(
    app: &AppState,
    job: impl FnOnce(&rusqlite::Connection) -> Result<T, StoreError> + Clone + Send + 'static,
) -> JsonResult<T> {
    let timed = move |conn: &_| {
        let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
        let before = cpu_time();
        job(conn).map(|found| Json::with_cpu_time(found, cpu_time().saturating_sub(before)))
    };
    app.services.database.ingest.read_for_monitoring(timed).await.map_err(|error| ingest_problem(app, &error))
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

fn event_not_found(conn: &rusqlite::Connection, event: EventRef<'_>) -> StoreError {
    if let EventRef::Id(id) = event
        && let Ok(Some(row)) = WaitingRow::find(conn, id)
    {
        return StoreError::NotFound(format!("{row}; {}", row.remedy()));
    }
    if let EventRef::Id(id) = event
        && let Ok(Some(AuditEntry { actor, .. })) = browse::find_discard(conn, id)
    {
        return StoreError::NotFound(format!(
            "the event {id:?} was discarded by {actor}; the audit log has the reason"
        ));
    }
    let key = match event {
        EventRef::Id(id) => format!("the id {id:?}"),
        EventRef::Seq(seq) => format!("the sequence number {seq}"),
    };
    StoreError::NotFound(format!(
        "there is no event with {key}; it is mistyped, or retention, a discard or an erasure has removed it"
    ))
}
