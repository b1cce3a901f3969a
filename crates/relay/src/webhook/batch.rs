//! Joins the requests of several events into one, whose body is a JSON array or NDJSON.

use std::borrow::Cow;

use bytes::Bytes;
use serde::de::IgnoredAny;
use twox_hash::XxHash64;

use crate::webhook::headers::{HeadersBuilder, RequestHeaders};
use crate::webhook::settings::WebhookSettings;
use crate::webhook::types::{RequestKind, WebhookRequest};
use outboxd_event::envelope::json;
use outboxd_event::wire::body::{BodyFormat, JSON};
use outboxd_event::wire::headers::{HeaderSink, describe_tenant};

pub(super) const NDJSON: &str = "application/x-ndjson";

/// How the bodies of a batch are joined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BatchFormat {
    #[default]
    Array,
    /// One body per line.
    Ndjson,
}

/// Returns the size of a batch's body at most, given the number of its items and their total size.
pub(super) fn body_size(items: usize, bytes: usize) -> usize {
    bytes + items + 1
}

/// Builds the request for `items`, which have the same route and tenant.
///
/// # Panics
/// Panics if there are none.
pub fn join(items: &[&WebhookRequest], settings: &WebhookSettings) -> WebhookRequest {
    let content_type = match (settings.batch_format, settings.format) {
        (BatchFormat::Ndjson, _) => NDJSON,
        (BatchFormat::Array, BodyFormat::CloudEvents) if settings.body.is_none() => {
            "application/cloudevents-batch+json"
        }
        (BatchFormat::Array, _) => JSON,
    };
    WebhookRequest {
        id: batch_id(items),
        route: items[0].route.clone(),
        headers: headers(content_type, items[0].tenant.as_deref()),
        body: join_bodies(items, settings.batch_format),
        kind: RequestKind::Batch,
        events: Vec::from_iter(items.iter().map(|item| &*item.events)).concat().into(),
        tenant: items[0].tenant.clone(),
    }
}

pub(super) fn headers(content_type: &str, tenant: Option<&str>) -> RequestHeaders {
    let mut headers = HeadersBuilder::new();
    headers.push_plain("Content-Type", content_type);
    describe_tenant(tenant, &mut headers);
    headers.finish()
}

/// Returns an ID that two batches share only if they have the same events. An item's ID contains no space.
fn batch_id(items: &[&WebhookRequest]) -> String {
    let ids = Vec::from_iter(items.iter().map(|item| item.id.as_str())).join(" ");
    let [high, low] = [0, 1].map(|seed| XxHash64::oneshot(seed, ids.as_bytes()));
    format!("batch-{high:016x}{low:016x}")
}

fn join_bodies(items: &[&WebhookRequest], format: BatchFormat) -> Bytes {
    let (start, separator, end): (&[u8], _, _) = match format {
        BatchFormat::Array => (b"[", b',', b']'),
        BatchFormat::Ndjson => (b"", b'\n', b'\n'),
    };
    let mut body = Vec::with_capacity(body_size(items.len(), items.iter().map(|item| item.body.len()).sum()));
    body.extend_from_slice(start);
    for (number, item) in (1..).zip(items) {
        body.extend_from_slice(&item.body);
        body.push(if number < items.len() { separator } else { end });
    }
    body.into()
}

/// Removes the white space between the tokens of a body, which must be JSON.
pub(super) fn compact(body: Bytes) -> Result<Bytes, String> {
    let text = std::str::from_utf8(&body).ok().filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
    let Some(text) = text else {
        return Err("the body is not JSON, so it cannot be part of a batch; build it with json_object() or \
                    json_quote(), or remove batch"
            .into());
    };
    Ok(match json::minify(text) {
        Cow::Borrowed(_) => body,
        Cow::Owned(compact) => compact.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::webhook::types::EventLabel;
    use outboxd_event::AggregateKey;

    fn item(id: &str, body: &'static str) -> WebhookRequest {
        let events = [EventLabel::new(1, id, "order.paid", AggregateKey::new("order", id))].into();
        WebhookRequest { id: id.into(), body: body.into(), events, ..WebhookRequest::default() }
    }

    #[test]
    fn compaction_changes_nothing_but_white_space_between_tokens() {
        let body = " {\"b\" : 1.50,\r\n\t\"a\": [ \"x \\\" y\\\\\" , 123456789012345678901234567890 ] }\n";
        assert_eq!(compact(body.into()).unwrap(), r#"{"b":1.50,"a":["x \" y\\",123456789012345678901234567890]}"#);
        for bad in [&b""[..], b"text", b"1,2", b"{}\n{}", b"\"a\nb\"", b"\"\xff\""] {
            assert!(compact(bad.into()).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn white_space_is_found_in_every_gap_and_a_compact_body_is_not_copied() {
        let tokens = ["{", r#""a b""#, ":", "[", "1", ",", r#""é\\""#, ",", "null", "]", "}"];
        for gap in 0..=tokens.len() {
            for space in [" ", "   ", "\t", "\n", "\r"] {
                let body = [&tokens[..gap], &[space], &tokens[gap..]].concat().concat();
                assert_eq!(compact(body.into()).unwrap(), tokens.concat());
            }
        }
        assert_eq!([" 1", "1 "].map(|body| compact(body.into()).unwrap()), ["1", "1"]);
        for body in [r#"{"a":"b c"}"#, r#"{"a":"b, \" : c"}"#] {
            assert_eq!(compact(body.into()).unwrap().as_ptr(), body.as_ptr());
        }
    }

    #[test]
    fn bodies_are_joined_as_an_array_or_as_lines() {
        let a = item("a", "{}");
        let b = item("b", "7");
        for (batch_format, format, content_type, one, two) in [
            (BatchFormat::Array, BodyFormat::Envelope, JSON, "[{}]", "[{},7]"),
            (BatchFormat::Array, BodyFormat::CloudEvents, "application/cloudevents-batch+json", "[{}]", "[{},7]"),
            (BatchFormat::Ndjson, BodyFormat::Envelope, "application/x-ndjson", "{}\n", "{}\n7\n"),
        ] {
            let settings = WebhookSettings { batch_format, format, ..WebhookSettings::new("bulk") };
            let request = join(&[&a, &b], &settings);
            assert_eq!([join(&[&a], &settings).body, request.body], [one, two]);
            assert_eq!(Vec::from_iter(request.headers.iter()), [("Content-Type", content_type)]);
            assert_eq!(*request.events, [&a.events[..], &b.events].concat());
        }
    }

    #[test]
    fn id_depends_only_on_the_events() {
        let a = item("a", "1");
        let b = item("b", "2");
        let ab = item("ab", "3");
        assert_eq!(batch_id(&[&a, &b]), batch_id(&[&item("a", "4"), &b]));
        assert!([batch_id(&[&a]), batch_id(&[&ab])].iter().all(|other| *other != batch_id(&[&a, &b])));
    }
}
