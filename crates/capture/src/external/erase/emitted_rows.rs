//! Finds and deletes the rows of the emit table that belong to aggregates which are erased.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use rusqlite::{Connection, Transaction};

use crate::external::admin::prune::{read_if_owned, writer_if_owned};
use crate::external::emit::removal::delete_rows;
use crate::external::emit::store::{self, IntakeOutcome, READ};
use crate::external::log::emit_table::{EmitTable, Mark, STEP};
use crate::external::store::CapturedFile;
use outboxd_event::AggregateKey;
use outboxd_store::outbox::replay::is_erased;
use outboxd_store::outbox::rows;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;

/// The rows that one transaction deletes.
const ROWS_PER_TRANSACTION: usize = 250;

/// The rows of the emit table that belong to the aggregates which are being erased.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EmittedRows {
    /// The application's file.
    path: PathBuf,
    rows: Vec<Mark>,
    /// How many of the rows have no event yet, by aggregate.
    pub unsent: BTreeMap<AggregateKey, u64>,
    /// The event ids of the rows that have no event yet.
    pub unsent_ids: Vec<String>,
}

impl EmittedRows {
    /// Finds the rows of `aggregates`. The result is empty unless the database has an external capture.
    pub fn read(own: &Connection, aggregates: &BTreeSet<AggregateKey>) -> Result<Self> {
        let Some(CapturedFile { path, .. }) = CapturedFile::read(own)? else { return Ok(Self::default()) };
        let empty = Self { path: path.clone(), ..Self::default() };
        let found = read_if_owned(own, &path, |snapshot| empty.clone().search(own, snapshot, aggregates))?;
        Ok(found.unwrap_or(empty))
    }

    fn search(mut self, own: &Connection, snapshot: &Connection, wanted: &BTreeSet<AggregateKey>) -> Result<Self> {
        const SQL: &str = "SELECT _rowid_, aggregate_type, aggregate_id FROM outboxd_emit";
        let emit_table = match EmitTable::read(snapshot)? {
            EmitTable::Missing => return Ok(self),
            EmitTable::Unusable(why) => return Err(StoreError::Refused(why)),
            usable => usable,
        };
        let has_entries = store::exists(own)?;
        let mut statement = snapshot.prepare(SQL).step(STEP)?;
        let mut keys = statement.query([]).step(STEP)?;
        while let Some(key) = keys.next().step(STEP)? {
            let aggregate = rows::key(key, 1).step(STEP)?;
            if !wanted.contains(&aggregate) {
                continue;
            }
            let Some(row) = emit_table.row(snapshot, key.get(0).step(STEP)?)? else { continue };
            self.rows.push(Mark { number: row.number, hash: row.hash });
            let entry = if has_entries { store::entry(own, row.number)? } else { None };
            if !entry.is_some_and(|entry| entry.hash == row.hash && matches!(entry.outcome, IntakeOutcome::Taken(_))) {
                *self.unsent.entry(aggregate).or_default() += 1;
                self.unsent_ids.extend(row.event_id.as_value().as_str().ok().map(String::from));
            }
        }
        Ok(self)
    }

    pub fn count(&self) -> u64 {
        self.rows.len() as u64
    }

    /// Deletes the rows, and overwrites their bytes. The reader notices by itself that they are gone.
    pub fn delete(&self, own: &Connection) -> Result<()> {
        let Some(mut writer) = writer_if_owned(own, &self.path)? else { return Ok(()) };
        for rows in self.rows.chunks(ROWS_PER_TRANSACTION) {
            writer.write(|tx| delete_rows(tx, rows))?;
        }
        writer.sync()
    }
}

/// Returns the wanted aggregates that have a row in the emit table. The result is empty unless the database has an
/// external capture.
pub fn aggregates(own: &Connection, is_wanted: impl Fn(&AggregateKey) -> bool) -> Result<BTreeSet<AggregateKey>> {
    const SQL: &str = "SELECT aggregate_type, aggregate_id FROM outboxd_emit";
    let Some(CapturedFile { path, .. }) = CapturedFile::read(own)? else { return Ok(BTreeSet::new()) };
    let search = |snapshot: &Connection| {
        let mut found = BTreeSet::new();
        if !EmitTable::read(snapshot)?.is_usable() {
            return Ok(found);
        }
        let mut statement = snapshot.prepare(SQL).step(STEP)?;
        let mut rows = statement.query([]).step(STEP)?;
        while let Some(row) = rows.next().step(STEP)? {
            let aggregate = rows::key(row, 0).step(STEP)?;
            if is_wanted(&aggregate) {
                found.insert(aggregate);
            }
        }
        Ok(found)
    };
    Ok(read_if_owned(own, &path, search)?.unwrap_or_default())
}

/// Prevents the row with this event id from getting an event, even if a restore brings the row back. Returns false if
/// the row has got an event since the erasure found it.
pub fn suppress(tx: &Transaction<'_>, event_id: &str) -> Result<bool> {
    const HAS_EVENT: &str = concat!("SELECT 1 FROM outbox_events WHERE event_id = ?1 AND NOT ", is_erased!());
    store::create_tables(tx)?;
    store::remember_removed(tx, event_id, None)?;
    Ok(!tx.exists(HAS_EVENT, [event_id]).step(READ)?)
}
