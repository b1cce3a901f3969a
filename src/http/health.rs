//! Handlers for health checks, metrics, status and the OpenAPI document.

use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;

use crate::control::Health;
use crate::http::problem::Problem;
use crate::http::tenants::requested_tenant;
use crate::http::{AppState, RouteResult, json_response};
use crate::telemetry::metrics;
use crate::telemetry::shared_status::DaemonState;
use outboxd_core::sqlite::error::{StoreError, chain};

/// How long a request waits for the database before reporting it as unavailable.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(3);

/// The OpenAPI 3.1 description of the API.
pub(super) const OPENAPI: &str = include_str!("openapi.json");

pub(super) async fn openapi() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], OPENAPI).into_response()
}

/// Handles `GET /livez`, which succeeds if no loop has missed its heartbeat.
pub(super) async fn livez(State(AppState { services, .. }): State<AppState>) -> Response {
    let Health { alive, stuck, doing: _ } = services.health();
    let status = if alive { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json_response(status, &json!({"alive": alive, "stuck": stuck}))
}

/// Handles `GET /readyz`, which succeeds if the daemon is alive, neither starting nor stopping, and can use the
/// database.
///
/// The state of NATS is reported, but events are buffered without it, so it counts only if `http.ready_without_nats` is
/// false. Webhooks never count.
pub(super) async fn readyz(State(app): State<AppState>) -> Response {
    let services = &app.services;
    let status = services.shared_status().snapshot();
    let (state, connection) = (status.state(), status.nats());
    let read = with_timeout((services.database.stats)()).await;
    let serving = matches!(state, DaemonState::Running | DaemonState::Paused);
    let Health { stuck, .. } = services.health();
    let publishing = connection.connected && connection.reason.is_empty();
    let needs_nats = app.needs_nats && connection.enabled;
    let nats = match (connection.connected, connection.reason.is_empty()) {
        _ if !connection.enabled => "off",
        (true, true) => "connected",
        (true, false) => "connected, but publishing cannot work now",
        (false, _) => "buffering",
    };
    let database = match &read {
        Err(error) => error.as_str(),
        Ok(_) if !status.database.problems.unwritable.is_empty() => &status.database.problems.unwritable,
        Ok(_) => "ok",
    };
    let ready = serving && database == "ok" && stuck.is_empty() && (publishing || !needs_nats);
    let body = json!({
        "ready": ready,
        "state": state,
        "paused": state == DaemonState::Paused,
        "nats": nats,
        "nats_reason": connection.reason,
        "inbox": match (status.database.inboxes.is_empty(), status.database.inbox_connected()) {
            (true, _) => "off",
            (false, true) => "pulling",
            (false, false) => "not pulling",
        },
        "inbox_reason": status.database.inbox_reason(),
        "database": database,
        "stuck": stuck,
    });
    json_response(if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, &body)
}

pub(super) async fn scrape(State(AppState { services, .. }): State<AppState>) -> Response {
    let statistics = with_timeout((services.database.stats)()).await.ok();
    let text = services.metrics.render(&services.shared_status(), statistics.as_ref(), services.clock.now());
    ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response()
}

pub(super) async fn status(State(AppState { services, .. }): State<AppState>, uri: Uri) -> RouteResult {
    if let Some(name) = requested_tenant(&uri)? {
        let status = services.tenant_status(&name).map_err(|error| Problem::from_store_error(&error))?;
        return Ok(json_response(StatusCode::OK, &json!(status)));
    }
    let status = with_timeout(services.status()).await;
    let status = status.map_err(|error| Problem::new(StatusCode::SERVICE_UNAVAILABLE, error).retry_after(1))?;
    Ok(json_response(StatusCode::OK, &json!(status)))
}

async fn with_timeout<T>(query: impl Future<Output = Result<T, StoreError>>) -> Result<T, String> {
    match tokio::time::timeout(DATABASE_TIMEOUT, query).await {
        Ok(read) => read.map_err(|error| chain(&error)),
        Err(_) => Err(format!("the database did not respond within {} s", DATABASE_TIMEOUT.as_secs())),
    }
}
