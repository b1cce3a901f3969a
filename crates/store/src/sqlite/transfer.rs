//! Copies rows between two connections whose tables have the same columns.

use rusqlite::types::ToSqlOutput;
use rusqlite::{Connection, Transaction, params_from_iter};

use super::error::{Result, Step};

const STEP: &str = "copy a table";

/// Replaces all rows of `table` by those in `from`.
pub fn replace_table(tx: &Transaction<'_>, from: &Connection, table: &str) -> Result<()> {
    tx.execute(&format!("DELETE FROM {table}"), []).step(STEP)?;
    copy_rows(tx, from, table, "TRUE")
}

/// Copies the rows that meet an SQL condition. Each replaces the row that has its key.
pub fn copy_rows(tx: &Transaction<'_>, from: &Connection, table: &str, condition: &str) -> Result<()> {
    let mut select = from.prepare(&format!("SELECT * FROM {table} WHERE {condition}")).step(STEP)?;
    let width = select.column_count();
    let columns = select.column_names().join(", ");
    let parameters = vec!["?"; width].join(", ");
    let mut insert = tx.prepare(&format!("REPLACE INTO {table} ({columns}) VALUES ({parameters})")).step(STEP)?;
    let mut rows = select.query([]).step(STEP)?;
    while let Some(row) = rows.next().step(STEP)? {
        let values = (0..width).map(|index| ToSqlOutput::Borrowed(row.get_ref_unwrap(index)));
        insert.execute(params_from_iter(values)).step(STEP)?;
    }
    Ok(())
}
