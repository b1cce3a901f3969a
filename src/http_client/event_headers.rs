//! Converts the headers that describe an event to those of hyper.

use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};

use outboxd_relay::webhook::headers::RequestHeaders;

/// Room for the signature, the client's own headers and a few configured ones.
const ADDED_HEADERS: usize = 10;

pub(super) fn to_map(headers: &RequestHeaders) -> HeaderMap {
    let headers = headers.shared();
    let mut map = HeaderMap::with_capacity(headers.len() + ADDED_HEADERS);
    for (name, value) in headers {
        if let (Some(name), Ok(value)) = (header_name(name), HeaderValue::from_maybe_shared(value)) {
            map.insert(name, value);
        }
    }
    map
}

/// The names that every event has are parsed at compile time.
fn header_name(name: &str) -> Option<HeaderName> {
    Some(match name {
        "ce-specversion" => const { HeaderName::from_static("ce-specversion") },
        "ce-id" => const { HeaderName::from_static("ce-id") },
        "ce-source" => const { HeaderName::from_static("ce-source") },
        "ce-type" => const { HeaderName::from_static("ce-type") },
        "ce-subject" => const { HeaderName::from_static("ce-subject") },
        "ce-time" => const { HeaderName::from_static("ce-time") },
        "Outboxd-Aggregate-Type" => const { HeaderName::from_static("outboxd-aggregate-type") },
        "Outboxd-Aggregate-Id" => const { HeaderName::from_static("outboxd-aggregate-id") },
        "Outboxd-Aggregate-Version" => const { HeaderName::from_static("outboxd-aggregate-version") },
        "Outboxd-Schema-Version" => const { HeaderName::from_static("outboxd-schema-version") },
        "Outboxd-Seq" => const { HeaderName::from_static("outboxd-seq") },
        "Content-Type" => CONTENT_TYPE,
        other => other.parse().ok()?,
    })
}
