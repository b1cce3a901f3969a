//! docs/producing.md, played with Python's sqlite3: the Debezium layout and an outbox table of another shape.

use std::path::Path;
use std::process::Command;

use outboxd_core::maintenance;
use outboxd_core::maintenance::migrate::{self, MigrateOptions};
use outboxd_core::maintenance::uninstall;
use rusqlite::Connection;

fn block(language: &str, word: &str) -> String {
    let page = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/producing.md")).unwrap();
    let start = format!("```{language}\n");
    let found = page.split(&start).skip(1).map(|rest| rest.split("\n```").next().unwrap().to_owned());
    found.into_iter().find(|code| code.contains(word)).unwrap_or_else(|| panic!("no {language} block with {word}"))
}

fn python(path: &Path, code: &str) {
    let run = Command::new("python3").args(["-c", code]).arg(path).output().unwrap();
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
}

fn texts(conn: &Connection, sql: &str) -> Vec<String> {
    conn.prepare(sql).unwrap().query_map([], |r| r.get(0)).unwrap().map(Result::unwrap).collect()
}

const EVENTS: &str =
    "SELECT event_id || ' ' || event_type || ' ' || aggregate_type || '/' || aggregate_id || ' ' || aggregate_version
    || ' ' || payload_json FROM outbox_events ORDER BY seq";

#[test]
fn an_application_of_debeziums_layout_inserts_through_the_view_and_deletes_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    maintenance::init(&path, "test", false).unwrap();
    migrate::migrate(&path, &MigrateOptions { debezium: true, ..MigrateOptions::default() }).unwrap();
    python(
        &path,
        &format!(
            "
import sqlite3, sys
c = sqlite3.connect(sys.argv[1], isolation_level=None)
c.executescript({example:?})
def put(id, aggregate, payload='{{}}', how='INSERT'):
    c.execute('BEGIN IMMEDIATE')
    try:
        c.execute(how + ' INTO outbox (id, aggregatetype, aggregateid, type, payload) VALUES (?, ?, ?, ?, ?)',
                  (id, 'order', aggregate, 'OrderChanged', payload))
        c.execute('DELETE FROM outbox WHERE id = ?', (id,))
        c.execute('COMMIT')
    except sqlite3.IntegrityError:
        c.execute('ROLLBACK')
        raise
put('b', 4711); put('c', '4712'); put('c', '4712')
c.execute('DELETE FROM outbox_events')  # a purge
put('d', '4711', how='INSERT OR IGNORE')
for bad in (('d', '4711', '[1]'), ('e', None), ('f', '1', 'no json'), ('g', '1', None), (b'h', '1')):
    for how in ('INSERT', 'INSERT OR IGNORE', 'INSERT OR REPLACE'):
        try:
            put(*bad, how=how)
            raise SystemExit('took %r' % (bad,))
        except sqlite3.IntegrityError:
            pass
",
            example = block("sql", "aggregatetype")
        ),
    );
    let conn = Connection::open(&path).unwrap();
    assert_eq!(texts(&conn, EVENTS), ["d OrderChanged order/4711 3 {}"]);
    let counters = "SELECT aggregate_id || ' ' || version FROM outboxd_versions ORDER BY 1";
    assert_eq!(texts(&conn, counters), ["4711 3", "4712 1"]);
}

#[test]
fn an_outbox_table_of_another_shape_feeds_ours_by_a_trigger() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    maintenance::init(&path, "test", false).unwrap();
    let example = block("sql", "message_queue");
    python(
        &path,
        &format!(
            "
import sqlite3, sys
c = sqlite3.connect(sys.argv[1], isolation_level=None)
c.executescript({example:?})
c.execute('INSERT INTO message_queue (topic, entity, body) VALUES (?, ?, ?)', ('invoice.paid', 'inv-7', '{{\"by\":\"card\"}}'))
for clause in ('', 'OR IGNORE', 'OR REPLACE'):
    try:
        c.execute('INSERT ' + clause + ' INTO message_queue (topic, entity, body) VALUES (?, ?, ?)', ('invoice.paid', 'inv-7', 'no json'))
        raise SystemExit('took it')
    except sqlite3.IntegrityError as e:
        assert 'data must be a JSON object' in str(e), e
assert c.execute('SELECT count(*) FROM message_queue').fetchone() == (0,)
c.execute('DROP TABLE message_queue')  # a migration that rebuilds it: its numbers begin again
c.executescript({example:?})
"
        ),
    );
    let conn = Connection::open(&path).unwrap();
    let events: Vec<serde_json::Value> = texts(&conn, "SELECT payload_json FROM outbox_events ORDER BY seq")
        .iter()
        .map(|text| serde_json::from_str(text).unwrap())
        .collect();
    let shown: Vec<String> = events
        .iter()
        .map(|e| format!("{} {} {} {}", e["event_type"], e["aggregate_id"], e["aggregate_version"], e["data"]))
        .collect();
    assert_eq!(
        shown,
        [
            "\"invoice.sent\" \"inv-7\" 1 {\"to\":\"Ann\"}",
            "\"invoice.paid\" \"inv-7\" 2 {\"by\":\"card\"}",
            "\"invoice.sent\" \"inv-7\" 3 {\"to\":\"Ann\"}"
        ]
    );
    let listed = uninstall::uninstall(&path, false, false).unwrap();
    assert_eq!(listed.blockers, ["the trigger message_queue_event uses outboxd_emit; drop it first"]);
}

#[test]
fn the_hook_for_alembic_looks_past_every_table_of_ours() {
    let hook = block("python", "include_name");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    maintenance::init(&path, "test", false).unwrap();
    python(
        &path,
        &format!(
            "
import sqlite3, sys
class context:
    configure = lambda **given: globals().update(given)
connection = target_metadata = None
{hook}
c = sqlite3.connect(sys.argv[1])
names = [n for n, in c.execute(\"SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite_%'\")]
assert len(names) > 10, names
assert [n for n in names if include_name(n, 'table', {{}})] == []
assert include_name('orders', 'table', {{}}) and include_name('outbox_events', 'column', {{}})
"
        ),
    );
}
