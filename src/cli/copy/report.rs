//! The reports of `copy init` and `copy compare`.

use std::sync::Arc;

use serde::Serialize;

use crate::cli::Exit;
use crate::cli::render::{Listing, cells};
use crate::cli::report::{Output, Report};
use crate::telemetry::humanize::count;
use outboxd_core::maintenance::copy::{CopyBacklog, DifferenceKind, RowDifference, TableComparison, ValueDifference};
use outboxd_core::suggest;
use outboxd_core::suggestion::Target;

#[derive(Debug, Serialize)]
pub(super) struct CopyInitialized {
    pub(super) path: String,
    /// The number of tables that it can receive.
    pub(super) tables: u64,
    /// What was changed.
    pub(super) notes: Vec<String>,
}

impl Report for CopyInitialized {
    fn text(&self, out: &mut Output) {
        out.lines(&self.notes);
        out.line(format!("{}: ready to receive {}", self.path, count(self.tables, "table")));
    }
}

#[derive(Debug, Serialize)]
pub(super) struct CompareReport {
    pub(super) equal: bool,
    /// The value of the source column, if the copy has one.
    pub(super) source_name: Option<String>,
    pub(super) tables: Vec<TableComparison>,
    pub(super) backlog: CopyBacklog,
    /// The target of the commands that concern the source.
    #[serde(skip)]
    pub(super) at_source: Arc<Target>,
}

impl Report for CompareReport {
    fn text(&self, out: &mut Output) {
        let compared = self.tables.iter().filter(|table| table.problem.is_none());
        let rows = compared.map(|table| cells![table.table, table.rows, table.missing, table.extra, table.different]);
        let listing = Listing::of(["table", "rows", "missing", "extra", "different"], rows);
        if !listing.is_empty() {
            out.text(listing.to_table(None));
        }
        out.lines(self.tables.iter().flat_map(details).chain([self.summary()]).chain(self.advice()));
    }

    fn exit(&self) -> Exit {
        if self.equal { Exit::Ok } else { Exit::Partial }
    }
}

impl CompareReport {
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
        let list_failed = suggest!(EventsList, "--status", "failed").render(&self.at_source);
        let (backfill, inbox) = (suggest!(CaptureBackfill, "TABLE").render(&self.at_source), suggest!(InboxList));
        let places = [
            (pending, "pending in the source; is its daemon running?".into()),
            (failed, format!("failed in the source; see `{list_failed}`")),
            (in_stream, "in the stream, not yet received by the copy; is its daemon running?".into()),
            (waiting, format!("waiting in the copy; see `{inbox}`")),
            (dead, format!("in the copy's dead letters; see `{inbox}`")),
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
                format!("to resend the rows of a table, run `{backfill}` on the source"),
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
