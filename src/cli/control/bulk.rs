//! Applies a change to many rows, in many short transactions, and reports the result for each row.

use rusqlite::Connection;
use serde::Serialize;

use super::{PacedSession, drive};
use crate::cli::context::{self, Context};
use crate::cli::progress::Progress;
use crate::cli::render::{self, Listing, cells};
use crate::cli::report::{self, Output, Report};
use crate::cli::{CliError, Exit};
use crate::control::operate::series::{self, RetryId};
use crate::control::operate::{self, OutcomeKind, RowOutcome, RowState, Tally};
use crate::control::protocol::Request;
use crate::telemetry::humanize::count_with;
use outboxd_inbox::handlers::inboxes::Inboxes;
use outboxd_store::sqlite::error::{Step, StoreError};

/// The number of rows per request. Each request is one transaction, which must not noticeably block the application.
const ROWS_PER_REQUEST: usize = 250;

/// The payload bytes at which a request has enough rows. SQLite rewrites a row's payload to change its status.
const BYTES_PER_REQUEST: u64 = 2 << 20;

/// The number of rows printed as text. JSON output has all rows.
const MAX_PRINTED_ROWS: usize = 50;

/// Returns a progress bar, if the rows are many.
pub(in crate::cli) fn progress_bar(context: &Context, action: &str, rows: usize) -> Option<Progress> {
    (rows > ROWS_PER_REQUEST).then(|| Progress::bar(context, action, rows as u64, "rows"))
}

/// A row to change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::cli) struct Target<I> {
    pub(in crate::cli) id: I,
    /// Zero if the size is unknown.
    pub(in crate::cli) payload_bytes: u64,
}

impl<I: Clone> Target<I> {
    /// Returns the rows with these IDs, whose sizes are unknown.
    pub(in crate::cli) fn named(ids: &[I]) -> Vec<Self> {
        ids.iter().map(|id| Self { id: id.clone(), payload_bytes: 0 }).collect()
    }

    pub(in crate::cli) fn ids(rows: &[Self]) -> Vec<I> {
        rows.iter().map(|row| row.id.clone()).collect()
    }
}

/// Returns how many of the first rows form one request.
fn request_size<I>(rows: &[Target<I>]) -> usize {
    let mut size = 0;
    let mut bytes = 0;
    while size < rows.len().min(ROWS_PER_REQUEST) && bytes < BYTES_PER_REQUEST {
        bytes += rows[size].payload_bytes;
        size += 1;
    }
    size
}

/// A change whose memory does not grow with the number of rows, unless their JSON is merged with that of other files.
pub(in crate::cli) struct BulkChange<'a> {
    context: &'a Context,
    session: PacedSession<'a>,
    /// Runs the requests in place of the session.
    reader: Option<Connection>,
    results: Results,
}

/// Takes the rows as they arrive.
struct Results {
    progress: Option<Progress>,
    report: RowsReport,
    omits_unchanged: bool,
}

impl Results {
    fn add(&mut self, mut rows: Vec<RowOutcome>) -> Result<(), CliError> {
        if let Some(progress) = &self.progress {
            progress.advance(rows.len() as u64);
        }
        rows.retain(|row| !(self.omits_unchanged && row.state.is_unchanged()));
        if self.report.keep == Keep::None {
            // A closed pipe does not stop the change.
            render::with_exit(render::text(&render::json_elements(self.report.len(), &rows)), Exit::Ok)?;
        }
        self.report.add(rows);
        Ok(())
    }
}

impl<'a> BulkChange<'a> {
    pub(in crate::cli) fn new(context: &'a Context, progress: Option<Progress>, json: bool) -> Self {
        let keep = match (json, context.is_one_of_many()) {
            (false, _) => Keep::First,
            (true, false) => Keep::None,
            (true, true) => Keep::All,
        };
        let report = RowsReport { keep, ..RowsReport::default() };
        let results = Results { progress, report, omits_unchanged: false };
        Self { context, session: PacedSession::new(context), reader: None, results }
    }

    /// Creates a change of a known number of rows.
    pub(in crate::cli) fn for_rows(context: &'a Context, action: &str, rows: usize, json: bool) -> Self {
        Self::new(context, progress_bar(context, action, rows), json)
    }

    /// Leaves out the rows that stay unchanged. Use this if that can only mean that they no longer match a selector.
    pub(in crate::cli) fn omit_unchanged(mut self, omits_unchanged: bool) -> Self {
        self.results.omits_unchanged = omits_unchanged;
        self
    }

    /// Runs the requests of a dry run on a read-only connection, so that they need neither the write lock nor pauses.
    pub(in crate::cli) fn dry_run_on(self, reader: Option<Connection>) -> Self {
        Self { reader, ..self }
    }

    /// Changes these rows and no others.
    pub(in crate::cli) fn run<I: Clone>(
        mut self,
        rows: &[Target<I>],
        request: impl Fn(Vec<I>) -> Request,
    ) -> Result<RowsReport, CliError> {
        let outcome = self.apply(rows, request);
        self.finish(outcome)
    }

    /// Retries these inbound messages and no others.
    pub(in crate::cli) fn retry(mut self, ids: Vec<impl RetryId>) -> Result<RowsReport, CliError> {
        let outcome = drive(series::retry(&mut self.session.session, ids, |rows| self.results.add(rows)));
        self.finish(outcome)
    }

    /// Changes some more rows.
    pub(in crate::cli) fn apply<I: Clone>(
        &mut self,
        mut rows: &[Target<I>],
        request: impl Fn(Vec<I>) -> Request,
    ) -> Result<(), CliError> {
        while !rows.is_empty() {
            let (chunk, rest) = rows.split_at(request_size(rows));
            let request = request(Target::ids(chunk));
            let outcomes = match &mut self.reader {
                Some(conn) => dry_run(conn, &request)?,
                None => self.session.change(&request)?,
            };
            self.results.add(outcomes)?;
            rows = rest;
        }
        Ok(())
    }

    /// Returns the report. After an error, it prints the rows that were processed until then.
    pub(in crate::cli) fn finish(self, outcome: Result<(), CliError>) -> Result<RowsReport, CliError> {
        let Results { progress, report, .. } = self.results;
        drop(progress);
        let Err(error) = outcome else { return Ok(report) };
        if report.len() > 0 && !self.context.is_one_of_many() {
            report::print(&report, report.keep != Keep::First)?;
        }
        Err(after_rows(error, report.len()))
    }
}

fn dry_run(conn: &mut Connection, request: &Request) -> Result<Vec<RowOutcome>, StoreError> {
    let snapshot = conn.transaction().step("begin a read transaction")?;
    let outcome = operate::execute(&snapshot, request, &Inboxes::default(), "", context::now())?;
    OutcomeKind::from_outcome(outcome)
}

/// Adds to an error how many rows were processed before it.
fn after_rows(error: CliError, done: usize) -> CliError {
    match done {
        0 => error,
        done => {
            let done = count_with(done as u64, "row was", "rows were");
            CliError { message: format!("{} (the first {done} processed)", error.message), ..error }
        }
    }
}

/// The rows that a report holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Keep {
    #[default]
    All,
    /// Those that are printed as text.
    First,
    /// They are printed as JSON as they arrive.
    None,
}

/// The result for each row. The exit code is 0 if all rows were changed, 3 if some were, and 1 if none was.
#[derive(Debug, Default, Serialize)]
#[serde(transparent)]
pub(in crate::cli) struct RowsReport {
    rows: Vec<RowOutcome>,
    #[serde(skip)]
    keep: Keep,
    /// The number of rows in each state, in order of first appearance.
    #[serde(skip)]
    states: Vec<(RowState, usize)>,
    /// Notes on the selection, which precede the rows.
    #[serde(skip)]
    preface: Vec<String>,
    #[serde(skip)]
    closing: Vec<String>,
}

impl RowsReport {
    pub(in crate::cli) fn of(rows: Vec<RowOutcome>) -> Self {
        let mut report = Self::default();
        report.add(rows);
        report
    }

    pub(in crate::cli) fn with_preface(self, preface: Vec<String>) -> Self {
        Self { preface, ..self }
    }

    pub(in crate::cli) fn with_closing(self, closing: Vec<String>) -> Self {
        Self { closing, ..self }
    }

    pub(in crate::cli) fn len(&self) -> usize {
        self.states.iter().map(|(_, rows)| rows).sum()
    }

    pub(in crate::cli) fn has(&self, state: RowState) -> bool {
        self.states.iter().any(|(known, _)| *known == state)
    }

    fn add(&mut self, rows: Vec<RowOutcome>) {
        for row in &rows {
            match self.states.iter_mut().find(|(known, _)| *known == row.state) {
                Some((_, count)) => *count += 1,
                None => self.states.push((row.state, 1)),
            }
        }
        let room = match self.keep {
            Keep::All => usize::MAX,
            Keep::First => MAX_PRINTED_ROWS - self.rows.len(),
            Keep::None => 0,
        };
        self.rows.extend(rows.into_iter().take(room));
    }

    /// Returns the number of rows by state, such as `3 pending, 1 left`.
    fn totals(&self) -> String {
        Vec::from_iter(self.states.iter().map(|(state, count)| format!("{count} {state}"))).join(", ")
    }
}

impl Report for RowsReport {
    fn text(&self, out: &mut Output) {
        out.notes(&self.preface);
        let rows = self.rows.iter().take(MAX_PRINTED_ROWS).map(|row| cells![row.id, row.state, row.detail]);
        // The notes explain an empty selection.
        if self.len() > 0 {
            out.table(&Listing::of(["id", "state", "detail"], rows));
            out.note(self.totals());
        }
        if self.len() > MAX_PRINTED_ROWS {
            out.note(format!("the table has only the first {MAX_PRINTED_ROWS} rows; --json prints all"));
        }
        out.notes(&self.closing);
    }

    fn json_notes(&self, out: &mut Output) {
        out.notes(self.preface.iter().chain(&self.closing));
    }

    fn json(&self) -> String {
        render::json_elements(0, &self.rows) + render::json_end(self.len())
    }

    fn exit(&self) -> Exit {
        Tally::of_states(self.states.iter().copied()).exit()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows() -> Vec<RowOutcome> {
        let row = |state| RowOutcome { id: 1.into(), state, detail: "a\nb".into() };
        [RowState::Pending, RowState::Left, RowState::Pending].map(row).into()
    }

    #[test]
    fn all_rows_are_counted_but_only_the_first_are_kept() {
        let mut report = RowsReport { keep: Keep::First, ..RowsReport::default() };
        (0..100).for_each(|_| report.add(rows()));
        assert_eq!(report.totals(), "200 pending, 100 left");
        assert_eq!((report.exit(), report.rows.len()), (Exit::Partial, MAX_PRINTED_ROWS));
    }

    #[test]
    fn request_is_limited_by_rows_and_by_bytes_but_has_at_least_one_row() {
        let size = |rows, payload_bytes| request_size(&vec![Target { id: 1, payload_bytes }; rows]);
        assert_eq!([size(3, 100), size(1_000, 100), size(1_000, 200_000), size(2, 64 << 20)], [3, 250, 11, 1]);
    }

    #[test]
    fn json_is_the_same_whether_or_not_it_is_printed_in_parts() {
        let mut report = RowsReport { keep: Keep::None, ..RowsReport::default() };
        assert_eq!(report.json(), "[]\n");
        report.add([rows(), rows()].concat());
        let parts = render::json_elements(0, &rows()) + &render::json_elements(3, &rows()) + &report.json();
        assert_eq!(parts, RowsReport::of([rows(), rows()].concat()).json());
        assert_eq!(serde_json::from_str::<Vec<RowOutcome>>(&parts).unwrap(), [rows(), rows()].concat());
    }
}
