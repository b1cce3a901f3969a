//! The files of tenants: inspections, claims and sources. Tests that need a second process are in `tests/process`.

mod batches;
mod claim;
mod held;
mod identity;
mod inspect;
mod model;
mod refusals;
mod scheduler;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outboxd_admin::maintenance::retention::RetentionClass;
use outboxd_event::Millis;
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::Result;
use outboxd_tenants::inspect::{Findings, InspectCache, InspectSettings, inspect_file};
use outboxd_tenants::types::{FileState, Inspection, Task, WithStats};
use rusqlite::{Connection, Transaction};

use crate::support::in_transaction;

const HOUR: Millis = 3_600_000;

/// The closed file of the tenant `acme`.
struct TenantFile {
    dir: tempfile::TempDir,
    path: PathBuf,
    settings: InspectSettings,
    cache: InspectCache,
    /// Never before the real time, because all tests share the clock of retention.
    now: Millis,
}

impl TenantFile {
    /// Returns a tenant whose file does not exist.
    fn missing() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let settings = InspectSettings {
            declarations: Default::default(),
            has_stream: true,
            webhooks: Vec::new(),
            block_on_failure: true,
            ordered: true,
            retention: RetentionClass::ALL.map(|class| (class, Duration::ZERO)),
            updates_captures: true,
            checkpoints: true,
            empties_abandoned_wal: false,
        };
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as Millis + HOUR;
        Self { path: dir.path().join("acme.db"), dir, settings, cache: InspectCache::default(), now }
    }

    fn new() -> Self {
        let file = Self::missing();
        outboxd_setup::init(&file.path, "template", false).unwrap();
        file
    }

    fn connect(&self) -> Connection {
        let conn = connection::open(&self.path, Access::Create, &ConnectionSettings::default()).unwrap().conn;
        conn.execute_batch("PRAGMA synchronous = OFF").unwrap();
        conn
    }

    fn execute(&self, sql: &str) {
        self.connect().execute_batch(sql).unwrap();
    }

    fn write<T>(&self, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> T {
        in_transaction(&self.connect(), job).unwrap()
    }

    fn add_webhook(&mut self, name: &str) {
        let retry_schedule = vec![Duration::from_secs(5)];
        self.settings.webhooks.push(Arc::new(WebhookSettings { retry_schedule, ..WebhookSettings::new(name) }));
    }

    fn inspect(&mut self) -> Findings {
        inspect_file(&self.path, "acme", &self.settings, &mut self.cache, WithStats::Always, self.now)
    }

    fn state(&mut self) -> FileState {
        ready(self.inspect())
    }

    fn due(&mut self, task: &Task) -> Option<Millis> {
        due(&self.state(), task)
    }

    fn file_names(&self) -> Vec<String> {
        let entries = self.dir.path().read_dir().unwrap();
        let mut names = Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
        names.sort();
        names
    }
}

fn ready(findings: Findings) -> FileState {
    let Inspection::Ready(state) = findings.inspection else { panic!("{findings:?}") };
    state
}

fn due(state: &FileState, task: &Task) -> Option<Millis> {
    state.tasks.iter().find(|(known, _)| known == task).map(|(_, due)| *due)
}

/// Returns a statement that inserts `count` events of an aggregate.
fn events(aggregate: &str, count: usize) -> String {
    format!(
        "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})
        INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
        SELECT 'order', '{aggregate}', 'order.changed', '{{}}' FROM n;"
    )
}
