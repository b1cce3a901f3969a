//! Tests for envelope parsing.

use super::*;

const VALID: &str = r#"{"event_id":"e-1","event_type":"asset.created","schema_version":1,"aggregate_type":"asset","aggregate_id":"a-1","aggregate_version":7,"occurred_at":"2026-12-01T12:00:00Z","data":{"name":"油圧","n":1e300}}"#;

fn read(text: &str) -> Result<NewEvent, EnvelopeError> {
    parse_event(&Bytes::copy_from_slice(text.as_bytes()))
}

fn with_member(member: &str, value: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    let good: serde_json::Map<String, serde_json::Value> = serde_json::from_str(VALID).unwrap();
    for (name, given) in good {
        lines.push(format!("{name:?}:{}", if name == member { value.to_owned() } else { given.to_string() }));
    }
    format!("{{{}}}", lines.join(","))
}

fn pointer(text: &str) -> (String, String) {
    match read(text) {
        Err(EnvelopeError::Invalid { pointer, what }) => (pointer, what),
        other => panic!("{text}: {other:?}"),
    }
}

#[test]
fn payload_is_kept_and_columns_are_extracted() {
    let event = read(&format!(" \r\n{VALID}\n")).unwrap();
    assert_eq!(event.payload, VALID.as_bytes());
    assert_eq!((event.event_id.as_str(), event.aggregate_version, event.schema_version), ("e-1", 7, 1));
    let escaped = read(&with_member("aggregate_id", r#""a\u00e9\/\"b""#)).unwrap();
    assert_eq!(escaped.aggregate_id, "aé/\"b");
    let more = VALID.replacen('{', r#"{"tenant":[1,{"x":null}],"#, 1);
    assert_eq!(read(&more).unwrap().payload, more.as_bytes(), "additional members are preserved");
}

#[test]
fn invalid_json_is_reported_with_its_position() {
    for text in ["", " ", "{", "{]", "{\"a\":}", "nul", "{}\0", "{'a':1}", "{\"a\":1}{\"b\":2}", "{\"a\":01}", "[1,"] {
        assert!(matches!(read(text), Err(EnvelopeError::NotJson(_))), "{text:?}: {:?}", read(text));
    }
    let error = read("{\"event_id\":\n tru}").unwrap_err().to_string();
    assert!(error.contains("line 2"), "{error}");
    let raw = parse_event(&Bytes::from_static(b"{\"event_id\":\"\xff\"}")).unwrap_err();
    assert_eq!(raw, EnvelopeError::NotJson("the text is not valid UTF-8 at byte 13".into()));
    assert!(
        matches!(parse_event(&Bytes::from_static(b"{\"event_id\":\"a\0b\"}")), Err(EnvelopeError::NotJson(_))),
        "a raw zero byte"
    );
}

#[test]
fn invalid_event_is_reported_with_a_pointer() {
    for text in ["1", "\"x\"", "null", "true", "[]"] {
        assert_eq!(pointer(text), (String::new(), "an event must be a JSON object".into()));
    }
    for member in MEMBERS {
        let without: String = with_member(member, "1").replace(&format!("{member:?}:1"), "\"other\":1");
        assert_eq!(pointer(&without), (format!("/{member}"), format!("{member} is missing")));
        let twice = VALID.replacen('{', &format!("{{{member:?}:1,"), 1);
        assert_eq!(pointer(&twice), (format!("/{member}"), format!("{member} is given twice")));
        assert_eq!(pointer(&with_member(member, "null")).0, format!("/{member}"));
    }
}

#[test]
fn version_must_be_a_positive_integer_in_range() {
    for member in ["aggregate_version", "schema_version"] {
        assert_eq!(read(&with_member(member, "4611686018427387904")).map(|_| ()), Ok(()));
        for bad in
            ["0", "-1", "1.5", "1.0", "1e3", "\"many\"", "\"1\"", "4611686018427387905", "1e400", "true", "[1]", "-0"]
        {
            let (at, what) = pointer(&with_member(member, bad));
            assert_eq!(at, format!("/{member}"), "{bad}");
            assert!(what.contains(&format!("not {bad}")), "{what}");
        }
        let digits = "9".repeat(100_000);
        assert!(pointer(&with_member(member, &digits)).1.len() < 250, "the value is shortened in the message");
    }
}

#[test]
fn names_must_be_valid_in_a_column_and_a_subject() {
    for member in ["event_id", "event_type", "aggregate_type", "aggregate_id"] {
        for bad in ["\"\"", "1", "{}", "\"a\\u0000b\"", "\"\\ud800\""] {
            assert_eq!(pointer(&with_member(member, bad)).0, format!("/{member}"), "{bad}");
        }
        assert!(read(&with_member(member, &format!("{:?}", "x".repeat(limits::NAME_CHARS)))).is_ok());
        assert_eq!(
            pointer(&with_member(member, &format!("{:?}", "x".repeat(limits::NAME_CHARS + 1)))).0,
            format!("/{member}")
        );
    }
    for bad in ["\" e\"", "\"e \"", "\"a\\nb\"", "\"\\u0085\""] {
        assert_eq!(pointer(&with_member("event_id", bad)).0, "/event_id", "{bad} is not a valid message id");
    }
    assert!(read(&with_member("aggregate_id", "\"a b\\n*.>\"")).is_ok(), "the subject escapes it");
}

#[test]
fn a_time_in_utc_is_kept_as_written() {
    for utc in
        ["2026-12-01T12:00:00Z", "2024-02-29T23:59:59.1234567890123Z", "2026-12-01T12:00Z", "2026-12-01T12:00\\u005a"]
    {
        let text = with_member("occurred_at", &format!("\"{utc}\""));
        assert_eq!(read(&text).unwrap().payload, text.as_bytes());
    }
}

#[test]
fn any_other_time_is_rewritten_in_place() {
    for (given, utc) in [
        (r#""2026-12-01T12:00:00.123456+00:00""#, "2026-12-01T12:00:00.123456Z"),
        (r#""2026-12-01T13:00:00+0100""#, "2026-12-01T12:00:00Z"),
        (r#""2026-12-01 12:00:00.000 +00:00""#, "2026-12-01T12:00:00.000Z"),
        (r#""2026-12-01 13:00:00.5 +0100 CET""#, "2026-12-01T12:00:00.5Z"),
        (r#""2026-12-01 12:00:00Z""#, "2026-12-01T12:00:00Z"),
        (r#""2026-12-01T12:00:00 Z""#, "2026-12-01T12:00:00Z"),
        (r#""2026-12-01T12:00:00""#, "2026-12-01T12:00:00Z"),
        (r#""2026-12-01""#, "2026-12-01T00:00:00Z"),
        (r#""1796126400""#, "2026-12-01T12:00:00Z"),
        ("1796126400.25", "2026-12-01T12:00:00.25Z"),
        ("1796126400250", "2026-12-01T12:00:00.250Z"),
    ] {
        // The same text inside the data must stay as it is.
        let envelope =
            |time: &str| format!("{{\"before\":{given},{}", &VALID[1..].replace("\"2026-12-01T12:00:00Z\"", time));
        assert_eq!(read(&envelope(given)).unwrap().payload, envelope(&format!("\"{utc}\"")).as_bytes(), "{given}");
    }
}

#[test]
fn an_invalid_time_is_rejected() {
    for bad in [
        "2026-02-29T00:00:00Z",
        "2026-13-01T00:00:00Z",
        "2026-12-01T24:00:00Z",
        "yesterday",
        "",
        "01/02/2026",
        "２026-12-01T12:00:00Z",
    ] {
        assert_eq!(pointer(&with_member("occurred_at", &format!("{bad:?}"))).0, "/occurred_at", "{bad}");
    }
    for bad in ["20261201", "true", "[1796126400]"] {
        assert_eq!(pointer(&with_member("occurred_at", bad)).0, "/occurred_at", "{bad}");
    }
}

#[test]
fn a_byte_order_mark_is_dropped_and_utf16_is_named() {
    assert_eq!(read(&format!("\u{feff} {VALID}\u{a0}\r\n")).unwrap().payload, VALID.as_bytes());
    for text in [VALID.to_owned(), format!("\u{feff}{VALID}")] {
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let bytes: Vec<u8> = text.encode_utf16().flat_map(unit).collect();
            assert_eq!(
                parse_event(&bytes.into()),
                Err(EnvelopeError::NotJson("the text is UTF-16; send it as UTF-8".into()))
            );
        }
    }
}

#[test]
fn data_must_be_a_portable_json_object() {
    for bad in ["1", "[]", "\"x\"", "{\"a\":1e400}", "{\"a\":\"\\ud800\"}", "{\"\\udc00\":1}"] {
        assert_eq!(pointer(&with_member("data", bad)).0, "/data", "{bad}");
    }
    let nested = |depth: usize| format!("{{\"a\":{}{}}}", "[".repeat(depth), "]".repeat(depth));
    assert!(read(&with_member("data", &nested(120))).is_ok());
    assert!(pointer(&with_member("data", &nested(127))).1.contains("nested deeper"));
    assert!(
        pointer(&with_member("data", &nested(400_000))).1.contains("nested deeper"),
        "deep nesting does not overflow the stack"
    );
    assert_eq!(pointer(&VALID.replacen('{', &format!("{{\"x\":{},", nested(200)), 1)).0, "");
    assert!(
        read(&with_member("data", "{\"a\":123456789012345678901234567890,\"a\":\"\\u0000\"}")).is_ok(),
        "large integers, duplicate keys and NUL are allowed in data"
    );
}

#[test]
fn size_limit_is_exact() {
    let sized = |bytes: usize| {
        let bare = with_member("data", "{\"x\":\"\"}").len();
        with_member("data", &format!("{{\"x\":\"{}\"}}", "v".repeat(bytes - bare)))
    };
    assert!(read(&sized(limits::EVENT_BYTES)).is_ok());
    let bytes = limits::EVENT_BYTES + 1;
    assert_eq!(read(&sized(bytes)), Err(EnvelopeError::TooLarge { pointer: String::new(), bytes }));
}

#[test]
fn array_error_names_the_invalid_element() {
    let read = |text: &str| parse_document(&Bytes::copy_from_slice(text.as_bytes()), AcceptedFormats::Any, "test");
    let Ok(EventDocument::Many(events)) = read(&format!("[ {VALID} ,\n{VALID}]")) else { panic!("two events") };
    assert!(
        events.len() == 2 && matches!(&events[1], SubmittedEvent::Envelope(event) if event.payload == VALID.as_bytes())
    );
    assert!(matches!(read(VALID), Ok(EventDocument::One(_))));
    let (index, error) = read(&format!("[{VALID},{}]", with_member("aggregate_version", "1.5"))).unwrap_err();
    assert_eq!(index, Some(1));
    assert!(matches!(error, EnvelopeError::Invalid { pointer, .. } if pointer == "/1/aggregate_version"));
    assert_eq!(read(&format!("[{VALID},7]")).unwrap_err().0, Some(1));
    assert!(matches!(read("[]"), Err((None, EnvelopeError::Invalid { .. }))));
    assert!(matches!(read(&format!("[{VALID}")), Err((None, EnvelopeError::NotJson(_)))));
    let many = |n: usize| format!("[{}]", vec![VALID; n].join(","));
    assert!(matches!(read(&many(limits::EVENT_ARRAY)), Ok(EventDocument::Many(e)) if e.len() == limits::EVENT_ARRAY));
    assert_eq!(read(&many(limits::EVENT_ARRAY + 1)), Err((None, EnvelopeError::TooMany)));
}
