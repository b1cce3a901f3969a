//! Both kinds of capture, with the bundled SQLite and with Python's older one. For any statements, replaying the events in
//! order reproduces the table.

mod backfill;
mod baseline;
mod emit_table;
mod erasure;
mod events;
mod exclusion;
mod gaps;
mod harmless;
mod hidden_values;
mod identity;
mod keys;
pub(crate) mod kinds;
mod late_start;
mod lifecycle;
mod log_reader;
mod migrations;
mod old_sqlite;
mod outbox_restore;
mod parity;
mod queries;
mod random_migrations;
mod random_queries;
mod read_only;
mod rejections;
mod resets;
mod secret_defaults;
mod secret_names;
mod secret_rows;
mod secrets;
mod statements;
mod takeover;
mod verification;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outboxd_capture::{self as capture, CaptureInfo, CaptureOptions, Captures};
use outboxd_store::sqlite::error::StoreError;
use rusqlite::Connection;
use serde_json::{Value, json};

use crate::support::{in_transaction, new_outbox, texts};

pub(crate) struct TestDb {
    /// Only for an external capture.
    daemon: Option<kinds::Daemon>,
    pub(crate) conn: Connection,
    path: PathBuf,
    /// What the application sets on each connection, for an external capture.
    journal_mode: Option<&'static str>,
    _dir: tempfile::TempDir,
}

fn connect(path: &Path) -> Connection {
    let conn = Connection::open(path).unwrap();
    conn.execute_batch("PRAGMA synchronous = OFF").unwrap();
    conn
}

fn file(tables: &str) -> TestDb {
    let (dir, path) = new_outbox();
    let conn = connect(&path);
    conn.execute_batch(tables).unwrap();
    TestDb { daemon: None, conn, path, journal_mode: None, _dir: dir }
}

fn of(table: &str) -> CaptureOptions {
    CaptureOptions { table: table.into(), ..CaptureOptions::default() }
}

fn names(names: &[&str]) -> Option<Vec<String>> {
    Some(names.iter().map(|name| (*name).to_owned()).collect())
}

impl TestDb {
    /// Does what the daemon does after a migration.
    fn follow(&mut self) -> Vec<capture::CaptureResult> {
        let done = self.change(|tx| capture::inline::follow(tx, "outboxd", &capture::inline::outdated(tx)?)).unwrap();
        assert_eq!(capture::inline::outdated(&self.conn).unwrap(), [""; 0], "once is enough");
        done
    }

    fn change<T>(
        &mut self,
        job: impl FnOnce(&rusqlite::Transaction<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let answer = in_transaction(&self.conn, job)?;
        capture::inline::sidecar::save(&self.conn);
        Ok(answer)
    }

    fn add(&mut self, definition: &CaptureOptions) -> Result<capture::CaptureResult, StoreError> {
        self.change(|tx| capture::inline::add(tx, "uid 1", definition, false))
    }

    /// Makes the capture of a release whose `capture add` published the `secrets` too.
    fn add_as_earlier_release(&mut self, definition: &CaptureOptions, secrets: &[&str]) {
        self.add(&CaptureOptions { include: names(secrets), ..definition.clone() }).unwrap();
        self.run("UPDATE outboxd_captures SET spec = json_remove(spec, '$.is_screened', '$.included')");
    }

    fn captured(tables: &str, definition: &CaptureOptions) -> Self {
        let mut file = file(tables);
        file.add(definition).unwrap();
        file
    }

    pub(crate) fn run(&self, sql: &str) {
        self.conn.execute_batch(sql).unwrap_or_else(|e| panic!("{sql}: {e}"));
    }

    fn error_of(&self, sql: &str) -> String {
        self.conn.execute_batch(sql).expect_err(sql).to_string()
    }

    fn list(&self) -> Vec<CaptureInfo> {
        capture::list(self.outbox()).unwrap()
    }

    /// Returns `event_type aggregate_id version` for each event.
    fn history(&self) -> Vec<String> {
        texts(
            self.outbox(),
            "SELECT event_type || ' ' || aggregate_id || ' ' || aggregate_version FROM outbox_events ORDER BY seq",
        )
    }

    fn data(&self) -> Vec<Value> {
        let found = texts(self.outbox(), "SELECT json_extract(payload_json, '$.data') FROM outbox_events ORDER BY seq");
        found.iter().map(|text| serde_json::from_str(text).unwrap()).collect()
    }

    fn number(&self, sql: &str) -> i64 {
        self.conn.query_row(sql, [], |r| r.get(0)).unwrap()
    }
}

/// Replays the events and returns the resulting rows, or an error if an event is inconsistent with earlier ones.
fn replay_events(conn: &Connection) -> Result<BTreeMap<String, Value>, String> {
    replay_events_across(conn, false)
}

/// If there `are_gaps`, a row can be deleted before a comparison has found it.
fn replay_events_across(conn: &Connection, are_gaps: bool) -> Result<BTreeMap<String, Value>, String> {
    let mut known: BTreeMap<String, Value> = BTreeMap::new();
    let mut versions: BTreeMap<String, i64> = BTreeMap::new();
    for text in texts(conn, "SELECT CAST(payload_json AS TEXT) FROM outbox_events ORDER BY seq") {
        let event: Value = serde_json::from_str(&text).map_err(|e| format!("{e}: {text}"))?;
        let id = event["aggregate_id"].as_str().unwrap().to_owned();
        let kind = event["event_type"].as_str().unwrap().rsplit('.').next().unwrap().to_owned();
        let version = versions.entry(id.clone()).or_insert(0);
        *version += 1;
        if event["aggregate_version"] != json!(*version) {
            return Err(format!("version {version} was expected: {text}"));
        }
        let was = known.contains_key(&id);
        match kind.as_str() {
            "created" if !was => drop(known.insert(id, event["data"].clone())),
            "updated" if was => drop(known.insert(id, event["data"].clone())),
            "deleted" if was || are_gaps => drop(known.remove(&id)),
            _ => return Err(format!("{kind} where the row was {}there: {text}", if was { "" } else { "not " })),
        }
    }
    Ok(known)
}

/// A table with a key and a second unique column. Its statements use small numbers.
const ITEMS: &str =
    "CREATE TABLE items (id TEXT PRIMARY KEY, code INTEGER UNIQUE, name TEXT NOT NULL DEFAULT 'x' COLLATE NOCASE);
    CREATE UNIQUE INDEX by_name ON items (lower(name)) WHERE name <> 'x';";

/// Runs statements with Python's sqlite3, ignoring constraint violations.
fn python(path: &Path, statements: &[String]) {
    const SCRIPT: &str = "
import json, sqlite3, sys
c = sqlite3.connect(sys.argv[1], isolation_level=None)
for sql in json.load(sys.stdin):
    try:
        c.execute(sql)
    except sqlite3.IntegrityError:
        pass
";
    let mut child = Command::new("python3").args(["-c", SCRIPT]).arg(path).stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(serde_json::to_string(statements).unwrap().as_bytes()).unwrap();
    assert!(child.wait().unwrap().success());
}

/// Returns the table and the text of each warning about the captures.
fn warnings(outbox: &Connection) -> Vec<(String, String)> {
    let warnings = Captures::read(outbox).unwrap().warnings(outbox, |_| true).unwrap();
    warnings.into_iter().map(|(table, warning)| (table, warning.to_string())).collect()
}
