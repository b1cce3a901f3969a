//! Reads a response within limits of time and size, whatever the receiver sends.
//!
//! Only the status decides the result. The body is read so that the connection can be reused, and to show its start.
//! If it is too long or too slow, the connection is closed.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::header::{DATE, HeaderMap, HeaderName, LOCATION, RETRY_AFTER};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use url::Url;

use super::failure::{Failure, Peer};
use super::redact::Redactor;
use crate::config::endpoint_url;
use outboxd_event::Millis;

/// How much of a body is read.
const MAX_BODY_BYTES: usize = 64 * 1_024;

/// For how long a body is read.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a success waits for its body, so that the next request finds the connection free. A server that writes the
/// head and the body separately is held up for 40 ms by a delayed ACK.
const SUCCESS_WAIT: Duration = Duration::from_millis(50);

/// How much of a body is quoted.
const MAX_DETAIL_CHARS: usize = 200;

/// How much of the body of a success is kept for that, which allows for white space and a secret at the end.
const KEPT_BYTES: usize = 1_024;

/// How nginx, Go and Apache say that they expected TLS. They do so with status 400, which would blame the event.
const EXPECTED_TLS: [&str; 3] =
    ["HTTP request was sent to HTTPS port", "HTTP request to an HTTPS server", "plain HTTP to an SSL-enabled"];

/// The response to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    pub status: u16,
    /// The delay that `Retry-After` asks for.
    pub retry_after: Option<Duration>,
    /// The start of the body or a hint. May be empty.
    pub detail: String,
}

pub(super) struct ResponseReader {
    peer: Arc<Peer>,
    redactor: Redactor,
    /// Limits the connections that stay open for the body of a success that has already been reported.
    late_bodies: Arc<Semaphore>,
}

impl ResponseReader {
    pub(super) fn new(peer: Arc<Peer>, redactor: Redactor, concurrency: usize) -> Self {
        Self { peer, redactor, late_bodies: Arc::new(Semaphore::new(concurrency)) }
    }

    /// Reads the response to a request that was sent to `url` at `now`.
    pub(super) async fn read(
        &self,
        response: hyper::Response<Incoming>,
        url: &Url,
        now: Millis,
    ) -> Result<Response, Failure> {
        let (head, mut incoming) = response.into_parts();
        let status = head.status.as_u16();
        if head.status.is_success() {
            let detail = excerpt(&String::from_utf8_lossy(&self.drain(incoming).await), &self.redactor);
            return Ok(Response { status, retry_after: None, detail });
        }
        let retry_after = retry_after(&head.headers, UNIX_EPOCH + Duration::from_millis(now.max(0) as u64));
        let mut body = Vec::new();
        // What has arrived by then is enough.
        let _ = timeout(BODY_TIMEOUT, read_body(&mut incoming, |chunk| body.extend_from_slice(chunk))).await;
        let body = String::from_utf8_lossy(&body);
        let detail = match status {
            400 if url.scheme() == "http" && EXPECTED_TLS.iter().any(|text| body.contains(text)) => {
                return Err(self.peer.expects_tls());
            }
            407 if self.peer.proxy.is_some() => return Err(self.peer.proxy_needs_credentials()),
            301..=303 | 307 | 308 => redirect_hint(&head.headers, url),
            _ => excerpt(&body, &self.redactor),
        };
        Ok(Response { status, retry_after, detail })
    }

    /// Reads the body of a success, and returns as much of its start as arrives in time.
    async fn drain(&self, mut incoming: Incoming) -> Vec<u8> {
        let mut start = Vec::new();
        if incoming.is_end_stream() {
            return start;
        }
        let keep = |chunk: &[u8]| start.extend_from_slice(&chunk[..chunk.len().min(KEPT_BYTES - start.len())]);
        if timeout(SUCCESS_WAIT, read_body(&mut incoming, keep)).await.is_err()
            && let Ok(permit) = Arc::clone(&self.late_bodies).try_acquire_owned()
        {
            tokio::spawn(async move {
                let _permit = permit;
                let _ = timeout(BODY_TIMEOUT, read_body(&mut incoming, |_| {})).await;
            });
        }
        start
    }
}

/// Passes the body to `consume`, until it ends, fails or exceeds [`MAX_BODY_BYTES`].
async fn read_body(incoming: &mut Incoming, mut consume: impl FnMut(&[u8])) {
    let mut total = 0;
    while total <= MAX_BODY_BYTES
        && let Some(Ok(frame)) = incoming.frame().await
    {
        let Some(chunk) = frame.data_ref() else { continue };
        consume(&chunk[..chunk.len().min(MAX_BODY_BYTES - total)]);
        total += chunk.len();
    }
}

fn header(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok().map(str::trim)
}

/// Parses `Retry-After`, which is a number of seconds or a date.
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let value = header(headers, RETRY_AFTER)?;
    if !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(Duration::from_secs(value.parse().unwrap_or(u32::MAX).into()));
    }
    // The date refers to the server's clock, which may differ from ours.
    let now = header(headers, DATE).and_then(|date| httpdate::parse_http_date(date).ok()).unwrap_or(now);
    Some(httpdate::parse_http_date(value).ok()?.duration_since(now).unwrap_or_default())
}

/// Describes a redirect. Only the origin of its target is shown, because the rest often repeats the request's path.
fn redirect_hint(headers: &HeaderMap, url: &Url) -> String {
    let target = header(headers, LOCATION).and_then(|location| url.join(location).ok());
    let place = match target.filter(|target| target.origin().is_tuple()) {
        Some(target) if target.origin() == url.origin() => {
            " to another path, such as a login page or one with a trailing slash,".into()
        }
        Some(target) => format!(" to {:.MAX_DETAIL_CHARS$}", endpoint_url::origin(&target)),
        None => String::new(),
    };
    format!("the redirect{place} is not followed; configure the final URL")
}

/// Returns the start of a body on one line. HTML and binary data are omitted because they would obscure the status.
fn excerpt(body: &str, redactor: &Redactor) -> String {
    let body = body.trim_start_matches('\u{feff}').trim();
    if body.is_empty() || body.starts_with('<') || body.contains('\0') {
        return String::new();
    }
    redactor.excerpt(body, MAX_DETAIL_CHARS).replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        const DATE_TEXT: &str = "Wed, 21 Oct 2026 07:28:00 GMT";
        let now = httpdate::parse_http_date(DATE_TEXT).unwrap() - Duration::from_secs(90);
        let seconds = |pairs: &[(HeaderName, &str)]| {
            let headers = pairs.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect();
            retry_after(&headers, now).map(|delay| delay.as_secs())
        };
        for (value, expected) in [
            (" 7 ", Some(7)),
            ("99999999999999999999999", Some(u32::MAX.into())),
            (DATE_TEXT, Some(90)),
            ("Sun, 06 Nov 1994 08:49:37 GMT", Some(0)),
            ("-1", None),
            ("soon", None),
            ("", None),
        ] {
            assert_eq!(seconds(&[(RETRY_AFTER, value)]), expected, "{value}");
        }
        assert_eq!(seconds(&[(RETRY_AFTER, DATE_TEXT), (DATE, "Wed, 21 Oct 2026 07:27:55 GMT")]), Some(5));
    }

    #[test]
    fn excerpt_is_one_short_line_without_html() {
        let excerpt = |body: &str| excerpt(body, &Redactor::default());
        assert_eq!(excerpt("no such\norder\u{1b}\n"), "no such order ");
        assert_eq!(excerpt("\n<!doctype html><title>500</title>"), "");
        assert_eq!(excerpt(&"x".repeat(5_000)).len(), MAX_DETAIL_CHARS);
    }
}
