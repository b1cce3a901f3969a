//! Bodies: what they say they are, and reading them within their limits.

use axum::body::{Body, BodyDataStream, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use tokio::time::{Instant, timeout, timeout_at};

use crate::admin::http::problem::{Problem, bad};
use crate::admin::ingest::{Ingest, Reserved};
use crate::limits;
use outboxd_core::envelope::json;

/// Media types that are taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Media {
    Json,
    /// One JSON text a line.
    Ndjson,
    CloudEvent,
    CloudEventBatch,
}

impl Media {
    /// What a request says that its body is.
    pub(super) fn of(headers: &HeaderMap, taken: &[Media]) -> Result<Self, Problem> {
        let names: Vec<&str> = taken.iter().map(|m| m.name()).collect();
        let refuse = |what: String| {
            let accepted = HeaderValue::from_str(&names.join(", ")).expect("names of media types are ASCII");
            Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, what).header(header::ACCEPT, accepted)
        };
        refuse_compressed(headers)?;
        let given = headers.get(header::CONTENT_TYPE).map(|v| v.to_str().unwrap_or("")).unwrap_or("");
        let mut parts = given.split(';').map(str::trim);
        let essence = parts.next().unwrap_or("");
        let foreign = parts.find_map(|parameter| {
            let (name, value) = parameter.split_once('=')?;
            let other = name.trim().eq_ignore_ascii_case("charset")
                && !value.trim().trim_matches('"').eq_ignore_ascii_case("utf-8");
            other.then(|| value.to_owned())
        });
        if let Some(charset) = foreign {
            return Err(refuse(format!("JSON is UTF-8, not {charset}")));
        }
        taken.iter().copied().find(|media| essence.eq_ignore_ascii_case(media.name())).ok_or_else(|| {
            let names = names.join(" or ");
            refuse(format!("Content-Type must be {names}, not {:?}", essence.chars().take(60).collect::<String>()))
        })
    }

    fn name(self) -> &'static str {
        match self {
            Media::Json => "application/json",
            Media::Ndjson => "application/x-ndjson",
            Media::CloudEvent => "application/cloudevents+json",
            Media::CloudEventBatch => "application/cloudevents-batch+json",
        }
    }
}

/// Whether `Content-Type` announces structured or batched CloudEvents, in any event format.
pub(super) fn is_cloudevents_type(headers: &HeaderMap) -> bool {
    const PREFIX: &[u8] = b"application/cloudevents";
    let start = headers.get(header::CONTENT_TYPE).and_then(|value| value.as_bytes().get(..PREFIX.len()));
    start.is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
}

pub(super) fn refuse_compressed(headers: &HeaderMap) -> Result<(), Problem> {
    match headers.get(header::CONTENT_ENCODING) {
        Some(encoding) if !encoding.as_bytes().eq_ignore_ascii_case(b"identity") => {
            let what = "a body must not be compressed (Content-Encoding)";
            let problem = Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, what);
            Err(problem.header(header::ACCEPT_ENCODING, HeaderValue::from_static("identity")))
        }
        _ => Ok(()),
    }
}

/// Returns a JSON body as text, without a byte order mark or surrounding white space.
pub(super) fn json_text(bytes: &[u8]) -> Result<&str, Problem> {
    json::text(bytes).map_err(|error| bad(format!("the body is {error}")))
}

/// Reads a whole body of at most `limit` bytes, which are held for it.
pub(super) async fn read(ingest: &Ingest, body: Body, limit: usize) -> Result<(Bytes, Reserved), Problem> {
    let too_large = || Problem::new(StatusCode::PAYLOAD_TOO_LARGE, format!("a body has at most {limit} bytes here"));
    // what is announced is refused before it is read
    let announced = body.size_hint().lower();
    let mut body = body.into_data_stream();
    if announced > limit as u64 {
        return Err(linger(body, too_large()).await);
    }
    let deadline = Instant::now() + limits::HTTP_BODY_TIME;
    let Some(mut held) = ingest.hold(0) else { return Err(crowded()) };
    let mut whole = BytesMut::new();
    loop {
        let chunk = match timeout_at(deadline, body.next()).await {
            Ok(Some(Ok(chunk))) => chunk,
            Ok(None) => break,
            Ok(Some(Err(error))) => {
                return Err(bad(format!("the body ended before its end: {error}; nothing was written")));
            }
            Err(_) => {
                let what = format!("the body was not there within {} s", limits::HTTP_BODY_TIME.as_secs());
                return Err(Problem::new(StatusCode::REQUEST_TIMEOUT, what));
            }
        };
        let more = if whole.len() + chunk.len() > limit {
            Err(too_large())
        } else {
            ingest.hold(chunk.len()).ok_or_else(crowded)
        };
        match more {
            Ok(more) => held.merge(more),
            Err(problem) => {
                // others have room again while the rest is thrown away
                drop((held, whole, chunk));
                return Err(linger(body, problem).await);
            }
        }
        whole.extend_from_slice(&chunk);
    }
    Ok((whole.freeze(), held))
}

/// Too much is held for requests that are under way.
pub(super) fn crowded() -> Problem {
    Problem::new(StatusCode::TOO_MANY_REQUESTS, "too many bytes of other requests wait; nothing was written")
        .retry_after(1)
}

/// Answers a request whose body was not looked at.
pub(super) async fn drained(request: Request, problem: Problem) -> Response {
    // who asks before it sends is answered before it does
    if !request.headers().contains_key(header::EXPECT) {
        discard(request.into_body().into_data_stream()).await;
    }
    problem.into_response()
}

/// Throws away what was not read of a body; then the request can be answered with `problem`.
pub(super) async fn linger(body: BodyDataStream, problem: Problem) -> Problem {
    discard(body).await;
    problem
}

/// Reads the rest of a body that nobody wants, within limits: a connection that is closed over unread bytes is reset,
/// and the sender would see that and not the answer.
pub(super) async fn discard(mut body: BodyDataStream) {
    let rest = async {
        let mut left = limits::HTTP_LINGER;
        while let Some(Ok(chunk)) = body.next().await {
            left = left.saturating_sub(chunk.len());
            if left == 0 {
                return;
            }
        }
    };
    // how it ends does not matter: the answer goes out
    let _ = timeout(limits::HTTP_LINGER_TIME, rest).await;
}
