//! The mapping from a CloudEvent to an envelope, in both content modes.

use serde_json::json;

use super::*;
use crate::envelope;
use crate::envelope::{AcceptedFormats, EventDocument};

const OWN_SOURCE: &str = "plant-a";
const NOW: &str = "2026-12-25T00:00:00.000Z";
const HEADERS: [(&str, &[u8]); 4] =
    [("ce-specversion", b"1.0"), ("ce-id", b"t1"), ("ce-source", b"/box-office"), ("ce-type", b"ticket.sold")];

fn parse_structured(changes: Value) -> Result<SubmittedEvent, EnvelopeError> {
    let mut event = json!({"specversion": "1.0", "id": "t1", "source": "/box-office", "type": "ticket.sold"});
    event.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    parse_structured_mode(&event.to_string(), OWN_SOURCE)
}

fn parse_binary(more: &[(&str, &[u8])], body: &[u8]) -> Result<SubmittedEvent, EnvelopeError> {
    parse_binary_mode(&[&HEADERS, more].concat(), &Bytes::copy_from_slice(body), OWN_SOURCE)
}

fn payload(posted: Result<SubmittedEvent, EnvelopeError>) -> Value {
    let Ok(SubmittedEvent::CloudEvent(event)) = posted else { panic!("{posted:?}") };
    serde_json::from_slice(&event.envelope(event.aggregate_version.unwrap_or(1), NOW).payload).unwrap()
}

fn rejection(posted: Result<SubmittedEvent, EnvelopeError>) -> (String, String) {
    let Err(EnvelopeError::Invalid { pointer, what }) = posted else { panic!("{posted:?}") };
    (pointer, what)
}

#[test]
fn both_modes_give_the_same_envelope() {
    let time = "2026-12-01T13:00:00.5+01:00";
    let data = json!({"event_id": "concert-7", "event_type": "concert"});
    let expected = json!({
        "event_id": "/box-office#t1", "event_type": "ticket.sold", "schema_version": 1, "aggregate_type": "cloudevent",
        "aggregate_id": "Säle 2", "aggregate_version": 1, "occurred_at": "2026-12-01T12:00:00.5Z", "data": data,
        "cloudevent": {
            "specversion": "1.0", "id": "t1", "source": "/box-office", "type": "ticket.sold", "subject": "Säle 2",
            "time": time, "tenant": "north",
        },
    });
    let attributes = json!({"subject": "Säle 2", "time": time, "tenant": "north", "dataschema": null, "data": data});
    assert_eq!(payload(parse_structured(attributes)), expected);
    for subject in ["S%C3%A4le%202", "Säle 2", "\"Säle 2\""] {
        let headers = [("ce-subject", subject.as_bytes()), ("ce-time", time.as_bytes()), ("ce-tenant", b"north")];
        assert_eq!(payload(parse_binary(&headers, data.to_string().as_bytes())), expected, "{subject}");
    }
}

#[test]
fn the_aggregate_comes_from_extensions_then_subject_then_source() {
    let aggregate = |attributes| {
        let envelope = payload(parse_structured(attributes));
        ["aggregate_type", "aggregate_id", "aggregate_version", "schema_version"]
            .map(|name| envelope[name].to_string())
            .join(" ")
    };
    assert_eq!(aggregate(json!({"subject": ""})), r#""cloudevent" "/box-office" 1 1"#);
    assert_eq!(aggregate(json!({"subject": 17})), r#""cloudevent" "17" 1 1"#);
    assert_eq!(aggregate(json!({"subject": "17", "partitionkey": "p"})), r#""cloudevent" "p" 1 1"#);
    let explicit = json!({"subject": "17", "aggregatetype": "ticket", "aggregateversion": "7", "schemaversion": 2});
    assert_eq!(aggregate(explicit), r#""ticket" "17" 7 2"#);
    assert_eq!(payload(parse_structured(json!({})))["occurred_at"], NOW);
}

#[test]
fn source_and_id_identify_the_event() {
    let id =
        |source: &str, id: &str| parse_structured(json!({"source": source, "id": id})).unwrap().event_id().to_owned();
    assert_eq!(id("https://shop.example/a", "1"), "https://shop.example/a#1");
    assert_eq!([id("a#b", "c"), id("a", "b#c"), id("a%23b", "c")], ["a%23b#c", "a#b#c", "a%2523b#c"]);
    assert_eq!(id(OWN_SOURCE, "1"), "1");
}

#[test]
fn data_of_every_type_is_preserved() {
    for (media, bytes, name, expected) in [
        ("application/json", &b"\xEF\xBB\xBF[1, 2]\r\n"[..], "data", json!([1, 2])),
        ("application/vnd.ticket+json; charset=utf-8", b"\"x\"", "data", json!("x")),
        ("", b"{\"total\":99}", "data", json!({"total": 99})),
        ("application/x-www-form-urlencoded", b"{\"total\":99}", "data", json!({"total": 99})),
        ("text/plain", b" 007\n", "data", json!(" 007\n")),
        ("application/xml", b"<a/>", "data", json!("<a/>")),
        ("text/plain; charset=latin1", b"\xE4", "data_base64", json!("5A==")),
        ("application/octet-stream", b"123", "data_base64", json!("MTIz")),
        ("", b"\x00\x01", "data_base64", json!("AAE=")),
    ] {
        let envelope = payload(parse_binary(&[("content-type", media.as_bytes())], bytes));
        assert_eq!(envelope[name], expected, "{media}");
        let encoded = json!({"datacontenttype": media, "data_base64": STANDARD.encode(bytes)});
        assert_eq!(payload(parse_structured(encoded)), envelope, "{media}");
    }
    assert_eq!(payload(parse_binary(&[], b"hello"))["data"], "hello");
    assert_eq!(payload(parse_binary(&[], b"")).get("data"), Some(&Value::Null));
    let version_0_3 = json!({"specversion": "0.3", "datacontentencoding": "base64", "data": "WzFd"});
    assert_eq!(payload(parse_structured(version_0_3))["data"], json!([1]));
}

#[test]
fn data_is_an_envelope_only_under_its_own_id() {
    let envelope = |id: &str| {
        json!({
            "event_id": id, "event_type": "ticket.sold", "schema_version": 1, "aggregate_type": "ticket", "aggregate_id": "7",
            "aggregate_version": 3, "occurred_at": "2026-12-01T12:00:00Z", "data": {},
        })
    };
    let text = envelope("t1").to_string();
    let expected = Ok(SubmittedEvent::Envelope(envelope::parse_event(&text.clone().into()).unwrap()));
    assert_eq!(parse_structured(json!({"data": envelope("t1")})), expected);
    assert_eq!(parse_binary(&[], text.as_bytes()), expected);
    assert_eq!(payload(parse_structured(json!({"data": envelope("other")})))["data"], envelope("other"));
}

#[test]
fn an_invalid_event_is_rejected_with_the_attribute() {
    for (changes, pointer) in [
        (json!({"specversion": "2.0"}), "/specversion"),
        (json!({"specversion": null}), "/specversion"),
        (json!({"id": ""}), "/id"),
        (json!({"id": "a\nb"}), "/id"),
        (json!({"id": "x".repeat(limits::NAME_CHARS - 5)}), "/id"),
        (json!({"source": null}), "/source"),
        (json!({"type": ["t"]}), "/type"),
        (json!({"time": "yesterday"}), "/time"),
        (json!({"aggregateversion": 0}), "/aggregateversion"),
        (json!({"data_base64": "not base64!"}), "/data_base64"),
        (json!({"data": 1, "data_base64": "MQ=="}), "/data_base64"),
    ] {
        assert_eq!(rejection(parse_structured(changes.clone())).0, pointer, "{changes}");
    }
    assert_eq!(rejection(parse_structured_mode(r#"{"id":"a","id":"b"}"#, OWN_SOURCE)).1, "id is given twice");
    assert_eq!(
        rejection(parse_binary_mode(&HEADERS[..3], &Bytes::new(), OWN_SOURCE)).1,
        "the header ce-type is missing"
    );
    assert_eq!(
        rejection(parse_binary(&[("ce-subject", b"\xE4")], b"")).1,
        "the header ce-subject must be percent-encoded UTF-8"
    );
    assert_eq!(
        rejection(parse_binary(&[("ce-id", b"t2")], b"")).1,
        "the header ce-id is given twice, with different values"
    );
    assert!(matches!(parse_binary(&[("content-type", b"application/json")], b"{"), Err(EnvelopeError::NotJson(_))));
    let grows_in_base64 = vec![0; limits::EVENT_BYTES * 3 / 4];
    assert!(matches!(parse_binary(&[], &grows_in_base64), Err(EnvelopeError::TooLarge { .. })));
}

#[test]
fn a_structured_event_is_recognized_without_its_media_type() {
    let event = r#"{"specversion":"1.0","id":"t1","source":"s","type":"t"}"#;
    let read =
        |text: &str, accept| envelope::parse_document(&Bytes::copy_from_slice(text.as_bytes()), accept, OWN_SOURCE);
    assert!(matches!(read(event, AcceptedFormats::Any), Ok(EventDocument::One(SubmittedEvent::CloudEvent(_)))));
    let with_event_id = event.replacen('{', r#"{"event_id":"e","#, 1);
    assert_eq!(read(&with_event_id, AcceptedFormats::Any).unwrap_err().1.to_string(), "event_type is missing");
    assert!(read(&with_event_id, AcceptedFormats::CloudEvents).is_ok());
    assert_eq!(read("[]", AcceptedFormats::CloudEvents), Ok(EventDocument::Many(Vec::new())));
}
