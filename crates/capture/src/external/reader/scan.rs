//! The rounds of a read-only capture, which compare only what may have changed.
//!
//! A statement that reads the same pages returns the same rows. Each table, and the documents of each query, are
//! therefore divided into *ranges*, and each range remembers the pages that SQLite has read for it. A range is *stale*
//! once one of those pages has changed. An id that has left its range is looked up: either the row is gone, or its new
//! range takes over the id.
//!
//! The ranges are a cache. A new reader builds them by comparing everything, and so does a capture whose schema or
//! hashes have changed. A slow *verification* compares the fresh ranges too, so a change that the pages do not show is
//! late but not lost.
//!
//! | Module | Purpose |
//! |---|---|
//! | `timer` | Decide when to work, and on which kind of work |
//! | `page_watch` | Find the pages that have changed |
//! | `ranges`, `id_file` | The ranges of a capture, and their ids |
//! | `missing` | The ids that have left their ranges |
//! | `tracked` | The state of one capture, and its tasks |
//! | `reading` | Perform a task in a snapshot |
//! | `results` | Commit what the snapshot has found |
//! | `bug` | The bugs that the property test injects |

mod bug;
mod id_file;
mod missing;
mod page_watch;
mod ranges;
mod reading;
mod results;
mod timer;
mod tracked;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use super::Next;
use super::comparer::concerns_one_table;
use super::context::{Context, Outbox};
use super::file::ApplicationFile;
use super::observe::View;
use super::progress::Progress;
use crate::external::changes::range_source::RangeSource;
use bug::Bug;
use id_file::IdFile;
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::guest::pages::Pages;
use outboxd_store::sqlite::guest::{Attempt, Snapshot};
use page_watch::{MAX_WRITTEN_PAGES, PageWatch};
use reading::TaskReader;
use results::{FinishedTask, TurnResult};
use timer::{Activity, Backlog, Lane, ScanTimer, Since, earliest};
use tracked::{Task, TrackedCapture};

/// A chunk has room for this many ranges.
const RANGES_PER_CHUNK: usize = 10;

/// While the application stays connected in WAL mode, its commits do not disturb a snapshot. Chunks are then this many
/// times as long, so that more findings share one sync and one transaction.
const WAL_CHUNK_FACTOR: usize = 4;

/// The work of one snapshot, besides checking the pages that were written. The turns of a lane rotate in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Turn {
    Sweep,
    /// A task of the capture with this id.
    Task(i64, Task),
}

#[derive(Debug, Default)]
struct LaneState {
    last_turn: Option<Turn>,
    progress: Progress,
}

#[derive(Debug)]
pub(super) struct Scan {
    pub(super) timer: ScanTimer,
    lanes: [LaneState; 3],
    watch: PageWatch,
    /// By the id of the capture.
    captures: BTreeMap<i64, TrackedCapture>,
    ids: IdFile,
    /// The captures whose results wait for one transaction, each with the number of its rows without a key.
    unreported: BTreeMap<i64, u64>,
    /// The revision of outboxd's file after the last step.
    revision: Option<i64>,
    /// [`View::commits`] of the last snapshot.
    commits: Option<u32>,
    /// An error has discarded the ranges, and the comparison that builds them has not ended since.
    is_recovering: bool,
}

impl Scan {
    pub(super) fn new(outbox: &Path) -> Self {
        Self {
            timer: ScanTimer::default(),
            lanes: Default::default(),
            watch: PageWatch::default(),
            captures: BTreeMap::new(),
            ids: IdFile::new(outbox),
            unreported: BTreeMap::new(),
            revision: None,
            commits: None,
            is_recovering: false,
        }
    }

    pub(super) fn begin_step(&mut self, context: Context<'_>) {
        self.timer.begin_step(context.now);
        // Somebody else has committed, and may have changed hashes.
        if self.revision.take().is_some_and(|revision| revision != context.state.cursor.revision) {
            self.discard_all(context);
        }
    }

    pub(super) fn end_step(&mut self, outbox: &Outbox<'_>) {
        self.revision = Some(outbox.revision());
    }

    fn discard_all(&mut self, context: Context<'_>) {
        self.captures.clear();
        self.unreported.clear();
        self.watch = PageWatch::default();
        self.ids = IdFile::new(&context.settings.outbox);
        self.timer.record_restart(context.now);
    }

    pub(super) fn record_write(&mut self, Context { settings, now, .. }: Context<'_>) {
        self.timer.record_write(now);
        // An earlier write precedes the comparison that builds the ranges.
        if settings.verify && self.watch.has_snapshot() {
            self.timer.request_verification(now);
        }
    }

    /// Records that the step has tried in vain to take a snapshot.
    pub(super) fn record_attempt(&mut self, now: Instant) {
        let lane = self.timer.due_lane(now).unwrap_or(Lane::Urgent);
        self.timer.record_activity(Activity::Work(lane), now);
    }

    /// Records that the step does other work than a round, which earns no pause.
    pub(super) fn record_other_work(&mut self, now: Instant) {
        self.timer.record_activity(Activity::Unpaced, now);
    }

    /// Follows the commits in the application's file, and the captures in outboxd's file.
    pub(super) fn observe(&mut self, view: &View, context: Context<'_>) -> Result<()> {
        // Watching for writes is not enough: in WAL mode, a commit becomes visible only after its last write.
        if self.commits.replace(view.commits) != Some(view.commits) {
            self.record_write(context);
        }
        self.update_or_discard(context, |scan| scan.follow_captures(view, context))
    }

    /// Runs `update`, and discards all ranges if it fails half way.
    fn update_or_discard(&mut self, context: Context<'_>, update: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let result = update(self).inspect_err(|_| self.discard_all(context));
        let has_started = !self.captures.is_empty() && self.captures.values().all(|capture| !capture.is_starting);
        self.is_recovering = result.is_err() || self.is_recovering && !has_started;
        self.timer.backlog = self.backlog();
        result
    }

    fn follow_captures(&mut self, view: &View, context: Context<'_>) -> Result<()> {
        if Bug::Schema.is_injected() && self.watch.capacity() > 0 {
            return Ok(());
        }
        let Context { settings, own, state, .. } = context;
        let now = self.timer.since(context.now);
        let is_comparable = |id: &i64| {
            let is_set_aside = state.comparison(*id).is_some_and(|comparison| comparison.failure.is_some());
            !is_set_aside && state.records.get(id).is_some_and(|record| context.can_compare(record, &view.schema))
        };
        let is_outdated = |id: &i64, capture: &mut TrackedCapture| {
            let has_new_comparison = state.comparison(*id).is_some() && !capture.is_blocked;
            !is_comparable(id) || !capture.is_for(&state.records[id]) || has_new_comparison
        };
        let outdated = Vec::from_iter(self.captures.extract_if(.., is_outdated));
        if !outdated.is_empty() {
            self.watch.retain(self.captures.values().flat_map(|capture| capture.ranges.pages()));
        }
        for (id, capture) in outdated {
            self.unreported.remove(&id);
            capture.ranges.erase_ids(&mut self.ids)?;
        }
        let max_cost = settings.chunk_rows.div_ceil(RANGES_PER_CHUNK);
        for (id, record) in &state.records {
            if !self.captures.contains_key(id) && is_comparable(id) {
                self.captures.insert(*id, TrackedCapture::new(record, max_cost, self.timer.first_write(context.now)));
            }
        }
        for (id, capture) in &mut self.captures {
            capture.is_blocked = state.comparison(*id).is_some();
            if self.watch.sweep_since().is_none() {
                capture.check_count(own, *id, now)?;
            }
        }
        Ok(())
    }

    /// Returns the turns that can run in a lane, in their order, each with the time since which it has been waiting.
    fn turns(&self, lane: Lane) -> impl Iterator<Item = (Turn, Since)> {
        let sweep = self.watch.sweep_since().filter(|_| lane == Lane::Urgent).map(|since| (Turn::Sweep, since));
        let running = self.captures.iter().filter(|(_, capture)| !capture.is_blocked);
        let tasks = running
            .flat_map(move |(id, capture)| capture.tasks(lane).map(|(task, since)| (Turn::Task(*id, task), since)));
        sweep.into_iter().chain(tasks)
    }

    fn backlog(&self) -> Backlog {
        let oldest = |lane| self.turns(lane).map(|(_, since)| since).min();
        let blocked = self.captures.values().filter(|capture| capture.is_blocked);
        Backlog {
            urgent: oldest(Lane::Urgent),
            background: oldest(Lane::Background),
            verification: oldest(Lane::Verification),
            blocked: blocked.map(|capture| capture.ranges.summary.stale.background).fold(None, earliest),
        }
    }

    /// Chooses the next turn of a lane. A turn counts even if its snapshot is discarded, so that a table which cannot
    /// be read between two commits does not hold up the others.
    fn take_turn(&mut self, lane: Lane, context: Context<'_>) -> Result<Option<Turn>> {
        let now = self.timer.since(context.now);
        if lane == Lane::Verification && self.timer.backlog.verification.is_none() {
            self.begin_verification(context.now);
        }
        let last_turn = self.lanes[lane as usize].last_turn;
        let turns = || self.turns(lane).map(|(turn, _)| turn);
        let turn = turns().find(|turn| Some(*turn) > last_turn).or_else(|| turns().next());
        self.lanes[lane as usize].last_turn = turn;
        let Some(Turn::Task(id, task)) = turn else { return Ok(turn) };
        let Some(capture) = self.captures.get_mut(&id) else { return Ok(None) };
        if task == Task::Confirm {
            capture.prepare_scan();
        }
        if task == Task::Census && !capture.prepare_census(context.own, id, self.watch.sweep_since().is_some(), now)? {
            capture.record_census(None);
            self.unreported.insert(id, capture.ranges.summary.without_key);
            return Ok(None);
        }
        Ok(turn)
    }

    fn begin_verification(&mut self, now: Instant) {
        self.timer.begin_verification();
        let since = self.timer.since(now);
        for capture in self.captures.values_mut().filter(|capture| !capture.is_blocked) {
            if !capture.begin_verification(since) {
                self.timer.request_verification(now);
            }
        }
    }

    /// Takes one snapshot, in which it checks the pages that were written and performs the next turn.
    pub(super) fn advance(
        &mut self,
        file: &mut ApplicationFile,
        view: &View,
        context: Context<'_>,
        outbox: &mut Outbox<'_>,
    ) -> Result<Next> {
        let now = context.now;
        let lane = self.timer.due_lane(now).unwrap_or(Lane::Urgent);
        self.timer.record_activity(Activity::Work(lane), now);
        let turn = self.take_turn(lane, context)?;
        let mut progress = std::mem::take(&mut self.lanes[lane as usize].progress);
        let factor = if view.is_shared && lane != Lane::Verification { WAL_CHUNK_FACTOR } else { 1 };
        let budget = progress.limit(factor * context.settings.chunk_rows, false);
        let max_written = progress.limit(MAX_WRITTEN_PAGES, false);
        let may_be_overwritten = file.restore_ends_at(now).is_some();
        let read = |snapshot: &Snapshot<'_>| {
            view.require_same_file(snapshot, may_be_overwritten)?;
            let pages = Pages::of(snapshot);
            let writes = self.watch.read_writes(&pages, max_written)?;
            Ok((writes, self.read_turn(turn, lane, budget, snapshot, &pages, context)?))
        };
        let attempt = file.read(context, &mut progress, false, read)?;
        let Attempt::Kept((writes, result)) = attempt else {
            let pause = progress.retry_after(now);
            self.lanes[lane as usize].progress = progress;
            return Ok(Next::After(pause));
        };
        // A short snapshot does not show that a longer one would be kept.
        if result.has_used_budget() {
            progress.record_caught_up();
        }
        self.lanes[lane as usize].progress = progress;
        if self.starts_without_pauses(turn, lane, context) {
            self.record_other_work(now);
        }
        self.record_writes(writes, file.can_notice_writes(now), now);
        let applied = self.apply(result, lane, file, context, outbox);
        self.timer.backlog = self.backlog();
        applied.map(|()| Next::Now)
    }

    /// Returns whether a turn of a capture's first full comparison runs at full speed, because changes wait for it. It
    /// must not hold up the stored comparisons of other tables. After an error the pauses stay, because it may recur.
    fn starts_without_pauses(&self, turn: Option<Turn>, lane: Lane, context: Context<'_>) -> bool {
        let (Some(Turn::Task(id, task)), Lane::Background) = (turn, lane) else { return false };
        let capture = &self.captures[&id];
        let is_starting = match task {
            Task::Compare => !capture.ranges.is_built,
            Task::Census => capture.is_starting,
            Task::LookUp | Task::Confirm => false,
        };
        let has_comparison = context.state.active_comparisons().next().is_some();
        is_starting && !has_comparison && !self.is_recovering
    }

    fn read_turn(
        &self,
        turn: Option<Turn>,
        lane: Lane,
        budget: usize,
        snapshot: &Snapshot<'_>,
        pages: &Pages<'_>,
        context: Context<'_>,
    ) -> Result<TurnResult> {
        let (id, task) = match turn {
            None => return Ok(TurnResult::Nothing),
            Some(Turn::Sweep) => return self.watch.read_sweep(pages, budget.div_ceil(2)).map(TurnResult::Swept),
            Some(Turn::Task(id, task)) => (id, task),
        };
        let capture = &self.captures[&id];
        let perform = || {
            let source = match &capture.source {
                Some(source) => source.clone(),
                None => Arc::new(RangeSource::of(snapshot, &context.state.records[&id])?),
            };
            let mut reader = TaskReader { snapshot, pages, context, id, capture, source: &source, budget };
            let (chunk, result) = reader.read(task, lane)?;
            let has_used_budget = reader.budget == 0;
            Ok(FinishedTask { source, chunk, result, has_used_budget })
        };
        match perform() {
            Ok(finished) => Ok(TurnResult::Task(Box::new(finished))),
            Err(error) if concerns_one_table(&error) => Ok(TurnResult::Failed(id, error)),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests;
