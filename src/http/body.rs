//! Checks the media type of request bodies and reads them within the size and time limits.

use std::error::Error;
use std::io;

use axum::body::{Body, BodyDataStream, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use tokio::time::{Instant, timeout, timeout_at};

use crate::control::ingest::{BytesPermit, Ingest};
use crate::http::problem::{Problem, bad_request};
use crate::limits;
use outboxd_event::envelope::json;

/// The media types that the API accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MediaType {
    Json,
    /// One JSON text per line.
    Ndjson,
    CloudEvent,
    CloudEventBatch,
}

impl MediaType {
    /// Returns the request's media type, or a 415 if it is not in `supported`, not UTF-8, or compressed.
    pub(super) fn from_headers(headers: &HeaderMap, supported: &[MediaType]) -> Result<Self, Problem> {
        let names: Vec<&str> = supported.iter().map(|m| m.name()).collect();
        let reject = |detail: String| {
            let accepted = HeaderValue::from_str(&names.join(", ")).expect("media types are ASCII");
            Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail).header(header::ACCEPT, accepted)
        };
        reject_compressed(headers)?;
        let content_type = headers.get(header::CONTENT_TYPE).map(|v| v.to_str().unwrap_or("")).unwrap_or("");
        let mut parts = content_type.split(';').map(str::trim);
        let essence = parts.next().unwrap_or("");
        let other_charset = parts.find_map(|parameter| {
            let (name, value) = parameter.split_once('=')?;
            let other = name.trim().eq_ignore_ascii_case("charset")
                && !value.trim().trim_matches('"').eq_ignore_ascii_case("utf-8");
            other.then(|| value.to_owned())
        });
        if let Some(charset) = other_charset {
            return Err(reject(format!("JSON must be encoded as UTF-8, not {charset}")));
        }
        supported.iter().copied().find(|media| essence.eq_ignore_ascii_case(media.name())).ok_or_else(|| {
            let names = names.join(" or ");
            reject(format!("Content-Type must be {names}, not {:?}", essence.chars().take(60).collect::<String>()))
        })
    }

    fn name(self) -> &'static str {
        match self {
            MediaType::Json => "application/json",
            MediaType::Ndjson => "application/x-ndjson",
            MediaType::CloudEvent => "application/cloudevents+json",
            MediaType::CloudEventBatch => "application/cloudevents-batch+json",
        }
    }
}

/// Whether `Content-Type` announces structured or batched CloudEvents, in any event format.
pub(super) fn is_cloudevents_type(headers: &HeaderMap) -> bool {
    const PREFIX: &[u8] = b"application/cloudevents";
    let start = headers.get(header::CONTENT_TYPE).and_then(|value| value.as_bytes().get(..PREFIX.len()));
    start.is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
}

pub(super) fn reject_compressed(headers: &HeaderMap) -> Result<(), Problem> {
    match headers.get(header::CONTENT_ENCODING) {
        Some(encoding) if !encoding.as_bytes().eq_ignore_ascii_case(b"identity") => {
            let detail = "compressed bodies are not supported; remove Content-Encoding";
            let problem = Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail);
            Err(problem.header(header::ACCEPT_ENCODING, HeaderValue::from_static("identity")))
        }
        _ => Ok(()),
    }
}

/// Returns a JSON body as text, without a byte order mark or surrounding white space.
pub(super) fn json_text(bytes: &[u8]) -> Result<&str, Problem> {
    json::text(bytes).map_err(|error| bad_request(format!("the body is {error}")))
}

/// Reads a whole body of at most `limit` bytes. The returned reservation counts it against the shared buffer budget.
pub(super) async fn read(ingest: &Ingest, body: Body, limit: usize) -> Result<(Bytes, BytesPermit), Problem> {
    let too_large =
        || Problem::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the body exceeds the limit of {limit} bytes"));
    // An oversized `Content-Length` is rejected before anything is buffered.
    let announced = body.size_hint().lower();
    let mut body = body.into_data_stream();
    if announced > limit as u64 {
        return Err(linger(body, too_large()).await);
    }
    let deadline = Instant::now() + limits::HTTP_BODY_TIMEOUT;
    let Some(mut reservation) = ingest.reserve_bytes(0) else { return Err(buffers_full()) };
    let mut buffer = BytesMut::new();
    loop {
        let chunk = match timeout_at(deadline, body.next()).await {
            Ok(Some(Ok(chunk))) => chunk,
            Ok(None) => break,
            // The connection's idle timeout can come just before the deadline.
            Ok(Some(Err(error))) if is_timeout(&error) => return Err(too_slow()),
            Ok(Some(Err(error))) => {
                return Err(bad_request(format!("the body is incomplete: {error}; nothing was written")));
            }
            Err(_) => return Err(too_slow()),
        };
        let extra = if buffer.len() + chunk.len() > limit {
            Err(too_large())
        } else {
            ingest.reserve_bytes(chunk.len()).ok_or_else(buffers_full)
        };
        match extra {
            Ok(extra) => reservation.merge(extra),
            Err(problem) => {
                // Free the budget for other requests before discarding the rest.
                drop((reservation, buffer, chunk));
                return Err(linger(body, problem).await);
            }
        }
        buffer.extend_from_slice(&chunk);
    }
    Ok((buffer.freeze(), reservation))
}

fn is_timeout(error: &axum::Error) -> bool {
    let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.any(|cause| cause.downcast_ref::<io::Error>().is_some_and(|cause| cause.kind() == io::ErrorKind::TimedOut))
}

fn too_slow() -> Problem {
    let seconds = limits::HTTP_BODY_TIMEOUT.as_secs();
    Problem::new(
        StatusCode::REQUEST_TIMEOUT,
        format!("the body was not received within {seconds} s; nothing was written"),
    )
}

/// Returns the response to a request that would exceed the shared buffer budget.
pub(super) fn buffers_full() -> Problem {
    Problem::new(StatusCode::TOO_MANY_REQUESTS, "too much request data is already buffered; nothing was written")
        .retry_after(1)
}

/// Rejects a request whose body has not been read.
pub(super) async fn discard_and_reject(request: Request, problem: Problem) -> Response {
    // A client that sent `Expect: 100-continue` gets the response before it sends the body.
    if !request.headers().contains_key(header::EXPECT) {
        discard(request.into_body().into_data_stream()).await;
    }
    problem.into_response()
}

/// Discards the rest of a body, then returns `problem` for the response.
pub(super) async fn linger(body: BodyDataStream, problem: Problem) -> Problem {
    discard(body).await;
    problem
}

/// Reads and drops the rest of a body, within limits.
///
/// Closing a socket with unread data resets the connection, and the client would see the reset instead of the response.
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
    // The response is sent even if this times out.
    let _ = timeout(limits::HTTP_LINGER_TIMEOUT, rest).await;
}
