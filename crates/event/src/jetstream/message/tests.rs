//! Tests for the wire format.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::AggregateKey;
use crate::headers::percent_decode;
use crate::inbound::identity::identify;
use crate::jetstream::inbound::InboundMessage;
use crate::wire::body::contains_payload;

fn event() -> PendingEvent {
    PendingEvent {
        seq: 17,
        key: AggregateKey::new("asset", "asset-042"),
        event_id: "evt-1".into(),
        aggregate_version: 8,
        event_type: "asset.updated".into(),
        schema_version: 2,
        payload: Bytes::from_static(b" {\"b\":1, \"a\":1.50,\"b\":\"\xc3\xbc\"}\n"),
        oversize: None,
        invalid_utf8: None,
        version_floor: None,
        headers_json: None,
        created_at: "2026-10-07 01:20:00.125".into(),
        created: None,
        due_at: None,
        attempt_count: 0,
        failing_since: None,
        crashes: 0,
        in_doubt: None,
        replay: 0,
        refill: None,
    }
}

fn template() -> SubjectTemplate {
    SubjectTemplate::parse("events.{aggregate_type}.{aggregate_id}.{event}").unwrap()
}

fn envelope(event: &PendingEvent) -> Result<WireMessage, InvalidMessage> {
    build_message(event, "edge-7", &template(), BodyFormat::Envelope)
}

fn header<'a>(message: &'a WireMessage, name: &str) -> Option<&'a str> {
    message.head.headers().find(|(known, _)| *known == name).map(|(_, value)| value)
}

#[test]
fn message_size_is_within_the_estimate() {
    let awkward = "\"ü\\%".repeat(40);
    let event = PendingEvent {
        key: AggregateKey::new(&awkward, &awkward),
        event_id: awkward.clone(),
        event_type: awkward.as_str().into(),
        aggregate_version: i64::MAX,
        seq: i64::MAX,
        headers_json: Some("{\"a\":\"b\",\"c\":\"\"}".into()),
        ..event()
    };
    let new = NewEvent {
        event_id: awkward.clone(),
        event_type: awkward.clone(),
        schema_version: event.schema_version,
        aggregate_type: awkward.clone(),
        aggregate_id: awkward.clone(),
        aggregate_version: event.aggregate_version,
        payload: event.payload.clone(),
    };
    let template = SubjectTemplate::parse("events.all").unwrap();
    for format in [BodyFormat::Envelope, BodyFormat::CloudEvents] {
        let message = build_message(&event, "plant-a", &template, format).unwrap();
        let headers: usize = message.head.headers().map(|(name, value)| name.len() + value.len() + 4).sum();
        let size = message.payload.len() + headers + message.head.msg_id().len();
        assert!(size + 200 < max_message_size(&new, event.headers_json.as_deref()), "{format:?}: {size}");
    }
}

#[test]
fn envelope_has_exactly_the_documented_headers() {
    let message = envelope(&event()).unwrap();
    assert_eq!(message.head.subject(), "events.asset.asset-042.updated");
    assert_eq!(message.head.msg_id(), "edge-7:evt-1");
    assert_eq!(message.payload, event().payload);
    let headers: Vec<(&str, &str)> = message.head.headers().collect();
    let expected = [
        ("ce-specversion", "1.0"),
        ("ce-id", "evt-1"),
        ("ce-source", "edge-7"),
        ("ce-type", "asset.updated"),
        ("ce-subject", "asset-042"),
        ("ce-time", "2026-10-07T01:20:00.125Z"),
        ("Content-Type", "application/json"),
        ("Outboxd-Aggregate-Type", "asset"),
        ("Outboxd-Aggregate-Id", "asset-042"),
        ("Outboxd-Aggregate-Version", "8"),
        ("Outboxd-Schema-Version", "2"),
        ("Outboxd-Seq", "17"),
    ];
    assert_eq!(headers, expected);
}

#[test]
fn header_values_are_percent_encoded() {
    // The first case is the example in section 3.1.3.2 of the CloudEvents HTTP protocol binding.
    for (id, expected) in [("Euro € 😀", "Euro%20%E2%82%AC%20%F0%9F%98%80"), ("a\"b%c\r\n~!", "a%22b%25c%0D%0A~!")]
    {
        let message = envelope(&PendingEvent { key: AggregateKey::new("asset", id), ..event() }).unwrap();
        assert_eq!(header(&message, "ce-subject"), Some(expected));
        assert_eq!(header(&message, "Outboxd-Aggregate-Id"), Some(expected));
    }
}

#[test]
fn decoding_is_lenient_but_requires_utf8() {
    let cases = [("a%20b", "a b"), ("%e2%82%ac", "€"), ("100%", "100%"), ("%4", "%4"), ("%zz%41", "%zzA"), ("", "")];
    for (encoded, expected) in cases {
        assert_eq!(percent_decode(encoded).as_deref(), Some(expected), "{encoded}");
    }
    assert_eq!(percent_decode("%%41+%2541").as_deref(), Some("%A+%41"));
    for invalid in ["%FF", "%C3", "%C0%AF", "%ED%A0%80"] {
        assert_eq!(percent_decode(invalid), None, "{invalid}");
    }
}

#[test]
fn custom_headers_are_appended_unmodified() {
    let mut event = event();
    event.headers_json = Some(r#"{"traceparent":"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}"#.into());
    let message = envelope(&event).unwrap();
    assert_eq!(
        message.head.headers().last(),
        Some(("traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"))
    );
}

#[test]
fn custom_content_type_replaces_the_default() {
    let mut event = event();
    event.headers_json = Some(r#"{"content-type":"application/vnd.asset+json","x":"1"}"#.into());
    let message = envelope(&event).unwrap();
    assert_eq!(header(&message, "Content-Type"), Some("application/vnd.asset+json"));
    assert_eq!(header(&message, "content-type"), None);
    let message = super::build_message(&event, "s", &template(), BodyFormat::CloudEvents).unwrap();
    assert_eq!(header(&message, "Content-Type"), Some("application/cloudevents+json"));
    let body: Value = serde_json::from_slice(&message.payload).unwrap();
    assert_eq!(body["datacontenttype"], "application/vnd.asset+json");
}

#[test]
fn structured_event_contains_the_unmodified_payload() {
    let message = super::build_message(&event(), "edge \"7\"", &template(), BodyFormat::CloudEvents).unwrap();
    let text = std::str::from_utf8(&message.payload).unwrap();
    assert!(text.ends_with(",\"data\": {\"b\":1, \"a\":1.50,\"b\":\"ü\"}\n}"), "{text}");
    let mut body: Value = serde_json::from_str(text).unwrap();
    body.as_object_mut().unwrap().remove("data");
    let expected = json!({
        "specversion": "1.0", "id": "evt-1", "source": "edge \"7\"", "type": "asset.updated", "subject": "asset-042",
        "time": "2026-10-07T01:20:00.125Z", "datacontenttype": "application/json",
        "aggregatetype": "asset", "aggregateversion": "8", "schemaversion": "2",
    });
    assert_eq!(body, expected);
    assert_eq!(header(&message, "ce-id"), Some("evt-1"));
}

#[test]
fn invalid_utf8_is_never_published_as_json() {
    let latin1 = |content_type: Option<&str>| PendingEvent {
        payload: Bytes::from_static(b"{\"a\":\"\xff\"}"),
        headers_json: content_type.map(|value| json!({ "content-type": value }).to_string()),
        ..event()
    };
    for content_type in [None, Some("application/vnd.shop+JSON"), Some("text/plain; charset=latin1")] {
        let result = build_message(&latin1(content_type), "edge-7", &template(), BodyFormat::CloudEvents);
        assert_eq!(result, Err(InvalidMessage::Event(InvalidEvent::PayloadNotUtf8(6))), "{content_type:?}");
    }
    assert_eq!(envelope(&latin1(None)), Err(InvalidMessage::Event(InvalidEvent::PayloadNotUtf8(6))));
    assert_eq!(
        envelope(&latin1(Some("application/vnd.shop+JSON"))),
        Err(InvalidMessage::Event(InvalidEvent::PayloadNotUtf8(6)))
    );
    assert_eq!(envelope(&latin1(Some("text/plain; charset=latin1"))).unwrap().payload, latin1(None).payload);
    let bad_key = PendingEvent { invalid_utf8: Some("aggregate_id"), ..event() };
    assert_eq!(envelope(&bad_key), Err(InvalidMessage::Event(InvalidEvent::TextNotUtf8("aggregate_id"))));
}

#[test]
fn non_json_payload_is_rejected_in_structured_mode() {
    for payload in [&b"{\"a\":"[..], b"", b"{} x", b"NaN"] {
        let mut event = event();
        event.payload = Bytes::from_static(payload);
        let result = super::build_message(&event, "s", &template(), BodyFormat::CloudEvents);
        assert!(matches!(result, Err(InvalidMessage::Event(InvalidEvent::NotJson(_)))), "{payload:?} gave {result:?}");
        assert_eq!(envelope(&event).unwrap().payload, payload, "the envelope format accepts any text");
    }
}

#[test]
fn invalid_created_at_only_omits_the_time() {
    let mut event = event();
    event.created_at = "yesterday".into();
    assert_eq!(header(&envelope(&event).unwrap(), "ce-time"), None);
}

#[test]
fn invalid_id_headers_and_subject_are_rejected() {
    for id in ["a\r\nb", "a\u{0}", "a ", "a\t", "a\u{85}"] {
        let mut event = event();
        event.event_id = id.into();
        assert!(matches!(envelope(&event), Err(InvalidMessage::MsgId(_))), "{id:?}");
    }
    let mut bad = event();
    bad.headers_json = Some(r#"{"Nats-Rollup":"all"}"#.into());
    let reason = envelope(&bad).unwrap_err().to_string();
    assert!(reason.starts_with("headers_json: \"Nats-Rollup\" may not be set"), "{reason}");
    let mut long = event();
    long.key = AggregateKey::new("asset", &"x".repeat(1_100));
    assert!(matches!(envelope(&long), Err(InvalidMessage::Subject(SubjectTooLong { bytes: 1_121 }))));
}

#[test]
fn replay_changes_only_the_message_id() {
    let row = PendingEvent { replay: 3, ..event() };
    let first = super::build_message(&event(), "plant", &template(), BodyFormat::Envelope).unwrap();
    let again = super::build_message(&row, "plant", &template(), BodyFormat::Envelope).unwrap();
    assert_eq!(again.head.msg_id(), format!("{}:r3", first.head.msg_id()));
    assert_eq!(
        (again.head.lines(), again.head.subject(), &again.payload),
        (first.head.lines(), first.head.subject(), &first.payload)
    );
}

#[test]
fn message_id_matches_under_any_source_and_replay() {
    for id in ["plant:evt-1", "old:name:evt-1", ":evt-1", "plant:evt-1:r1", "plant:evt-1:r12"] {
        assert!(is_msg_id_of(id, "evt-1"), "{id}");
    }
    for id in ["evt-1", "plant:evt-11", "plant:xevt-1", "plant:evt-1:r", "plant:evt-1:rx", "plant:evt-1:r1:r2", ""] {
        assert!(!is_msg_id_of(id, "evt-1"), "{id}");
    }
    assert!(is_msg_id_of("plant:a:r1", "a:r1") && is_msg_id_of("plant:a:r1:r2", "a:r1"));
}

#[test]
fn payload_is_found_in_either_format() {
    let payload = &event().payload;
    for format in [BodyFormat::Envelope, BodyFormat::CloudEvents] {
        let message = super::build_message(&event(), "plant", &template(), format).unwrap();
        assert!(contains_payload(&message.payload, payload), "{format:?}");
        assert!(!contains_payload(&message.payload, b"{}"), "{format:?}");
    }
    assert!(!contains_payload(b"{\"specversion\":\"1.0\",\"data\":1}", b"{\"data\":1"));
}

proptest! {
    #[test]
    fn header_value_round_trips(text in any::<String>()) {
        let message = envelope(&PendingEvent { key: AggregateKey::new("asset", &text), ..event() }).unwrap();
        let encoded = header(&message, "ce-subject").unwrap();
        prop_assert!(encoded.bytes().all(|b| b.is_ascii_graphic()));
        prop_assert_eq!(percent_decode(encoded).map(Cow::into_owned), Some(text));
    }

    /// Any row is either rejected or produces a message that cannot break the protocol framing.
    #[test]
    fn no_row_can_break_the_protocol(
        id in any::<String>(), kind in any::<String>(), aggregate in any::<String>(),
        event_type in any::<String>(), headers in prop::option::of(any::<String>()), created in any::<String>(),
    ) {
        let row = PendingEvent {
            key: AggregateKey::new(&kind, &aggregate), event_id: id, event_type: event_type.into(), headers_json: headers,
            created_at: created.into(), ..event()
        };
        for format in [BodyFormat::Envelope, BodyFormat::CloudEvents] {
            if let Ok(message) = super::build_message(&row, "source", &template(), format) {
                let lines = message.head.headers().chain([("Nats-Msg-Id", message.head.msg_id())]);
                for (name, value) in lines {
                    prop_assert!(name.bytes().all(|b| b.is_ascii_graphic() && b != b':'));
                    prop_assert!(!value.chars().any(char::is_control));
                }
            }
        }
    }

    /// The inbox parses the same identity that was published, in both formats and for any column values.
    #[test]
    fn inbox_parses_what_the_outbox_publishes(
        id in "\\PC{1,12}", kind in "\\PC{1,12}", aggregate in "\\PC{1,12}", event_type in "\\PC{1,12}",
        source in "[ -~ü]{1,12}", version in 1i64..i64::MAX, envelope in any::<bool>(),
    ) {
        let body = json!({
            "event_id": id, "event_type": event_type, "aggregate_type": kind, "aggregate_id": aggregate,
            "aggregate_version": version, "schema_version": 2, "occurred_at": "2026-10-07T01:20:00Z", "data": {},
        });
        let payload = if envelope { body.to_string() } else { "[1, 2]".to_owned() };
        let row = PendingEvent {
            key: AggregateKey::new(&kind, &aggregate), event_id: id.clone(), event_type: event_type.as_str().into(),
            aggregate_version: version, payload: payload.into(), ..event()
        };
        for format in [BodyFormat::Envelope, BodyFormat::CloudEvents] {
            let Ok(message) = super::build_message(&row, source.trim(), &template(), format) else { continue };
            let mut inbound = InboundMessage { payload: message.payload.clone(), ..InboundMessage::default() };
            for (name, value) in message.head.headers() {
                inbound.headers.push(name, value);
            }
            let parsed = identify(&inbound).unwrap_or_else(|cause| panic!("{cause:?} for {message:?}"));
            prop_assert_eq!((&*parsed.source, &*parsed.event_id, &*parsed.event_type), (source.trim(), &*id, &*event_type));
            prop_assert_eq!(parsed.aggregate_type.as_deref(), Some(&*kind));
            prop_assert_eq!(parsed.aggregate_id.as_deref(), Some(&*aggregate));
            prop_assert_eq!(parsed.aggregate_version, Some(version));
        }
    }
}

#[test]
fn captured_change_is_the_same_event_without_its_excluded_columns() {
    let change = |data: &str| format!(r#"{{"event_id":"e1","data":{data},"capture":{{"table":"people"}}}}"#);
    let whole = change(r#"{"id":1,"phone":"555"}"#);
    let reduced = change(r#"{"id":1}"#);
    let structured = format!(r#"{{"specversion":"1.0","data":{whole}}}"#);
    for (body, payload) in [(&whole, &reduced), (&reduced, &whole), (&structured, &reduced)] {
        assert!(contains_payload(body.as_bytes(), payload.as_bytes()), "{body}");
    }
    assert!(!contains_payload(whole.as_bytes(), change(r#"{"id":2}"#).as_bytes()));
    assert!(
        !contains_payload(br#"{"event_id":"e1","data":{"id":1}}"#, br#"{"event_id":"e1","data":{}}"#),
        "not captured"
    );
}

#[test]
fn derived_id_names_the_same_event_in_each_run_of_its_handler() {
    let run = |id: &str, version: u32| format!(r#"{{"event_id":"{id}","aggregate_version":{version}}}"#);
    let is_same = |first: &str, second: &str| contains_payload(run(first, 1).as_bytes(), run(second, 2).as_bytes());
    let [derived, other] = [1, 2].map(|low| crate::derived_id::from_hash(7, low));
    let explicit = "00000000-0000-8000-8000-000000000001";
    assert_eq!(
        [is_same(&derived, &derived), is_same(&derived, &other), is_same(explicit, explicit)],
        [true, false, false]
    );
}
