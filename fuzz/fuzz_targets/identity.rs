//! The identity and data of an inbound message, compared with what serde_json reads from its body.
//!
//! The input is a NATS header block, an empty line and the body, or a body alone.

#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use outboxd_event::inbound::identity::{EventBody, InboundEvent, MAX_NAME, identify};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::consumer::raw_headers;
use serde_json::Value;
use serde_json::value::RawValue;

fuzz_target!(|input: &[u8]| {
    let end = input.windows(4).position(|window| window == b"\r\n\r\n");
    let (block, payload) = input.split_at(end.map_or(0, |end| end + 4));
    let (headers, unreadable) = raw_headers::parse(block);
    let message =
        InboundMessage { headers, unreadable, payload: Bytes::copy_from_slice(payload), ..InboundMessage::default() };
    let Ok(event) = identify(&message) else { return };

    assert!(!event.event_id.is_empty() && !event.event_type.is_empty());
    assert!(event.aggregate_version.is_none_or(|version| version > 0));
    for name in [&event.source, &event.event_id, &event.event_type] {
        assert!(name.len() <= MAX_NAME && !name.contains(char::is_control), "{name:?}");
    }
    if let EventBody::Json { event, data } = &event.body {
        for text in data.iter().chain([event]) {
            assert!(serde_json::from_str::<&RawValue>(text).is_ok(), "a handler would get {text:?}");
        }
    }

    let Ok(json) = serde_json::from_slice::<Value>(payload) else { return };
    if message.headers.is_empty() && !is_encoded(&json) {
        let (id, kind) = if event.is_structured { ("id", "type") } else { ("event_id", "event_type") };
        // An envelope in the data supplies what a CloudEvent lacks.
        let read = |outer: &str, inner: &str| json[outer].as_str().or(json["data"][inner].as_str());
        assert_eq!(read(id, "event_id"), Some(&*event.event_id));
        assert_eq!(read(kind, "event_type"), Some(&*event.event_type));
    }
    check_data(&event, &json);

    // Editors and shells add a byte order mark and a final newline.
    let padded = InboundMessage { payload: [b"\xEF\xBB\xBF", payload, b"\r\n"].concat().into(), ..message.clone() };
    assert_eq!(identify(&padded), Ok(event));
});

/// Returns whether the event or its data is in base64, or may be an object that was serialized twice.
fn is_encoded(json: &Value) -> bool {
    let may_be_object = |value: &Value| value.as_str().is_some_and(|text| text.contains('{'));
    let is_serialized = [json, &json["data"], &json["data"]["data"]].into_iter().any(may_be_object);
    is_serialized || json.get("data_base64").or(json.get("datacontentencoding")).is_some()
}

/// A handler gets the producer's data. It is unwrapped only from an envelope with the id of the event.
fn check_data(event: &InboundEvent<'_>, json: &Value) {
    let EventBody::Json { data, .. } = &event.body else { return };
    if is_encoded(json) {
        return;
    }
    let content = if event.is_structured { &json["data"] } else { json };
    let received = data.as_ref().map_or(Value::Null, |data| serde_json::from_str(data).unwrap());
    if received != *content {
        assert_eq!(received, content["data"]);
        match &content["event_id"] {
            Value::String(id) => assert_eq!(*id, event.event_id),
            // An id without a type is not a CloudEvent, and the envelope supplies the type.
            Value::Null => assert_eq!(content["event_type"], *event.event_type),
            other => assert_eq!(serde_json::from_str::<Value>(&event.event_id).ok().as_ref(), Some(other)),
        }
    }
}
