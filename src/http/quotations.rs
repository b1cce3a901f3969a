//! Masks the [quotations](outboxd_event::quote) in a response for a caller who may not read payloads.
//!
//! A reason appears in many members of many documents, alone or within advice. The whole response is therefore
//! searched, so that no route and no member can be forgotten.

use axum::body::{self, Body};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

use crate::http::problem::Problem;
use crate::http::response::json_line;
use outboxd_event::quote;

/// Masks the quotations in a response whose body is one JSON document.
pub(super) async fn hide(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    let failed = || Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "the response is not JSON").into_response();
    // The body is already in memory.
    let Ok(bytes) = body::to_bytes(body, usize::MAX).await else { return failed() };
    if !quote::is_in(&String::from_utf8_lossy(&bytes)) {
        return Response::from_parts(head, Body::from(bytes));
    }
    let Ok(mut document) = serde_json::from_slice(&bytes) else { return failed() };
    quote::hide_in_json(&mut document);
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, Body::from(json_line(&document)))
}
