//! HTTP: health, metrics, status and the page for those who look; assets and events for those who cannot open the file.
//! The listener is retried for ever; the daemon never depends on it.
//!
//! Invariants: `/livez` looks at progress only, never at NATS or the database · `Host` is checked, so that a web page
//! elsewhere cannot read us through a name that it lets point here · every route passes `guard::admit` with the access
//! that the table of routes gives it · connections are bounded in number and in silence, bodies in bytes · a change is
//! answered after its commit is on disk · errors are `application/problem+json` (RFC 9457).

mod assets;
mod body;
mod connection;
mod events;
mod guard;
mod health;
mod listener;
mod look;
mod operate;
mod page;
mod problem;
mod routes;
mod stream;
mod token;
mod trace_context;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::Value;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::admin::Services;
use crate::config::Http;
use listener::Listener;
use problem::Problem;
use token::Tokens;

pub(super) use listener::UNIX;
pub use listener::socket;
pub use routes::Role;
pub use token::issue;

/// Pause between two tries to bind.
const RETRY: Duration = Duration::from_secs(1);

/// What the handlers work with. Cheap to clone.
#[derive(Clone)]
struct App {
    services: Services,
    tokens: Tokens,
    /// Further names of ours, in lower case.
    hosts: Arc<[String]>,
    /// Only this machine reaches the listener.
    is_local: bool,
    /// `http.produce_without_token`.
    produce_without_token: bool,
    wrong: Arc<guard::Wrong>,
    /// The turn to search through events.
    searches: Arc<Semaphore>,
    /// `/readyz` is red while publishing cannot work.
    needs_nats: bool,
}

/// Serves under the rules as they change, until `stop`; their `hosts` are in lower case. A listener that cannot be bound is
/// tried again each second and shown in status.
pub async fn run(services: Services, mut rules: watch::Receiver<Http>, stop: CancellationToken) {
    while !stop.is_cancelled() {
        let wanted = rules.borrow_and_update().clone();
        let end = stop.child_token();
        let changed = async {
            // where nobody can change the rules any more it serves until the stop
            if rules.wait_for(|now| *now != wanted).await.is_ok() {
                end.cancel();
            }
        };
        // joined: requests that are under way may finish when the rules change
        tokio::join!(serve_one(&services, &wanted, &end), end.run_until_cancelled(changed));
    }
    services.board.write(|f| f.http.listen.clear());
}

async fn serve_one(services: &Services, rules: &Http, stop: &CancellationToken) {
    let board = &services.board;
    if rules.listen.is_empty() {
        board.write(|f| (f.http.listen, f.http.problem) = (String::new(), String::new()));
        return stop.cancelled().await;
    }
    let mut told = String::new();
    while !stop.is_cancelled() {
        let opened = Listener::open(&rules.listen, &services.sockets).await;
        match opened.and_then(|listener| listener.shown().map(|shown| (listener, shown))) {
            Ok((listener, shown)) => {
                board.write(|f| (f.http.listen, f.http.problem) = (shown.clone(), String::new()));
                tracing::info!(listen = shown, "http is served");
                told.clear();
                let is_local = listener.is_local();
                connection::serve(listener, router(services.clone(), rules, is_local), stop).await;
                board.write(|f| f.http.listen.clear());
            }
            Err(error) => {
                let problem = format!("cannot listen on {}: {error}", rules.listen);
                board.write(|f| (f.http.listen, f.http.problem) = (String::new(), problem.clone()));
                if problem != told {
                    tracing::warn!(problem, "http is not served; tried again each second");
                    told = problem;
                }
                let _ = tokio::time::timeout(RETRY, stop.cancelled()).await;
            }
        }
    }
}

/// All routes under these rules.
fn router(services: Services, rules: &Http, is_local: bool) -> Router {
    routes::router(App {
        services,
        tokens: Tokens::new(rules.token_file.clone(), rules.tokens.clone()),
        hosts: rules.hosts.clone().into(),
        is_local,
        produce_without_token: rules.produce_without_token,
        wrong: Arc::default(),
        searches: Arc::new(Semaphore::new(1)),
        needs_nats: !rules.ready_without_nats,
    })
}

/// The result of a route's handler.
type Answer = Result<Response, Problem>;

fn json_response(status: StatusCode, body: &Value) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], format!("{body}\n")).into_response()
}

/// Nothing new is taken any more.
fn ingest_closed() -> Problem {
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "the daemon is stopping; nothing was written").retry_after(5)
}

#[cfg(test)]
mod tests;
