//! Tests for identifying inbound messages.

use proptest::prelude::*;

use super::*;
use crate::jetstream::head::MessageHead;
use crate::jetstream::inbound::InboundHeaders;
use crate::wire::headers::HeaderSink;

const ENVELOPE: &str = r#"{"event_id":"e1","event_type":"asset.updated","schema_version":1,"aggregate_type":"asset","aggregate_id":"a 1","aggregate_version":3,"occurred_at":"2026-10-07T01:20:00Z","data":{"name":"Pumpe Ü"}}"#;

fn message(headers: &[(&str, &str)], body: &[u8]) -> InboundMessage {
    InboundMessage {
        stream_seq: 1,
        stored_at: 0,
        subject: "events.x".into(),
        headers: headers.iter().copied().collect(),
        payload: Bytes::copy_from_slice(body),
        unreadable: None,
    }
}

fn json_body<'a>(event: &'a str, data: &'a str) -> EventBody<'a> {
    EventBody::Json { event: event.into(), data: Some(data.into()) }
}

/// Builds a structured CloudEvent with additional members.
fn structured(members: &str) -> String {
    format!(r#"{{"specversion":"1.0","id":"e1","source":"plant","type":"asset.updated",{members}}}"#)
}

fn base64(bytes: &[u8]) -> String {
    base64::Engine::encode(&base64::engine::general_purpose::STANDARD, bytes)
}

fn dead(headers: &[(&str, &str)], body: &[u8]) -> DeadLetterCause {
    identify(&message(headers, body)).expect_err("the message should be a dead letter")
}

#[test]
fn envelope_alone_identifies_an_event() {
    let m = message(&[("Nats-Msg-Id", "never an identity")], ENVELOPE.as_bytes());
    let e = identify(&m).unwrap();
    assert_eq!((&*e.source, &*e.event_id, &*e.event_type), ("", "e1", "asset.updated"));
    assert_eq!((e.aggregate_type.as_deref(), e.aggregate_id.as_deref()), (Some("asset"), Some("a 1")));
    assert_eq!(e.aggregate_version, Some(3));
    assert_eq!(e.body, json_body(ENVELOPE, r#"{"name":"Pumpe Ü"}"#));
}

#[test]
fn headers_alone_identify_any_body() {
    let headers = [
        ("ce-id", "id%20with%25"),
        ("ce-source", "plant%C3%BC"),
        ("ce-type", "t"),
        ("Outboxd-Aggregate-Type", "asset"),
        ("Outboxd-Aggregate-Id", "a%201"),
        ("Outboxd-Aggregate-Version", "9"),
    ];
    for body in [&b"\xff\x00not text"[..], b"[1,2]", b"{\"name\":\"x\"}", b"", b"{{{{"] {
        let m = message(&headers, body);
        let e = identify(&m).unwrap();
        assert_eq!((&*e.source, &*e.event_id, &*e.event_type), ("plantü", "id with%", "t"));
        assert_eq!((e.aggregate_id.as_deref(), e.aggregate_version), (Some("a 1"), Some(9)));
    }
    let m = message(&headers, b" {\"name\":\"x\"} ");
    let whole = "{\"name\":\"x\"}";
    assert_eq!(identify(&m).unwrap().body, json_body(whole, whole));
    assert!(matches!(identify(&message(&headers, b"{{{{")).unwrap().body, EventBody::Opaque(_)));
}

#[test]
fn plain_object_is_identified_by_its_message_id_and_subject() {
    let body = r#"{"id":7,"event_type":"other","aggregate_id":"a","data":[1]}"#;
    let plain = message(&[("Nats-Msg-Id", "r%31")], body.as_bytes());
    let event = identify(&plain).unwrap();
    assert_eq!((&*event.source, &*event.event_id, &*event.event_type), ("", "r%31", "events.x"));
    assert_eq!((event.aggregate_id, event.body), (None, json_body(body, body)));
    let typed = message(&[("Nats-Msg-Id", "r1"), ("ce-type", "sale")], b"{}");
    assert_eq!(identify(&typed).unwrap().event_type, "sale");
    assert!(dead(&[], b"{}").to_string().contains("needs a Nats-Msg-Id"));
}

#[test]
fn incomplete_envelope_or_cloudevent_is_not_a_plain_object() {
    let id = ("Nats-Msg-Id", "r1");
    assert_eq!(dead(&[id], br#"{"event_id":null}"#).label(), "no_identity");
    assert_eq!(dead(&[id], br#"{"specversion":"1.0","data":{}}"#).label(), "no_identity");
    assert_eq!(dead(&[id, ("Content-Type", "application/cloudevents+json")], b"{}").label(), "no_identity");
    assert_eq!(dead(&[id, ("ce-id", "e1")], b"{}").label(), "no_type");
}

#[test]
fn missing_identity_or_type_is_a_dead_letter() {
    for body in [&b""[..], b"not json", b"[1,2]", b"null", b"{\"event_id\":\"\"}", b"{\"event_id\":7}", b"\xff\xfe"] {
        let cause = dead(&[("Nats-Msg-Id", "bad-1")], body);
        assert_eq!(cause.label(), "no_identity", "{body:?}: {cause}");
    }
    assert!(dead(&[], b"").to_string().contains("it is empty"));
    assert!(dead(&[], b"\xff").to_string().contains("not UTF-8 at byte 0"));
    assert_eq!(dead(&[], br#"{"event_id":"x"}"#).label(), "no_type");
    assert_eq!(dead(&[("ce-id", "x")], b"").label(), "no_type");
    assert_eq!(dead(&[("ce-id", ""), ("ce-type", "t")], b"{}").label(), "no_identity");
}

fn quoted(text: &str) -> String {
    serde_json::to_string(text).unwrap()
}

fn envelope_with(data: &str) -> String {
    format!(r#"{{"event_id":"e1","event_type":"asset.updated","data":{data},"schema_version":1}}"#)
}

/// Asserts that a handler gets `data` as `expected`, in each form of a message.
#[track_caller]
fn assert_read_as(data: &str, expected: &str) {
    let envelope = envelope_with(data);
    let corrected = envelope_with(expected);
    assert_eq!(read_body(data.as_bytes(), "e1"), json_body(expected, expected));
    assert_eq!(read_body(envelope.as_bytes(), "e1"), json_body(&corrected, expected));
    for (payload, event) in [
        (quoted(&envelope), &*corrected),
        (structured(&format!(r#""data":{data}"#)), expected),
        (quoted(&structured(&format!(r#""data":{data}"#))), expected),
        (structured(&format!(r#""data":{}"#, quoted(&envelope))), &corrected),
        (structured(&format!(r#""data_base64":"{}""#, base64(data.as_bytes()))), expected),
    ] {
        let m = message(&[], payload.as_bytes());
        let e = identify(&m).unwrap();
        assert_eq!((&*e.event_id, &e.body), ("e1", &json_body(event, expected)), "{payload}");
        assert_eq!(m.payload_for(&e), payload.as_bytes());
    }
}

#[test]
fn object_that_was_serialized_twice_is_read_as_the_object() {
    assert_read_as(&quoted(r#" {"total": 99}"#), r#"{"total": 99}"#);
    assert_read_as(&quoted(r#"{"text":"\ud83c"}"#), r#"{"text":"\ufffd"}"#);
    assert_read_as(r#""{\"text\":\"\ud83c\"}""#, "{\"text\":\"\u{fffd}\"}");
}

#[test]
fn other_strings_stay_strings() {
    let too_deep = format!("{}1{}", r#"{"a":"#.repeat(MAX_DEPTH + 1), "}".repeat(MAX_DEPTH + 1));
    for text in ["", "text", "99", "[{}]", "{name}", "{} {}", r#""{}""#, &too_deep] {
        assert_read_as(&quoted(text), &quoted(text));
    }
    assert_read_as(r#"{"settings":"{}"}"#, r#"{"settings":"{}"}"#);
}

#[test]
fn lone_surrogate_is_read_as_the_replacement_character() {
    for (text, expected) in [
        (r"a\ud83c", r"a\ufffd"),
        (r"\uDF89\uD83Cü", r"\ufffd\ufffdü"),
        (r"\ud83c\u0041\ud83c\n", r"\ufffd\u0041\ufffd\n"),
        (r"\ud83c\ud83c\udf89\udf89", r"\ufffd\ud83c\udf89\ufffd"),
        (r"\\\ud83c\\udf89", r"\\\ufffd\\udf89"),
        (r"\\ud83c\udf89", r"\\ud83c\ufffd"),
    ] {
        assert_read_as(&format!(r#"{{"{text}":"{text}"}}"#), &format!(r#"{{"{expected}":"{expected}"}}"#));
    }
    let m = message(&[], br#"{"event_id":"e1","event_type":"t","aggregate_id":"a\ud83c"}"#);
    assert_eq!(identify(&m).unwrap().aggregate_id.as_deref(), Some("a\u{fffd}"));
}

#[test]
fn other_escapes_are_kept_without_a_copy() {
    let data = r#"{"text":"\ud83c\udf89 \uD83C\uDF89 \\ud83c \ud7ff \ue000 ud83c \\"}"#;
    assert_read_as(data, data);
    assert!(matches!(read_body(data.as_bytes(), "e1"), EventBody::Json { event: Cow::Borrowed(_), .. }));
    for cut in [r#""\"#, r#""\ud83"#, r#""\ud8ü""#] {
        assert!(matches!(read_body(cut.as_bytes(), "e1"), EventBody::Opaque(_)), "{cut}");
    }
}

#[test]
fn conflicting_headers_and_body_are_an_identity_mismatch() {
    for (name, value) in [
        ("ce-type", "asset.created"),
        ("Outboxd-Aggregate-Type", "order"),
        ("Outboxd-Aggregate-Id", "a 2"),
        ("Outboxd-Aggregate-Version", "4"),
    ] {
        for headers in [&[(name, value)][..], &[(name, value), ("ce-id", "e1")]] {
            let cause = dead(headers, ENVELOPE.as_bytes());
            assert!(cause.to_string().starts_with("identity mismatch: "), "{name}: {cause}");
        }
    }
    let headers = [("ce-id", "e2"), ("Content-Type", "application/cloudevents+json")];
    assert_eq!(dead(&headers, structured(r#""data":1"#).as_bytes()).label(), "identity_mismatch");
}

#[test]
fn unencoded_header_is_accepted_if_the_body_matches() {
    let body = r#"{"event_id":"100%25","event_type":"t"}"#;
    let m = message(&[("ce-id", "100%25")], body.as_bytes());
    assert_eq!(identify(&m).unwrap().event_id, "100%25");
    let m = message(&[("ce-id", "50%"), ("ce-type", "\"t\"")], b"");
    let e = identify(&m).unwrap();
    assert_eq!((&*e.event_id, &*e.event_type), ("50%", "t"));
}

#[test]
fn envelope_inside_a_structured_cloudevent_is_parsed() {
    let body =
        format!(r#"{{"specversion":"1.0","id":"e1","source":"plant","type":"asset.updated","data":{ENVELOPE}}}"#);
    let m = message(&[("Content-Type", "application/cloudevents+json; charset=utf-8")], body.as_bytes());
    let e = identify(&m).unwrap();
    assert_eq!((&*e.source, &*e.event_id, e.aggregate_version), ("plant", "e1", Some(3)));
    assert_eq!(e.body, json_body(ENVELOPE, r#"{"name":"Pumpe Ü"}"#));
    let body = body.replacen("asset.updated", "asset.created", 1);
    assert_eq!(dead(&[("content-type", "application/cloudevents+json")], body.as_bytes()).label(), "identity_mismatch");
}

#[test]
fn the_data_of_a_cloudevent_is_opaque_unless_it_has_the_same_id() {
    let other_envelope = ENVELOPE.replace("e1", "e2");
    for data in [
        r#"{"event_type":"concert","total":99}"#,
        r#"{"event_type":"asset.updated","data":{"total":99}}"#,
        r#"{"event_id":"concert-7","total":99}"#,
        r#"{"event_id":7,"aggregate_id":"a","aggregate_version":2}"#,
        r#"{"data":1,"data":2}"#,
        r#"{"specversion":"1.0","id":"inner","source":"s","type":"t"}"#,
        &other_envelope,
        "[1]",
    ] {
        for message in [
            message(&[("ce-id", "e1"), ("ce-source", "plant"), ("ce-type", "asset.updated")], data.as_bytes()),
            message(&[], structured(&format!(r#""data":{data}"#)).as_bytes()),
            message(&[], structured(&format!(r#""data_base64":"{}""#, base64(data.as_bytes()))).as_bytes()),
        ] {
            let e = identify(&message).unwrap();
            assert_eq!((&*e.source, &*e.event_id, &*e.event_type), ("plant", "e1", "asset.updated"), "{message:?}");
            assert_eq!((e.aggregate_id, e.aggregate_version, e.body), (None, None, json_body(data, data)));
        }
    }
}

#[test]
fn an_envelope_is_recognized_under_every_spelling_of_its_id() {
    for (id, body) in [
        ("a%201", r#"{"event_id":"a 1","event_type":"t","data":[1]}"#),
        ("17", r#"{"event_id":17,"event_type":"t","data":[1]}"#),
        ("17", r#"{"event_type":"t","data":[1]}"#),
    ] {
        assert_eq!(identify(&message(&[("ce-id", id)], body.as_bytes())).unwrap().body, json_body(body, "[1]"));
    }
}

#[test]
fn a_flat_event_is_its_own_data() {
    let headers = [("ce-id", "e1"), ("ce-type", "t")];
    let flat = r#"{"event_id":"e1","total":99}"#;
    assert_eq!(identify(&message(&headers, flat.as_bytes())).unwrap().body, json_body(flat, flat));
    for empty in [r#"{"event_id":"e1","event_type":"t"}"#, r#"{"event_id":"e1","tenant":"north","data":null}"#] {
        let expected = EventBody::Json { event: empty.into(), data: None };
        assert_eq!(identify(&message(&headers, empty.as_bytes())).unwrap().body, expected);
    }
}

#[test]
fn base64_data_is_decoded() {
    let encoded = base64(ENVELOPE.as_bytes());
    for members in [
        format!(r#""data_base64":"{encoded}""#),
        format!(r#""data":null,"data_base64":"{}\n{}""#, &encoded[..76], encoded[76..].trim_end_matches('=')),
        format!(r#""datacontentencoding":"base64","data":"{encoded}""#),
    ] {
        let m = message(&[("Content-Type", "application/cloudevents+json")], structured(&members).as_bytes());
        let e = identify(&m).unwrap();
        assert_eq!((e.aggregate_version, e.body), (Some(3), json_body(ENVELOPE, r#"{"name":"Pumpe Ü"}"#)), "{members}");
    }
}

#[test]
fn base64_data_that_is_not_json_keeps_the_identity_and_names_the_cause() {
    for (members, reason) in [
        (r#""data_base64":"/wA=""#, "data_base64, once decoded: not UTF-8 at byte 0"),
        (r#""data_base64":"!""#, "data_base64 is not a string in base64"),
        (r#""data":1,"data_base64":"Mg==""#, "it has both data and data_base64"),
    ] {
        let m = message(&[], structured(members).as_bytes());
        let e = identify(&m).unwrap();
        assert_eq!((&*e.source, &*e.event_id, e.body), ("plant", "e1", EventBody::Opaque(reason.into())));
    }
}

#[test]
fn an_envelope_with_cloudevent_members_keeps_its_dedupe_key() {
    let m = message(&[], structured(r#""event_id":"e7","event_type":"t","data":{}"#).as_bytes());
    let e = identify(&m).unwrap();
    assert_eq!((&*e.source, &*e.event_id), ("", "e7"));
}

#[test]
fn a_byte_order_mark_is_ignored_in_json_and_kept_in_other_payloads() {
    let m = message(&[], format!("\u{feff}{ENVELOPE}\r\n").as_bytes());
    let e = identify(&m).unwrap();
    assert_eq!(e.body, json_body(ENVELOPE, r#"{"name":"Pumpe Ü"}"#));
    assert_eq!(m.payload_for(&e), ENVELOPE.as_bytes());
    for unchanged in ["\u{feff}a,b\r\n", " {}\n", " 7\n"] {
        let m = message(&[("ce-id", "1"), ("ce-type", "t")], unchanged.as_bytes());
        assert_eq!(m.payload_for(&identify(&m).unwrap()), unchanged.as_bytes());
    }
    let utf16: Vec<u8> = ENVELOPE.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert!(dead(&[], &utf16).to_string().contains("UTF-16"));
}

#[test]
fn repeated_header_must_have_equal_values() {
    let m = message(&[("ce-id", "a"), ("CE-ID", "a"), ("ce-type", "t")], b"");
    assert_eq!(identify(&m).unwrap().event_id, "a");
    assert_eq!(dead(&[("ce-id", "a"), ("ce-id", "b"), ("ce-type", "t")], b"").label(), "illegal");
}

#[test]
fn names_are_bounded_and_have_no_control_characters() {
    let long = "x".repeat(MAX_NAME + 1);
    assert_eq!(dead(&[("ce-id", &long), ("ce-type", "t")], b"").label(), "illegal");
    assert_eq!(dead(&[("ce-id", "a%00b"), ("ce-type", "t")], b"").label(), "illegal");
    assert_eq!(dead(&[("ce-id", "%FF"), ("ce-type", "t")], b"").label(), "illegal");
    assert_eq!(dead(&[("Outboxd-Aggregate-Version", "0")], ENVELOPE.as_bytes()).label(), "illegal");
    assert_eq!(dead(&[("Outboxd-Aggregate-Version", "1.5")], ENVELOPE.as_bytes()).label(), "illegal");
}

#[test]
fn aggregate_id_is_limited_only_in_length() {
    let with = |name, value| message(&[("ce-id", "a"), ("ce-type", "t"), (name, value)], b"");
    assert_eq!(identify(&with("Outboxd-Aggregate-Id", "a%09b%0D")).unwrap().aggregate_id.unwrap(), "a\tb\r");
    let long = "x".repeat(MAX_NAME + 1);
    assert_eq!(identify(&with("Outboxd-Aggregate-Id", &long)).unwrap_err().label(), "illegal");
    assert_eq!(identify(&with("Outboxd-Aggregate-Type", "a%0Ab")).unwrap_err().label(), "illegal");
}

#[test]
fn deeply_nested_body_is_opaque() {
    let deep = format!(r#"{{"event_id":"e","event_type":"t","data":{}{}}}"#, "[".repeat(200_000), "]".repeat(200_000));
    assert!(dead(&[], deep.as_bytes()).to_string().contains("nested deeper than 128"));
    let quoted = r#"{"event_id":"e","event_type":"t","data":{"x":"[[[[\"[[["}}"#;
    assert!(identify(&message(&[], quoted.as_bytes())).is_ok(), "brackets in strings are not counted");
}

#[test]
fn duplicate_member_invalidates_the_envelope() {
    assert_eq!(dead(&[], br#"{"event_id":"a","event_id":"b","event_type":"t"}"#).label(), "no_identity");
}

#[test]
fn unreadable_headers_are_a_dead_letter() {
    let mut m = message(&[], ENVELOPE.as_bytes());
    m.unreadable = Some("header isn't valid utf-8".into());
    assert_eq!(identify(&m).unwrap_err().label(), "unreadable");
}

#[test]
fn label_list_is_complete() {
    let text = String::new;
    let all = [
        DeadLetterCause::Unreadable(text()),
        DeadLetterCause::NoIdentity(text()),
        DeadLetterCause::NoType(text()),
        DeadLetterCause::Mismatch { field: "", header: text(), body: text() },
        DeadLetterCause::Invalid { field: "", why: text() },
        DeadLetterCause::Unmatched(text()),
        DeadLetterCause::Failed { failures: 1, last: text() },
    ];
    assert_eq!(all.map(|cause| cause.label()), DeadLetterCause::LABELS);
}

proptest! {
    #[test]
    fn any_bytes_give_an_event_or_a_cause(
        fields in proptest::collection::vec(("(ce-id|ce-type|ce-source|content-type|Outboxd-Aggregate-Version|x)", ".{0,20}"), 0..6),
        body in proptest::collection::vec(any::<u8>(), 0..200),
        unreadable in proptest::option::of(".{0,5}"),
    ) {
        let m = InboundMessage { headers: fields.into_iter().collect(), payload: body.into(), unreadable, ..InboundMessage::default() };
        if let Err(cause) = identify(&m) {
            prop_assert!(!cause.to_string().is_empty());
        }
    }

    #[test]
    fn headers_round_trip(fields in proptest::collection::vec((".{0,8}", ".{0,8}"), 0..8)) {
        let headers: InboundHeaders = fields.iter().cloned().collect();
        let back: Vec<(String, String)> = headers.iter().map(|(n, v)| (n.to_owned(), v.to_owned())).collect();
        prop_assert_eq!(back, fields);
    }

    #[test]
    fn encoded_headers_are_decoded(id in "[^\\p{Cc}]{1,40}", source in "[^\\p{Cc}]{0,20}") {
        let mut lines = MessageHead::default();
        for (name, value) in [("ce-id", &*id), ("ce-source", &*source), ("ce-type", "t")] {
            lines.push_encoded(name, value);
        }
        let m = message(&lines.headers().collect::<Vec<_>>(), b"{}");
        let e = identify(&m).unwrap();
        prop_assert_eq!((&*e.event_id, &*e.source), (id.as_str(), source.as_str()));
    }
}

#[test]
fn oversized_headers_are_dropped_and_rejected() {
    let line = "x".repeat(limits::INBOX_HEADERS / 4 - 2);
    let line = line.as_str();
    let mut headers = vec![("ce-id", "1"), ("ce-type", "t"), ("a", line), ("b", line), ("c", line)];
    assert!(identify(&message(&headers, b"{}")).is_ok());
    headers.extend((0..1_000).map(|_| ("d", line)));
    assert_eq!(dead(&headers, b"{}").to_string(), "unreadable headers: they exceed 64 KiB");
    assert!(message(&headers, b"{}").headers.byte_len() <= limits::INBOX_HEADERS);
}
