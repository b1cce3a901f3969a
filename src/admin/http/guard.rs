//! Who may ask: the name that was asked for, the page that a browser asks from, the token. What a token is for stands in
//! `routes.rs`.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use tokio::time::Instant;

use crate::admin::http::App;
use crate::admin::http::body::drained;
use crate::admin::http::connection::{Guest, Work};
use crate::admin::http::operate::Actor;
use crate::admin::http::problem::{Problem, bad};
use crate::admin::http::routes::{Access, Caller, Door};
use crate::admin::http::token;
use crate::telemetry::metrics::Turned;

/// Checks `Host` and sets what every answer carries.
pub(super) async fn everybody(hosts: Arc<[String]>, request: Request, next: Next) -> Response {
    let mut response = match host(&request) {
        Some(host) if hosts.contains(&host) || is_ours(&host) => next.run(request).await,
        Some(host) => {
            let what = format!(
                "{host:?} is not a name of this machine; where others call it so, add `hosts = [{host:?}]` under [http] in \
                 the configuration, then `outboxd reload`"
            );
            drained(request, Problem::new(StatusCode::MISDIRECTED_REQUEST, what)).await
        }
        None => drained(request, bad("the request names no host")).await,
    };
    for (name, value) in [
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'"),
    ] {
        // the page has a policy of its own
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

/// Lets a request through that may use a route of this access; `changes`: it may change something.
pub(super) async fn admit(app: App, access: Access, changes: bool, mut request: Request, next: Next) -> Response {
    if access == Access::Open {
        return next.run(request).await;
    }
    match check(&app, access, changes, &request) {
        Ok((actor, work)) => {
            request.extensions_mut().insert(actor);
            work.until_sent(next.run(request).await)
        }
        Err((reason, problem)) => {
            app.services.metrics.http_turned_away(reason);
            drained(request, problem).await
        }
    }
}

fn check(app: &App, access: Access, changes: bool, request: &Request) -> Result<(Actor, Work), (Turned, Problem)> {
    // a connection of ours always has a guest
    let (headers, guest) = (request.headers(), request.extensions().get::<Arc<Guest>>());
    let user = guest.and_then(|guest| guest.user());
    if access != Access::Figures {
        same_site(headers, &app.hosts).map_err(|problem| (Turned::cross_site, problem))?;
    }
    let actor = allowed(app, access, headers, user).map_err(|problem| (Turned::unauthorised, problem))?;
    if changes && !app.services.ingest.is_open() {
        return Err((Turned::stopping, crate::admin::http::ingest_closed()));
    }
    let crowded = || (Turned::busy, Problem::new(StatusCode::SERVICE_UNAVAILABLE, "too many requests").retry_after(1));
    Ok((actor, guest.and_then(Guest::work).ok_or_else(crowded)?))
}

/// Who asks, where he may; `user`: at the other end of a unix socket.
fn allowed(app: &App, access: Access, headers: &HeaderMap, user: Option<u32>) -> Result<Actor, Problem> {
    if let Some(holder) = app.services.keys.holder(|key| token::carries(headers, key)) {
        return Ok(Actor(format!("{holder}, dashboard")));
    }
    let (caller, name) = app.tokens.caller(headers, user)?;
    let (is_local, produce_without_token) = (app.is_local, app.produce_without_token);
    if access.admits(caller, Door { is_local, has_tokens: app.tokens.are_configured(), produce_without_token }) {
        return Ok(Actor(format!("{name}, http")));
    }
    let role = access.role().name();
    if let Caller::With(other) = caller {
        let what = format!(
            "the token {name} is for `{}`, and this needs one for `{role}`: `outboxd token NAME {role}` makes it",
            other.name()
        );
        return Err(Problem::new(StatusCode::FORBIDDEN, what));
    }
    if headers.contains_key(header::AUTHORIZATION) {
        app.wrong.tell();
    }
    let first = if app.tokens.are_named() {
        ""
    } else {
        "add `tokens = \"tokens\"` under [http] in the configuration, then `outboxd reload`, and "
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
    Err(token::unauthorised(format!(
        "this needs a token for `{role}`, as `Authorization: Bearer TOKEN`: {first}`outboxd token NAME {role}` makes one; a key \
         of `outboxd dashboard` does for 12 hours{alternative}"
    )))
}

/// Wrong tokens, of which the log has a line a minute: somebody guesses, or a program has an old one.
#[derive(Debug, Default)]
pub(super) struct Wrong(Mutex<(u64, Option<Instant>)>);

impl Wrong {
    fn tell(&self) {
        if let Some(requests) = self.count(Instant::now()) {
            tracing::warn!(requests, "http: a token that is not known, or no longer");
        }
    }

    /// One more. Where it is time for a line, how many there were since the last one.
    fn count(&self, now: Instant) -> Option<u64> {
        const PACE: Duration = Duration::from_secs(60);
        let mut wrong = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        wrong.0 += 1;
        let is_time = wrong.1.is_none_or(|told| now.duration_since(told) >= PACE);
        is_time.then(|| std::mem::replace(&mut *wrong, (0, Some(now))).0)
    }
}

/// A browser says from which page a request comes. One of another site may not change anything here, whatever the
/// browser of its visitor can reach; a program sends neither header.
fn same_site(headers: &HeaderMap, hosts: &[String]) -> Result<(), Problem> {
    let forbidden = |what: String| Err(Problem::new(StatusCode::FORBIDDEN, what));
    if let Some(site) = headers.get("sec-fetch-site")
        && !matches!(site.as_bytes(), b"same-origin" | b"none")
    {
        return forbidden("a page of another site may not change anything here (Sec-Fetch-Site)".into());
    }
    let Some(origin) = headers.get(header::ORIGIN) else { return Ok(()) };
    let origin = origin.to_str().unwrap_or("");
    let asked = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or("");
    let from = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"));
    // a proxy may ask by another name than the browser did
    let is_known = |from: &str| hosts.iter().any(|host| host.eq_ignore_ascii_case(without_port(from)));
    if from.is_some_and(|from| !asked.is_empty() && from.eq_ignore_ascii_case(asked) || is_known(from)) {
        return Ok(());
    }
    forbidden(format!(
        "a page of the origin {origin:?} may not change anything here; where that is a proxy in front of this daemon, add its \
         name to http.hosts"
    ))
}

/// The host that was asked for, without its port.
fn host(request: &Request) -> Option<String> {
    let named = match request.uri().authority() {
        Some(authority) => authority.as_str(),
        None => request.headers().get(header::HOST)?.to_str().ok()?,
    };
    let host = match named.strip_prefix('[') {
        Some(rest) => rest.split(']').next()?,
        None => without_port(named),
    };
    (!host.is_empty()).then(|| host.trim_end_matches('.').to_ascii_lowercase())
}

fn without_port(host: &str) -> &str {
    host.rsplit_once(':').map_or(host, |(host, _)| host)
}

/// An address cannot be made to point elsewhere; a name can, unless it is one of this machine.
fn is_ours(host: &str) -> bool {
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
    fn a_page_of_another_site_may_not_change_anything() {
        let ask = |pairs: &[(&'static str, &'static str)]| {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, HeaderValue::from_static("127.0.0.1:8787"));
            for (name, value) in pairs {
                headers.insert(*name, HeaderValue::from_static(value));
            }
            same_site(&headers, &["events.example".into()]).is_ok()
        };
        assert!(ask(&[]), "a program");
        assert!(ask(&[("origin", "http://127.0.0.1:8787"), ("sec-fetch-site", "same-origin")]), "our own page");
        assert!(ask(&[("sec-fetch-site", "none")]), "typed by the user");
        assert!(ask(&[("origin", "https://events.example"), ("sec-fetch-site", "same-origin")]), "behind a proxy");
        for origin in ["null", "http://evil.example", "http://127.0.0.1:8788", "http://127.0.0.1", "127.0.0.1:8787", ""]
        {
            assert!(!ask(&[("origin", origin)]), "{origin}");
        }
        for site in ["cross-site", "same-site", ""] {
            assert!(!ask(&[("sec-fetch-site", site)]), "{site}");
        }
    }

    #[test]
    fn wrong_tokens_have_a_line_a_minute() {
        let (wrong, began) = (Wrong::default(), Instant::now());
        let told: Vec<_> = (0..150).filter_map(|second| wrong.count(began + Duration::from_secs(second))).collect();
        assert_eq!(told, [1, 60, 60]);
    }
}
