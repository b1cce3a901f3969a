//! Erases the data of aggregates from the database, and in [`columns`] the excluded columns of unsent events.
//!
//! A reader connection takes an [`Inventory`] of the [`PLACES`], and short write transactions then erase the rows that
//! it has found. An outbox row is first emptied, and deleted only when its message has left the stream. An erasure that
//! is interrupted therefore leaves nothing that can be published again, and still knows where the messages are.
//!
//! # Invariants
//!
//! - An event that a destination is still owed is erased only by force or behind its row's [deletion](deletions),
//!   and never while it is being published.
//! - Version counters never go back.
//! - Every step can be repeated.

mod audit_log;
pub mod columns;
pub mod custom;
pub mod deletions;
pub mod excluded;
mod inbound;
mod outbound;
mod places;
pub mod reassigned;
pub mod related;
pub(super) mod restore;
pub mod secrets;
pub mod stream;
mod type_names;
pub mod undone;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use audit_log::ErasureRecord;
pub use audit_log::ErasureScope;
pub use outbound::Publications;
use outboxd_capture as capture;
use outboxd_capture::external::erase::emitted_rows;
use outboxd_capture::external::restore::returned;
use outboxd_event::{AggregateKey, AggregateName, Seq};
use outboxd_store::outbox::{generation, versions};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings, sidecar};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::locks::LockInspector;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::wal::{self, TruncateResult};
use outboxd_store::sqlite::writes::pacer::TIME_BUDGET;
use places::Eraser;
pub use places::PLACES;

const FIND: &str = "find the data of an aggregate";
const ERASE: &str = "erase the data of an aggregate";

/// The aggregates to erase.
pub type Aggregates = BTreeSet<AggregateKey>;

/// Something that an erasure would keep from arriving.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Undelivered {
    /// An event that is pending in the outbox.
    Pending,
    Failed,
    /// An event that this webhook is owed, or that has failed there.
    AtWebhook(String),
    /// An unprocessed inbound deletion that cannot be reduced to its key.
    InboundDeletion,
    /// A row of the change log that has no event yet.
    Change,
    /// A deleted row that a read-only capture has not noticed yet.
    Deletion,
    /// A row of the emit table that has no event yet.
    Emitted,
    /// A message that this durable consumer has not acknowledged.
    AtConsumer(String),
}

/// What the database holds about some aggregates.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// Later events are not erased.
    pub last_seq: Seq,
    /// The name of each of the [`PLACES`], in their order, with the rows that hold data there.
    pub rows: Vec<(&'static str, Vec<i64>)>,
    /// All outbox rows of the aggregates, including those that an earlier attempt has emptied.
    pub events: Vec<Seq>,
    /// The captured rows whose deletion stays with only its key, and those of these events that are not reduced yet.
    pub deleted_rows: Aggregates,
    pub deletions: Vec<Seq>,
    /// Whether the relay may still publish some of the events.
    pub has_undelivered_events: bool,
    pub undelivered: BTreeMap<(AggregateKey, Undelivered), u64>,
    /// The aggregates whose row in a table copy lacks a change that is erased.
    pub stale_copies: Aggregates,
}

impl Inventory {
    /// Looks through all places in one snapshot.
    pub fn read(conn: &Connection, aggregates: &Aggregates) -> Result<Self> {
        let _snapshot = conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step(FIND)?;
        let mut inventory = Self { last_seq: generation::highest_seq(conn)?, ..Self::default() };
        for place in PLACES {
            let rows = (place.find)(conn, aggregates, &mut inventory)?;
            inventory.rows.push((place.name, rows));
        }
        Ok(inventory)
    }

    fn add_undelivered(&mut self, aggregate: &AggregateKey, what: Undelivered) {
        *self.undelivered.entry((aggregate.clone(), what)).or_default() += 1;
    }
}

/// One transaction of an erasure.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum EraseStep {
    /// Secures the version counters, and writes the tombstones and the audit entries.
    Begin { aggregates: Vec<AggregateName>, reason: String, force: bool, scope: Option<ErasureScope> },
    /// Gives [reassigned] rows a fresh snapshot.
    Snapshot { rows: Vec<reassigned::ReassignedRow> },
    /// Reduces deletions to their keys.
    Reduce { events: Vec<Seq> },
    /// Puts deletions back into the outbox that only the stream has had.
    ReadBack { envelopes: Vec<String> },
    /// Erases rows that a [`Inventory`] has found.
    Rows { place: String, rows: Vec<i64>, force: bool },
    /// Keeps the rows of the emit table that have these ids from getting events.
    Suppress { event_ids: Vec<String> },
    /// Deletes outbox rows that were emptied.
    Prune { events: Vec<Seq> },
    /// Records that data is left which another attempt may remove.
    Unfinished { aggregates: Vec<AggregateName> },
}

/// How far a transaction has come before its time was up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EraseProgress {
    /// The number of leading items that were handled, which is at least one.
    pub processed: usize,
    /// How many of those still have their data, because they are being delivered.
    pub kept: usize,
}

impl EraseStep {
    /// Handles the first items, until the [`TIME_BUDGET`] is used up.
    pub fn run(&self, tx: &Transaction<'_>, actor: &str) -> Result<EraseProgress> {
        match self {
            Self::Begin { aggregates, reason, force, scope } => each(aggregates, |AggregateName(aggregate)| {
                let version = versions::secure(tx, aggregate, 0)?;
                returned::forget(tx, aggregate)?;
                returned::tombstone::record_erasure(tx, aggregate, version)?;
                stream::require_checks(tx)?;
                let record = ErasureRecord { reason: reason.clone(), forced: *force, version, scope: scope.clone() };
                audit_log::record(tx, actor, aggregate, &record).map(|()| true)
            }),
            Self::Snapshot { rows } => each(rows, |row| reassigned::snapshot(tx, row).map(|()| true)),
            Self::Reduce { events } => {
                let eraser = Eraser::new(tx, false)?;
                each(events, |seq| deletions::reduce(&eraser, *seq))
            }
            Self::ReadBack { envelopes } => each(envelopes, |envelope| deletions::read_back(tx, envelope)),
            Self::Rows { place, rows, force } => {
                let unknown = || {
                    StoreError::Refused(format!(
                        "this daemon cannot erase {place:?}; restart it with the same outboxd version as this command"
                    ))
                };
                let place = PLACES.iter().find(|known| known.name == place).ok_or_else(unknown)?;
                let eraser = Eraser::new(tx, *force)?;
                each(rows, |row| (place.erase)(&eraser, *row))
            }
            Self::Suppress { event_ids } => each(event_ids, |event_id| emitted_rows::suppress(tx, event_id)),
            // Retention deletes them later, if the application's foreign keys allow that.
            Self::Prune { events } if is_referenced(tx, "outbox_events")? => {
                Ok(EraseProgress { processed: events.len(), kept: 0 })
            }
            Self::Prune { events } => each(events, |seq| outbound::prune(tx, *seq).map(|()| true)),
            Self::Unfinished { aggregates } => {
                each(aggregates, |aggregate| audit_log::record_unfinished(tx, actor, aggregate).map(|()| true))
            }
        }
    }
}

/// Calls `erase`, which returns whether the item is gone, until the time is up.
fn each<T>(items: &[T], erase: impl Fn(&T) -> Result<bool>) -> Result<EraseProgress> {
    let started = Instant::now();
    let mut progress = EraseProgress::default();
    for item in items {
        progress.kept += usize::from(!erase(item)?);
        progress.processed += 1;
        if started.elapsed() >= TIME_BUDGET {
            break;
        }
    }
    Ok(progress)
}

/// Returns whether a table of the application has a foreign key to this one. Deleting a row would then fail, or
/// delete the application's rows too.
fn is_referenced(conn: &Connection, table: &str) -> Result<bool> {
    // The pattern saves reading the keys of every table while the write lock is held.
    const SQL: &str = "SELECT 1 FROM sqlite_master AS t WHERE type = 'table' AND sql LIKE '%REFERENCES%' || ?1 || '%'
        AND EXISTS (SELECT 1 FROM pragma_foreign_key_list(t.name) WHERE \"table\" = ?1 COLLATE NOCASE)";
    conn.exists(SQL, [table]).step(ERASE)
}

/// Tries once to empty the WAL, for a process that has no daemon's connections.
pub fn empty_wal(path: &Path) -> Result<TruncateResult> {
    /// How long the write lock is held while readers finish.
    const TIMEOUT: Duration = Duration::from_millis(2);
    if !connection::may_checkpoint(path) {
        return Ok(TruncateResult::Disabled);
    }
    let conn = connection::open(path, Access::Write, &ConnectionSettings::default())?.conn;
    let holders = LockInspector::new(&sidecar(Path::new(conn.path().unwrap_or_default()), "-shm"));
    wal::truncate(&conn, TIMEOUT, Box::new(move || holders.is_writing()), || ())
}

/// Tries once to empty the WAL of an external outbox, and returns whether it has. Any other outbox is left alone.
///
/// A comparison, such as the one for the snapshots of an erasure, reads the outbox almost without a pause. It stops only
/// when it must wait for the write lock, which no application needs in this file.
pub fn empty_wal_beside_capture(outbox: &Connection) -> Result<bool> {
    /// About the time of one chunk of a comparison.
    const TIMEOUT: Duration = Duration::from_millis(250);
    if capture::application_path(outbox)?.is_none() {
        return Ok(false);
    }
    let path = Path::new(outbox.path().unwrap_or_default());
    let conn = connection::open(path, Access::Write, &ConnectionSettings::default())?.conn;
    Ok(wal::truncate_after_readers(&conn, TIMEOUT)? == TruncateResult::Truncated)
}
