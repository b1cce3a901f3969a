//! Finds out whether a table has the rows of a captured table, and whether a column has kept its values. Reads only.

use std::collections::BTreeMap;

use rusqlite::Connection;
use rusqlite::types::ValueRef;
use serde_json::value::RawValue;

use crate::common::identity;
use crate::common::row_json::DROPPED;
use crate::common::spec::contains;
use crate::external::log::BATCH_BYTES;
use crate::external::log::layout::Layout;
use crate::external::log::row::{self, Row};
use crate::external::store::{READ, Record};
use outboxd_store::schema;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::sql_value::{OwnedValue, SqlValue};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

/// How many rows of a new table are compared with the rows of a captured table.
const SAMPLE_ROWS: usize = 100;

/// How many rows are read to find values of one column, which may be empty in most rows.
const MAX_SEARCHED_ROWS: usize = 10_000;

/// Fewer equal ids are no evidence by themselves, because most tables have the ids 1, 2 and 3.
const MIN_IDS: usize = 10;

/// How the first rows of a new table compare with the captured rows that have the same ids.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SharedRows {
    /// The rows that were read.
    pub(super) rows: usize,
    /// The rows that have the hash of the captured row.
    pub(super) equal: usize,
    /// The other rows that have at least half of the values in the captured row's last event.
    similar: usize,
    /// The rows that cannot be compared, because they lack a column and the outbox has no event for them.
    only_ids: usize,
}

impl SharedRows {
    pub(super) fn count(
        application: &Connection,
        own: &Connection,
        table: &str,
        (capture, record): (i64, &Record),
        layout: &Layout,
    ) -> Result<Self> {
        let mut shared = Self::default();
        for row in first_rows(application, table, record, layout, SAMPLE_ROWS) {
            shared.rows += 1;
            let Some(hash) = stored_hash(own, capture, &row)? else { continue };
            let lacks_column = row.values.iter().any(|value| row::is_absent(value.as_value()));
            if hash == row.hash && !lacks_column {
                shared.equal += 1;
                continue;
            }
            match last_data(own, layout, &row)? {
                Some(data) => shared.similar += usize::from(is_similar(layout, &row, &data)),
                None => shared.only_ids += usize::from(lacks_column),
            }
        }
        Ok(shared)
    }

    /// Returns whether the rows come from the captured table, even if a migration has changed them.
    pub(super) fn show_descent(self) -> bool {
        let by_id = if self.only_ids >= MIN_IDS { self.only_ids } else { 0 };
        self.equal > 0 || 2 * (self.similar + by_id) > self.rows
    }
}

/// Returns whether `column` has the values that the capture has stored for the table's first rows.
///
/// The application may have changed some rows meanwhile, so the majority decides. An empty value that is unchanged is no
/// evidence, because any column can have it.
pub(super) fn has_kept_values(
    application: &Connection,
    own: &Connection,
    table: &str,
    (capture, record): (i64, &Record),
    layout: &Layout,
    column: &str,
) -> Result<bool> {
    let label = record.spec.labels.get(column).map_or(column, String::as_str);
    let Some(index) = layout.labels().iter().position(|known| known.eq_ignore_ascii_case(label)) else {
        return Ok(false);
    };
    let rows = first_rows(application, table, record, layout, MAX_SEARCHED_ROWS);
    let is_empty =
        |row: &Row| matches!(row.values[index].as_value(), ValueRef::Null | ValueRef::Integer(0) | ValueRef::Text([]));
    let mut kept = 0;
    let mut changed = 0;
    for row in &rows {
        let Some(hash) = stored_hash(own, capture, row)? else { continue };
        let value = &row.values[index];
        let is_sent = |data: String| sent_value(&members(&data), layout.label(index)).as_ref() == Some(value);
        if hash != row.hash && !last_data(own, layout, row)?.is_some_and(is_sent) {
            changed += 1;
        } else if !is_empty(row) {
            kept += 1;
        }
        if kept + changed >= SAMPLE_ROWS {
            break;
        }
    }
    if kept + changed > 0 {
        return Ok(kept > changed);
    }
    let next_row = format!("SELECT 1 FROM {} NOT INDEXED LIMIT 1 OFFSET {}", quote(table), rows.len());
    Ok(rows.iter().all(is_empty) && !application.exists(&next_row, []).step(READ)?)
}

fn stored_hash(own: &Connection, capture: i64, row: &Row) -> Result<Option<i64>> {
    const SQL: &str = "SELECT hash FROM outboxd_log_rows WHERE capture = ?1 AND id = ?2";
    own.fetch_optional(SQL, (capture, row::text(&row.id)), |found| found.get(0)).step(READ)
}

/// Reads the first rows of `table` in the layout of a captured table. If `table` lacks a captured column but has the same
/// number of columns, the column at the same position is read instead, since it may have been renamed.
///
/// A row that cannot be read is no evidence, and must not stop the other tables.
fn first_rows(application: &Connection, table: &str, record: &Record, layout: &Layout, limit: usize) -> Vec<Row> {
    let current = schema::columns(application, table).unwrap_or_default();
    let former = &record.spec.columns;
    let column = |label: &String| match former.iter().position(|column| column == label) {
        Some(position) if !contains(&current, label) && former.len() == current.len() => {
            format!("x.{}", quote(&current[position]))
        }
        Some(_) if !contains(&current, label) => DROPPED.to_owned(),
        _ => format!("x.{}", quote(label)),
    };
    let columns = Vec::from_iter(layout.labels().iter().map(column)).join(", ");
    let sql = format!("SELECT {columns} FROM {} AS x NOT INDEXED LIMIT {limit}", quote(table));
    let Ok(mut select) = application.prepare(&sql) else { return Vec::new() };
    let mut found = select.raw_query();
    let mut rows = Vec::new();
    let mut bytes = 0;
    while bytes < BATCH_BYTES
        && let Ok(Some(next)) = found.next()
    {
        let values = (0..layout.width()).map(|index| next.get_ref_unwrap(index));
        bytes += values.clone().map(row::length).sum::<usize>();
        rows.extend(Row::new(layout, values.map(OwnedValue::from).collect()));
    }
    rows
}

/// Returns the row in the last event with the id of `row`, as a JSON object.
fn last_data(own: &Connection, layout: &Layout, row: &Row) -> Result<Option<String>> {
    const SQL: &str =
        "SELECT payload_json -> iif(payload_json ->> '$.capture.image' = 'both', '$.data.after', '$.data')
        FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2
            AND iif(json_valid(payload_json), json_type(payload_json, '$.capture') = 'object'
                AND payload_json ->> '$.capture.image' IS NOT 'key', 0)
        ORDER BY aggregate_version DESC LIMIT 1";
    let read = |found: &rusqlite::Row<'_>| Ok(text(found, 0)?.into_owned());
    own.fetch_optional(SQL, (layout.aggregate_type(), row::text(&row.id)), read).step(READ)
}

fn members(data: &str) -> BTreeMap<String, &RawValue> {
    serde_json::from_str(data).unwrap_or_default()
}

fn sent_value<'a>(members: &BTreeMap<String, &'a RawValue>, label: &str) -> Option<SqlValue<'a>> {
    SqlValue::decode(members.get(label)?.get(), None)
}

fn is_similar(layout: &Layout, row: &Row, data: &str) -> bool {
    let sent = members(data);
    let mut compared = 0;
    let mut equal = 0;
    for (label, value) in layout.labels().iter().zip(&row.values).skip(layout.key_len()) {
        // Unrelated rows often agree in their flags and empty values.
        let is_common = matches!(value.as_value(), ValueRef::Null | ValueRef::Integer(0 | 1) | ValueRef::Text([]));
        if is_common || row::is_absent(value.as_value()) || !identity::is_distinctive(&label) {
            continue;
        }
        let sent = sent_value(&sent, label);
        compared += 1;
        equal += usize::from(sent.as_ref() == Some(value));
    }
    equal > 0 && 2 * equal >= compared
}
