//! Finds the rows and the values that a source has, and that no event will bring to its copy.

use rusqlite::Connection;

use super::handler::{Divergence, has_source};
use super::{SourceIdentity, TableCopy};
use outboxd_capture::count_if_some_have_no_event;
use outboxd_store::outbox::stream_gaps;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::definition::TableDefinition;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "find what a copy lacks";

pub(super) fn find(
    table: &TableCopy,
    source: &Connection,
    outbox: &Connection,
    receiver: Option<&Connection>,
) -> Result<Option<Divergence>> {
    let aggregate_type = &table.source.aggregate_type;
    let until = meta::STREAM_GAP.of(aggregate_type).get(outbox)?;
    if until.is_some() || stream_gaps::has_unrecorded_gap(outbox, aggregate_type)? {
        return Ok(Some(Divergence::StreamGap { until }));
    }
    let existing = receiver.map(|receiver| TableDefinition::read(receiver, &table.target)).transpose()?;
    let Some((existing, receiver)) = existing.flatten().zip(receiver) else { return older_rows(table, source, outbox) };
    if is_new_source(table, outbox, receiver)?
        && let Some(gap) = older_rows(table, source, outbox)?
    {
        return Ok(Some(gap));
    }
    if table.sends_new_values {
        return Ok(None);
    }
    new_column_with_other_values(table, &existing, source, receiver)
}

fn older_rows(table: &TableCopy, source: &Connection, outbox: &Connection) -> Result<Option<Divergence>> {
    let rows = count_if_some_have_no_event(&table.source, source, outbox)?;
    Ok(rows.map(|rows| Divergence::OlderRows { rows, has_backfill: false }))
}

/// Returns whether an existing table has nothing of this source, because it is empty or merges only other sources.
fn is_new_source(table: &TableCopy, outbox: &Connection, receiver: &Connection) -> Result<bool> {
    if table.source_column.is_none() {
        return is_empty(table, receiver);
    }
    let source = SourceIdentity::read(outbox, None)?.source;
    Ok(!has_source(receiver, &source, Some(&table.source.aggregate_type))?)
}

fn is_empty(table: &TableCopy, receiver: &Connection) -> Result<bool> {
    Ok(!receiver.exists(&format!("SELECT 1 FROM {}", quote(&table.target)), []).step(STEP)?)
}

/// The copy's older rows get the default of a new column. More rows of the source may have another value than have
/// events that wait for the column.
fn new_column_with_other_values(
    table: &TableCopy,
    existing: &TableDefinition,
    source: &Connection,
    receiver: &Connection,
) -> Result<Option<Divergence>> {
    const WAITING: &str =
        "SELECT count(DISTINCT lane) FROM outboxd_inbox_waiting WHERE instr(lane, char(10) || ?1 || char(10))";
    if is_empty(table, receiver)? {
        return Ok(None);
    }
    for column in table.source_definition(source)?.columns.iter().filter(|column| column.expression.is_none()) {
        let Some(label) = table.source.label(&column.name).filter(|label| existing.column(label).is_none()) else {
            continue;
        };
        let default = column.default.as_deref().unwrap_or("NULL");
        let others = format!(
            "SELECT count(*) FROM {} WHERE {} IS NOT ({default}\n)",
            quote(&table.source.name),
            quote(&column.name)
        );
        // A default may call a function that only the application has.
        let others: i64 = source.query_row(&others, [], |row| row.get(0)).unwrap_or(i64::MAX);
        let waiting: i64 = receiver.fetch_one(WAITING, [&table.source.aggregate_type], |row| row.get(0)).step(STEP)?;
        if others > waiting {
            return Ok(Some(Divergence::AddedColumn { column: label.into() }));
        }
    }
    Ok(None)
}
