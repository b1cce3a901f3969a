//! The CPU time to prepare an INSERT into `outbox_events`, which compiles our triggers, beside that for a classic table.

use rusqlite::Connection;
use serde_json::{Value, json};

use super::cpu_micros;
use crate::application::INSERT_EVENT;
use crate::bench::{BenchContext, median_of};
use crate::{LabError, cannot};

/// The conventional outbox table, which has no triggers.
const CLASSIC_TABLE: &str = "CREATE TABLE outbox_events (
    event_id          TEXT PRIMARY KEY NOT NULL,
    aggregate_type    TEXT NOT NULL,
    aggregate_id      TEXT NOT NULL,
    aggregate_version INTEGER NOT NULL CHECK (aggregate_version > 0),
    event_type        TEXT NOT NULL,
    schema_version    INTEGER NOT NULL CHECK (schema_version > 0),
    payload_json      TEXT NOT NULL,
    status            TEXT NOT NULL DEFAULT 'pending' CHECK (status IN ('pending', 'published', 'failed')),
    attempt_count     INTEGER NOT NULL DEFAULT 0,
    available_at      TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP,
    created_at        TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP,
    published_at      TEXT,
    last_error        TEXT,
    UNIQUE (aggregate_type, aggregate_id, aggregate_version)
);
CREATE INDEX idx_outbox_delivery ON outbox_events (status, available_at, created_at)";

const SAMPLES_PER_ROUND: usize = 5;
const RUNS_PER_SAMPLE: usize = 50;

pub(super) fn measure(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    ctx.heading("capture: the application's CPU time to prepare an INSERT into outbox_events");
    let ours = in_memory(&outboxd_store::schema::script())?;
    let classic = in_memory(CLASSIC_TABLE)?;
    let prepare = |conn: &Connection| cpu_micros(RUNS_PER_SAMPLE, || conn.prepare(INSERT_EVENT).map(drop));
    let mut samples = Vec::new();
    for _ in 0..ctx.options.rounds.max(1) * SAMPLES_PER_ROUND {
        samples.push((prepare(&ours)?, prepare(&classic)?));
    }
    let ours = median_of(&samples, |(ours, _)| *ours);
    let classic = median_of(&samples, |(_, classic)| *classic);
    let ratio = median_of(&samples, |(ours, classic)| ours / classic);
    ctx.row("outboxd's table", &format!("{ours:.1} us"), "validates the event and its times");
    ctx.row("classic table", &format!("{classic:.1} us"), "no triggers");
    ctx.row("outboxd's / classic", &format!("{ratio:.1}x"), "");
    Ok(json!({ "prepare_us": ours, "classic_prepare_us": classic, "ratio_to_classic": ratio }))
}

fn in_memory(schema: &str) -> Result<Connection, LabError> {
    let conn = Connection::open_in_memory().map_err(cannot("open a database"))?;
    conn.execute_batch(schema).map_err(cannot("create the outbox"))?;
    Ok(conn)
}
