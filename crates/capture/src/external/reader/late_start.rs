//! Notices that declared captures cannot begin, as when the application keeps its file locked.
//!
//! A row that is written before its capture begins counts as an existing row, and gets no event. The stamp of the file
//! shows afterwards whether there can be such rows.

use std::time::{Duration, Instant};

use super::ReaderSettings;
use crate::external::store::{CapturedFile, State};
use outboxd_store::sqlite::stamp::FileStamp;

/// A capture that takes longer to begin is late. The daemon reports that it is ready a second later in any case.
const LATE: Duration = Duration::from_secs(4);

#[derive(Debug, Default)]
pub(super) struct LateStart {
    /// When the reader first saw the new declarations, and the file's stamp at that time.
    declared: Option<(Instant, FileStamp)>,
}

impl LateStart {
    /// Returns the value that [`CapturedFile::waiting_since`] should have.
    pub(super) fn observe(&mut self, settings: &ReaderSettings, state: &State, now: Instant) -> Option<FileStamp> {
        if settings.declarations.backfill || !is_waiting(settings, state) {
            self.declared = None;
            return None;
        }
        if self.declared.is_none() {
            self.declared = FileStamp::read(&settings.application).map(|stamp| (now, stamp));
        }
        let late = self.declared.filter(|(at, _)| *at + LATE <= now);
        state.file.waiting_since.or(late.map(|(_, stamp)| stamp))
    }
}

/// Returns whether a change that is made now is certain to get an event.
pub(super) fn has_begun(settings: &ReaderSettings, state: &State) -> bool {
    let awaits_plan = !settings.declarations.backfill && is_waiting(settings, state);
    !awaits_plan && !lacks_baseline(settings, state)
}

/// See [`ReaderStatus::lacks_baseline`](super::ReaderStatus::lacks_baseline).
pub(super) fn lacks_baseline(settings: &ReaderSettings, state: &State) -> bool {
    let needs_baseline = |capture: &i64| settings.read_only || state.records[capture].query.is_some();
    let mut comparisons = state.active_comparisons();
    comparisons.any(|(capture, comparison)| needs_baseline(capture) && comparison.kind_if_new.is_none())
}

/// Returns whether a table or a query is declared that no finished plan has dealt with.
fn is_waiting(ReaderSettings { declarations, .. }: &ReaderSettings, state: &State) -> bool {
    let Some(survey) = &state.survey else { return !declarations.is_empty() };
    let applied = &state.file.declarations;
    if applied == declarations {
        // A plan is stored before its triggers are installed.
        let has_not_begun = |id| state.records.get(id).is_some_and(|record| !record.has_begun);
        let mut baselines = state.comparisons.iter().filter(|(_, comparison)| comparison.kind_if_new.is_none());
        return state.cursor.schema.is_none() && baselines.any(|(id, _)| has_not_begun(id));
    }
    let is_new = |table: &String| declarations.options_of(table).is_some() && applied.options_of(table).is_none();
    survey.seen.iter().any(is_new)
        || declarations.queries.iter().any(|query| applied.query(&query.aggregate_type).is_none())
}

/// Returns whether the application has written to its file while captures were waiting.
pub(super) fn was_written(file: &CapturedFile) -> bool {
    let Some(earlier) = &file.waiting_since else { return false };
    FileStamp::read(&file.path).is_none_or(|stamp| stamp.has_writes_since(earlier))
}
