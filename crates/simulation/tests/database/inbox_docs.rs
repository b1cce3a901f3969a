//! Runs the examples of the pages on consuming.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use outboxd_event::inbound::identity::{EventBody, identify};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::handlers::sql;
use rusqlite::Connection;

fn code_blocks(language: &str) -> Vec<String> {
    let page = concat!(
        include_str!("../../../../docs/consuming.md"),
        include_str!("../../../../docs/consuming/other-producers.md"),
        include_str!("../../../../docs/consuming/replay.md")
    );
    let start = format!("```{language}\n");
    let blocks = page.split(&start).skip(1).map(|rest| rest.split("\n```").next().unwrap().to_owned());
    blocks.collect()
}

#[test]
fn example_messages_of_other_producers_are_identified() {
    let examples = code_blocks("json");
    assert_eq!(examples.len(), 2);
    for (body, content_type, source) in
        [(&examples[0], "application/json", ""), (&examples[1], "application/cloudevents+json", "shop")]
    {
        let message = InboundMessage {
            headers: [("Content-Type", content_type)].into_iter().collect(),
            payload: body.clone().into(),
            ..InboundMessage::default()
        };
        let event = identify(&message).unwrap();
        assert_eq!((&*event.source, &*event.event_id, &*event.event_type), (source, "ord-17", "order.placed"));
        assert!(
            matches!(&event.body, EventBody::Json { data: Some(data), .. } if data == r#"{"total":99}"#),
            "{event:?}"
        );
    }
}

#[test]
fn example_sql_statements_work() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.db");
    outboxd_setup::init(&path, "hub", false).unwrap();
    let conn = Connection::open(&path).unwrap();
    conn.execute_batch("CREATE TABLE order_totals (order_id TEXT PRIMARY KEY, total REAL)").unwrap();
    let statements = code_blocks("sql");
    assert_eq!(statements.len(), 6);
    conn.execute_batch("CREATE TABLE prices (id TEXT PRIMARY KEY, price REAL, version INTEGER)").unwrap();
    assert_eq!(sql::check(&conn, &statements[0]), []);
    assert_eq!(sql::check(&conn, &statements[1]), []);
    assert_eq!(sql::check(&conn, &statements[2]), []);
    conn.execute_batch(&statements[4]).unwrap();
    assert_eq!(sql::check(&conn, &statements[5]), []);

    conn.execute(
        "INSERT INTO inbox_events (id, event_type, subject, payload, state) VALUES (1, 'order.placed', 's', '{}', 'stored')",
        [],
    )
    .unwrap();
    conn.execute_batch(&statements[3]).unwrap();
    let (state, done_at): (String, String) =
        conn.query_row("SELECT state, done_at FROM inbox_events", [], |row| Ok((row.get(0)?, row.get(1)?))).unwrap();
    assert_eq!((state.as_str(), done_at.len()), ("done", 23));
}

/// A worker process that is killed on drop.
struct Worker(Child);

impl Worker {
    fn start(program: &Path, database: &Path) -> Self {
        let mut command = Command::new("python3");
        command.arg(program).arg(database).stdin(Stdio::null()).stdout(Stdio::null());
        Self(command.spawn().expect("python3"))
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn example_worker_reacts_within_milliseconds_and_survives_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.db");
    let program = dir.path().join("worker.py");
    outboxd_setup::init(&path, "hub", false).unwrap();
    let conn = Connection::open(&path).unwrap();
    conn.busy_timeout(Duration::from_secs(30)).unwrap();
    let code = code_blocks("python").into_iter().find(|code| code.starts_with("# worker.py")).unwrap();
    let insert =
        "INSERT INTO inbox_events (event_type, subject, payload, state) VALUES ('order.placed', 's', '{}', 'stored')";
    let wait_until_processed = || {
        let deadline = Instant::now() + Duration::from_secs(30);
        while conn.query_row("SELECT 1 FROM inbox_events WHERE state = 'stored'", [], |_| Ok(())).is_ok() {
            assert!(Instant::now() < deadline, "the worker did not process the event");
            std::thread::sleep(Duration::from_millis(1));
        }
    };

    // The first worker exits with uncommitted changes.
    let crash = "    import os; db.execute(\"DELETE FROM inbox_events\"); os._exit(9)\n";
    let (head, tail) = code.split_once("    print(event_type").unwrap();
    std::fs::write(&program, format!("{head}{crash}    print(event_type{tail}")).unwrap();
    conn.execute(insert, []).unwrap();
    let mut crashing = Worker::start(&program, &path);
    assert_eq!(crashing.0.wait().unwrap().code(), Some(9));

    // The second worker exits if it pauses for 50 ms or more, so the last events would not be processed.
    let short_pauses = "import time\ntime.sleep = lambda s, sleep=time.sleep: sleep(s) if s < 0.05 else exit(1)\n";
    std::fs::write(&program, format!("{short_pauses}{code}")).unwrap();
    let _worker = Worker::start(&program, &path);
    wait_until_processed();
    for _ in 0..20 {
        conn.execute(insert, []).unwrap();
        wait_until_processed();
    }
    assert_eq!(conn.query_row("SELECT count(*) FROM inbox_events WHERE state = 'done'", [], |row| row.get(0)), Ok(21));
}
