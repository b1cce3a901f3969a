//! How far the backfill of a table has come, derived from its cursor. Reads only.

use std::time::Duration;

use rusqlite::{Connection, params_from_iter};
use schemars::JsonSchema;
use serde::Serialize;

use super::{BackfillKind, CursorValue, cursor_columns, finished, installed_plan, load_cursor, where_after};
use crate::capture::inline::triggers::TriggerPlan;
use crate::capture::spec::CaptureSpec;
use crate::capture::split_rejection;
use crate::sqlite::connection::with_time_limit;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::sql_text::quote;

const STEP: &str = "read the progress of a backfill";

/// The state of a table's backfill since its triggers were created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum BackfillPosition {
    NotStarted,
    /// Running or interrupted. The database does not record which.
    Unfinished {
        kind: BackfillKind,
        /// Null if counting took too long.
        rows: Option<BackfillRows>,
        /// Without `rows`, this is estimated from the range of an integer key, and unknown for other keys.
        percent: Option<u8>,
    },
    Finished,
}

/// The rows of a table up to the cursor, and in total.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct BackfillRows {
    pub done: i64,
    pub total: i64,
}

impl BackfillPosition {
    /// Reads the position, and counts the table's rows for at most `time_limit`.
    pub(in crate::capture) fn read(
        conn: &Connection,
        table: &str,
        spec: &CaptureSpec,
        time_limit: Duration,
    ) -> Result<Self> {
        for kind in [BackfillKind::Snapshot, BackfillKind::Updated] {
            let cursor = load_cursor(conn, table, kind)?;
            if cursor.is_empty() {
                continue;
            }
            let Ok(plan) = split_rejection(installed_plan(conn, table, spec.clone()))? else {
                return Ok(Self::Unfinished { kind, rows: None, percent: None });
            };
            let rows = with_time_limit(conn, Some(time_limit), || count_rows(conn, &plan, &cursor))?;
            let percent = match rows {
                Some(BackfillRows { done, total }) => Some(percent(done as f64, total as f64)),
                None => estimate_percent(conn, &plan, &cursor)?,
            };
            return Ok(Self::Unfinished { kind, rows, percent });
        }
        Ok(if finished(conn)?.iter().any(|name| name == table) { Self::Finished } else { Self::NotStarted })
    }
}

fn count_rows(conn: &Connection, plan: &TriggerPlan, cursor: &[CursorValue]) -> Result<BackfillRows> {
    let count_after = |cursor: &[CursorValue]| -> Result<i64> {
        let sql = format!("SELECT count(*) FROM {} AS x {}", quote(&plan.table), where_after(plan, cursor));
        conn.query_row(&sql, params_from_iter(cursor), |row| row.get(0)).step(STEP)
    };
    let total = count_after(&[])?;
    Ok(BackfillRows { done: total - count_after(cursor)?, total })
}

fn estimate_percent(conn: &Connection, plan: &TriggerPlan, cursor: &[CursorValue]) -> Result<Option<u8>> {
    let columns = cursor_columns(plan);
    let (Some(CursorValue::Integer(at)), Some((column, collate))) = (cursor.first(), columns.first()) else {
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
