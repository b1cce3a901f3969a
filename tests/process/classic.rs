//! Tests that a producer, relay and consumer written for the classic outbox tables keep working alongside the daemon.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rusqlite::{Connection, OptionalExtension};

use super::support::{World, await_published, await_status, open, s};

const TABLES: &str = "
    CREATE TABLE outbox_events (event_id TEXT PRIMARY KEY NOT NULL, aggregate_type TEXT NOT NULL,
        aggregate_id TEXT NOT NULL, aggregate_version INTEGER NOT NULL CHECK (aggregate_version > 0),
        event_type TEXT NOT NULL, schema_version INTEGER NOT NULL CHECK (schema_version > 0), payload_json TEXT NOT NULL,
        status TEXT NOT NULL DEFAULT 'pending' CHECK (status IN ('pending', 'published', 'failed')),
        attempt_count INTEGER NOT NULL DEFAULT 0, available_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP,
        created_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP, published_at TEXT, last_error TEXT,
        UNIQUE (aggregate_type, aggregate_id, aggregate_version));
    CREATE INDEX idx_outbox_delivery ON outbox_events (status, available_at, created_at);
    CREATE TABLE processed_events (event_id TEXT PRIMARY KEY NOT NULL,
        processed_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP);";

const AGGREGATES: usize = 10;

/// Inserts one event in its own transaction, as a classic producer does.
fn insert(conn: &Connection, number: usize) {
    let aggregate = format!("asset-{}", number % AGGREGATES);
    let version = (number / AGGREGATES + 1) as i64;
    let sql = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json) VALUES (?1, 'asset', ?2, ?3, 'asset.updated', 1, ?4)";
    let payload = format!("{{\"event_id\":\"evt-{number}\"}}");
    conn.execute(sql, (format!("evt-{number}"), aggregate, version, payload)).expect("insert event");
}

/// Delivers the oldest due event, as a classic relay does. Returns its id, or `None` if no event is due.
fn relay_once(conn: &Connection, deliver: impl Fn(&str) -> Result<(), &'static str>) -> Option<String> {
    let due = "SELECT event_id FROM outbox_events WHERE status = 'pending' AND available_at <= CURRENT_TIMESTAMP
        ORDER BY created_at, event_id LIMIT 1";
    let id: String = conn.query_row(due, [], |row| row.get(0)).optional().expect("query")?;
    let updated = match deliver(&id) {
        Ok(()) => conn.execute(
            "UPDATE outbox_events SET status = 'published', attempt_count = attempt_count + 1,
                published_at = CURRENT_TIMESTAMP, last_error = NULL WHERE event_id = ?1 AND status = 'pending'",
            [&id],
        ),
        Err(error) => conn.execute(
            "UPDATE outbox_events SET attempt_count = attempt_count + 1, available_at = datetime('now', '+1 minute'),
                last_error = ?2 WHERE event_id = ?1 AND status = 'pending'",
            [&id, error],
        ),
    };
    updated.expect("update row");
    Some(id)
}

/// Records an event as processed, as a classic consumer does. Returns `true` if the event is new.
fn consume_once(conn: &Connection, id: &str) -> bool {
    let sql = "INSERT INTO processed_events (event_id) VALUES (?1) ON CONFLICT (event_id) DO NOTHING";
    conn.execute(sql, [id]).expect("insert row") == 1
}

#[test]
fn classic_programs_work_alongside_daemon() {
    const BEFORE: usize = 40;
    const ALL: usize = 400;
    let world = World::new();
    let mut node = world.bare_node("plant-a");
    let conn = Connection::open(node.database()).expect("create file");
    conn.execute_batch(TABLES).expect("create tables");
    (0..BEFORE).for_each(|number| insert(&conn, number));
    drop(conn);
    node.cli(&["db", "migrate"]).and_then(|output| output.ok()).expect("migrate");

    // Run only the classic relay on the migrated tables. Five events are sent, and one is delayed by a minute.
    let conn = open(&node);
    let mut sent: BTreeSet<String> = (0..5).filter_map(|_| relay_once(&conn, |_| Ok(()))).collect();
    assert_eq!(sent.len(), 5);
    let delayed = relay_once(&conn, |_| Err("the receiver is unavailable")).expect("an event is due");

    node.start().expect("start daemon");
    let inserted = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let conn = open(&node);
            (BEFORE..ALL).for_each(|number| insert(&conn, number));
            inserted.store(true, Ordering::SeqCst);
        });
        let relay = scope.spawn(|| {
            let conn = open(&node);
            let mut sent = BTreeSet::new();
            loop {
                // Read the flag first, so that the query sees every row inserted before it was set.
                let is_finished = inserted.load(Ordering::SeqCst);
                match relay_once(&conn, |_| Ok(())) {
                    Some(id) => _ = sent.insert(id),
                    None if is_finished => return sent,
                    None => std::thread::sleep(Duration::from_millis(1)),
                }
            }
        });
        sent.extend(relay.join().expect("join thread"));
    });
    let updated =
        conn.execute("UPDATE outbox_events SET available_at = CURRENT_TIMESTAMP WHERE event_id = ?1", [&delayed]);
    assert_eq!(updated.expect("update"), 1, "the delayed event is made due immediately");
    await_published(&node, ALL, s(30));

    let messages = world.client().messages("EVENTS").expect("read stream");
    let streamed: BTreeSet<String> = messages.iter().map(|m| m.header("ce-id").to_owned()).collect();
    assert!(streamed.contains(&delayed), "the daemon published the event that the classic relay failed to send");
    let delivered: BTreeSet<String> = sent.union(&streamed).cloned().collect();
    assert_eq!(
        delivered.len(),
        ALL,
        "every event was sent by one of the relays; the classic relay sent {}",
        sent.len()
    );
    assert!(streamed.len() > ALL / 10, "the daemon published only {} events", streamed.len());
    let unverified = "SELECT count(*) FROM outbox_events WHERE status = 'published' AND stream_seq IS NULL";
    let unverified = conn.query_row(unverified, [], |row| row.get::<_, i64>(0)).expect("query");
    assert!(unverified >= 5 && unverified <= sent.len() as i64, "{unverified} of {}", sent.len());

    let new = streamed.iter().filter(|id| consume_once(&conn, id)).count();
    assert_eq!((new, streamed.iter().any(|id| consume_once(&conn, id))), (streamed.len(), false));
    await_status(&node, "the daemon to be running", s(10), |status| status["state"] == "running");
}
