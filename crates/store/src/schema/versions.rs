//! The schema versions of earlier releases.
//!
//! | schema | release | differences from the current schema |
//! |---|---|---|
//! | 5 | 1b53c8f | lacks `outboxd_inbox_waiting` and three columns; older triggers and table definitions |
//! | 1 | bc4fd0f | older triggers and table definitions |
//!
//! The numbering restarted between these releases, so 5 is older than 1. No release wrote 2, 3 or 4.
//!
//! Release 666941e has the current version, with [slower triggers](is_slower_trigger).

use rusqlite::{Connection, Transaction};
use twox_hash::XxHash64;

use crate::schema;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::sql_text::normalize;

const STEP: &str = "upgrade the schema";

pub const SCHEMA_1B53C8F: i64 = 5;

pub(crate) const SCHEMA_BC4FD0F: i64 = 1;

/// The schema versions of earlier releases, oldest first.
pub(super) const RELEASED: [i64; 2] = [SCHEMA_1B53C8F, SCHEMA_BC4FD0F];

/// A `NOT NULL` column that schema 5 lacks.
pub struct AddedColumn {
    pub table: &'static str,
    pub name: &'static str,
    pub(crate) sql_type: &'static str,
    pub default: &'static str,
}

const ADDED_COLUMNS: &[AddedColumn] = &[
    AddedColumn { table: "outboxd_inbox_position", name: "stale", sql_type: "INTEGER", default: "0" },
    AddedColumn { table: "outboxd_inbox_position", name: "missed", sql_type: "INTEGER", default: "0" },
    AddedColumn { table: "outboxd_suspects", name: "subjects", sql_type: "TEXT", default: "''" },
];

/// Returns true for the schema version of an earlier release.
pub fn is_released(version: i64) -> bool {
    RELEASED.contains(&version)
}

/// Returns whether this is the SQL of a trigger of release 666941e that has been replaced with a faster one.
///
/// Together they accept and store the same rows as the current triggers. A database that has them is therefore valid, as
/// is one that an application's migrations create with that release's `db schema`.
pub(super) fn is_slower_trigger(sql: &str) -> bool {
    // Those of outboxd_guard_insert, outboxd_time_insert, outboxd_time_update and outboxd_touch_update.
    const HASHES: [u64; 4] =
        [0x4112_ee18_7155_92bf, 0x86a4_b189_3dc8_0cae, 0x8710_3d5f_63e1_ad40, 0x1976_26ea_9f99_ab78];
    HASHES.contains(&XxHash64::oneshot(0, normalize(sql).as_bytes()))
}

/// Adds the columns that the tables of an earlier release lack.
pub(crate) fn add_columns(tx: &Transaction<'_>) -> Result<()> {
    for AddedColumn { table, name, sql_type, default } in missing_columns(tx)? {
        tx.execute_batch(&format!("ALTER TABLE {table} ADD COLUMN {name} {sql_type} NOT NULL DEFAULT {default}"))
            .step(STEP)?;
    }
    Ok(())
}

pub fn missing_columns(conn: &Connection) -> Result<Vec<&'static AddedColumn>> {
    let mut missing = Vec::new();
    for added in ADDED_COLUMNS {
        let columns = schema::columns(conn, added.table).step(STEP)?;
        if !columns.is_empty() && !columns.iter().any(|name| name == added.name) {
            missing.push(added);
        }
    }
    Ok(missing)
}
