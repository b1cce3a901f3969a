//! How far the backfill of a table has come, derived from its cursor. Reads only.

use std::time::Duration;

use rusqlite::Connection;

use super::{finished, installed_plan, load_cursor};
use crate::common::backfill::{BackfillKind, BackfillPosition, BackfillRows};
use crate::common::cursor::{count_after, key_order};
use crate::common::plan::TriggerPlan;
use crate::common::spec::CaptureSpec;
use crate::common::table::split_rejection;
use outboxd_store::sqlite::connection::with_time_limit;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::sql_value::OwnedValue;

const STEP: &str = "read the progress of a backfill";

/// Reads the position, and counts the table's rows for at most `time_limit`.
pub(in crate::inline) fn read(
    conn: &Connection,
    table: &str,
    spec: &CaptureSpec,
    time_limit: Duration,
) -> Result<BackfillPosition> {
    for kind in [BackfillKind::Snapshot, BackfillKind::Updated] {
        let cursor = load_cursor(conn, table, kind)?;
        if cursor.is_empty() {
            continue;
        }
        let Ok(plan) = split_rejection(installed_plan(conn, table, spec.clone()))? else {
            return Ok(BackfillPosition::Unfinished { kind, rows: None, percent: None });
        };
        let rows = with_time_limit(conn, Some(time_limit), || count_rows(conn, &plan, &cursor))?;
        let percent = match rows {
            Some(BackfillRows { done, total }) => Some(percent(done as f64, total as f64)),
            None => estimate_percent(conn, &plan, &cursor)?,
        };
        return Ok(BackfillPosition::Unfinished { kind, rows, percent });
    }
    Ok(if finished(conn)?.iter().any(|name| name == table) {
        BackfillPosition::Finished
    } else {
        BackfillPosition::NotStarted
    })
}

fn count_rows(conn: &Connection, plan: &TriggerPlan, cursor: &[OwnedValue]) -> Result<BackfillRows> {
    let total = count_after(conn, plan, &[]).step(STEP)?;
    let remaining = count_after(conn, plan, cursor).step(STEP)?;
    Ok(BackfillRows { done: total - remaining, total })
}

fn estimate_percent(conn: &Connection, plan: &TriggerPlan, cursor: &[OwnedValue]) -> Result<Option<u8>> {
    let columns = key_order(plan).columns;
    let (Some(OwnedValue::Integer(at)), Some((column, collate))) = (cursor.first(), columns.first()) else {
        return Ok(None);
    };
    let end = |function| format!("(SELECT {function}({column}{collate}) FROM {} AS x)", quote(&plan.table));
    let sql = format!("SELECT total({}), total({})", end("min"), end("max"));
    let (first, last): (f64, f64) = conn.query_row(&sql, [], |row| row.try_into()).step(STEP)?;
    Ok((last > first).then(|| percent(*at as f64 - first, last - first)))
}

/// Returns a percentage below 100, because the backfill is unfinished.
fn percent(done: f64, total: f64) -> u8 {
    ((done * 100.0 / total) as u8).min(99)
}
