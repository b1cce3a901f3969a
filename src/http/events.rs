//! `POST /v1/events`, which accepts one event, an array of events, or an NDJSON stream (see `ndjson.rs`).
//!
//! An event is either an envelope, which is stored verbatim as `payload_json`, or a CloudEvent. The optional columns of
//! the outbox are set by request headers, which apply to every event of the request: `Outboxd-Headers`,
//! `Outboxd-Available-At`, and `traceparent` with `tracestate`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use crate::control::ingest::{BytesPermit, IngestError, WhenBusy};
use crate::database::writer::JobKind;
use crate::http::body::{self, MediaType};
use crate::http::problem::{Problem, bad_request};
use crate::http::{AppState, RouteResult, json_response, ndjson, trace_context};
use crate::telemetry::metrics::{IngestResult, RejectReason};
use crate::{http, limits};
use outboxd_event::envelope::{self, AcceptedFormats, EnvelopeError, EventDocument, SubmittedEvent, cloudevent};
use outboxd_event::{headers, time};
use outboxd_store::outbox::insert::{InsertOptions, InsertResult};
use outboxd_store::outbox::submit::Submission;

/// How a request carries its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ContentMode {
    /// One JSON document: an event or an array.
    Document(AcceptedFormats),
    Ndjson,
    /// A CloudEvent with its attributes in `ce-*` headers and its data in the body.
    Binary,
}

/// An event that is in the outbox.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Result", deny_unknown_fields)]
pub(super) struct Accepted {
    result: Acceptance,
    event_id: String,
}

/// `exists` means that an earlier request has stored the same event.
#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum Acceptance {
    Created,
    Exists,
}

impl Acceptance {
    pub(super) fn status(self) -> StatusCode {
        match self {
            Self::Created => StatusCode::CREATED,
            Self::Exists => StatusCode::OK,
        }
    }
}

/// Handles `POST /v1/events`.
pub(super) async fn post(State(app): State<AppState>, headers: HeaderMap, body: Body) -> RouteResult {
    let (mode, extras) = match content_mode(&headers).and_then(|mode| Ok((mode, parse_extras(&headers)?))) {
        Ok(parsed) => parsed,
        Err(problem) => return Err(body::linger(body.into_data_stream(), problem).await),
    };
    if mode == ContentMode::Ndjson {
        return Ok(ndjson::serve(&app, extras, body));
    }
    let (bytes, reservation) = body::read(&app.services.database.ingest, body, limits::HTTP_BODY).await?;
    match parse(mode, &headers, &bytes, &app.services.database.ingest.source()) {
        Ok(EventDocument::One(event)) => insert_one(&app, event, extras, reservation).await,
        Ok(EventDocument::Many(events)) => insert_many(&app, events, extras, reservation).await,
        Err((index, fault)) => {
            app.services.metrics.ingested(IngestResult::refused, 1);
            Err(Problem::from_invalid_event(&fault).at_index(index))
        }
    }
}

/// As the CloudEvents HTTP binding specifies, a CloudEvents media type takes precedence over `ce-*` headers.
fn content_mode(headers: &HeaderMap) -> Result<ContentMode, Problem> {
    if headers.contains_key("ce-specversion") && !body::is_cloudevents_type(headers) {
        return body::reject_compressed(headers).map(|()| ContentMode::Binary);
    }
    Ok(
        match MediaType::from_headers(
            headers,
            &[MediaType::Json, MediaType::Ndjson, MediaType::CloudEvent, MediaType::CloudEventBatch],
        )? {
            MediaType::Json => ContentMode::Document(AcceptedFormats::Any),
            MediaType::Ndjson => ContentMode::Ndjson,
            MediaType::CloudEvent | MediaType::CloudEventBatch => ContentMode::Document(AcceptedFormats::CloudEvents),
        },
    )
}

fn parse(
    mode: ContentMode,
    headers: &HeaderMap,
    bytes: &Bytes,
    source: &str,
) -> Result<EventDocument, (Option<usize>, EnvelopeError)> {
    let binary = || {
        let fields: Vec<_> = headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
        cloudevent::parse_binary_mode(&fields, bytes, source).map(EventDocument::One).map_err(|fault| (None, fault))
    };
    let ContentMode::Document(accept) = mode else { return binary() };
    match envelope::parse_document(bytes, accept, source) {
        // A binary CloudEvent without `ce-specversion`: report that, not the missing `event_id`.
        Err((None, EnvelopeError::Invalid { .. }))
            if accept == AcceptedFormats::Any && headers.contains_key("ce-id") =>
        {
            binary()
        }
        parsed => parsed,
    }
}

/// Combines the request's headers with the limits that are currently in force.
pub(super) fn submission(app: &AppState, extras: InsertOptions) -> Submission {
    let max_message_size = app.services.process_status.update(|status| status.max_message_bytes);
    let subjects = app.services.database.ingest.subject_rule();
    Submission { extras: InsertOptions { max_message_size, ..extras }, subjects, now: app.services.clock.now() }
}

async fn insert_one(
    app: &AppState,
    event: SubmittedEvent,
    extras: InsertOptions,
    reservation: BytesPermit,
) -> RouteResult {
    let started = Instant::now();
    let event = Arc::new(event);
    let submission = submission(app, extras);
    let shared = Arc::clone(&event);
    let job = move |tx: &rusqlite::Transaction<'_>| submission.insert(tx, &shared);
    let result = app.services.database.ingest.write(JobKind::Enqueue, Some(reservation), WhenBusy::Reject, job).await;
    let result = result.map_err(|error| ingest_problem(app, &error))?;
    record_metrics(app, std::slice::from_ref(&result), started);
    let result = acceptance(&event, &result, "")?;
    Ok(json_response(result.status(), &Accepted { result, event_id: event.event_id().to_owned() }))
}

async fn insert_many(
    app: &AppState,
    events: Vec<SubmittedEvent>,
    extras: InsertOptions,
    reservation: BytesPermit,
) -> RouteResult {
    let started = Instant::now();
    let events = Arc::new(events);
    let submission = submission(app, extras);
    let shared = Arc::clone(&events);
    let job = move |tx: &rusqlite::Transaction<'_>| submission.insert_all(tx, &shared);
    let result = app.services.database.ingest.write(JobKind::Enqueue, Some(reservation), WhenBusy::Reject, job).await;
    match result.map_err(|error| ingest_problem(app, &error))? {
        Ok(inserted) => {
            record_metrics(app, &inserted, started);
            let mut results = Vec::with_capacity(inserted.len());
            for (event, result) in events.iter().zip(&inserted) {
                // This cannot fail: one rejected event fails the whole array and is handled below.
                let result = acceptance(event, result, "")?;
                results.push(Accepted { result, event_id: event.event_id().to_owned() });
            }
            let code = if inserted.contains(&InsertResult::Created) { StatusCode::CREATED } else { StatusCode::OK };
            Ok(json_response(code, &results))
        }
        Err((index, rejected)) => {
            record_metrics(app, std::slice::from_ref(&rejected), started);
            let problem = acceptance(&events[index], &rejected, &format!("/{index}")).err();
            let problem =
                problem.unwrap_or_else(|| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "the event was rejected"));
            Err(problem.at_index(index))
        }
    }
}

/// Returns how an event was accepted, or the problem if it was rejected.
///
/// `prefix` is the JSON pointer to the event within the request body.
pub(super) fn acceptance(event: &SubmittedEvent, result: &InsertResult, prefix: &str) -> Result<Acceptance, Problem> {
    let (id, version) = match event {
        SubmittedEvent::Envelope(_) => ("/event_id", "/aggregate_version"),
        SubmittedEvent::CloudEvent(_) => ("/id", "/aggregateversion"),
    };
    let (status, member, what) = match result {
        InsertResult::Created => return Ok(Acceptance::Created),
        InsertResult::Exists => return Ok(Acceptance::Exists),
        InsertResult::IdConflict { what } => (StatusCode::CONFLICT, id, what),
        InsertResult::VersionConflict { what } => (StatusCode::CONFLICT, version, what),
        InsertResult::Rejected { what } => (StatusCode::UNPROCESSABLE_ENTITY, "", what),
    };
    Err(Problem::new(status, what).at_pointer(format!("{prefix}{member}")))
}

/// Records the insert results and the commit latency in the metrics.
pub(super) fn record_metrics(app: &AppState, results: &[InsertResult], started: Instant) {
    let metrics = &app.services.metrics;
    metrics.ingest_committed(started.elapsed());
    for label in IngestResult::ALL.iter().copied() {
        metrics.ingested(label, results.iter().filter(|result| metric_label(result) == label).count() as u64);
    }
}

fn metric_label(result: &InsertResult) -> IngestResult {
    match result {
        InsertResult::Created => IngestResult::created,
        InsertResult::Exists => IngestResult::exists,
        InsertResult::IdConflict { .. } | InsertResult::VersionConflict { .. } => IngestResult::conflict,
        InsertResult::Rejected { .. } => IngestResult::refused,
    }
}

/// Maps a failed database request to a response. After a timeout it is unknown whether the write was committed.
pub(super) fn ingest_problem(app: &AppState, error: &IngestError) -> Problem {
    let metrics = &app.services.metrics;
    match error {
        IngestError::Busy => {
            metrics.http_rejected(RejectReason::busy);
            let detail = format!("{error}; nothing was written");
            Problem::new(StatusCode::TOO_MANY_REQUESTS, detail).retry_after(1)
        }
        IngestError::Closed => {
            metrics.http_rejected(RejectReason::stopping);
            http::shutting_down()
        }
        IngestError::Timeout(_) => {
            metrics.http_rejected(RejectReason::late);
            let detail = format!(
                "{error}: the database is locked by another process; retry the same request, which will not create \
                 duplicates"
            );
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, detail).retry_after(5)
        }
        IngestError::Store(error) => Problem::from_store_error(error),
    }
}

/// Parses the request headers that set optional columns for all of the request's events.
fn parse_extras(request_headers: &HeaderMap) -> Result<InsertOptions, Problem> {
    let text = |name: &str| -> Result<Option<String>, Problem> {
        let mut values = request_headers.get_all(name).iter();
        let Some(value) = values.next() else { return Ok(None) };
        match (value.to_str(), values.next()) {
            (Ok(text), None) => Ok(Some(text.to_owned())),
            (Err(_), _) => Err(invalid_header(name, "must be ASCII; write other characters as \\u escapes")),
            (_, Some(_)) => Err(invalid_header(name, "must not be repeated")),
        }
    };
    let parse = |json: &str| headers::parse(json).map_err(|error| invalid_header(HEADERS, &error.to_string()));
    let mut members: BTreeMap<String, String> = match text(HEADERS)? {
        None => BTreeMap::new(),
        Some(json) => parse(&json)?.into_iter().collect(),
    };
    add_trace_context(&mut members, request_headers);
    // Normalize to the column's format, which sorts correctly as text.
    let available_at = text(AVAILABLE_AT)?.map(|at| {
        time::normalize(&at).ok_or_else(|| invalid_header(AVAILABLE_AT, &format!("must be {}", time::FORMS)))
    });
    let available_at = available_at.transpose()?;
    let headers_json = (!members.is_empty()).then(|| json!(members).to_string());
    if let Some(json) = &headers_json {
        parse(json)?;
    }
    Ok(InsertOptions { headers_json, available_at, max_message_size: None })
}

const HEADERS: &str = "outboxd-headers";
const AVAILABLE_AT: &str = "outboxd-available-at";

fn invalid_header(name: &str, reason: &str) -> Problem {
    bad_request(format!("the header {name}: {reason}"))
}

/// Adds the request's trace context, unless `Outboxd-Headers` sets one. If the headers would become too large, members
/// are dropped from the end of `tracestate`, and then `traceparent` too.
fn add_trace_context(members: &mut BTreeMap<String, String>, request_headers: &HeaderMap) {
    let is_set = |name: &str| members.keys().any(|key| key.eq_ignore_ascii_case(name));
    if is_set("traceparent") {
        return;
    }
    let Some(parent) = trace_context::parent(request_headers) else { return };
    let state = if is_set("tracestate") { Vec::new() } else { trace_context::state(request_headers) };
    for length in (0..=state.len()).rev() {
        let mut traced = members.clone();
        traced.insert("traceparent".into(), parent.into());
        if length > 0 {
            traced.insert("tracestate".into(), state[..length].join(","));
        }
        if json!(traced).to_string().len() <= limits::HEADERS_JSON {
            *members = traced;
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::{HeaderName, HeaderValue};
    use serde_json::Value;

    fn extras_for(pairs: &[(&'static str, &'static str)]) -> Result<InsertOptions, u16> {
        let mut request_headers = HeaderMap::new();
        for (name, value) in pairs {
            request_headers.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        parse_extras(&request_headers).map_err(|problem| problem.status.as_u16())
    }

    #[test]
    fn request_headers_become_event_headers() {
        const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let json = |pairs: &[(&'static str, &'static str)]| extras_for(pairs).unwrap().headers_json;
        assert_eq!(extras_for(&[]), Ok(InsertOptions::default()));
        assert_eq!(json(&[("outboxd-headers", "{\"x\":\"k\\u00e4se\"}")]).unwrap(), "{\"x\":\"käse\"}");
        let traced = [("traceparent", PARENT), ("tracestate", "a=1"), ("outboxd-headers", "{}")];
        assert_eq!(json(&traced).unwrap(), format!("{{\"traceparent\":\"{PARENT}\",\"tracestate\":\"a=1\"}}"));
        let own = [("traceparent", PARENT), ("outboxd-headers", "{\"TraceParent\":\"mine\"}")];
        assert_eq!(json(&own).unwrap(), "{\"TraceParent\":\"mine\"}", "an explicit header takes precedence");
        for ignored in ["", "x", "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01", "00-4bf9-00f0-01"] {
            assert_eq!(json(&[("traceparent", ignored)]), None, "{ignored}");
        }
    }

    #[test]
    fn available_at_is_stored_in_utc() {
        for form in ["2030-01-01T09:00:00+09:00", "2030-01-01 00:00:00+0000", "2030-01-01", "1893456000"] {
            let extras = extras_for(&[("outboxd-available-at", form)]).unwrap();
            assert_eq!(extras.available_at.as_deref(), Some("2030-01-01 00:00:00"), "{form}");
        }
    }

    #[test]
    fn trace_context_is_truncated_instead_of_failing_the_request() {
        const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let names = |spare: usize| {
            let own = format!("{{\"x\":\"{}\"}}", "v".repeat(limits::HEADERS_JSON - 8 - spare));
            let fields = [("outboxd-headers", own.as_str()), ("traceparent", PARENT), ("tracestate", "a=1,b=2")];
            let request_headers = fields.map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
            let stored: Value =
                parse_extras(&HeaderMap::from_iter(request_headers)).unwrap().headers_json.unwrap().parse().unwrap();
            (stored["traceparent"].is_string(), stored["tracestate"].clone())
        };
        assert_eq!(names(95), (true, json!("a=1,b=2")));
        assert_eq!(names(94), (true, json!("a=1")));
        assert_eq!(names(72), (true, Value::Null));
        assert_eq!(names(71), (false, Value::Null));
    }

    #[test]
    fn invalid_headers_are_rejected() {
        for bad in ["", "[]", "{\"x\":1}", "{\"Nats-Msg-Id\":\"1\"}", "{\"a b\":\"1\"}", "{\"x\":\"1\",\"X\":\"2\"}"] {
            assert_eq!(extras_for(&[("outboxd-headers", bad)]), Err(400), "{bad}");
        }
        assert_eq!(extras_for(&[("outboxd-headers", "{}"), ("outboxd-headers", "{}")]), Err(400));
        for bad in ["", "tomorrow", "2030-02-30T00:00:00Z", "01/02/2030"] {
            assert_eq!(extras_for(&[("outboxd-available-at", bad)]), Err(400), "{bad}");
        }
    }
}
