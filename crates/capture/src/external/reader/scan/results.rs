//! Applies what a snapshot has found, once that snapshot is kept: commits the events, and then updates the ranges.

use std::sync::Arc;
use std::time::Instant;

use super::Scan;
use super::page_watch::{Swept, Writes};
use super::reading::TaskResult;
use super::timer::{Lane, Since, SweepStep};
use super::tracked::TrackedCapture;
use crate::external::changes::compare::Chunk;
use crate::external::changes::range_source::RangeSource;
use crate::external::notice::Notice;
use crate::external::reader::batch;
use crate::external::reader::context::{Context, Outbox};
use crate::external::reader::file::ApplicationFile;
use crate::external::write::job::Work;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::guest::pages::PageNumber;

/// What a turn has found in its snapshot.
pub(super) enum TurnResult {
    Nothing,
    Swept(Swept),
    Task(Box<FinishedTask>),
    /// The capture with this id cannot be read.
    Failed(i64, StoreError),
}

pub(super) struct FinishedTask {
    pub(super) source: Arc<RangeSource>,
    pub(super) chunk: Chunk,
    pub(super) result: TaskResult,
    pub(super) has_used_budget: bool,
}

impl Scan {
    pub(super) fn record_writes(&mut self, writes: Writes, can_notice_writes: bool, now: Instant) {
        let since = self.timer.take_write(can_notice_writes, now);
        if writes.is_complete && !writes.changed.is_empty() {
            self.timer.record_write_without_sweep();
        }
        let affected = self.watch.record_writes(writes, since);
        self.mark_readers(&affected, since);
    }

    fn mark_readers(&mut self, changed: &[PageNumber], since: Since) {
        for capture in self.captures.values_mut() {
            capture.ranges.mark_readers(changed, since);
        }
    }

    /// Commits the findings of a turn, and only then records that its work is done.
    pub(super) fn apply(
        &mut self,
        result: TurnResult,
        lane: Lane,
        file: &mut ApplicationFile,
        context: Context<'_>,
        outbox: &mut Outbox<'_>,
    ) -> Result<()> {
        match result {
            TurnResult::Nothing => {}
            TurnResult::Swept(swept) => self.record_sweep(swept),
            TurnResult::Failed(id, error) => return batch::set_aside(outbox, id, error),
            TurnResult::Task(finished) => {
                let FinishedTask { source, chunk, result, .. } = *finished;
                let id = chunk.capture;
                let has_deletion = !chunk.gone.is_empty();
                match commit(chunk, file, context, outbox) {
                    Err(error @ StoreError::Constraint(_)) => return batch::set_aside(outbox, id, error),
                    committed => committed?,
                }
                if let Some(capture) = self.captures.get_mut(&id) {
                    capture.source = Some(source);
                }
                self.update_or_discard(context, |scan| {
                    scan.record_task(id, lane, result, has_deletion, context, outbox)
                })?;
            }
        }
        self.report(context, outbox)
    }

    fn record_sweep(&mut self, swept: Swept) {
        let Some(since) = self.watch.sweep_since() else { return };
        self.timer.record_sweep_step(if swept.next.is_some() { SweepStep::Continues } else { SweepStep::Ends });
        let affected = self.watch.record_sweep(swept);
        self.mark_readers(&affected, since);
    }

    fn record_task(
        &mut self,
        id: i64,
        lane: Lane,
        mut result: TaskResult,
        has_deletion: bool,
        context: Context<'_>,
        outbox: &mut Outbox<'_>,
    ) -> Result<()> {
        let now = self.timer.since(context.now);
        let is_sweeping = self.watch.sweep_since().is_some();
        // The ranges in which no page was found to have changed, and which therefore should not differ.
        let mut trusted = Vec::new();
        if let TaskResult::Compared(compared, contents) = &mut result {
            let indexes = compared.iter().map(|range| range.index);
            trusted.extend(indexes.filter(|index| self.captures[&id].ranges.lane(*index) == Some(Lane::Verification)));
            let affected = self.watch.watch(std::mem::take(contents));
            self.mark_readers(&affected, self.watch.sweep_since().unwrap_or(now));
        }
        let Some(capture) = self.captures.get_mut(&id) else { return Ok(()) };
        let mut is_overlooked = false;
        match result {
            TaskResult::Compared(compared, _) => {
                let mut differing = Vec::from_iter(compared.iter().filter(|it| it.has_findings).map(|it| it.index));
                differing.extend(capture.record_ranges(lane, compared, now, &mut self.ids)?);
                is_overlooked = differing.iter().any(|index| trusted.contains(index));
            }
            TaskResult::LookedUp(lookups) => {
                capture.record_lookups(lookups, is_sweeping, now, &mut self.ids)?;
            }
            TaskResult::Scanned(lookups, cut) => {
                capture.record_lookups(lookups, is_sweeping, now, &mut self.ids)?;
                capture.record_scan(cut);
            }
            TaskResult::Counted(lookups, last) => {
                is_overlooked = lane == Lane::Verification && has_deletion && capture.is_settled();
                capture.record_lookups(lookups, is_sweeping, now, &mut self.ids)?;
                if last.is_none() {
                    self.unreported.insert(id, capture.ranges.summary.without_key);
                }
                capture.record_census(last);
            }
        }
        if has_deletion {
            capture.record_deletion(is_sweeping, now);
        }
        if is_overlooked && !is_sweeping {
            outbox.notices.push(Notice::Overlooked { table: context.state.records[&id].label() });
        }
        capture.ranges.tidy(self.watch.capacity(), &mut self.ids)
    }

    /// Records the end of the full comparisons once all have ended, and a new number of rows without a key at once.
    fn report(&mut self, context: Context<'_>, outbox: &mut Outbox<'_>) -> Result<()> {
        let mut is_due = !self.captures.values().any(TrackedCapture::has_full_comparison);
        for (id, capture) in &self.captures {
            let without_key = capture.ranges.summary.without_key;
            if capture.ranges.is_built && !capture.ranges.has_stale() && without_key != capture.reported_without_key {
                self.unreported.insert(*id, without_key);
                is_due = true;
            }
        }
        if !is_due || self.unreported.is_empty() {
            return Ok(());
        }
        outbox.commit(Work::EndRound(self.unreported.clone().into_iter().collect(), context.clock))?;
        for (id, without_key) in std::mem::take(&mut self.unreported) {
            self.captures.entry(id).and_modify(|capture| capture.reported_without_key = without_key);
        }
        Ok(())
    }
}

impl TurnResult {
    pub(super) fn has_used_budget(&self) -> bool {
        match self {
            Self::Nothing | Self::Failed(..) => false,
            Self::Swept(swept) => swept.next.is_some(),
            Self::Task(finished) => finished.has_used_budget,
        }
    }
}

/// Writes the events of a chunk, if it has any.
fn commit(chunk: Chunk, file: &mut ApplicationFile, context: Context<'_>, outbox: &mut Outbox<'_>) -> Result<()> {
    if chunk.is_empty() {
        return Ok(());
    }
    if context.settings.barrier {
        file.reader.sync()?;
    }
    outbox.commit(Work::Differences(chunk, context.clock))
}
