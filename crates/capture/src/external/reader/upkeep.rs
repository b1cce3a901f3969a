//! The reader's writes to the application's file: it repairs the triggers, prunes the log, and rolls back a hot journal.
//!
//! Before each write, the reader asks the [`gate`] whether it may open the file. Reading continues while a write is
//! refused or fails.

use std::time::{Duration, Instant};

use rusqlite::Transaction;

use super::context::{Context, Outbox};
use super::file::ApplicationFile;
use super::observe::{History, View};
use super::progress::Progress;
use super::repair::Repair;
use super::schedule::{MAX_POSTPONEMENT, PlanState};
use crate::external::admin::prune;
use crate::external::emit::removal::FinishedRows;
use crate::external::log;
use crate::external::notice::Notice;
use crate::external::write::job::Work;
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::guest::writer::{GuestWriter, Urgency, may_lack_space};
use outboxd_store::sqlite::guest::{Attempt, Refusal, Snapshot, gate};

/// A write is reported once it has been refused for this long.
const OVERDUE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    Repair,
    /// A repair without which the application cannot write, because its triggers have no usable log.
    Unblock,
    Prune,
    RollBack,
}

/// A write to the application's file that the gate keeps refusing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverdueWrite {
    pub kind: WriteKind,
    pub refusal: Refusal,
}

impl std::fmt::Display for OverdueWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let effect = match self.kind {
            WriteKind::Repair => "the triggers cannot be updated, so changes of new or migrated tables are delayed",
            WriteKind::Unblock => "the application's writes fail, because outboxd_changes cannot be repaired",
            WriteKind::Prune => "the change log cannot be pruned, so it grows",
            WriteKind::RollBack => {
                "an interrupted transaction cannot be rolled back, so the unread changes are delayed"
            }
        };
        write!(f, "{effect}: {}", self.refusal)
    }
}

/// The outcome of a write that did not fail with an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteStatus {
    Done,
    /// The repair is done, and the log has started anew.
    RestartedLog,
    /// The snapshot for the plan was discarded.
    Discarded,
    /// The write must wait, usually because the gate has refused it.
    Refused,
}

/// Consecutive refusals by the gate, and the time of the first refusal.
#[derive(Clone, Copy, Debug)]
struct Waiting {
    write: OverdueWrite,
    is_required: bool,
    since: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Upkeep {
    waiting: Option<Waiting>,
    /// Tracks the discarded snapshots while a repair is being planned.
    planning: Progress,
    /// The fingerprint of the schema whose repair the gate has refused. The repair is not planned again until the gate
    /// allows a write.
    refused_schema: Option<i64>,
}

impl Upkeep {
    pub(super) fn overdue(&self, now: Instant) -> Option<OverdueWrite> {
        let waiting = self.waiting?;
        let matters = waiting.is_required || waiting.write.refusal.needs_operator();
        (matters && waiting.since + OVERDUE <= now).then_some(waiting.write)
    }

    /// Forgets the refusals of a write that a snapshot has shown to be needless.
    pub(super) fn forget_needless_writes(&mut self, needs_repair: bool, needs_prune: bool) {
        self.waiting.take_if(|waiting| match waiting.write.kind {
            WriteKind::Repair | WriteKind::Unblock => !needs_repair,
            WriteKind::Prune => !needs_prune,
            WriteKind::RollBack => true,
        });
        if !needs_repair {
            self.planning.reset();
            self.plan_again();
        }
    }

    pub(super) fn plan_again(&mut self) {
        self.refused_schema = None;
    }

    /// Returns a writer if the gate allows one. The writer asks the gate again when it opens the file.
    fn writer(
        &mut self,
        file: &ApplicationFile,
        context: Context<'_>,
        kind: WriteKind,
        urgency: Urgency,
    ) -> Result<Option<GuestWriter>> {
        let since = self.waiting.take().map_or(context.now, |waiting| waiting.since);
        let mut request = file.request(context, since + MAX_POSTPONEMENT <= context.now)?;
        // The application's writes fail until this repair is done. Once the application has closed the file, the repair
        // must run without waiting for an operator to start a maintenance session.
        if kind == WriteKind::Unblock && request.uses_lock_directory {
            request.occasion = gate::Occasion::Explicit;
        }
        let Some(refusal) = gate::check(file.path(), request)? else {
            return Ok(Some(GuestWriter::new(file.path(), request, urgency)));
        };
        let is_required = urgency != Urgency::Optional;
        self.waiting = Some(Waiting { write: OverdueWrite { kind, refusal }, is_required, since });
        Ok(None)
    }

    /// Updates the triggers and the log. Unless the schema `is_settled`, tables that keep changing are left out.
    pub(super) fn repair(
        &mut self,
        file: &mut ApplicationFile,
        context: Context<'_>,
        outbox: &mut Outbox<'_>,
        history: &History,
        view: &View,
        is_settled: bool,
    ) -> Result<WriteStatus> {
        let plan_state = view.plan_state(context);
        let kind = if plan_state == PlanState::Blocking { WriteKind::Unblock } else { WriteKind::Repair };
        let follows_migration = plan_state == PlanState::Outdated;
        let urgency = if follows_migration { Urgency::DuringMigration } else { Urgency::Required };
        let writer = if context.settings.read_only { None } else { self.writer(file, context, kind, urgency)? };
        let may_be_restored = self.waiting.is_some_and(|waiting| waiting.write.refusal == Refusal::Unstable);
        if writer.is_none() && (may_be_restored || self.refused_schema == Some(view.schema.fingerprint)) {
            return Ok(WriteStatus::Refused);
        }
        // A repair that does not follow a migration is urgent, and is about to take the write lock anyway. It therefore
        // takes the shared lock for its snapshot sooner.
        let needs_lock =
            if follows_migration { self.planning.needs_lock(context.now) } else { self.planning.keeps_failing() };
        let plan = |snapshot: &Snapshot<'_>| Repair::plan(snapshot, context, history, view, is_settled);
        let Attempt::Kept(repair) = file.read(context, &mut self.planning, needs_lock, plan)? else {
            return Ok(WriteStatus::Discarded);
        };
        self.planning.reset();
        let outcome = if repair.restarts_log() { WriteStatus::RestartedLog } else { WriteStatus::Done };
        match (repair.needs_writer(), writer) {
            (false, _) => repair.execute(file, outbox, None)?,
            (true, Some(writer)) => repair.execute(file, outbox, Some(writer))?,
            (true, None) => {
                self.refused_schema = Some(view.schema.fingerprint);
                return Ok(WriteStatus::Refused);
            }
        }
        Ok(outcome)
    }

    /// Prunes the log up to `seq`, and deletes the rows of the emit table whose events are finished.
    pub(super) fn prune(
        &mut self,
        file: &mut ApplicationFile,
        context: Context<'_>,
        outbox: &mut Outbox<'_>,
        seq: i64,
        urgency: Urgency,
    ) -> Result<WriteStatus> {
        let Some(mut writer) = self.writer(file, context, WriteKind::Prune, urgency)? else {
            return Ok(WriteStatus::Refused);
        };
        let cursor = context.state.cursor;
        let finished = match cursor.emit_mark {
            Some(_) => FinishedRows::first(context.own)?,
            None => FinishedRows::default(),
        };
        // L3, E4: the position and the deliveries must survive a power failure.
        outbox.commit(Work::Sync)?;
        let position = cursor.position.unwrap_or_default();
        let in_one_transaction = writer.write(|tx: &Transaction<'_>| {
            log::prune(tx, position, seq)?;
            finished.delete(tx)
        });
        let deletion = match in_one_transaction {
            Err(error) if may_lack_space(&error) => {
                prune::log_in_parts(&mut writer, position, seq.min(position.seq))?;
                finished.delete_in_parts(&mut writer)?
            }
            in_one_transaction => in_one_transaction?,
        };
        if urgency == Urgency::Optional {
            drop(writer);
        } else {
            // The next step may prune again.
            writer.close_and_pause();
        }
        if !finished.is_empty() {
            // E1: The deletion must be on disk before the entries are removed. Otherwise a power failure could bring
            // back rows that have no entries.
            file.reader.sync()?;
            outbox.commit(Work::Forget(finished, deletion, context.clock))?;
        }
        Ok(WriteStatus::Done)
    }

    /// Rolls back the transaction that a crash of the application has interrupted. The reader does not leave this to
    /// the application, which may not start again for a long time.
    pub(super) fn roll_back(
        &mut self,
        file: &ApplicationFile,
        context: Context<'_>,
        outbox: &mut Outbox<'_>,
    ) -> Result<WriteStatus> {
        let Some(mut writer) = self.writer(file, context, WriteKind::RollBack, Urgency::Required)? else {
            return Ok(WriteStatus::Refused);
        };
        if file.copying.postpones_rollback(file.changed_at(context.now), context.now) {
            return Ok(WriteStatus::Refused);
        }
        writer.connect()?;
        outbox.notices.push(Notice::RolledBack);
        Ok(WriteStatus::Done)
    }
}
