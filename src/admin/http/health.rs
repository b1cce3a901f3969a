//! Health, metrics, status and the description of the interface: what everybody may see.

use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;

use crate::admin::Health;
use crate::admin::http::problem::Problem;
use crate::admin::http::{Answer, App, json_response};
use crate::telemetry::board::State as Condition;
use crate::telemetry::metrics;
use outboxd_core::sqlite::error::{StoreError, chain};

/// How long a request waits for the database before it says so.
const DATABASE_WAIT: Duration = Duration::from_secs(3);

/// The interface in the form of OpenAPI 3.1.
pub(super) const OPENAPI: &str = include_str!("openapi.json");

pub(super) async fn openapi() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], OPENAPI).into_response()
}

/// Alive: every loop made progress within its bound.
pub(super) async fn livez(State(App { services, .. }): State<App>) -> Response {
    let Health { alive, stuck, doing: _ } = services.health();
    let status = if alive { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json_response(status, &json!({"alive": alive, "stuck": stuck}))
}

/// Ready: alive, the database can be used, and the daemon is neither starting nor ending. NATS is told, not asked for:
/// without it events are kept, unless the configuration says that others should be asked then.
pub(super) async fn readyz(State(app): State<App>) -> Response {
    let services = &app.services;
    let facts = services.board.read();
    let read = bounded((services.figures)()).await;
    let serving = matches!(facts.state, Condition::Running | Condition::Paused);
    let Health { stuck, .. } = services.health();
    let publishing = facts.nats.connected && facts.nats.reason.is_empty();
    let nats = match (facts.nats.connected, facts.nats.reason.is_empty()) {
        (true, true) => "connected",
        (true, false) => "connected, but publishing cannot work now",
        (false, _) => "buffering",
    };
    let database = match &read {
        Err(unreadable) => unreadable.as_str(),
        Ok(_) if !facts.database.unwritable.is_empty() => &facts.database.unwritable,
        Ok(_) => "ok",
    };
    let ready = serving && database == "ok" && stuck.is_empty() && (publishing || !app.needs_nats);
    let body = json!({
        "ready": ready,
        "state": facts.state.as_str(),
        "paused": facts.state == Condition::Paused,
        "nats": nats,
        "nats_reason": facts.nats.reason,
        "inbox": match (facts.inboxes.is_empty(), facts.inbox_connected()) {
            (true, _) => "off",
            (false, true) => "pulling",
            (false, false) => "not pulling",
        },
        "inbox_reason": facts.inbox_reason(),
        "database": database,
        "stuck": stuck,
    });
    json_response(if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, &body)
}

pub(super) async fn scrape(State(App { services, .. }): State<App>) -> Response {
    let figures = bounded((services.figures)()).await.ok();
    let text = services.metrics.render(&services.board, figures.as_ref(), services.clock.now());
    ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response()
}

pub(super) async fn status(State(App { services, .. }): State<App>) -> Answer {
    let status = bounded(services.status()).await;
    let status = status.map_err(|why| Problem::new(StatusCode::SERVICE_UNAVAILABLE, why).retry_after(1))?;
    Ok(json_response(StatusCode::OK, &json!(status)))
}

async fn bounded<T>(reading: impl Future<Output = Result<T, StoreError>>) -> Result<T, String> {
    match tokio::time::timeout(DATABASE_WAIT, reading).await {
        Ok(read) => read.map_err(|error| chain(&error)),
        Err(_) => Err(format!("the database did not answer within {} s", DATABASE_WAIT.as_secs())),
    }
}
