//! The `capture` member of events, and events that lack it.

use outboxd_capture::{self as capture, CaptureOptions, DriftState, Image};
use outboxd_event::jetstream::inbound::InboundMessage;
use serde_json::{Value, json};

use super::generator::Generator;
use super::{Receiver, Site, message};

fn envelope(message: &InboundMessage) -> Value {
    serde_json::from_slice(&message.payload).unwrap()
}

#[test]
fn capture_member_names_the_table_the_key_and_the_ambiguous_values() {
    let mut source = Site::new("site", "CREATE TABLE t (k BLOB PRIMARY KEY, a, b, c, d UNIQUE)");
    source.capture("t", CaptureOptions { aggregate_type: Some("thing".into()), ..CaptureOptions::default() });
    let events = source.change(
        "INSERT INTO t VALUES (x'01', 9007199254740992, -9e999, 'cafe', 2.0);
         REPLACE INTO t VALUES ('plain', 9007199254740991, NULL, 'Infinity', 2.0)",
    );
    let members: Vec<Value> = events.iter().map(|event| envelope(event)["capture"].clone()).collect();
    let expected = [
        json!({"table": "t", "key": ["k"], "types": {"k": "blob", "a": "integer", "b": "real"}}),
        json!({"table": "t", "key": ["k"], "types": {"k": "blob"}}),
        json!({"table": "t", "key": ["k"]}),
    ];
    assert_eq!(members, expected);
}

#[test]
fn reals_arrive_with_all_their_bits() {
    const REALS: &str = "CREATE TABLE reals (id INTEGER PRIMARY KEY, value)";
    let mut source = Site::captured(REALS);
    let mut copy = Receiver::new(REALS);
    let mut random = Generator::new(1);
    for _ in 0..2_000 {
        let value = f64::from_bits(random.below(usize::MAX) as u64);
        source.conn.prepare_cached("INSERT INTO reals (value) VALUES (?1)").unwrap().execute([value]).unwrap();
    }
    copy.apply(&source.change(""));
    copy.assert_equals(&source, "reals");
}

#[test]
fn update_of_only_the_storage_class_is_a_change() {
    const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, value)";
    let mut source = Site::new("site", TABLE);
    let mut copy = Receiver::new(TABLE);
    source.capture("t", CaptureOptions { skip_unchanged: Some(true), ..CaptureOptions::default() });
    let events =
        source.change("INSERT INTO t VALUES (1, 'ab'); UPDATE t SET value = x'ab'; UPDATE t SET value = x'ab'");
    assert_eq!(copy.apply(&events).len(), 2);
    copy.assert_equals(&source, "t");
}

const FILES: &str = "CREATE TABLE files (id BLOB PRIMARY KEY, size INTEGER, ratio REAL, name TEXT);";
const FILE_CHANGES: &str = "INSERT INTO files VALUES (x'01', 9007199254740993, 9e999, 'cafe'), (x'02', 1, 0.1, NULL);
    DELETE FROM files WHERE id = x'02'";

#[test]
fn structured_cloudevent_is_applied_like_its_envelope() {
    let mut source = Site::captured(FILES);
    let mut copy = Receiver::new(FILES);
    for event in source.change(FILE_CHANGES).iter().map(envelope) {
        let outer = json!({"specversion": "1.0", "id": event["event_id"], "source": "site", "type": event["event_type"],
            "data": event});
        copy.apply(&[message("site", serde_json::to_string_pretty(&outer).unwrap())]);
    }
    copy.assert_equals(&source, "files");
}

#[test]
fn event_without_the_member_gets_key_and_types_from_the_receiver() {
    for image in [Image::After, Image::Both] {
        let mut source = Site::new("site", FILES);
        let mut copy = Receiver::new(FILES);
        source.capture("files", CaptureOptions { image: Some(image), ..CaptureOptions::default() });
        for event in source.change(FILE_CHANGES) {
            let (start, _) = str::from_utf8(&event.payload).unwrap().split_once(",\"capture\":").unwrap();
            copy.apply(&[message("site", format!("{start}}}"))]);
        }
        copy.assert_equals(&source, "files");
    }
}

#[test]
fn triggers_without_the_member_are_no_drift_and_are_replaced_silently() {
    let mut source = Site::captured(FILES);
    for name in source.texts("SELECT name FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'files'") {
        source.run(&format!("DROP TRIGGER {name}"));
    }
    source.run(include_str!("triggers_without_metadata.sql"));
    let before = source.change(FILE_CHANGES);
    assert!(before.iter().all(|event| envelope(event).get("capture").is_none()));
    assert_eq!(capture::list(&source.conn).unwrap()[0].state, DriftState::Ok);
    assert_eq!(capture::inline::gaps(&source.conn).unwrap(), []);
    source.backfill("files");
    assert_eq!(envelope(&source.change("")[0])["capture"]["types"]["id"], "blob");

    assert_eq!(source.write(|tx| capture::inline::follow(tx, "test", &capture::inline::outdated(tx)?)), []);
    source.change("DELETE FROM files");
    let after = source.change(FILE_CHANGES);
    let data = |event: &InboundMessage| {
        let (_, data) = str::from_utf8(&event.payload).unwrap().split_once(",\"data\":").unwrap();
        data.split_once(",\"capture\":").map_or(data.to_owned(), |(data, _)| format!("{data}}}"))
    };
    assert!(after.iter().all(|event| envelope(event)["capture"]["table"] == "files"));
    assert_eq!(Vec::from_iter(after.iter().map(data)), Vec::from_iter(before.iter().map(data)));
}
