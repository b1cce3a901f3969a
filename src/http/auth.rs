//! Middleware that checks the `Host` header, the origin of browser requests, and the bearer token.
//!
//! The access policy itself is defined in `routes.rs`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::http;
use crate::http::AppState;
use crate::http::body::discard_and_reject;
use crate::http::connection::{ConnectionHandle, RequestGuard};
use crate::http::operate::AuditActor;
use crate::http::problem::{Problem, bad_request};
use crate::http::routes::{Access, Caller, ListenerPolicy};
use crate::http::{quotations, token};
use crate::telemetry::metrics::RejectReason;
use outboxd_store::suggest;

/// Rejects unknown `Host` headers to prevent DNS rebinding, and adds the security headers to every response.
pub(super) async fn check_host(hosts: Arc<[String]>, request: Request, next: Next) -> Response {
    let mut response = match requested_host(&request) {
        Some(host) if hosts.contains(&host) || is_local_host(&host) => next.run(request).await,
        Some(host) => {
            let detail = format!(
                "unknown host {host:?}; to accept this name, add `hosts = [{host:?}]` under [http] in the \
                 configuration and run `{reload}`",
                reload = suggest!(Reload)
            );
            discard_and_reject(request, Problem::new(StatusCode::MISDIRECTED_REQUEST, detail)).await
        }
        None => discard_and_reject(request, bad_request("the request has no Host header")).await,
    };
    for (name, value) in [
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'"),
    ] {
        // The dashboard sets its own content security policy.
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

/// Runs the handler if the caller may use a route with this access level. Writes are also rejected during shutdown.
pub(super) async fn authorize(
    app: AppState,
    access: Access,
    is_write: bool,
    mut request: Request,
    next: Next,
) -> Response {
    if access == Access::Open {
        return next.run(request).await;
    }
    match check(&app, access, is_write, &request) {
        Ok((caller, actor, guard)) => {
            request.extensions_mut().insert(caller);
            request.extensions_mut().insert(actor);
            let mut response = next.run(request).await;
            if matches!(access, Access::Monitor | Access::Read) && !caller.may_operate() {
                response = quotations::hide(response).await;
            }
            guard.attach_to(response)
        }
        Err((reason, problem)) => {
            app.services.metrics.http_rejected(reason);
            discard_and_reject(request, problem).await
        }
    }
}

fn check(
    app: &AppState,
    access: Access,
    is_write: bool,
    request: &Request,
) -> Result<(Caller, AuditActor, RequestGuard), (RejectReason, Problem)> {
    // `connection::serve` attaches a handle to every request.
    let headers = request.headers();
    let handle = request.extensions().get::<Arc<ConnectionHandle>>();
    let peer_uid = handle.and_then(|handle| handle.peer_uid());
    if !matches!(access, Access::Metrics | Access::Monitor) {
        check_same_origin(headers, &app.hosts).map_err(|problem| (RejectReason::cross_site, problem))?;
    }
    let (caller, actor) =
        identify_actor(app, access, headers, peer_uid).map_err(|problem| (RejectReason::unauthorised, problem))?;
    if is_write && !app.services.database.ingest.is_open() {
        return Err((RejectReason::stopping, http::shutting_down()));
    }
    let overloaded =
        || (RejectReason::busy, Problem::new(StatusCode::SERVICE_UNAVAILABLE, "too many requests").retry_after(1));
    Ok((caller, actor, handle.and_then(ConnectionHandle::begin_request).ok_or_else(overloaded)?))
}

/// Authenticates and authorizes the caller, and returns it with its name for the audit log.
fn identify_actor(
    app: &AppState,
    access: Access,
    headers: &HeaderMap,
    peer_uid: Option<u32>,
) -> Result<(Caller, AuditActor), Problem> {
    if let Some(holder) = app.services.keys.find_actor(|key| token::has_bearer(headers, key)) {
        return Ok((Caller::Trusted, AuditActor(format!("{holder}, dashboard"))));
    }
    let (caller, name) = app.tokens.caller(headers, peer_uid)?;
    let is_local = app.is_local;
    let produce_without_token = app.produce_without_token;
    if access.allows(caller, ListenerPolicy { is_local, produce_without_token }) {
        return Ok((caller, AuditActor(format!("{name}, http"))));
    }
    let role = access.required_role();
    if let Caller::Token(other) = caller {
        let detail = format!(
            "the token {name} has the role `{other}`, but this request needs `{role}`; create such a token with `{token}`",
            token = suggest!(Token, "NAME", role)
        );
        return Err(Problem::new(StatusCode::FORBIDDEN, detail));
    }
    if headers.contains_key(header::AUTHORIZATION) {
        app.invalid_tokens.record();
    }
    let setup = if app.tokens.has_named_file() {
        String::new()
    } else {
        format!(
            "add `tokens = \"tokens\"` under [http] in the configuration, run `{reload}`, then ",
            reload = suggest!(Reload)
        )
    };
    let alternative = match (access, is_local) {
        (Access::Produce, true) => {
            ". To accept events from every local process without a token, set `http.produce_without_token = true` instead"
        }
        (Access::Produce, false) => {
            ". `http.produce_without_token` applies only while http.listen is a loopback address"
        }
        _ => "",
    };
    Err(token::unauthorized(format!(
        "this request needs a token with the role `{role}`, sent as `Authorization: Bearer TOKEN`; {setup}create one \
         with `{token}`, or use a key from `{dashboard}`, which is valid for 12 hours{alternative}",
        token = suggest!(Token, "NAME", role),
        dashboard = suggest!(Dashboard)
    )))
}

/// Logs requests with an invalid token, at most once a minute. They indicate guessing or a client with a revoked token.
#[derive(Debug, Default)]
pub(super) struct InvalidTokenLog(Mutex<(u64, Option<Instant>)>);

impl InvalidTokenLog {
    fn record(&self) {
        if let Some(requests) = self.count(Instant::now()) {
            tracing::warn!(requests, "rejected HTTP requests with an unknown or revoked token");
        }
    }

    /// Counts one request. If a log line is due, returns the count since the last one.
    fn count(&self, now: Instant) -> Option<u64> {
        const INTERVAL: Duration = Duration::from_secs(60);
        let mut state = self.0.lock();
        state.0 += 1;
        let is_due = state.1.is_none_or(|logged_at| now.duration_since(logged_at) >= INTERVAL);
        is_due.then(|| std::mem::replace(&mut *state, (0, Some(now))).0)
    }
}

/// Rejects cross-origin browser requests to prevent request forgery. Clients other than browsers send neither header.
fn check_same_origin(headers: &HeaderMap, hosts: &[String]) -> Result<(), Problem> {
    let forbidden = |detail: String| Err(Problem::new(StatusCode::FORBIDDEN, detail));
    if let Some(site) = headers.get("sec-fetch-site")
        && !matches!(site.as_bytes(), b"same-origin" | b"none")
    {
        return forbidden("cross-site requests are not allowed (Sec-Fetch-Site)".into());
    }
    let Some(origin) = headers.get(header::ORIGIN) else { return Ok(()) };
    let origin = origin.to_str().unwrap_or("");
    let host_header = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or("");
    let origin_host = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"));
    // A reverse proxy may send a different `Host` than the browser used.
    let is_known = |origin_host: &str| hosts.iter().any(|host| host.eq_ignore_ascii_case(without_port(origin_host)));
    if origin_host.is_some_and(|origin_host| {
        !host_header.is_empty() && origin_host.eq_ignore_ascii_case(host_header) || is_known(origin_host)
    }) {
        return Ok(());
    }
    forbidden(format!(
        "requests from the origin {origin:?} are not allowed; if that is a proxy in front of this daemon, add its \
         name to http.hosts"
    ))
}

/// Returns the host that the request is addressed to, in lower case and without the port.
fn requested_host(request: &Request) -> Option<String> {
    let target = match request.uri().authority() {
        Some(authority) => authority.as_str(),
        None => request.headers().get(header::HOST)?.to_str().ok()?,
    };
    let host = match target.strip_prefix('[') {
        Some(rest) => rest.split(']').next()?,
        None => without_port(target),
    };
    (!host.is_empty()).then(|| host.trim_end_matches('.').to_ascii_lowercase())
}

fn without_port(host: &str) -> &str {
    host.rsplit_once(':').map_or(host, |(host, _)| host)
}

/// Returns whether `host` is safe from DNS rebinding: an IP address, `localhost`, or this machine's host name.
fn is_local_host(host: &str) -> bool {
    if host.parse::<IpAddr>().is_ok() || host == "localhost" || host.ends_with(".localhost") {
        return true;
    }
    let name = rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase();
    let short = name.split('.').next().unwrap_or(&name);
    !name.is_empty() && (host == name || host == short)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_origin_requests_are_rejected() {
        let is_allowed = |pairs: &[(&'static str, &'static str)]| {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, HeaderValue::from_static("127.0.0.1:8787"));
            for (name, value) in pairs {
                headers.insert(*name, HeaderValue::from_static(value));
            }
            check_same_origin(&headers, &["events.example".into()]).is_ok()
        };
        assert!(is_allowed(&[]), "not a browser");
        assert!(is_allowed(&[("origin", "http://127.0.0.1:8787"), ("sec-fetch-site", "same-origin")]), "the dashboard");
        assert!(is_allowed(&[("sec-fetch-site", "none")]), "typed by the user");
        assert!(
            is_allowed(&[("origin", "https://events.example"), ("sec-fetch-site", "same-origin")]),
            "behind a proxy"
        );
        for origin in ["null", "http://evil.example", "http://127.0.0.1:8788", "http://127.0.0.1", "127.0.0.1:8787", ""]
        {
            assert!(!is_allowed(&[("origin", origin)]), "{origin}");
        }
        for site in ["cross-site", "same-site", ""] {
            assert!(!is_allowed(&[("sec-fetch-site", site)]), "{site}");
        }
    }

    #[test]
    fn invalid_tokens_are_logged_once_a_minute() {
        let log = InvalidTokenLog::default();
        let start = Instant::now();
        let counts: Vec<_> = (0..150).filter_map(|second| log.count(start + Duration::from_secs(second))).collect();
        assert_eq!(counts, [1, 60, 60]);
    }
}
