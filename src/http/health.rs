//! Handlers for health checks, metrics and status.

use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use crate::control::Health;
use crate::http::problem::Problem;
use crate::http::tenants::requested_tenant;
use crate::http::{AppState, RouteResult, json_response};
use crate::status::document::Status;
use crate::telemetry::metrics;
use crate::telemetry::shared_status::DaemonState;
use outboxd_store::sqlite::error::{StoreError, chain};

/// How long a request waits for the database before reporting it as unavailable.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of a liveness check.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Alive")]
pub(super) struct Liveness {
    /// No loop has missed its heartbeat.
    alive: bool,
    /// Descriptions of the loops that have.
    stuck: Vec<String>,
}

/// The result of a readiness check.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Ready")]
pub(super) struct Readiness {
    /// The daemon is alive, neither starting nor stopping, and can use the database.
    ready: bool,
    state: DaemonState,
    /// An operator has paused publishing.
    paused: bool,
    /// `off`, `connected`, `connected, but publishing cannot work now` or `buffering`.
    nats: &'static str,
    /// Why publishing is not possible. Empty if it is.
    nats_reason: String,
    /// `off`, `pulling` or `not pulling`.
    inbox: &'static str,
    /// Why a consumer is not pulling. Empty if all are.
    inbox_reason: String,
    /// `ok`, or why the database cannot be read or written.
    database: String,
    /// Descriptions of the loops that have missed their heartbeat.
    stuck: Vec<String>,
}

/// Handles `GET /livez`, which succeeds if no loop has missed its heartbeat.
pub(super) async fn livez(State(AppState { services, .. }): State<AppState>) -> Response {
    let Health { alive, stuck, doing: _ } = services.health();
    let status = if alive { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json_response(status, &json!(Liveness { alive, stuck }))
}

/// Handles `GET /readyz`, which succeeds if the daemon is alive, neither starting nor stopping, and can use the
/// database.
///
/// The state of NATS is reported, but events are buffered without it, so it counts only if `http.ready_without_nats` is
/// false. Webhooks never count.
pub(super) async fn readyz(State(app): State<AppState>) -> Response {
    let services = &app.services;
    let status = services.shared_status().snapshot();
    let state = status.state();
    let connection = status.nats();
    let read = with_timeout((services.database.read_check)()).await;
    let serving = matches!(state, DaemonState::Running | DaemonState::Paused);
    let Health { stuck, .. } = services.health();
    let needs_nats = app.needs_nats && connection.enabled;
    let nats = match (connection.connected, connection.reason.is_empty()) {
        _ if !connection.enabled => "off",
        (true, true) => "connected",
        (true, false) => "connected, but publishing cannot work now",
        (false, _) => "buffering",
    };
    let database_fault = read.err().or_else(|| status.database.problems.unwritable.clone());
    let ready = serving && database_fault.is_none() && stuck.is_empty() && (connection.can_publish() || !needs_nats);
    let body = json!(Readiness {
        ready,
        state,
        paused: state == DaemonState::Paused,
        nats,
        nats_reason: connection.reason,
        inbox: match (status.database.inboxes.is_empty(), status.database.inbox_connected()) {
            (true, _) => "off",
            (false, true) => "pulling",
            (false, false) => "not pulling",
        },
        inbox_reason: status.database.inbox_reason(),
        database: database_fault.unwrap_or_else(|| "ok".into()),
        stuck,
    });
    json_response(if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, &body)
}

pub(super) async fn scrape(State(AppState { services, .. }): State<AppState>) -> Response {
    let statistics = with_timeout(services.stats_for_status()).await.ok();
    let text = services.scrape(statistics.as_ref());
    ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response()
}

pub(super) async fn status(State(AppState { services, .. }): State<AppState>, uri: Uri) -> RouteResult {
    if let Some(name) = requested_tenant(&uri)? {
        let status = services.view_of_tenant(&name, Status::new).map_err(|error| Problem::from_store_error(&error))?;
        return Ok(json_response(StatusCode::OK, &json!(status)));
    }
    let has_lost_tables = || services.database.status.update(|status| !status.dropped_tables.is_empty());
    let read = async {
        let status = services.status().await;
        status.or_else(|error| if has_lost_tables() { Ok(services.view(Err(&error), Status::new)) } else { Err(error) })
    };
    let status = with_timeout(read).await;
    let status = status.map_err(|error| Problem::new(StatusCode::SERVICE_UNAVAILABLE, error).retry_after(1))?;
    Ok(json_response(StatusCode::OK, &json!(status)))
}

async fn with_timeout<T>(query: impl Future<Output = Result<T, StoreError>>) -> Result<T, String> {
    match tokio::time::timeout(DATABASE_TIMEOUT, query).await {
        Ok(read) => read.map_err(|error| chain(&error)),
        Err(_) => Err(format!("the database did not respond within {} s", DATABASE_TIMEOUT.as_secs())),
    }
}
