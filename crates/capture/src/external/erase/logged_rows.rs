//! Finds the rows of erased aggregates in the change log, and prunes the log past those rows.
//!
//! A single row of the log cannot be deleted or changed, because the reader would mistake that for a gap.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use rusqlite::Connection;

use crate::common::cursor;
use crate::external::admin::prune::{self, read_log};
use crate::external::admin::read_only;
use crate::external::application;
use crate::external::changes::compare::Scanner;
use crate::external::log::row::Row;
use crate::external::log::{self, Continuity, FIRST_VALUE, STEP, layout};
use crate::external::restore::returned::tombstone::stored_hash;
use crate::external::store::{READ, State};
use outboxd_event::AggregateKey;
use outboxd_store::outbox::replay::is_erased;
use outboxd_store::schema::{self, SchemaLayout};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::guest::gate::{self, Occasion, Request};
use outboxd_store::sqlite::guest::{GuestReader, Locking};
use outboxd_store::sqlite::separate_wal;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::lossy;

/// What an external capture holds about the aggregates that are being erased.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoggedRows {
    /// The application's file.
    pub path: PathBuf,
    /// The number of rows that these aggregates have in the log.
    pub rows: u64,
    /// How many of those rows the reader has not read, by aggregate.
    pub unread: BTreeMap<AggregateKey, u64>,
    /// The aggregates that have a hash, because their table had the row when it was last read.
    pub hashed: Vec<AggregateKey>,
    /// The aggregates in `hashed` whose rows are gone, although a read-only capture has not noticed that yet.
    pub deleted: Vec<AggregateKey>,
    /// The types of the erased aggregates whose key is the rowid, which a rebuild or VACUUM can change.
    pub renumbered: BTreeSet<String>,
    /// The number of events that these aggregates have in an inline outbox in the application's file.
    pub inline_events: u64,
    /// Some of the aggregates are captured rows, which get a tombstone.
    pub has_captured_rows: bool,
    /// The application may be using its file without SQLite's locks, so another program must not open the file.
    pub may_lack_locks: bool,
    /// The end of the log, which is also the end of a transaction.
    end: i64,
}

impl LoggedRows {
    /// Returns `None` unless the database has an external capture.
    pub fn read(own: &Connection, aggregates: &BTreeSet<AggregateKey>) -> Result<Option<Self>> {
        let Some(state) = State::read(own, None)? else { return Ok(None) };
        let mut found = Self { path: state.file.path.clone(), ..Self::default() };
        for aggregate in aggregates {
            if stored_hash(own, aggregate)?.is_some() {
                found.hashed.push(aggregate.clone());
            }
        }
        for record in state.records.values() {
            let has_erased_row = aggregates.iter().any(|aggregate| *aggregate.kind == record.spec.aggregate_type);
            found.has_captured_rows |= has_erased_row;
            if has_erased_row && record.spec.rowid_key().is_some() {
                found.renumbered.insert(record.spec.aggregate_type.clone());
            }
        }
        // The rows may be in commits that no snapshot shows.
        separate_wal::diagnose(&state.file.path)?;
        found.may_lack_locks = may_lack_locks(own, &state.file.path)?;
        let searched = read_log(own, &state.file.path, |snapshot| found.clone().search(snapshot, &state, aggregates))?;
        let mut found = searched.unwrap_or(found);
        if state.file.is_read_only() {
            if found.rows > 0 {
                let advice = read_only::removal_advice();
                return Err(StoreError::Refused(format!(
                    "the change log outboxd_changes still has rows to erase, but this read-only capture no longer uses \
                     the log and its triggers, and cannot prune the log; {advice}"
                )));
            }
            found.deleted = found.find_deleted(own, &state)?;
        }
        Ok(Some(found))
    }

    fn find_deleted(&self, own: &Connection, state: &State) -> Result<Vec<AggregateKey>> {
        const KEY: &str = "SELECT key FROM outboxd_log_rows WHERE capture = ?1 AND id = ?2";
        let mut deleted = Vec::new();
        if application::is_missing_or_empty(&self.path) {
            return Ok(deleted);
        }
        let mut reader = GuestReader::with_locking(&self.path, Locking::Never);
        for (capture, record) in state.table_records().filter(|(_, record)| record.definition.is_some()) {
            for aggregate in self.hashed.iter().filter(|aggregate| *aggregate.kind == record.spec.aggregate_type) {
                let key: Option<Vec<u8>> =
                    own.fetch_optional(KEY, (capture, &*aggregate.id), |row| row.get(0)).step(READ)?;
                let Some(key) = key else { continue };
                let exists = reader.read(|snapshot| {
                    cursor::substitute_collations(snapshot).step(STEP)?;
                    Scanner::of(snapshot, record)?.has_row(snapshot, aggregate.id.as_bytes(), &key)
                })?;
                if !exists {
                    deleted.push(aggregate.clone());
                }
            }
        }
        Ok(deleted)
    }

    fn search(mut self, snapshot: &Connection, state: &State, aggregates: &BTreeSet<AggregateKey>) -> Result<Self> {
        self.inline_events = count_inline_events(snapshot, aggregates)?;
        let position = state.cursor.position;
        let read_up_to = match log::continuity(snapshot, position)? {
            Continuity::Intact { .. } => position.map_or(0, |position| position.seq),
            Continuity::Missing | Continuity::Broken(_) | Continuity::Pruned { .. } => 0,
        };
        let mut statement = snapshot.prepare("SELECT * FROM outboxd_changes ORDER BY seq").step(STEP)?;
        let mut rows = statement.query([]).step(STEP)?;
        while let Some(row) = rows.next().step(STEP)? {
            self.end = row.get(0).step(STEP)?;
            let Some(layout) = state.layouts.get(&layout::split(row.get(1).unwrap_or(0)).0) else { continue };
            let key = (FIRST_VALUE..FIRST_VALUE + layout.key_len()).map_while(|index| row.get_ref(index).ok());
            let Some(Row { id, .. }) = Row::new(layout, key.map(OwnedValue::from).collect()) else { continue };
            if let Some(aggregate) = aggregates.get(&AggregateKey::new(layout.aggregate_type(), &lossy(&id))) {
                self.rows += 1;
                if self.end > read_up_to {
                    *self.unread.entry(aggregate.clone()).or_default() += 1;
                }
            }
        }
        Ok(self)
    }

    /// Prunes the log up to where it ended when it was searched. Returns false, and changes nothing, if the reader has
    /// not read that far.
    pub fn prune(&self, own: &Connection) -> Result<bool> {
        let position = State::read(own, None)?.and_then(|state| state.cursor.position);
        let Some(position) = position.filter(|position| position.seq >= self.end) else { return Ok(false) };
        let pruned = prune::up_to(own, &self.path, position, self.end)?;
        Ok(pruned.is_some())
    }
}

/// Returns true unless the daemon itself could safely write to the application's file.
fn may_lack_locks(own: &Connection, path: &Path) -> Result<bool> {
    if application::is_missing_or_empty(path) {
        return Ok(false);
    }
    let occasion = Occasion::Routine { is_stable: true, is_overwritten: false };
    let request = Request { occasion, uses_lock_directory: application::uses_lock_directory(own)? };
    Ok(!matches!(gate::check(path, request), Ok(None)))
}

fn count_inline_events(application: &Connection, aggregates: &BTreeSet<AggregateKey>) -> Result<u64> {
    const SQL: &str = concat!(
        "SELECT count(*) FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND NOT ",
        is_erased!()
    );
    if !matches!(schema::inspect(application)?, SchemaLayout::Ours { .. }) {
        return Ok(0);
    }
    let mut events = 0;
    for aggregate in aggregates {
        let count: i64 = application.fetch_one(SQL, [&*aggregate.kind, &*aggregate.id], |row| row.get(0)).step(STEP)?;
        events += count.unsigned_abs();
    }
    Ok(events)
}
