//! JSON responses.

use std::time::Duration;

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::json;

use crate::http::problem::Problem;

/// The result of a handler that responds with a `T`, whose schema `openapi.rs` publishes.
pub(super) type JsonResult<T> = Result<Json<T>, Problem>;

/// A response with the status 200.
#[derive(Debug)]
pub(super) struct Json<T> {
    body: T,
    /// The CPU time of its query. The dashboard polls less often for what costs more.
    cpu_time: Option<Duration>,
}

impl<T> Json<T> {
    pub(super) fn new(body: T) -> Self {
        Self { body, cpu_time: None }
    }

    pub(super) fn with_cpu_time(body: T, time: Duration) -> Self {
        Self { body, cpu_time: Some(time) }
    }

    pub(super) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Json<U> {
        Json { body: convert(self.body), cpu_time: self.cpu_time }
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        let mut response = json_response(StatusCode::OK, &self.body);
        let timing = self.cpu_time.map(|time| format!("cpu;dur={}", time.as_millis()));
        if let Some(timing) = timing.and_then(|timing| HeaderValue::try_from(timing).ok()) {
            response.headers_mut().insert("server-timing", timing);
        }
        response
    }
}

pub(super) fn json_response(status: StatusCode, body: &impl Serialize) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], json_line(body)).into_response()
}

/// Returns a value as a line of JSON, with the members of each object sorted by name.
pub(super) fn json_line(value: &impl Serialize) -> String {
    format!("{}\n", json!(value))
}
