//! Ends a [resync](super::resync) by removing the rows that have had no event since it began.
//!
//! A sweep takes many short transactions, between which events are applied as usual. Its cursor is a row of
//! `outboxd_meta`, so it continues after a crash.

use std::time::Instant;

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use super::displaced;
use super::divergence::Divergence;
use super::relay::Path;
use super::scan::KeyScan;
use super::session::{CopySession, Effect};
use super::state::{CopiedTable, OWN_CHANGES, Phase, Resync, WRITE};
use super::versions::RowKey;
use outboxd_capture::markers::End;
use outboxd_event::{Millis, text};
use outboxd_inbox::handlers::HandlerError;
use outboxd_inbox::handlers::copier::CopyNotice;
use outboxd_inbox::handlers::enforcement::{Enforcement, EnforcementGuard};
use outboxd_inbox::handlers::inboxes::Inbox;
use outboxd_inbox::types::TableTarget;
use outboxd_store::schema::meta::{self, Cache, Family};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::writes::pacer::TIME_BUDGET;

pub const SWEEPS: Family<Cache<Progress>> = meta::COPY_SWEEP.typed();

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Progress {
    inbox: String,
    copy: i64,
    cursor: Vec<OwnedValue>,
    removed: u64,
}

impl Progress {
    fn next(conn: &Connection, inbox: &str) -> Result<Option<Self>> {
        for copy in SWEEPS.list(conn)? {
            if let Some(progress) = SWEEPS.of(copy).get(conn)?.filter(|progress| progress.inbox == inbox) {
                return Ok(Some(progress));
            }
        }
        Ok(None)
    }
}

pub(super) fn schedule(tx: &Transaction<'_>, inbox: &str, copy: &CopiedTable) -> Result<()> {
    let progress = Progress { inbox: inbox.into(), copy: copy.id, ..Progress::default() };
    SWEEPS.of(progress.copy).set(tx, &progress)
}

/// Returns whether an inbox has a table to sweep.
pub(crate) fn is_due(conn: &Connection, inbox: &str) -> Result<bool> {
    Ok(Progress::next(conn, inbox)?.is_some())
}

/// A table whose resync has brought all its rows.
#[derive(Clone, Copy)]
struct Sweep<'a> {
    copy: &'a CopiedTable,
    resync: &'a Resync,
    end: &'a End,
}

impl<'a> Sweep<'a> {
    fn of(copy: &'a CopiedTable) -> Option<Self> {
        let resync = copy.resync.as_ref().filter(|resync| resync.phase == Phase::Sweeping)?;
        Some(Self { copy, resync, end: resync.end.as_ref()? })
    }
}

/// How a sweep has ended.
enum SweepOutcome {
    Swept,
    /// The table has several sources.
    Shared,
    Abandoned(Divergence),
}

/// The sweeps of one inbox during one transaction.
pub(crate) struct Sweeper<'a> {
    pub(crate) tx: &'a Transaction<'a>,
    pub(crate) inbox: &'a Inbox,
    pub(crate) session: &'a CopySession,
    pub(crate) enforcement: &'a EnforcementGuard<'a>,
    pub(crate) now: Millis,
}

impl Sweeper<'_> {
    /// Sweeps for a while. With the `failure` of the previous transaction, the sweep that may have caused it is given up.
    pub(crate) fn run(&self, failure: Option<&str>) -> Result<()> {
        let tx = self.tx;
        let deadline = Instant::now() + TIME_BUDGET;
        while let Some(mut progress) = Progress::next(tx, self.inbox.name())? {
            let copy = CopiedTable::get(tx, progress.copy)?;
            // Otherwise another resync has begun, or the source was removed.
            if let Some(sweep) = copy.as_ref().and_then(Sweep::of) {
                let outcome = match (failure, self.target_of(sweep.copy)) {
                    (Some(reason), _) => Some(failed(reason)),
                    (None, None) => Some(failed("the table's handler has changed")),
                    (None, Some(target)) => self.attempt(sweep, target, &mut progress, deadline)?,
                };
                let Some(outcome) = outcome else {
                    sweep.copy.set_resync(tx, sweep.resync, self.now)?;
                    return SWEEPS.of(progress.copy).set(tx, &progress);
                };
                self.end(sweep, outcome, progress.removed)?;
            }
            SWEEPS.of(progress.copy).delete(tx)?;
            if failure.is_some() || Instant::now() >= deadline {
                break;
            }
        }
        Ok(())
    }

    /// Returns the configuration of a table's handler, unless that has gained or lost its source column.
    fn target_of(&self, copy: &CopiedTable) -> Option<&TableTarget> {
        let had_source_column = !copy.label.is_empty();
        let target = self.inbox.table_target(&format!("{}.snapshot", copy.aggregate_type))?;
        if target.source_column.is_some() == had_source_column { Some(target) } else { None }
    }

    /// Sweeps in a savepoint, because a trigger of the application can refuse a deletion.
    fn attempt(
        &self,
        sweep: Sweep<'_>,
        target: &TableTarget,
        progress: &mut Progress,
        deadline: Instant,
    ) -> Result<Option<SweepOutcome>> {
        self.enforcement.set(Enforcement { foreign_keys: false, triggers: target.fires_triggers })?;
        self.tx.execute_batch("SAVEPOINT outboxd_sweep").step(WRITE)?;
        let mark = self.session.mark();
        let outcome = match self.sweep(sweep, target, progress, deadline) {
            Ok(outcome) => outcome,
            Err(HandlerError::Store(error)) => return Err(error),
            Err(error) if self.tx.is_autocommit() => return Err(StoreError::RolledBack(error.into_reason())),
            Err(error) => {
                self.tx.execute_batch("ROLLBACK TO outboxd_sweep").step(WRITE)?;
                self.session.roll_back(mark);
                Some(failed(&error.into_reason()))
            }
        };
        self.tx.execute_batch("RELEASE outboxd_sweep").step(WRITE)?;
        Ok(outcome)
    }

    /// Returns `None` if the time is up before the end of the table.
    fn sweep(
        &self,
        Sweep { copy, resync, end }: Sweep<'_>,
        target: &TableTarget,
        progress: &mut Progress,
        deadline: Instant,
    ) -> std::result::Result<Option<SweepOutcome>, HandlerError> {
        // A change after the scan began follows the first marker in the stream, unless that was published again.
        const IS_OVERTAKEN: &str = "SELECT 1 FROM outboxd_copy_rows WHERE copy = ?1 AND generation < ?2 AND at > ?3";
        let tx = self.tx;
        let is_first = progress.cursor.is_empty();
        let rivals = copy.rivals(tx)?;
        if target.table.is_none() && copy.is_replaced(&rivals) {
            return Ok(Some(SweepOutcome::Abandoned(Divergence::ReplacedTable)));
        }
        if !rivals.is_empty() {
            // Other sources are reported as a conflict, but two nodes that copy each other are not.
            let is_reported = rivals.iter().any(|rival| rival.aggregate_type != OWN_CHANGES);
            let is_in_doubt = !is_reported && copy.divergence.as_ref().is_some_and(Divergence::may_lack_deletions);
            return Ok(Some(if is_in_doubt {
                SweepOutcome::Abandoned(Divergence::Unswept)
            } else {
                SweepOutcome::Shared
            }));
        }
        if is_first && tx.exists(IS_OVERTAKEN, (copy.id, copy.generation, end.scanned_at))? {
            return Ok(Some(SweepOutcome::Abandoned(Divergence::ResyncOvertaken)));
        }
        let label = target.source_column.as_deref().map(|column| (column, copy.label.as_str()));
        let scan = KeyScan::new(tx, &copy.table, &resync.key, label)?;
        let is_extra = |key: &RowKey| Ok::<_, HandlerError>(key.generation(tx, copy.id)? != Some(copy.generation));
        let path =
            Path { via: None, source: &copy.source, table: &end.table, own_source: &self.inbox.settings.own_source };
        path.relay(tx, self.session, &scan.plan.table, || {
            // A displaced row could otherwise return behind the cursor.
            if is_first {
                progress.removed += scan.remove_displaced(tx, is_extra)? + scan.delete_without_key(tx)?;
            }
            loop {
                let page = scan.page(tx, &mut progress.cursor)?;
                if page.is_empty() {
                    return Ok(Some(SweepOutcome::Swept));
                }
                for (row, key) in &page {
                    if is_extra(key)? {
                        scan.plan.delete(tx, row)?;
                        progress.removed += 1;
                    }
                }
                if Instant::now() >= deadline {
                    return Ok(None);
                }
            }
        })
    }

    fn end(&self, Sweep { copy, resync, end }: Sweep<'_>, outcome: SweepOutcome, removed: u64) -> Result<()> {
        let is_swept = match outcome {
            SweepOutcome::Swept => true,
            SweepOutcome::Shared => false,
            SweepOutcome::Abandoned(divergence) => {
                copy.abandon_resync(self.tx)?;
                return self.session.diverge(self.tx, &CopiedTable { is_recent: false, ..copy.clone() }, divergence);
            }
        };
        copy.set_resync(self.tx, &Resync { phase: Phase::Finished, ..resync.clone() }, self.now)?;
        displaced::wake(self.tx, &copy.table, self.now).step(WRITE)?;
        copy.settle(self.tx, is_swept.then_some(end.scanned_at))?;
        self.session.invalidate();
        let table = copy.table.clone();
        let source = copy.source_name().into();
        let removed = is_swept.then_some(removed);
        self.session.push(Effect::Notice(CopyNotice::Resynced { table, source, removed }));
        Ok(())
    }
}

fn failed(reason: &str) -> SweepOutcome {
    SweepOutcome::Abandoned(Divergence::SweepFailed { reason: text::sanitize_reason(reason) })
}
