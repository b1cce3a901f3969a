//! Runs the SQL of `docs/producing.md` and the Alembic hook of `docs/migrations.md`, mostly through Python's `sqlite3`,
//! and checks `docs/reference/tables.md` against the schema.

use std::path::Path;
use std::process::Command;

use outboxd_admin::maintenance::migrate::{self, MigrateOptions};
use outboxd_admin::maintenance::uninstall;
use rusqlite::Connection;

const PRODUCING: &str = include_str!("../docs/producing.md");
const EXISTING: &str = include_str!("../docs/producing/existing.md");
const MIGRATIONS: &str = include_str!("../docs/migrations.md");
const TABLES: &str = include_str!("../docs/reference/tables.md");

/// Returns the first code block of `page` that is in `language` and contains `word`.
fn code_block<'a>(page: &'a str, language: &str, word: &str) -> &'a str {
    let fence = format!("```{language}\n");
    let mut blocks = page.split(&fence).skip(1).map(|rest| rest.split("\n```").next().unwrap());
    blocks.find(|code| code.contains(word)).unwrap_or_else(|| panic!("no {language} block contains {word}"))
}

fn run_python(database: &Path, code: &str) {
    let output = Command::new("python3").args(["-c", code]).arg(database).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn query_strings(conn: &Connection, sql: &str) -> Vec<String> {
    conn.prepare(sql).unwrap().query_map([], |r| r.get(0)).unwrap().map(Result::unwrap).collect()
}

const EVENTS: &str =
    "SELECT event_id || ' ' || event_type || ' ' || aggregate_type || '/' || aggregate_id || ' ' || aggregate_version
    || ' ' || payload_json FROM outbox_events ORDER BY seq";

#[test]
fn emit_example_produces_the_documented_envelope() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    outboxd::init(&path).unwrap();
    let conn = Connection::open(&path).unwrap();
    conn.execute_batch("CREATE TABLE orders (id INTEGER PRIMARY KEY, state TEXT)").unwrap();
    conn.execute_batch(code_block(PRODUCING, "sql", "order.paid")).unwrap();

    let payloads = query_strings(&conn, "SELECT payload_json FROM outbox_events");
    assert_eq!(payloads.len(), 1);
    let [actual, documented] = [&payloads[0], code_block(PRODUCING, "json", "order.paid")].map(|json| {
        let mut envelope: serde_json::Value = serde_json::from_str(json).unwrap();
        // These members differ on every run, so only their lengths are compared.
        for member in ["event_id", "occurred_at"] {
            envelope[member] = envelope[member].as_str().unwrap().len().into();
        }
        envelope
    });
    assert_eq!(actual, documented);
}

#[test]
fn table_reference_lists_every_table_and_public_column() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    outboxd_setup::init(&path, "test", true).unwrap();
    migrate::migrate(&path, &MigrateOptions { debezium: true, ..MigrateOptions::default() }).unwrap();
    let conn = Connection::open(&path).unwrap();

    let objects = "SELECT name FROM sqlite_master WHERE type IN ('table', 'view') AND name NOT LIKE 'sqlite_%'";
    for name in query_strings(&conn, objects) {
        let Some(section) = TABLES.split("\n## ").find(|section| section.starts_with(&format!("{name}\n"))) else {
            assert!(TABLES.contains(&format!("\n| `{name}` |")), "{name} is not documented");
            continue;
        };
        for column in query_strings(&conn, &format!("SELECT name FROM pragma_table_info('{name}')")) {
            assert!(section.contains(&format!("`{column}`")), "{name}.{column} is not documented");
        }
    }
}

#[test]
fn debezium_view_accepts_insert_and_ignores_delete() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    outboxd_setup::init(&path, "test", false).unwrap();
    migrate::migrate(&path, &MigrateOptions { debezium: true, ..MigrateOptions::default() }).unwrap();
    run_python(
        &path,
        &format!(
            "
import sqlite3, sys
c = sqlite3.connect(sys.argv[1], isolation_level=None)
c.executescript({example:?})
def put(id, aggregate, payload='{{}}', verb='INSERT'):
    c.execute('BEGIN IMMEDIATE')
    try:
        c.execute(verb + ' INTO outbox (id, aggregatetype, aggregateid, type, payload) VALUES (?, ?, ?, ?, ?)',
                  (id, 'order', aggregate, 'OrderChanged', payload))
        c.execute('DELETE FROM outbox WHERE id = ?', (id,))
        c.execute('COMMIT')
    except sqlite3.IntegrityError:
        c.execute('ROLLBACK')
        raise
put('b', 4711); put('c', '4712'); put('c', '4712')
c.execute('DELETE FROM outbox_events')  # The version counters must survive a purge.
put('d', '4711', verb='INSERT OR IGNORE')
for bad in (('d', '4711', '[1]'), ('e', None), ('f', '1', 'no json'), ('g', '1', None), (b'h', '1')):
    for verb in ('INSERT', 'INSERT OR IGNORE', 'INSERT OR REPLACE'):
        try:
            put(*bad, verb=verb)
            raise SystemExit('accepted %r' % (bad,))
        except sqlite3.IntegrityError:
            pass
",
            example = code_block(EXISTING, "sql", "aggregatetype")
        ),
    );
    let conn = Connection::open(&path).unwrap();
    assert_eq!(query_strings(&conn, EVENTS), ["d OrderChanged order/4711 3 {}"]);
    let counters = "SELECT aggregate_id || ' ' || version FROM outboxd_versions ORDER BY 1";
    assert_eq!(query_strings(&conn, counters), ["4711 3", "4712 1"]);
}

#[test]
fn trigger_forwards_rows_of_a_custom_outbox_table() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    outboxd_setup::init(&path, "test", false).unwrap();
    let example = code_block(EXISTING, "sql", "message_queue");
    run_python(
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
        raise SystemExit('accepted invalid JSON')
    except sqlite3.IntegrityError as e:
        assert 'data must be a JSON object' in str(e), e
assert c.execute('SELECT count(*) FROM message_queue').fetchone() == (0,)
c.execute('DROP TABLE message_queue')  # Rebuilding the table restarts its row ids.
c.executescript({example:?})
"
        ),
    );
    let conn = Connection::open(&path).unwrap();
    let events: Vec<serde_json::Value> = query_strings(&conn, "SELECT payload_json FROM outbox_events ORDER BY seq")
        .iter()
        .map(|text| serde_json::from_str(text).unwrap())
        .collect();
    let summaries: Vec<String> = events
        .iter()
        .map(|e| format!("{} {} {} {}", e["event_type"], e["aggregate_id"], e["aggregate_version"], e["data"]))
        .collect();
    assert_eq!(
        summaries,
        [
            "\"invoice.sent\" \"inv-7\" 1 {\"to\":\"Ann\"}",
            "\"invoice.paid\" \"inv-7\" 2 {\"by\":\"card\"}",
            "\"invoice.sent\" \"inv-7\" 3 {\"to\":\"Ann\"}"
        ]
    );
    let plan = uninstall::uninstall(&path, false, false).unwrap();
    assert_eq!(plan.blockers, ["the trigger message_queue_event uses outboxd_emit; drop it first"]);
}

#[test]
fn alembic_hook_excludes_every_outboxd_table() {
    let hook = code_block(MIGRATIONS, "python", "include_name");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    outboxd_setup::init(&path, "test", false).unwrap();
    run_python(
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

#[test]
fn uninstall_keeps_processed_events_only_if_the_application_uses_it() {
    const CREATE: &str = "CREATE TABLE processed_events (event_id TEXT PRIMARY KEY, processed_at TEXT)";
    const RECORD: &str = "INSERT INTO processed_events VALUES ('plant:evt-1', '2026-12-01 12:00:00.000Z')";
    const INBOX_HAS_RUN: &str = "INSERT INTO outboxd_inbox_position (durable, stream, stream_created, settled_seq)
        VALUES ('outboxd', 'EVENTS', '', 1)";
    for (before_init, after_init, is_kept) in [
        (CREATE, "", true),
        ("", "INSERT INTO processed_events (event_id) VALUES ('evt-1')", true),
        ("", "INSERT INTO processed_events (event_id) VALUES ('stripe:evt-1')", true),
        ("", RECORD, true),
        ("", &format!("{INBOX_HAS_RUN}; {RECORD}"), false),
        ("", &format!("{INBOX_HAS_RUN}; {RECORD}; INSERT INTO processed_events VALUES ('plant:evt-2', 1)"), true),
        ("", "", false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("app.db");
        let open = || Connection::open(&path).unwrap();
        open().execute_batch(before_init).unwrap();
        outboxd::init(&path).unwrap();
        open().execute_batch(after_init).unwrap();
        uninstall::uninstall(&path, true, false).unwrap();
        assert_eq!(open().table_exists(None, "processed_events"), Ok(is_kept), "{before_init}{after_init}");
    }
}
