//! Finds out whether a captured table has rows that have never had an event. Reads only.

use rusqlite::Connection;

use super::kind::Captures;
use crate::common::cursor;
use crate::common::published::PublishedTable;
use outboxd_store::outbox::versions;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

/// The number of rows that are looked up one by one among the aggregates that have had an event.
const SAMPLED_ROWS: usize = 1_000;

/// Returns the table's total number of rows, if some of the rows have had no event and are not about to get one.
///
/// `conn` is the database that has the table. In the inline setup `outbox` is the same database, and in the external
/// setup it is outboxd's file.
pub fn count_if_some_have_no_event(
    table: &PublishedTable,
    conn: &Connection,
    outbox: &Connection,
) -> Result<Option<u64>> {
    const STEP: &str = "count the rows that have had an event";
    let count_sql = format!("SELECT count(*) FROM {} NOT INDEXED", quote(&table.name));
    cursor::substitute_collations(conn).step(STEP)?;
    // The rows are counted first, then the upcoming events, then the past events. In this order, an event that is
    // written between the counts is counted at least once.
    let rows: i64 = conn.query_row(&count_sql, [], |row| row.get(0)).step(STEP)?;
    let upcoming = match Captures::read(outbox)? {
        Captures::External(report) => report.upcoming_events(conn, &table.name)?,
        Captures::Inline if meta::OWED_BACKFILL.of(&table.name).exists(conn)? => None,
        Captures::Inline => Some(0),
    };
    let Some(upcoming) = upcoming else { return Ok(None) };
    let published = versions::count(outbox, &table.aggregate_type)?;
    if rows > published.saturating_add_unsigned(upcoming) {
        return Ok(Some(rows.unsigned_abs()));
    }
    // The count of past events includes deleted rows, which can outnumber the rows without an event. Therefore a
    // sample of the rows is also looked up one by one.
    let mut without_event = 0;
    for id in first_ids(table, conn).step(STEP)? {
        without_event += u64::from(!versions::has_counter(outbox, &table.aggregate_type, &id)?);
    }
    Ok((without_event > upcoming).then(|| rows.unsigned_abs()))
}

/// Returns the aggregate ids of the table's first rows. Only rows whose keys consist of integers and text are
/// considered.
fn first_ids(table: &PublishedTable, conn: &Connection) -> rusqlite::Result<Vec<OwnedValue>> {
    let columns = Vec::from_iter(table.key.iter().map(|key| format!("x.{}", quote(&key.name))));
    let escaped = |column: &String| format!("replace(replace({column}, '~', '~0'), '/', '~1')");
    let id = match &columns[..] {
        [only] => only.clone(),
        several => Vec::from_iter(several.iter().map(escaped)).join(" || '/' || "),
    };
    let is_plain = |column: &String| format!("typeof({column}) IN ('integer', 'text') AND length({column}) > 0");
    let condition = Vec::from_iter(columns.iter().map(is_plain)).join(" AND ");
    let name = quote(&table.name);
    let sql = format!("SELECT CAST({id} AS TEXT) FROM {name} AS x NOT INDEXED WHERE {condition} LIMIT {SAMPLED_ROWS}");
    conn.fetch_all(&sql, [], |row| row.get(0))
}
