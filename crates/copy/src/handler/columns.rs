//! Follows the columns of the source's table, as far as its events show them.
//!
//! The events of different rows overtake each other, so only their times show which columns are the later ones.

use super::arrival::Arrival;
use super::change::{Row, RowChange};
use super::divergence::Divergence;
use super::hidden;
use super::plan::WritePlan;
use super::session::Effect;
use super::state::{CopiedTable, Shape};
use super::target::TargetTable;
use outboxd_capture::spec::contains;
use outboxd_inbox::handlers::HandlerError;
use outboxd_inbox::handlers::copier::CopyNotice;
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::sql_value::SqlValue;

/// Returns the names of a row's columns in its event, which has no source column.
fn names<'a>(arrival: &Arrival<'_>, row: &'a Row<'_>) -> impl Iterator<Item = &'a str> + Clone {
    let count = row.columns.len() - usize::from(arrival.target.source_column.is_some());
    row.columns[..count].iter().map(|(name, _)| &**name)
}

/// Adapts a row that does not fit its table, or the table. Returns false if the row has a key that no longer exists.
pub(super) fn adapt(
    arrival: &Arrival<'_>,
    table: &TargetTable,
    change: &mut RowChange<'_>,
) -> Result<bool, HandlerError> {
    let is_complete = change.is_complete();
    let row = &mut change.row;
    let copy = arrival.session.find(arrival.tx, arrival.origin(&table.name))?;
    let shape = copy.as_ref().and_then(|copy| copy.shape.as_ref());
    if let Some(later) = shape.filter(|shape| arrival.is_before(shape.at)) {
        let has_key = row.key.len() == later.key.len() && row.key.iter().all(|name| contains(&later.key, name));
        if !has_key && !row.key.is_empty() {
            arrival.diverge(&*arrival.open(&table.name)?, Divergence::FormerKey)?;
            return Ok(false);
        }
        drop_dead_columns(arrival, table, later, row)?;
    }
    if arrival.target.adds_columns && is_complete {
        add_columns(arrival, table, copy.as_deref(), row)?;
    }
    Ok(true)
}

/// Removes the columns that neither the copy has, nor the source at a `later` time.
fn drop_dead_columns(
    arrival: &Arrival<'_>,
    table: &TargetTable,
    later: &Shape,
    row: &mut Row<'_>,
) -> Result<(), HandlerError> {
    let is_dead = |name: &&str| table.position(name).is_none() && !contains(&later.columns, name);
    let dead = Vec::from_iter(names(arrival, row).filter(is_dead).map(String::from));
    let Some(first) = dead.first() else { return Ok(()) };
    row.columns.retain(|(name, _)| !contains(&dead, name));
    let copy = arrival.open(&table.name)?;
    if dead.iter().any(|name| !contains(&copy.former_columns, name)) {
        copy.set_shape(arrival.tx, later, &dead)?;
        arrival.session.invalidate();
    }
    if let Some(lacking) = later.columns.iter().find(|name| row.lacks(name)) {
        arrival.diverge(&copy, Divergence::RenamedColumn { from: first.clone(), to: lacking.clone() })?;
    }
    Ok(())
}

/// Adds the new columns of a row to its table, unless another has vanished with them.
fn add_columns(
    arrival: &Arrival<'_>,
    table: &TargetTable,
    copy: Option<&CopiedTable>,
    row: &Row<'_>,
) -> Result<(), HandlerError> {
    let shape = copy.and_then(|copy| copy.shape.as_ref());
    let new = Vec::from_iter(names(arrival, row).filter(|name| table.position(name).is_none()));
    let was_published = |name: &str| shape.is_none_or(|shape| contains(&shape.columns, name));
    let mut vanished = table.columns.iter().map(|column| &column.name).filter(|name| row.lacks(name));
    let Some(first) = new.first() else { return Ok(()) };
    let has_key = row.key.iter().all(|name| table.position(name).is_some());
    if !has_key {
        return Ok(());
    }
    if let Some(vanished) = vanished.find(|name| was_published(name)) {
        return Err(HandlerError::Blocked(format!(
            "table {0} has no column named {first}, and the event lacks {vanished}; if {vanished} was renamed to \
             {first}, run ALTER TABLE {1} RENAME COLUMN {2} TO {3} on the copy; otherwise add the column",
            table.name,
            quote(&table.name),
            quote(vanished),
            quote(first)
        )));
    }
    let name = quote(&table.name);
    let has_rows = arrival.tx.prepare(&format!("SELECT 1 FROM main.{name}"))?.exists([])?;
    for column in new {
        arrival.tx.execute_batch(&table.add_column_statement(column))?;
        arrival.session.invalidate();
        let notice = CopyNotice::ColumnAdded { table: table.name.clone(), column: column.into() };
        arrival.session.push(Effect::Notice(notice));
        // The source's default is unknown, but a resync that has announced the column brings its values.
        let is_resent = copy.is_some_and(|copy| copy.active_at.is_some()) && was_published(column);
        if has_rows && !is_resent {
            arrival.diverge(&*arrival.open(&table.name)?, Divergence::AddedColumn { column: column.into() })?;
        }
    }
    Ok(())
}

/// A value from before the table was last brought in line may have a former type.
fn has_current_types(arrival: &Arrival<'_>, copy: &CopiedTable) -> bool {
    !copy.shape.as_ref().is_some_and(|shape| arrival.is_before(shape.typed_at()))
}

/// Looks for evidence in a row that was just written that the copy computes a column differently from the source.
pub(super) fn check_formulas(
    arrival: &Arrival<'_>,
    copy: &CopiedTable,
    plan: &WritePlan,
    row: &Row<'_>,
) -> Result<(), HandlerError> {
    if row.omitted.is_empty()
        && has_current_types(arrival, copy)
        && let Some(column) = plan.miscomputed_column(arrival.tx, row)?
    {
        arrival.diverge(copy, Divergence::ChangedType { column: column.into() })?;
    }
    Ok(())
}

/// Looks for evidence in a complete row that the copy's columns differ from the source's.
pub(super) fn observe(
    arrival: &Arrival<'_>,
    copy: &CopiedTable,
    plan: &WritePlan,
    row: &Row<'_>,
) -> Result<(), HandlerError> {
    let previous = copy.shape.as_ref();
    if has_current_types(arrival, copy)
        && let Some(column) = plan.converted_column(arrival.tx, row)?
    {
        arrival.diverge(copy, Divergence::ChangedType { column: column.into() })?;
    }
    let Some(at) = arrival.at else { return Ok(()) };
    let omitted = row.omitted.iter().filter(|name| row.position(name).is_none());
    let columns = names(arrival, row).chain(omitted.map(String::as_str));
    if let Some(shape) = previous {
        if shape.key == row.key && shape.has_columns(columns.clone()) {
            return Ok(());
        }
        if at <= shape.at {
            return observe_earlier(arrival, copy, shape, plan, row);
        }
    }
    let before = previous.map_or(&[][..], |shape| &shape.columns);
    let mut new = columns.clone().filter(|name| !contains(before, name));
    let vanished = before.iter().filter(|name| row.lacks(name) && plan.table.position(name).is_some());
    if let Some(column) = new.clone().find(|name| contains(&copy.former_columns, name)) {
        arrival.diverge(copy, Divergence::ReturnedColumn { column: column.into() })?;
    } else if let Some((from, to)) = vanished.clone().next().zip(new.next()) {
        arrival.diverge(copy, Divergence::RenamedColumn { from: from.clone(), to: to.into() })?;
    } else if let Some(divergence) = hidden::find_stale_column(arrival.tx, copy, &plan.table, vanished)? {
        arrival.diverge(copy, divergence)?;
    }
    let shape = Shape::new(row.key.clone(), columns.map(String::from).collect(), at);
    copy.set_shape(arrival.tx, &shape, &[])?;
    arrival.session.invalidate();
    Ok(())
}

/// Looks for values that a row writes to columns which the source no longer published at a `later` time.
fn observe_earlier(
    arrival: &Arrival<'_>,
    copy: &CopiedTable,
    later: &Shape,
    plan: &WritePlan,
    row: &Row<'_>,
) -> Result<(), HandlerError> {
    if !arrival.is_before(later.at) {
        return Ok(());
    }
    let mut stale = Vec::new();
    for (name, (_, value)) in names(arrival, row).zip(&row.columns) {
        if *value != SqlValue::Null && !contains(&later.columns, name) && plan.table.stored_column(name).is_some() {
            stale.push(name.to_owned());
        }
    }
    let Some(first) = stale.first() else { return Ok(()) };
    if stale.iter().any(|name| !contains(&copy.former_columns, name)) {
        copy.set_shape(arrival.tx, later, &stale)?;
        arrival.session.invalidate();
    }
    Ok(arrival.diverge(copy, Divergence::FormerColumn { column: first.clone() })?)
}
