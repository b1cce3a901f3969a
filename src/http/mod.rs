//! The HTTP server: health checks, metrics, status, the dashboard, and ingest for applications that cannot open the
//! database.
//!
//! [`run`] serves until shutdown and follows configuration changes. The daemon never depends on it, and a listener that
//! cannot be bound is retried indefinitely.
//!
//! # Invariants
//!
//! - `/livez` checks only the heartbeats, never NATS or the database.
//! - Unknown `Host` headers are rejected to prevent DNS rebinding.
//! - Every route passes through `auth::authorize` with the access level from the route table.
//! - Only a caller who may operate gets a payload, or a text that may quote one.
//! - The number of connections, their idle time and the size of bodies are limited.
//! - A write is acknowledged only after its commit is on disk.
//! - Errors are `application/problem+json` (RFC 9457).

mod assets;
mod auth;
mod body;
mod captures;
mod connection;
mod dashboard;
mod erase;
mod events;
mod health;
mod listener;
mod ndjson;
mod openapi;
mod operate;
mod problem;
mod queries;
mod quotations;
mod response;
mod routes;
mod tenants;
mod token;
mod trace_context;
mod waiting;
mod webhooks;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::response::Response;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::config::Http;
use crate::control::Services;
use crate::control::tenants::TenantHandle;
use listener::Listener;
use problem::Problem;
use response::json_response;
use token::Tokens;

pub(crate) use listener::unix_socket;
pub(crate) use routes::Role;
pub(crate) use token::issue;

const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The state shared by all handlers. Cheap to clone.
#[derive(Clone)]
struct AppState {
    services: Services,
    tokens: Tokens,
    /// Additional accepted host names (`http.hosts`), in lower case.
    hosts: Arc<[String]>,
    /// Whether the listener is bound to a loopback address.
    is_local: bool,
    /// `http.produce_without_token`.
    produce_without_token: bool,
    invalid_tokens: Arc<auth::InvalidTokenLog>,
    /// Limits event searches to one at a time.
    search_permit: Arc<Semaphore>,
    /// Whether `/readyz` fails while publishing is impossible.
    needs_nats: bool,
    /// Keeps the file of `services` open for as long as the request, or the task of an NDJSON stream, has this state.
    open_tenant: Option<Arc<TenantHandle>>,
}

/// Serves HTTP until `stop` is cancelled, and restarts the listener whenever the configuration changes.
///
/// The configured `hosts` must be in lower case. A failure to bind is shown in the status and retried every second.
pub(crate) async fn run(services: Services, mut config: watch::Receiver<Http>, stop: CancellationToken) {
    while !stop.is_cancelled() {
        let current = config.borrow_and_update().clone();
        let end = stop.child_token();
        let changed = async {
            // If the sender is gone, the configuration is final and the server runs until `stop`.
            if config.wait_for(|new| *new != current).await.is_ok() {
                end.cancel();
            }
        };
        // Join rather than select, so that requests in progress can finish when the configuration changes.
        tokio::join!(serve_with_config(&services, &current, &end), end.run_until_cancelled(changed));
    }
    services.process_status.update(|status| status.http.listen.clear());
}

async fn serve_with_config(services: &Services, config: &Http, stop: &CancellationToken) {
    let shared_status = &services.process_status;
    if config.listen.is_empty() {
        shared_status.update(|status| (status.http.listen, status.http.problem) = (String::new(), String::new()));
        return stop.cancelled().await;
    }
    let mut logged = String::new();
    while !stop.is_cancelled() {
        let opened = Listener::bind(&config.listen, &services.sockets).await;
        match opened.and_then(|listener| listener.local_address().map(|address| (listener, address))) {
            Ok((listener, address)) => {
                shared_status
                    .update(|status| (status.http.listen, status.http.problem) = (address.clone(), String::new()));
                tracing::info!(listen = address, "HTTP server is listening");
                logged.clear();
                let is_local = listener.is_local();
                connection::serve(listener, router(services.clone(), config, is_local), stop).await;
                shared_status.update(|status| status.http.listen.clear());
            }
            Err(error) => {
                let problem = format!("cannot listen on {}: {error}", config.listen);
                shared_status
                    .update(|status| (status.http.listen, status.http.problem) = (String::new(), problem.clone()));
                if problem != logged {
                    tracing::warn!(problem, "cannot start the HTTP server; retrying every second");
                    logged = problem;
                }
                let _ = tokio::time::timeout(BIND_RETRY_INTERVAL, stop.cancelled()).await;
            }
        }
    }
}

/// Checks that the server could move to `listen`. It cannot tell for the port that it has now, which is left to the move.
pub(crate) async fn check_listen(listen: &str, services: &Services) -> Result<(), String> {
    let current = services.process_status.snapshot().http.listen;
    let has_same_port = current.rsplit(':').next() == listen.rsplit(':').next();
    if listen.is_empty() || has_same_port {
        return Ok(());
    }
    let bound = Listener::bind(listen, &services.sockets).await;
    bound.map(drop).map_err(|error| format!("http.listen: cannot listen on {listen}: {error}"))
}

fn router(services: Services, config: &Http, is_local: bool) -> Router {
    routes::router(AppState {
        services,
        tokens: Tokens::new(config.token_file.clone(), config.tokens.clone()),
        hosts: config.hosts.clone().into(),
        is_local,
        produce_without_token: config.produce_without_token,
        invalid_tokens: Arc::default(),
        search_permit: Arc::new(Semaphore::new(1)),
        needs_nats: !config.ready_without_nats,
        open_tenant: None,
    })
}

/// The result of a route's handler.
type RouteResult = Result<Response, Problem>;

/// Returns the response to a write that arrives during shutdown.
fn shutting_down() -> Problem {
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "the daemon is stopping; nothing was written").retry_after(5)
}

#[cfg(test)]
mod tests;
