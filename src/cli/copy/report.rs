//! The output of `copy compare`.

use serde::Serialize;

use crate::cli::render::{Listing, escape_control};
use crate::telemetry::humanize::count;
use outboxd_core::maintenance::copy::{CopyBacklog, DifferenceKind, RowDifference, TableComparison, ValueDifference};
use outboxd_core::suggest;

#[derive(Debug, Serialize)]
pub(super) struct CompareReport {
    pub(super) equal: bool,
    /// The value of the source column, if the copy has one.
    pub(super) source_name: Option<String>,
    pub(super) tables: Vec<TableComparison>,
    pub(super) backlog: CopyBacklog,
}

impl CompareReport {
    pub(super) fn text(&self) -> String {
        let compared: Vec<_> = self.tables.iter().filter(|table| table.problem.is_none()).collect();
        let listing = Listing::from_rows(&["table", "rows", "missing", "extra", "different"], &compared);
        let listing = if compared.is_empty() { String::new() } else { listing.to_table(None) };
        let lines = self.tables.iter().flat_map(details).chain([self.summary()]).chain(self.advice());
        listing + &lines.map(|line| escape_control(&line) + "\n").collect::<String>()
    }

    fn summary(&self) -> String {
        let tables = count(self.tables.len() as u64, "table");
        let source = self.source_name.as_ref().map(|name| format!(" for the source {name}")).unwrap_or_default();
        if self.equal {
            let rows = count(self.tables.iter().map(|table| table.rows).sum(), "row");
            return format!("the copy is equal{source}: {rows} in {tables}");
        }
        let unequal = self.tables.iter().filter(|table| !table.is_equal()).count();
        format!("the copy differs{source} in {unequal} of {tables}")
    }

    /// Lists the events that the copy has not applied. If there are none, says how to repair the differences.
    fn advice(&self) -> Vec<String> {
        let CopyBacklog { pending, failed, in_stream, waiting, dead } = self.backlog;
        let places = [
            (pending, "pending in the source; is its daemon running?".into()),
            (failed, format!("failed in the source; see `{list}`", list = suggest!(EventsList, "--status", "failed"))),
            (in_stream, "in the stream, not yet received by the copy; is its daemon running?".into()),
            (waiting, format!("waiting in the copy; see `{list}`", list = suggest!(InboxList))),
            (dead, format!("in the copy's dead letters; see `{list}`", list = suggest!(InboxList))),
        ];
        let behind = places.into_iter().filter(|(events, _)| *events > 0);
        let lines: Vec<String> = behind.map(|(events, place)| format!("{} {place}", count(events, "event"))).collect();
        if !lines.is_empty() {
            return lines;
        }
        let any = |test: fn(&TableComparison) -> bool| self.tables.iter().any(test);
        let remedies = [
            (
                self.source_name.is_some() && any(|t| t.missing > 0) && !any(|t| t.missing < t.rows),
                "the copy has no rows of this source; if it runs under another name, pass --source-name".into(),
            ),
            (
                any(|table| table.missing + table.different > 0),
                format!(
                    "to resend the rows of a table, run `{backfill}` on the source",
                    backfill = suggest!(CaptureBackfill, "TABLE")
                ),
            ),
            (any(|table| table.extra > 0), "a backfill does not remove extra rows; delete them from the copy".into()),
        ];
        remedies.into_iter().filter(|(applies, _)| *applies).map(|(_, remedy)| remedy).collect()
    }
}

fn details(table: &TableComparison) -> impl Iterator<Item = String> {
    let problem = table.problem.iter().map(|problem| format!("not compared: {problem}"));
    problem.chain(table.examples.iter().map(describe)).map(|line| format!("{}: {line}", table.table))
}

fn describe(RowDifference { kind, key, columns }: &RowDifference) -> String {
    match kind {
        DifferenceKind::Missing => format!("{key} is missing from the copy"),
        DifferenceKind::Extra => format!("{key} is only in the copy"),
        DifferenceKind::Different => {
            let value = |ValueDifference { column, source, copy }: &_| {
                format!("{column} is {source} in the source and {copy} in the copy")
            };
            format!("{key} differs: {}", columns.iter().map(value).collect::<Vec<_>>().join("; "))
        }
    }
}
