//! Tests that the records in `outboxd_meta` decode as releases have stored them.

use rusqlite::Connection;
use serde::Serialize;
use serde_json::Value;

use outboxd_admin::dev;
use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::declared::SURVEY;
use outboxd_capture::exclusion::EXCLUSIONS;
use outboxd_capture::external::restore::returned::tombstone::TOMBSTONES;
use outboxd_capture::external::store::{CURSOR, FILE, verified::VERIFIED};
use outboxd_capture::external::write::job::STAMP;
use outboxd_capture::inline::backfill::{cursor_key, missed};
use outboxd_capture::inline::reconcile::inbound::InboundChanges;
use outboxd_capture::inline::redefined::DEFINITIONS;
use outboxd_copy as copy;
use outboxd_copy::handler::{binding::LEFT_OUT, divergence::Divergence, sweep::SWEEPS};
use outboxd_inbox as inbox;
use outboxd_relay::webhook;
use outboxd_store::outbox::destinations::{self, DESTINATIONS, Destination};
use outboxd_store::outbox::floors::FLOORS;
use outboxd_store::outbox::{checked_stream::CHECKED_STREAM, lost_locations::LOST_LOCATIONS, stored_ids::STORED_IDS};
use outboxd_store::schema;
use outboxd_store::schema::meta::{self, ALL, Key};
use outboxd_store::sqlite::error::{Result, StoreError};

/// Records as releases have stored them. Add a line when a record gets a field, and never edit one.
const SAMPLES: &str = r#"
processed_events existed = true
dev_additions = {"tables":true,"wal_mode":false,"captures":["orders"],"webhooks":["dev"]}
new_file = {"source":"shop","since":9,"last_seq":3,"file":{"inode":7,"created_at":8},"phase":{"waiting":{"host":"edge-7"}}}
new_file = {"source":"shop","since":9,"last_seq":3,"file":{"inode":7,"created_at":null},"phase":"stopped"}
recovered_rows = {"rows":[{"start":1,"end":3}],"leased_at":9,"duplicate_window":120000}
destinations = [{"stream":"EVENTS","source":"shop"}]
checked_stream = {"created":"2026-12-31T10:59:54.524910678Z","unconfirmed_until":0}
checked_stream = {"created":"x","unconfirmed_until":4,"unconfirmed_at":9,"are_unconfirmed_consumable":true,"is_queue":true,"first_seen_seq":3}
checked_stream = {"created":"x","unconfirmed_until":0,"lost_ends":[{"after_seq":40,"acked_until":9}]}
checked_stream = {"created":"y","unconfirmed_until":0,"lost_row":3,"former_streams":[{"created":"x","replaced_at":9}]}
checked_stream = {"created":"y","unconfirmed_until":0,"keeps_lost_events":true,"provisional":{"confirmed_seq":4,"confirmed_until":9,"marks":[{"stream_seq":8,"at":10}],"known_empty":[{"start":5,"end":6}],"recorded_at":11,"server_run":"N1","gaps":{"first_seq":1,"missing":2}}}
lost places 1 = {"event":7,"places":[{"stream_created":"x","stream_seq":3,"acked_at":9}],"last_ack":[3,9],"search":{"stream_created":"y","last_seq":0},"left_in":"y"}
lost places 1 = {"event":7,"places":[],"last_ack":[3,9],"overtaken_in":"y"}
lost places 1 = {"event":7,"places":[],"last_ack":[3,9],"found_in":"y"}
erasure_check = {"sentinel":{"stream_created":"x","stream_seq":3,"stored_at":9},"repeated_at":5}
stored id e1 = {"aggregate":7,"version":2,"stream":"EVENTS","stream_seq":3,"stored_at":9}
version floor 7 = {"aggregate_type":"order","version":3,"backup_end":1,"is_counted":false}
webhook_outcomes:crm: = {"position":0,"at":1798714789910}
declared = {"seen":["jobs"],"skipped":[{"table":"jobs","reason":"why","named":false}],"refused":[],"has_pattern":true}
declared = {"seen":[],"skipped":[],"refused":["a"],"held":{"b":"upgrade","c":{"undeclared":{"of":"d"}}},"skipped_before_upgrade":["a"],"checksums":{"a":7}}
declared = {"seen":["t"],"skipped":[],"refused":[],"earlier_columns":{"t":{"all":["id","pin"],"left_out":["pin"]}}}
exclusion t = {"type":"t","columns":["value"],"removed_from":0,"still_in":1}
exclusion t = {"type":"t","columns":["value"],"removed_from":0,"still_in":0,"remaining":[0,5],"until":5}
backfill-resync t = {"id":"r1","scan":{"id":"r1","end":{"table":"t","rows":2,"scanned_at":9}},"cursor":[7],"is_finished":false}
backfill t = [15000,"a"]
backfill-updated t = []
missed t = {"from":null,"to":1798714796740}
baseline inbound t = {"series":7,"old":1,"new":null,"seq":3}
columns t = {"id":"INTEGER ","dropped":null}
capture source = {"path":"/srv/app.db","owner":5398913688409693,"declarations":{"tables":["t"],"skip_tables":[],"backfill":false,"options":[],"queries":[{"type":"order","sql":"SELECT 1","key":[],"include":[]}]},"rules":2}
capture cursor = {"revision":8,"planned":3,"position":{"log":5273625642555832,"seq":2,"fingerprint":-41},"schema":-79,"emitted":{"number":5,"hash":34}}
capture stamp = {"database":{"identity":{"dev":65024,"ino":10010792},"size":16384,"modified":1798714789945389209},"changed":1798714789945389209,"wal":null}
capture verified 1 = {"at":1798715981195,"without_key":0,"unlogged":0}
capture lock directory = true
tombstone t/1 = {"status":"deleted","erased_at":1798715853946,"version":2,"checksums":[391688939],"is_complete":true,"columns":["id","name"]}
tombstone t/1 = {"status":{"living":{"hash":-5}},"erased_at":9,"version":2,"checksums":[],"is_complete":false,"columns":["id","pin"],"omissions":[["pin"]]}
inbox_passed:hub = {"beginning":{"stream_created":"x","at":9},"ranges":[{"stream_created":"x","last":{"stream_seq":3,"stored_at":9},"acked_until":9,"is_rolled_back":false,"trail":{"gaps":[{"start":1,"end":2}],"markers":[]}}],"trail":{"gaps":[],"markers":[]}}
inbox_passed:hub = {"beginning":null,"ranges":[],"trail":{"gaps":[],"markers":[]},"unread":{"stream_created":"x","last_seq":7},"undone":{"stream_created":"x","last_seq":9}}
inbox_passed:hub = {"beginning":null,"ranges":[],"trail":{"gaps":[],"markers":[],"forgotten":{"stream_seq":3,"stored_at":9}}}
inbox_passed:hub = {"beginning":null,"ranges":[],"trail":{"gaps":[],"markers":[]},"checkpoints":{"periodic":[{"stream_seq":1,"stored_at":7}],"skipped":[]},"reread":{"after":{"stream_seq":1,"stored_at":7},"before":{"stream_seq":3,"stored_at":9}},"stream_change":{"at":5,"skips_old_until_seq":3,"began_at":1,"former":{"stream":"OLD","acked_seq":2,"last_seen_at":4,"trail":{"gaps":[],"markers":[]}}}}
inbox_replay:audit = {"durable":"audit","selection":{"event_types":["order.*"],"aggregate":["order","7"],"from":9,"is_again":true},"started_at":9,"began_after":1,"cursor":2,"end":3,"stream_created":"x","last_seen":{"stream_seq":3,"stored_at":9},"stored_until":9,"old_until":9,"expected":{"until_seq":3,"messages":1,"handlers":[["*",7]],"filter_subjects":["events.>"]},"counts":{"events":1,"unchanged":0,"deferred":0,"skipped":{"applied":0,"no_handler":0,"discarded":0,"classic":0,"expired":0}},"interruption":null}
inbox_replay:audit = {"durable":"audit","selection":{"event_types":["order.*"],"aggregate":["order","7"],"from":9,"is_again":true},"started_at":9,"began_after":1,"cursor":2,"end":3,"stream_created":"x","last_seen":{"stream_seq":3,"stored_at":9},"stored_until":9,"old_until":9,"expected":{"until_seq":3,"messages":1,"sequences":[3],"handlers":[["*",7]],"filter_subjects":["events.>"]},"counts":{"events":1,"unchanged":0,"deferred":0,"skipped":{"applied":0,"no_handler":0,"discarded":0,"classic":0,"expired":0}},"interruption":null}
inbox_interrupted_replay:audit = {"durable":"audit","selection":{"event_types":["order.*"],"aggregate":["order","7"],"from":9,"is_again":true},"started_at":9,"began_after":1,"cursor":2,"end":3,"stream_created":"x","last_seen":{"stream_seq":3,"stored_at":9},"stored_until":9,"old_until":9,"expected":{"until_seq":3,"messages":1,"handlers":[["*",7]],"filter_subjects":["events.>"]},"counts":{"events":1,"unchanged":0,"deferred":0,"skipped":{"applied":0,"no_handler":0,"discarded":0,"classic":0,"expired":0}},"interruption":"stream_changed"}
inbox_first_unknown:audit = {"stream_created":"x","acked_seq":3,"last_seen":{"stream_seq":3,"stored_at":9}}
inbox_former_source:audit = {"source":"shop","last_seq":3,"highest_seq":4,"rewound_from":{"stream_seq":3,"stored_at":9}}
copy missed = {"kind":"missed_events"}
copy discarded shop = {"kind":"discarded_events"}
copy left out forum = {"tables":["people"],"is_dismissed":false}
copy sweep 1 = {"inbox":"","copy":1,"cursor":[7],"removed":2}
"#;

fn samples() -> impl Iterator<Item = (&'static str, &'static str)> {
    SAMPLES.trim().lines().map(|line| line.split_once(" = ").unwrap())
}

fn database_with(key: &str, json: &str) -> Connection {
    let mut conn = Connection::open_in_memory().unwrap();
    let tx = conn.transaction().unwrap();
    schema::create(&tx, "shop").unwrap();
    tx.execute("INSERT INTO outboxd_meta VALUES (?1, ?2)", [key, json]).unwrap();
    tx.execute("INSERT INTO outboxd_captures (table_name, spec, created_at) VALUES ('t', '{\"type\":\"t\"}', '')", [])
        .unwrap();
    tx.commit().unwrap();
    conn
}

/// Reads a sample as its owner does, and encodes it again.
fn decode(conn: &Connection, key: &str) -> Result<Value> {
    fn json(record: Result<Option<impl Serialize>>) -> Result<Value> {
        Ok(serde_json::to_value(record?).unwrap())
    }
    match key {
        "processed_events existed" => json(meta::PROCESSED_EXISTED.typed::<bool>().get(conn)),
        "dev_additions" => json(dev::ADDITIONS.get(conn)),
        "new_file" => json(outboxd_store::outbox::new_file::NEW_FILE.get(conn)),
        "recovered_rows" => json(outboxd_store::outbox::recovered::RECOVERED_ROWS.get(conn)),
        "destinations" => json(DESTINATIONS.get(conn)),
        "checked_stream" => json(CHECKED_STREAM.get(conn)),
        "lost places 1" => json(LOST_LOCATIONS.of(1).get(conn)),
        "erasure_check" => json(outboxd_admin::erase::stream::ERASURE_CHECK.get(conn)),
        "stored id e1" => json(STORED_IDS.of("e1").get(conn)),
        "version floor 7" => json(FLOORS.of(7).get(conn)),
        "webhook_outcomes:crm:" => json(webhook::store::outcomes::added_key("crm").get(conn)),
        "declared" => json(SURVEY.get(conn)),
        "exclusion t" => json(EXCLUSIONS.of("t").get(conn)),
        "backfill-resync t" => json(copy::resync::RESYNCS.of("t").get(conn)),
        "backfill t" => json(cursor_key("t", BackfillKind::Snapshot).get(conn)),
        "backfill-updated t" => json(cursor_key("t", BackfillKind::Updated).get(conn)),
        "missed t" => Ok(missed::list(conn)?
            .iter()
            .map(|gap| serde_json::json!({"from": gap.from, "to": gap.to}))
            .collect::<Value>()[0]
            .clone()),
        "baseline inbound t" => json(meta::BASELINE_INBOUND.typed::<InboundChanges>().of("t").get(conn)),
        "columns t" => json(DEFINITIONS.of("t").get(conn)),
        "capture source" => json(FILE.get(conn)),
        "capture cursor" => json(CURSOR.get(conn)),
        "capture stamp" => json(STAMP.get(conn)),
        "capture verified 1" => json(VERIFIED.of(1).get(conn)),
        "capture lock directory" => json(meta::CAPTURE_LOCK_DIRECTORY.typed::<bool>().get(conn)),
        "tombstone t/1" => json(TOMBSTONES.of("t/1").get(conn)),
        "inbox_passed:hub" => json(inbox::store::position::PASSED.of("hub").get(conn)),
        "inbox_replay:audit" => json(inbox::store::replay::REPLAYS.of("audit").get(conn)),
        "inbox_interrupted_replay:audit" => json(inbox::store::replay::INTERRUPTED.of("audit").get(conn)),
        "inbox_first_unknown:audit" => json(inbox::store::twin::FIRST_UNKNOWN.of("audit").get(conn)),
        "inbox_former_source:audit" => json(inbox::store::twin::FORMER_SOURCE.of("audit").get(conn)),
        "copy missed" => json(meta::COPY_MISSED.typed::<Divergence>().get(conn)),
        "copy discarded shop" => json(meta::COPY_DISCARDED.typed::<Divergence>().of("shop").get(conn)),
        "copy left out forum" => json(LEFT_OUT.of("forum").get(conn)),
        "copy sweep 1" => json(SWEEPS.of(1).get(conn)),
        other => panic!("{other} has no reader"),
    }
}

/// Returns the format of the longest key or prefix that a sample's key starts with.
fn entry_of(key: &str) -> (&'static str, &'static str) {
    let records = ALL.iter().filter(|(name, format)| ["Json", "Cache"].contains(format) && key.starts_with(name));
    *records.max_by_key(|(name, _)| name.len()).unwrap()
}

#[test]
fn every_json_record_has_a_sample_that_decodes_without_loss() {
    for (key, json) in samples() {
        let sample: Value = serde_json::from_str(json).unwrap();
        let mut decoded = decode(&database_with(key, json), key).unwrap();
        if let (Value::Object(decoded), Value::Object(sample)) = (&mut decoded, &sample) {
            // Later releases have added fields.
            decoded.retain(|field, _| sample.contains_key(field));
        }
        assert_eq!(decoded, sample, "{key}");
    }
    for entry in ALL.iter().filter(|(_, format)| ["Json", "Cache"].contains(format)) {
        assert!(samples().any(|(key, _)| entry_of(key) == *entry), "add a sample of {entry:?}");
    }
}

#[test]
fn only_an_unreadable_cache_counts_as_absent() {
    for (key, _) in samples() {
        match (entry_of(key).1, decode(&database_with(key, "{"), key)) {
            ("Cache", Ok(Value::Null)) => {}
            ("Json", Err(StoreError::Unreadable(record))) => assert!(record.to_string().contains(key), "{record}"),
            // SQLite decodes this record.
            ("Json", Err(StoreError::Sqlite(_))) if key == "missed t" => {}
            other => panic!("{key}: {other:?}"),
        }
    }
}

#[test]
fn unreadable_destinations_are_kept_and_do_not_stop_the_relay() {
    let mut conn = database_with("destinations", "[{");
    let tx = conn.transaction().unwrap();
    destinations::record(&tx, Destination { stream: "EVENTS".into(), source: "shop".into() }).unwrap();
    assert_eq!(Key::<meta::Text>::new("destinations").get(&tx).unwrap().unwrap(), "[{");
}
