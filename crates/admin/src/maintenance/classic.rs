//! Converts a classic outbox table to our schema. [`analyze`] inspects it without writing, and [`run`] rebuilds it.
//!
//! # Invariants
//!
//! - Every row is kept, whatever its status.
//! - `seq` follows insertion order, and version order within an aggregate.
//! - Indexes, triggers, views and foreign keys are kept, and probed before the commit.
//! - The caller turns `foreign_keys` off and `legacy_alter_table` on before BEGIN, and rolls back on any error.

use std::path::Path;
use std::time::{Duration, Instant};

use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, Row, Transaction};
use serde::{Serialize, Serializer};

use crate::maintenance::migrate::MigrateOptions;
use outboxd_event::text::{count, count_with};
use outboxd_event::time;
use outboxd_store::schema::dependents::{self, Dependents};
use outboxd_store::schema::{self, ddl, portable};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_text::{count_keyword, quote};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values;
use outboxd_store::suggest;

/// The number of anomalous rows that a plan lists. The rest are only counted.
const MAX_ANOMALIES: usize = 100;

/// The contents of a classic outbox, and what the conversion will do with them.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ConversionPlan {
    pub file_bytes: u64,
    pub rows: u64,
    pub pending: u64,
    pub published: u64,
    pub failed: u64,
    /// Aggregates with a failed row followed by pending ones, which `--failed hold` would block.
    pub held_aggregates: u64,
    /// Aggregates whose rows were not inserted in version order.
    pub reordered_aggregates: u64,
    /// Rows with a time in a nonstandard format, which is normalized.
    pub times_rewritten: u64,
    /// Rows with an invalid time.
    pub times_unreadable: u64,
    /// Pending rows with an invalid `available_at`. They are marked failed, with the value in the reason.
    pub invalid_available_at: u64,
    /// Pending rows that can never be published. They are marked failed, and do not block their aggregates.
    pub unpublishable: u64,
    /// Rows whose payload is not JSON. They are kept unchanged.
    pub not_json: u64,
    /// Up to a hundred anomalous rows.
    pub anomalies: Vec<Anomaly>,
    #[serde(flatten)]
    pub dependents: Dependents,
    /// Columns beyond the classic ones, which are kept.
    pub extra_columns: Vec<String>,
    /// Warnings about what is not carried over or cannot be probed.
    pub warnings: Vec<String>,
    /// The reasons why the conversion is impossible. Empty in any plan that [`analyze`] returns.
    #[serde(skip)]
    blockers: Vec<String>,
    /// The estimated time under the write lock, measured by copying a sample of the rows in memory.
    #[serde(rename = "estimated_seconds", serialize_with = "seconds")]
    pub estimate: Option<Duration>,
    /// Whether the table already has our layout, because it was converted and outboxd was later uninstalled.
    #[serde(skip)]
    is_ours: bool,
    /// Whether the rowids are missing or cannot serve as `seq`.
    #[serde(skip)]
    renumber: bool,
    /// Whether the application has its own `headers_json` column.
    #[serde(skip)]
    has_headers: bool,
}

/// A row that the conversion changes, or that the operator should look at.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Anomaly {
    pub event_id: String,
    pub what: String,
}

fn seconds<S: Serializer>(duration: &Option<Duration>, serializer: S) -> std::result::Result<S::Ok, S::Error> {
    duration.map(|duration| duration.as_secs_f64()).serialize(serializer)
}

/// Matches pending rows that can never be published.
const UNPUBLISHABLE: &str = "(status = 'pending' AND (typeof(event_id) <> 'text' OR event_id = ''
    OR typeof(aggregate_type) <> 'text' OR aggregate_type = '' OR typeof(aggregate_id) <> 'text' OR aggregate_id = ''
    OR typeof(event_type) <> 'text' OR event_type = '' OR typeof(aggregate_version) <> 'integer'
    OR typeof(schema_version) <> 'integer'))";

/// Matches pending rows with an invalid `available_at`. They may have been scheduled, so they must not become due.
const INVALID_AVAILABLE_AT: &str = "(status = 'pending' AND outboxd_time(available_at) IS NULL
    AND trim(coalesce(available_at, '')) NOT IN ('', '0'))";

/// Registers `outboxd_time(x)`, which normalizes a time or returns NULL, and `outboxd_odd_times(x, y)`.
fn register(conn: &Connection) -> Result<()> {
    const STEP: &str = "prepare the migration";
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    conn.create_scalar_function("outboxd_time", 1, flags, |ctx| Ok(normalize_time(ctx.get_raw(0)))).step(STEP)?;
    let odd = |ctx: &Context<'_>| Ok(time_anomaly(ctx.get_raw(0)).max(time_anomaly(ctx.get_raw(1))));
    conn.create_scalar_function("outboxd_odd_times", 2, flags, odd).step(STEP)
}

/// The weight of an invalid time. A rewritten time has weight 1, so a single sum counts both.
const UNREADABLE: i64 = 1 << 32;

fn time_anomaly(value: ValueRef<'_>) -> i64 {
    match normalize_time(value) {
        Some(text) => i64::from(value != ValueRef::Text(text.as_bytes())),
        None => UNREADABLE,
    }
}

/// Keeps a time that is already in the stored form, and rewrites any other valid time as UTC with milliseconds.
fn normalize_time(value: ValueRef<'_>) -> Option<String> {
    let text = match value {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => std::str::from_utf8(bytes).ok()?.trim().to_owned(),
        ValueRef::Integer(n) => n.to_string(),
        ValueRef::Real(x) => x.to_string(),
        ValueRef::Null => return None,
    };
    if time::normalize(&text)? == text { Some(text) } else { time::parse(&text).map(time::format_stored) }
}

/// Plans the conversion. Must run in a transaction, so that it sees one snapshot.
///
/// # Errors
/// Returns [`StoreError::Refused`] with all reasons why the outbox cannot be converted.
pub(crate) fn analyze(conn: &Connection, path: &Path) -> Result<ConversionPlan> {
    register(conn)?;
    let mut plan =
        ConversionPlan { file_bytes: std::fs::metadata(path).map_or(0, |m| m.len()), ..ConversionPlan::default() };
    analyze_columns(conn, &mut plan)?;
    if plan.blockers.is_empty() {
        count_rows(conn, &mut plan)?;
        find_anomalies(conn, &mut plan)?;
    }
    plan.dependents = dependents::find(conn)?;
    for table in ddl::TABLES.iter().map(|t| t.name) {
        if !schema::columns(conn, table).step("read the schema")?.is_empty() {
            plan.blockers.push(format!("a table named {table} already exists"));
        }
    }
    if let Err(StoreError::UnsupportedTable(why)) = schema::has_processed_table(conn) {
        plan.blockers.push(why);
    }
    if !plan.blockers.is_empty() {
        return Err(StoreError::Refused(format!(
            "the classic outbox cannot be converted, so nothing was changed: {}",
            plan.blockers.join("; ")
        )));
    }
    plan.estimate = Some(estimate(conn, &plan)?);
    Ok(plan)
}

/// Checks the columns and keys of the old table.
fn analyze_columns(conn: &Connection, plan: &mut ConversionPlan) -> Result<()> {
    const STEP: &str = "read the classic table";
    const COLUMNS: &str = "SELECT name, pk, hidden FROM pragma_table_xinfo('outbox_events') ORDER BY cid";
    const BELOW_ONE: &str = "SELECT coalesce(min(_rowid_), 1) < 1 FROM outbox_events";
    let (_, sql) = schema::stored_sql(conn, "outbox_events")?.unwrap_or_default();
    let columns: Vec<(String, i64, i64)> = conn.fetch_all(COLUMNS, [], |r| r.try_into()).step(STEP)?;
    let ours = ["seq", "stream", "stream_seq", "failing_since", "holds"];
    plan.is_ours = columns.iter().any(|(name, pk, _)| name == "seq" && *pk == 1)
        && count_keyword(&sql, "autoincrement") == 1
        && ours.iter().chain(&["headers_json"]).all(|c| columns.iter().any(|(name, ..)| name == c));
    if plan.is_ours {
        return Ok(());
    }
    for (name, pk, hidden) in &columns {
        let known = ddl::CLASSIC_COLUMNS.iter().any(|c| c.eq_ignore_ascii_case(name));
        if *pk > 0 && !name.eq_ignore_ascii_case("event_id") {
            plan.blockers.push(format!("its primary key is {name} and not event_id"));
        } else if *hidden > 1 {
            plan.blockers.push(format!("the column {name} is generated; drop it first and recreate it afterwards"));
        } else if ours.iter().chain(&["_rowid_"]).any(|c| c.eq_ignore_ascii_case(name)) {
            plan.blockers.push(format!("the column name {name} is reserved; rename the column first"));
        } else if name.eq_ignore_ascii_case("headers_json") {
            plan.has_headers = true;
        } else if !known {
            plan.extra_columns.push(name.clone());
        }
    }
    let checks = count_keyword(&sql, "check");
    if checks > 3 {
        plan.warnings.push(format!(
            "{} CHECK constraints beyond the three that a classic outbox normally has are not carried over",
            checks - 3
        ));
    }
    for (word, clause) in [("collate", "COLLATE"), ("conflict", "ON CONFLICT")] {
        if count_keyword(&sql, word) > 0 {
            plan.warnings.push(format!("{clause} clauses of the old table are not carried over"));
        }
    }
    plan.renumber = is_without_rowid(conn) || conn.query_row(BELOW_ONE, [], |r| r.get(0)).step(STEP)?;
    Ok(())
}

fn count_rows(conn: &Connection, plan: &mut ConversionPlan) -> Result<()> {
    const STEP: &str = "count the classic rows";
    const SAME_VERSION: &str = "SELECT count(*) FROM (SELECT 1 FROM outbox_events
        GROUP BY aggregate_type, aggregate_id, aggregate_version HAVING count(*) > 1)";
    const SAME_ID: &str = "SELECT count(*) FROM (SELECT 1 FROM outbox_events GROUP BY event_id HAVING count(*) > 1)";
    const HELD: &str = "SELECT count(DISTINCT f.aggregate_type || char(0) || f.aggregate_id) FROM outbox_events f
        WHERE f.status = 'failed' AND EXISTS (SELECT 1 FROM outbox_events p WHERE p.aggregate_type = f.aggregate_type
            AND p.aggregate_id = f.aggregate_id AND p.aggregate_version > f.aggregate_version AND p.status = 'pending')";
    let sql = format!(
        "SELECT count(*), coalesce(sum(status = 'pending'), 0), coalesce(sum(status = 'published'), 0),
            coalesce(sum(status = 'failed'), 0),
            coalesce(sum(event_id IS NULL OR aggregate_type IS NULL OR aggregate_id IS NULL OR aggregate_version IS NULL
                OR event_type IS NULL OR schema_version IS NULL OR payload_json IS NULL), 0),
            coalesce(sum({UNPUBLISHABLE}), 0), coalesce(sum(json_valid(CAST(payload_json AS TEXT)) IS NOT 1), 0),
            coalesce(sum(outboxd_odd_times(created_at, available_at)), 0),
            coalesce(sum(CASE WHEN aggregate_version <= 0 OR schema_version <= 0 THEN 1 ELSE 0 END), 0),
            coalesce(sum({INVALID_AVAILABLE_AT}), 0)
        FROM outbox_events"
    );
    let read = |r: &Row<'_>| {
        let n = |i: usize| r.get::<_, i64>(i).map(i64::unsigned_abs);
        plan.rows = n(0)?;
        plan.pending = n(1)?;
        plan.published = n(2)?;
        plan.failed = n(3)?;
        plan.unpublishable = n(5)?;
        plan.not_json = n(6)?;
        plan.invalid_available_at = n(9)?;
        let times: i64 = r.get(7)?;
        plan.times_rewritten = times.rem_euclid(UNREADABLE).unsigned_abs();
        plan.times_unreadable = (times / UNREADABLE).unsigned_abs();
        Ok((n(4)?, n(8)?))
    };
    let (nulls, below) = conn.query_row(&sql, [], read).step(STEP)?;
    let other = plan.rows - plan.pending - plan.published - plan.failed;
    for (rows, what) in [
        (other, "a status other than pending, published or failed"),
        (nulls, "NULL in a required column"),
        (below, "a version below 1"),
    ] {
        if rows > 0 {
            plan.blockers.push(format!(
                "{} {what}; correct or delete such rows first",
                count_with(rows, "row has", "rows have")
            ));
        }
    }
    let number = |sql: &str| conn.query_row(sql, [], |r| r.get(0)).map(i64::unsigned_abs).step(STEP);
    let duplicates = number(SAME_VERSION)? + number(SAME_ID)?;
    if duplicates > 0 {
        plan.blockers.push(format!("{duplicates} event ids or aggregate versions occur more than once"));
    }
    plan.reordered_aggregates =
        if is_without_rowid(conn) { 0 } else { number(&format!("SELECT count(*) FROM ({MISORDERED})"))? };
    plan.held_aggregates = number(HELD)?;
    Ok(())
}

/// Returns whether the table is WITHOUT ROWID. Uses `_rowid_` because the application may have a column named `rowid`.
fn is_without_rowid(conn: &Connection) -> bool {
    conn.prepare("SELECT _rowid_ FROM outbox_events LIMIT 0").is_err()
}

/// Selects the aggregates in which a later version was inserted before an earlier one. Scans the UNIQUE index without
/// sorting.
const MISORDERED: &str = "SELECT DISTINCT aggregate_type, aggregate_id FROM (
    SELECT aggregate_type, aggregate_id, _rowid_ AS pos,
        lag(_rowid_) OVER (PARTITION BY aggregate_type, aggregate_id ORDER BY aggregate_version) AS before
    FROM outbox_events) WHERE before > pos";

fn find_anomalies(conn: &Connection, plan: &mut ConversionPlan) -> Result<()> {
    const STEP: &str = "read the anomalous rows";
    if plan.unpublishable + plan.not_json + plan.times_rewritten + plan.times_unreadable == 0 {
        return Ok(());
    }
    let sql = format!(
        "SELECT CAST(event_id AS TEXT), created_at, available_at, {UNPUBLISHABLE},
            json_valid(CAST(payload_json AS TEXT)) IS NOT 1 FROM outbox_events
        WHERE {UNPUBLISHABLE} OR json_valid(CAST(payload_json AS TEXT)) IS NOT 1
            OR outboxd_odd_times(created_at, available_at) > 0
        LIMIT {MAX_ANOMALIES}"
    );
    let describe = |row: &Row<'_>| {
        let mut problems = Vec::new();
        for (i, column) in [(1, "created_at"), (2, "available_at")] {
            let value = row.get_ref(i)?;
            match normalize_time(value) {
                Some(text) if value == ValueRef::Text(text.as_bytes()) => {}
                Some(text) => problems.push(format!("{column} {} becomes {text}", display_value(value))),
                None => problems.push(format!("{column} {} is not a valid time", display_value(value))),
            }
        }
        if row.get(3)? {
            problems.push("it can never be published and is marked failed".into());
        }
        if row.get(4)? {
            problems.push("its payload is not JSON and is kept unchanged".into());
        }
        Ok(Anomaly { event_id: values::text(row, 0)?.into_owned(), what: problems.join(", ") })
    };
    plan.anomalies = conn.fetch_all(&sql, [], describe).step(STEP)?;
    Ok(())
}

fn display_value(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::Text(bytes) => format!("'{}'", String::from_utf8_lossy(bytes)),
        ValueRef::Integer(n) => n.to_string(),
        ValueRef::Real(x) => x.to_string(),
        ValueRef::Null => "NULL".into(),
        ValueRef::Blob(_) => "a blob".into(),
    }
}

/// Estimates the duration by copying the first rows into an in-memory table.
fn estimate(conn: &Connection, plan: &ConversionPlan) -> Result<Duration> {
    const SAMPLE: u64 = 20_000;
    const STEP: &str = "estimate the duration of the migration";
    const COLUMNS: &str = "event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, \
        payload_json, status, attempt_count";
    let memory = Connection::open_in_memory().step(STEP)?;
    for object in [&ddl::OUTBOX, &ddl::INDEXES[0], &ddl::INDEXES[1]] {
        memory.execute_batch(object.sql).step(STEP)?;
    }
    let started = Instant::now();
    let mut read = conn.prepare(&format!("SELECT {COLUMNS} FROM outbox_events LIMIT {SAMPLE}")).step(STEP)?;
    let insert = format!("INSERT OR IGNORE INTO outbox_events ({COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)");
    let mut write = memory.prepare(&insert).step(STEP)?;
    let mut rows = read.query([]).step(STEP)?;
    while let Some(row) = rows.next().step(STEP)? {
        for i in 0..9 {
            write.raw_bind_parameter(i + 1, ToSqlOutput::Borrowed(row.get_ref(i).step(STEP)?)).step(STEP)?;
        }
        write.raw_execute().step(STEP)?;
    }
    // Avoid dividing by zero for an empty table.
    let copied = plan.rows.clamp(1, SAMPLE);
    Ok(started.elapsed().mul_f64(plan.rows as f64 / copied as f64))
}

/// Rebuilds the table. Returns a description of each change.
pub(crate) fn run(
    tx: &Transaction<'_>,
    plan: &ConversionPlan,
    options: &MigrateOptions,
    progress: &dyn Fn(String),
) -> Result<Vec<String>> {
    let before = dependents::probe(tx, &plan.dependents)?;
    let child_counts = dependents::row_counts(tx, &plan.dependents)?;
    if plan.is_ours {
        tx.execute_batch("DROP INDEX IF EXISTS idx_outbox_delivery").step("drop the classic index")?;
    } else {
        progress(format!("copying {}", count(plan.rows, "row")));
        assign_slots(tx, plan)?;
        copy_rows(tx, plan, options)?;
        progress("creating indexes and checking dependent objects".into());
        tx.execute_batch("DROP TABLE outbox_events; ALTER TABLE outboxd_new_events RENAME TO outbox_events")
            .step("replace the old table")?;
        dependents::add_parent_columns(tx, &plan.dependents)?;
    }
    for object in ddl::objects().filter(|object| object.kind != "trigger" && object.name != ddl::OUTBOX.name) {
        if object.name != ddl::PROCESSED.name || !schema::has_processed_table(tx)? {
            tx.execute_batch(object.sql).step("create the tables")?;
        }
    }
    if !plan.is_ours {
        dependents::recreate(tx, &plan.dependents)?;
    }
    for object in ddl::TRIGGERS {
        tx.execute_batch(object.sql).step("create the triggers")?;
    }
    schema::write_meta(tx, &options.source, "migrate")?;
    let after = dependents::probe(tx, &plan.dependents)?;
    dependents::check_regressions(&before, &after)?;
    if child_counts != dependents::row_counts(tx, &plan.dependents)? {
        return Err(StoreError::Refused(
            "rows of a table that refers to outbox_events would be lost; nothing was changed".into(),
        ));
    }
    let kept = tx.query_row("SELECT count(*) FROM outbox_events", [], |r| r.get::<_, i64>(0)).step("count the rows")?;
    if kept.unsigned_abs() != plan.rows {
        return Err(StoreError::Refused(format!("{kept} of {} rows would be kept; nothing was changed", plan.rows)));
    }
    Ok(summary(plan, options))
}

fn summary(plan: &ConversionPlan, options: &MigrateOptions) -> Vec<String> {
    let mut changes = vec![format!(
        "the classic outbox was converted with {} ({} pending, {} published, {} failed)",
        count(plan.rows, "row"),
        plan.pending,
        plan.published,
        plan.failed
    )];
    let held = if options.failed_hold { plan.held_aggregates } else { 0 };
    for (rows, singular, plural, what) in [
        (plan.times_rewritten, "row", "rows", "had a time in another format, which was normalized"),
        (plan.times_unreadable, "row", "rows", "had an invalid time"),
        (
            plan.invalid_available_at,
            "pending row had an invalid available_at and was marked failed; publish it",
            "pending rows had an invalid available_at and were marked failed; publish them",
            &format!("with `{}`", suggest!(EventsRetry, "--all")),
        ),
        (
            plan.unpublishable,
            "pending row can never be published and was",
            "pending rows can never be published and were",
            "marked failed",
        ),
        (
            plan.reordered_aggregates,
            "aggregate was not inserted in version order and was",
            "aggregates were not inserted in version order and were",
            "reordered",
        ),
        (held, "aggregate is", "aggregates are", "blocked by a previously failed row"),
    ] {
        if rows > 0 {
            changes.push(format!("{} {what}", count_with(rows, singular, plural)));
        }
    }
    changes
}

/// Fills `temp.outboxd_slots` with the `seq` of each row that cannot keep its rowid. An aggregate reuses its own
/// positions in version order, so that no other aggregate moves.
fn assign_slots(tx: &Transaction<'_>, plan: &ConversionPlan) -> Result<()> {
    const STEP: &str = "determine the order of the rows";
    tx.execute_batch("CREATE TEMP TABLE outboxd_slots (id PRIMARY KEY, slot INTEGER NOT NULL) WITHOUT ROWID")
        .step(STEP)?;
    if plan.reordered_aggregates == 0 && !plan.renumber {
        return Ok(());
    }
    let position = match (is_without_rowid(tx), plan.renumber) {
        (true, _) => "row_number() OVER (ORDER BY created_at, event_id)",
        (false, true) => "row_number() OVER (ORDER BY _rowid_)",
        (false, false) => "_rowid_",
    };
    let only =
        if plan.renumber { String::new() } else { format!("WHERE (aggregate_type, aggregate_id) IN ({MISORDERED})") };
    tx.execute_batch(&format!(
        "INSERT INTO temp.outboxd_slots
        WITH base AS MATERIALIZED (SELECT event_id, aggregate_type AS t, aggregate_id AS i, aggregate_version AS v,
                {position} AS pos FROM main.outbox_events {only}),
            wanted AS (SELECT event_id, t, i, row_number() OVER (PARTITION BY t, i ORDER BY v, pos) AS k FROM base),
            places AS (SELECT t, i, pos, row_number() OVER (PARTITION BY t, i ORDER BY pos) AS k FROM base)
        SELECT event_id, pos FROM wanted JOIN places USING (t, i, k)"
    ))
    .step(STEP)
}

fn copy_rows(tx: &Transaction<'_>, plan: &ConversionPlan, options: &MigrateOptions) -> Result<()> {
    const STEP: &str = "copy the rows";
    // Extra columns are qualified, because they may have any name. No classic column clashes with those of `s`.
    let extra = |prefix: &str| plan.extra_columns.iter().map(|c| format!(", {prefix}{}", quote(c))).collect::<String>();
    let (columns, keys) = dependents::extra_definitions(tx, &plan.extra_columns)?;
    let tail = "    UNIQUE (aggregate_type, aggregate_id, aggregate_version)";
    let extended = format!("{columns}{tail}{keys}");
    let table = ddl::OUTBOX.sql.replacen(tail, &extended, 1).replacen("outbox_events", "outboxd_new_events", 1);
    tx.execute_batch(&portable::separate_defaults(&table)).step("create the new table")?;
    let headers = if plan.has_headers {
        "CASE WHEN json_valid(headers_json) THEN CASE WHEN json_type(headers_json) = 'object' THEN headers_json END END"
    } else {
        "NULL"
    };
    let position = if is_without_rowid(tx) { "s.slot" } else { "coalesce(s.slot, o._rowid_)" };
    let sql = format!(
        "INSERT INTO outboxd_new_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
            schema_version, payload_json, headers_json, status, attempt_count, available_at, created_at, published_at,
            last_error, seq, holds{to})
        SELECT event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json,
            {headers}, CASE WHEN {UNPUBLISHABLE} OR {INVALID_AVAILABLE_AT} THEN 'failed' ELSE status END,
            CASE WHEN typeof(attempt_count) = 'integer' AND attempt_count >= 0 THEN attempt_count ELSE 0 END,
            coalesce(outboxd_time(available_at), outboxd_time(created_at), ?1),
            coalesce(outboxd_time(created_at), outboxd_time(available_at), ?1),
            coalesce(outboxd_time(published_at), published_at),
            CASE WHEN {UNPUBLISHABLE}
                    THEN 'it can never be published: an id or a type is empty or no text, or a version is no integer'
                WHEN {INVALID_AVAILABLE_AT} THEN 'available_at was ' || substr(quote(available_at), 1, 100) || ', which is not ' || ?3
                WHEN status = 'failed' THEN coalesce(nullif(substr(last_error, 1, 500), ''), 'failed before outboxd came')
                ELSE substr(last_error, 1, 500) END,
            {position}, CASE WHEN status = 'failed' THEN ?2 WHEN {UNPUBLISHABLE} OR {INVALID_AVAILABLE_AT} THEN 0 ELSE 1 END{from}
        FROM main.outbox_events AS o LEFT JOIN temp.outboxd_slots AS s ON s.id = o.event_id ORDER BY {sort}",
        to = extra(""),
        from = extra("o."),
        sort = if plan.renumber { "s.slot" } else { "o._rowid_" },
    );
    let now: String = tx.query_row("SELECT strftime('%Y-%m-%d %H:%M:%f', 'now')", [], |r| r.get(0)).step(STEP)?;
    tx.execute(&sql, (now, options.failed_hold, time::FORMS)).step(STEP)?;
    tx.execute_batch("DROP TABLE temp.outboxd_slots").step(STEP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_form_is_kept_and_other_times_are_normalized() {
        let text = |t: &'static str| normalize_time(ValueRef::Text(t.as_bytes()));
        assert_eq!(text("2026-10-07 01:20:00").as_deref(), Some("2026-10-07 01:20:00"));
        assert_eq!(text("2026-10-07 01:20:00.5").as_deref(), Some("2026-10-07 01:20:00.5"));
        assert_eq!(text("2026-10-07T01:20:00Z").as_deref(), Some("2026-10-07 01:20:00.000"));
        assert_eq!(text("2026-10-07T10:20:00+09:00").as_deref(), Some("2026-10-07 01:20:00.000"));
        assert_eq!(text("2026-10-07 01:20").as_deref(), Some("2026-10-07 01:20:00.000"));
        assert_eq!(text("2026-10-07").as_deref(), Some("2026-10-07 00:00:00.000"));
        assert_eq!(text("1791336000").as_deref(), Some("2026-10-07 01:20:00.000"));
        assert_eq!(normalize_time(ValueRef::Integer(1_791_336_000_250)).as_deref(), Some("2026-10-07 01:20:00.250"));
        assert_eq!(text("tomorrow"), None);
        assert_eq!(text(""), None);
        assert_eq!(normalize_time(ValueRef::Null), None);
    }
}
