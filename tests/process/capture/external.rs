//! The external setup, with a real daemon. The reader's decisions are tested in `outboxd-core`.

mod commands;
mod custom_events;
mod faults;
mod harmless;
mod history;
mod life_cycle;
#[cfg(target_os = "linux")]
mod other_programs;
mod queries;
mod read_only;
mod repeated_versions;
#[cfg(target_os = "linux")]
mod stopping;
mod stream;
mod unnoticed;
mod verification;

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;

use outboxd_lab::node::Node;
use outboxd_lab::receiver::Receiver;
use rusqlite::Connection;
use serde_json::Value;

use crate::support::webhooks::{Site, TIMEOUT};
use crate::support::{await_status, eventually, query_string, run};

const NOTES: &str = "CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT)";

/// An application with the table `notes`, and a daemon that captures its file for a webhook.
struct Shop {
    node: Node,
    receiver: Receiver,
    site: Site,
    /// What the application sets on each connection. Without it, the file has SQLite's default, a rollback journal.
    journal_mode: Option<&'static str>,
}

impl Shop {
    /// Creates neither file.
    fn without_file() -> Self {
        let site = Site::new();
        let receiver = Receiver::start().expect("start receiver");
        let mut node = site.bare_node("shop");
        node.add_webhook("all", &receiver.url()).set("http.listen", "127.0.0.1:0");
        node.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["*"]);
        node.write_config().expect("write config");
        Self { node, receiver, site, journal_mode: None }
    }

    fn new() -> Self {
        let shop = Self::without_file();
        shop.execute(NOTES);
        shop
    }

    fn new_in(journal_mode: &'static str) -> Self {
        let shop = Self { journal_mode: Some(journal_mode), ..Self::without_file() };
        shop.execute(NOTES);
        shop
    }

    fn start() -> Self {
        Self::new().with_first_event()
    }

    fn start_in(journal_mode: &'static str) -> Self {
        Self::new_in(journal_mode).with_first_event()
    }

    /// Starts the daemon, and waits until a first row has arrived.
    fn with_first_event(mut self) -> Self {
        self.node.start().expect("start daemon");
        self.execute("INSERT INTO notes VALUES (1, 'first')");
        self.assert_events(0, &["notes.created 1"]);
        self
    }

    fn outbox(&self) -> PathBuf {
        self.node.dir().join("outboxd.db")
    }

    fn connect(&self) -> Connection {
        let conn = Connection::open(self.node.database()).expect("open database");
        conn.busy_timeout(TIMEOUT).expect("set busy timeout");
        if let Some(mode) = self.journal_mode {
            conn.pragma_update(None, "journal_mode", mode).expect("set journal mode");
        }
        conn
    }

    fn execute(&self, sql: &str) {
        self.connect().execute_batch(sql).unwrap_or_else(|error| panic!("{sql}: {error}"));
    }

    fn count(&self, sql: &str) -> i64 {
        self.connect().query_row(sql, [], |row| row.get(0)).unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    fn await_count(&self, sql: &str, expected: i64) {
        eventually(sql, TIMEOUT, || match self.count(sql) {
            count if count == expected => Ok(()),
            count => Err(format!("{count}\n{}", self.node.log())),
        });
    }

    /// Waits until the log has only its marker. With a rollback journal, the daemon would not prune it for an hour.
    fn await_empty_log(&self) {
        eventually("an empty log", TIMEOUT, || {
            if self.journal_mode != Some("wal") {
                self.run("db prune");
            }
            match self.count("SELECT count(*) FROM outboxd_changes") {
                1 => Ok(()),
                rows => Err(rows),
            }
        });
    }

    /// Returns the events that have arrived, without repeated deliveries.
    fn events(&self) -> Vec<Value> {
        let mut ids = HashSet::new();
        let parse = |body: &[u8]| serde_json::from_slice::<Value>(body).expect("parse JSON");
        let events = self.receiver.accepted().into_iter().map(|request| parse(&request.body));
        events.filter(|event| ids.insert(event["event_id"].to_string())).collect()
    }

    /// Waits until the reader has nothing to do and the webhook has everything.
    fn await_idle(&self) {
        await_status(&self.node, "the reader to be idle", TIMEOUT, |status| {
            let capture = &status["capture"];
            capture["external"]["comparing"].as_array().is_some_and(Vec::is_empty)
                && capture["log"]["unread"] == 0
                && status["webhooks"][0]["pending"] == 0
        });
    }

    /// Asserts that exactly these events, given as type and id, follow the first `skipped` ones.
    #[track_caller]
    fn assert_events(&self, skipped: usize, expected: &[&str]) {
        let describe = |event: &Value| format!("{} {}", text(&event["event_type"]), text(&event["aggregate_id"]));
        let found = || Vec::from_iter(self.events().iter().skip(skipped).map(describe));
        eventually("the events", TIMEOUT, || match found() {
            found if found.len() >= expected.len() => Ok(()),
            found => Err(format!("{found:?}\n{}", self.node.log())),
        });
        self.await_idle();
        let mut found = found();
        let mut expected = expected.to_vec();
        found.sort();
        expected.sort_unstable();
        assert_eq!(found, expected, "{}", self.node.log());
    }

    /// Waits until replaying the events gives the table `notes`, and asserts that each row's versions are consecutive.
    fn assert_replay_equals_table(&self) {
        const ROWS: &str = "SELECT json_group_object(id, body) FROM notes";
        let table = query_string(&self.node, ROWS);
        let table: BTreeMap<String, Value> = serde_json::from_str(&table).expect("parse JSON");
        eventually("the events to give the table", TIMEOUT, || {
            let mut rows = BTreeMap::new();
            let mut versions = BTreeMap::new();
            for event in self.events().iter().filter(|event| event["aggregate_type"] == "notes") {
                let id = text(&event["aggregate_id"]).to_owned();
                let version = versions.entry(id.clone()).or_insert(0);
                *version += 1;
                assert_eq!(event["aggregate_version"], *version, "{event}");
                match text(&event["event_type"]) {
                    "notes.deleted" => rows.remove(&id),
                    _ => rows.insert(id, event["data"]["body"].clone()),
                };
            }
            if rows == table { Ok(()) } else { Err(format!("{rows:?} for {table:?}\n{}", self.node.log())) }
        });
    }

    fn await_problem(&self, kind: &str, is_present: bool) {
        let has_kind = |problems: &Vec<Value>| problems.iter().any(|problem| problem["kind"] == kind);
        await_status(&self.node, kind, TIMEOUT, |status| {
            status["troubles"].as_array().is_some_and(has_kind) == is_present
        });
    }

    fn run(&self, command: &str) -> String {
        run(&self.node, command)
    }

    /// Runs a command that must fail, and returns its error.
    fn refusal(&self, command: &str) -> String {
        let output = self.node.cli(&Vec::from_iter(command.split(' '))).expect("run command");
        assert_ne!(output.code, Some(0), "{output:?}");
        output.stderr
    }

    fn reload(&self) {
        self.node.write_config().expect("write config");
        self.run("reload");
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}
