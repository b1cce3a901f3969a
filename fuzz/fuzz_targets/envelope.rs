//! Posted events, compared with serde_json and with SQLite's JSON parser.

#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use outboxd_event::envelope::cloudevent::CloudEvent;
use outboxd_event::envelope::{self, AcceptedFormats, EnvelopeError, EventDocument, NewEvent, SubmittedEvent};
use outboxd_event::inbound::identity::identify;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::time;
use rusqlite::Connection;
use serde_json::Value;

const SOURCE: &str = "shop";

thread_local! {
    static DB: Connection = Connection::open_in_memory().unwrap();
}

fuzz_target!(|input: &[u8]| {
    let bytes = Bytes::copy_from_slice(input);
    let json = serde_json::from_slice::<Value>(input.strip_prefix("\u{feff}".as_bytes()).unwrap_or(input));
    let events = match envelope::parse_document(&bytes, AcceptedFormats::Any, SOURCE) {
        Ok(EventDocument::One(event)) => {
            assert_eq!(envelope::parse_line(&bytes, SOURCE).as_ref(), Ok(&event));
            vec![event]
        }
        Ok(EventDocument::Many(events)) => events,
        Err((_, EnvelopeError::NotJson(why))) => return assert!(json.is_err(), "{why}"),
        Err(_) => return,
    };
    let given = match json {
        Ok(Value::Array(items)) => Some(items),
        other => other.ok().map(|json| vec![json]),
    };
    assert!(given.as_ref().is_none_or(|given| given.len() == events.len()));
    for (index, event) in events.iter().enumerate() {
        let given = given.as_ref().map(|given| &given[index]);
        match event {
            SubmittedEvent::Envelope(event) => check_envelope(event, given),
            SubmittedEvent::CloudEvent(event) => check_cloud_event(event, given),
        }
    }
});

/// An envelope is stored as it was given, except that its time is converted to UTC.
fn check_envelope(event: &NewEvent, given: Option<&Value>) {
    assert_eq!(envelope::parse_event(&event.payload).as_ref(), Ok(event));
    let stored = check_stored(event);
    if let Some(mut given) = given.cloned() {
        let millis = |json: &Value| json["occurred_at"].as_str().map(time::parse);
        assert!(millis(&given).is_none() || millis(&given) == millis(&stored));
        given["occurred_at"] = stored["occurred_at"].clone();
        assert_eq!(stored, given);
    }
}

/// A CloudEvent keeps its data.
fn check_cloud_event(event: &CloudEvent, given: Option<&Value>) {
    let envelope = event.envelope(1, "2026-01-01T00:00:00Z");
    assert!(event.has_data_of(std::str::from_utf8(&envelope.payload).unwrap()));
    let stored = check_stored(&envelope);
    if let Some(given) = given.filter(|given| given["data"].is_object()) {
        assert_eq!(stored["data"], given["data"]);
    }
}

/// The stored payload is the same event to serde_json, to SQLite and to the inbox. Returns it as JSON.
fn check_stored(event: &NewEvent) -> Value {
    let json: Value = serde_json::from_slice(&event.payload).unwrap();
    assert_eq!(json["event_id"], event.event_id);
    assert_eq!(json["event_type"], event.event_type);
    assert_eq!(json["schema_version"], event.schema_version);
    assert_eq!(json["aggregate_type"], event.aggregate_type);
    assert_eq!(json["aggregate_id"], event.aggregate_id);
    assert_eq!(json["aggregate_version"], event.aggregate_version);
    assert!(json["occurred_at"].as_str().is_some_and(|at| at.ends_with('Z') && time::parse(at).is_some()));

    let text = std::str::from_utf8(&event.payload).unwrap();
    let stored = DB.with(|db| db.query_row("SELECT json_valid(?1), ?1 ->> 'event_id'", [text], |row| row.try_into()));
    assert_eq!(stored, Ok((true, event.event_id.clone())));

    let message = InboundMessage { payload: event.payload.clone(), ..InboundMessage::default() };
    if let Ok(received) = identify(&message) {
        assert_eq!((&*received.event_id, &*received.event_type), (&*event.event_id, &*event.event_type));
    }
    json
}
