//! Masks the [quotations](outboxd_event::quote) in a response for a caller who may not read payloads.
//!
//! A reason appears in many members of many documents, alone or within advice. The whole response is therefore
//! searched, so that no route and no member can be forgotten.

use axum::body::{self, Body};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::Value;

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
    hide_in(&mut document);
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, Body::from(json_line(&document)))
}

fn hide_in(value: &mut Value) {
    match value {
        Value::String(text) => *text = quote::hide(text).into_owned(),
        Value::Array(items) => items.iter_mut().for_each(hide_in),
        Value::Object(members) => {
            // An id is no reason, whatever it looks like.
            let others = members.iter_mut().filter(|(name, _)| !name.ends_with("_id"));
            others.for_each(|(_, member)| hide_in(member));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
