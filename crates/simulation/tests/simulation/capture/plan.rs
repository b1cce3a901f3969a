//! The settings and the steps of one seed.

use outboxd_event::Millis;

use super::super::rng::Rng;
use super::queries::{self, Query};

/// Something that the application, an operator or the machine does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Action {
    Write,
    /// A write that fills the log without changing a row.
    IgnoredWrite,
    Rollback,
    /// A column is added or dropped.
    Migrate,
    /// A table is rebuilt, and loses its triggers.
    Rebuild,
    /// A rebuild changes rows and then creates the triggers again.
    RebuildAsItWas,
    DropTriggers,
    DropLog,
    EmptyLog,
    /// The application's file is deleted and created again.
    Reset,
    /// Both files are backed up, or one of them.
    Backup,
    RestoreApplication,
    RestoreOutbox,
    Backfill,
    /// The relay syncs outboxd's file, as it does before it publishes.
    Publish,
    Crash,
    PowerFailure,
    /// A write with the triggers switched off.
    UnloggedWrite,
    /// Rows are written to the emit table, some of them with the triggers switched off.
    Emit,
    EmitInvalid,
    /// The invalid rows are corrected or deleted.
    Correct,
    RebuildEmitTable,
    /// The relay delivers the custom events of some aggregates.
    Deliver,
}

impl Action {
    #[rustfmt::skip]
    pub(super) const ALL: &[Self] = &[
        Self::Write, Self::IgnoredWrite, Self::Rollback, Self::Migrate, Self::Rebuild, Self::RebuildAsItWas,
        Self::DropTriggers, Self::DropLog, Self::EmptyLog, Self::Reset, Self::Backup, Self::RestoreApplication,
        Self::RestoreOutbox, Self::Backfill, Self::Publish, Self::Crash, Self::PowerFailure, Self::UnloggedWrite,
        Self::Emit, Self::EmitInvalid, Self::Correct, Self::RebuildEmitTable, Self::Deliver,
    ];

    fn concerns_emit_table(self) -> bool {
        self >= Self::Emit
    }

    pub(super) fn stops_daemon(self) -> bool {
        matches!(self, Self::Crash | Self::PowerFailure | Self::RestoreOutbox)
    }

    /// Returns whether the first comparison must be complete. Until then, a change that is not logged cannot be told
    /// from what the table had before.
    pub(super) fn needs_baseline(self) -> bool {
        let is_logged = matches!(self, Self::Write | Self::IgnoredWrite | Self::Rollback);
        let concerns_daemon = matches!(self, Self::Publish | Self::Crash | Self::PowerFailure);
        !is_logged && !concerns_daemon
    }
}

/// A moment next to a transaction of the reader on outboxd's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Moment {
    BeforeBatch,
    AfterBatch,
    /// Before a job that must be synced, which is part of a repair or precedes a prune.
    BeforeSync,
    AfterSync,
}

impl Moment {
    pub(super) const ALL: &[Self] = &[Self::BeforeBatch, Self::AfterBatch, Self::BeforeSync, Self::AfterSync];
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) action: Action,
    /// The time from the previous step, unless `moment` comes earlier.
    pub(super) pause: Millis,
    pub(super) moment: Option<Moment>,
    /// The seed of its details, which therefore stay the same when other steps are removed.
    pub(super) seed: u64,
}

/// How the capture begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// The application creates its file later, so every row gets an event.
    NewFile,
    /// The existing rows get no events.
    Baseline,
    Backfill,
}

/// Whether the capture is read-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Triggers,
    ReadOnly,
    /// It begins as read-only, and each crash changes the setting.
    Switching,
}

/// Each as often as it is to be chosen.
#[rustfmt::skip]
const EMIT_ACTIONS: [Action; 10] = [
    Action::Emit, Action::Emit, Action::Emit, Action::Emit, Action::Deliver, Action::Deliver, Action::Deliver,
    Action::EmitInvalid, Action::Correct, Action::RebuildEmitTable,
];

pub(super) struct SeedPlan {
    pub(super) has_emit_table: bool,
    pub(super) queries: Vec<Query>,
    pub(super) mode: Mode,
    pub(super) start: Start,
    pub(super) journal_mode: &'static str,
    pub(super) batch_rows: usize,
    pub(super) chunk_rows: usize,
    pub(super) steps: Vec<Step>,
    /// Decides which snapshots are torn.
    pub(super) tears: Rng,
}

impl SeedPlan {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        // A seed with few kinds of faults reaches states that the others would destroy.
        let mut faults = vec![Action::Crash, Action::PowerFailure, Action::Backup];
        let optional =
            Action::ALL.iter().filter(|action| **action != Action::UnloggedWrite && !action.concerns_emit_table());
        faults.extend(optional.filter(|_| rng.one_in(3)));
        // The other seeds must converge without a round of verification.
        if seed.is_multiple_of(4) {
            faults.extend([Action::UnloggedWrite; 3]);
        }
        let has_emit_table = seed.is_multiple_of(3);
        let steps = (0..rng.between(15, 45) * if has_emit_table { 2 } else { 1 }).map(|_| {
            let action = if has_emit_table && rng.one_in(2) {
                rng.pick(&EMIT_ACTIONS)
            } else if rng.one_in(2) {
                Action::Write
            } else {
                rng.pick(&faults)
            };
            let moment = rng.one_in(2).then(|| rng.pick(Moment::ALL));
            let pause = if moment.is_some() { 3_500 } else { rng.pick(&[0, 0, 0, 100, 1_000, 3_500]) };
            Step { action, pause, moment, seed: rng.next() }
        });
        let steps = steps.collect();
        let has_queries = matches!(seed % 7, 1 | 3 | 5);
        Self {
            steps,
            has_emit_table,
            // A generator of their own keeps the rest of the plan independent of the queries.
            queries: if has_queries { queries::choose(&mut Rng::new(!seed)) } else { Vec::new() },
            mode: match seed % 5 {
                1 if !has_emit_table => Mode::ReadOnly,
                0 if !has_emit_table => Mode::Switching,
                _ => Mode::Triggers,
            },
            start: rng.pick(&[Start::NewFile, Start::Baseline, Start::Backfill]),
            batch_rows: rng.pick(&[1, 3, 100]),
            chunk_rows: rng.pick(&[1, 3, 100]),
            journal_mode: rng.pick(&["wal", "wal", "delete", "truncate", "persist"]),
            tears: rng,
        }
    }
}
