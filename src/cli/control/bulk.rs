//! Applies a change to many rows, in many short transactions, and prints the result for each row.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::Session;
use crate::cli::context::Context;
use crate::cli::error::{CliError, Exit};
use crate::cli::progress::Progress;
use crate::cli::render::{self, Listing, cell};
use crate::control::operate;
use crate::control::protocol::Request;
use crate::telemetry::humanize::count_with;

/// The number of rows per request. Each request is one transaction, which must not noticeably block the application.
const ROWS_PER_REQUEST: usize = 250;

/// The number of rows printed as text. JSON output has all rows.
const MAX_PRINTED_ROWS: usize = 50;

const COLUMNS: [&str; 3] = ["id", "state", "detail"];

/// Applies a change to the rows with these IDs. See [`BulkChange`].
pub fn bulk<I: Clone>(
    context: &Context,
    action: &str,
    ids: Vec<I>,
    request: impl Fn(Vec<I>) -> Request,
    json: bool,
) -> Result<Exit, CliError> {
    BulkChange::for_rows(context, action, ids.len(), json).run(&ids, request)
}

/// A change whose memory does not grow with the number of rows.
pub(in crate::cli) struct BulkChange<'a> {
    session: Session<'a>,
    progress: Option<Progress>,
    results: Results,
    /// How long the last request took.
    busy_for: Duration,
    omits_unchanged: bool,
}

impl<'a> BulkChange<'a> {
    pub(in crate::cli) fn new(context: &'a Context, progress: Option<Progress>, json: bool) -> Self {
        Self {
            session: Session::new(context),
            progress,
            results: Results::new(json),
            busy_for: Duration::ZERO,
            omits_unchanged: false,
        }
    }

    /// Creates a change of a known number of rows, with a progress bar if they are many.
    pub(in crate::cli) fn for_rows(context: &'a Context, action: &str, rows: usize, json: bool) -> Self {
        Self::new(context, (rows > ROWS_PER_REQUEST).then(|| Progress::bar(action, rows as u64, "rows")), json)
    }

    /// Leaves out the rows that stay unchanged. Use this if that can only mean that they no longer match a selector.
    pub(in crate::cli) fn omit_unchanged(self, omits_unchanged: bool) -> Self {
        Self { omits_unchanged, ..self }
    }

    /// Changes these rows and completes the output.
    pub(in crate::cli) fn run<I: Clone>(
        mut self,
        ids: &[I],
        request: impl Fn(Vec<I>) -> Request,
    ) -> Result<Exit, CliError> {
        let outcome = self.apply(ids, request);
        self.finish(outcome)
    }

    /// Changes some more rows.
    pub(in crate::cli) fn apply<I: Clone>(
        &mut self,
        ids: &[I],
        request: impl Fn(Vec<I>) -> Request,
    ) -> Result<(), CliError> {
        // A dead letter's handler can take seconds, so each retry gets its own request to stay within the timeout.
        let size = if matches!(request(Vec::new()), Request::InboxRetry { .. }) { 1 } else { ROWS_PER_REQUEST };
        for chunk in ids.chunks(size) {
            // Leave the write lock to the application for at least half of the time.
            std::thread::sleep(self.busy_for);
            let started = Instant::now();
            let (_, result) = self.session.change(&request(chunk.to_vec()))?;
            self.busy_for = started.elapsed().min(MAX_PAUSE);
            let mut rows = if let Value::Array(rows) = result { rows } else { Vec::new() };
            rows.retain(|row| !(self.omits_unchanged && operate::is_unchanged(row)));
            self.results.add(&rows)?;
            if let Some(progress) = &self.progress {
                progress.advance(chunk.len() as u64);
            }
        }
        Ok(())
    }

    /// Completes the output. Exits with 0 if all rows were changed, 3 if some were, and 1 if none were.
    pub(in crate::cli) fn finish(self, outcome: Result<(), CliError>) -> Result<Exit, CliError> {
        drop(self.progress);
        let done = self.results.count;
        match outcome {
            Ok(()) => self.results.finish(),
            Err(error) if done == 0 => Err(error),
            Err(error) => self.results.finish().and(Err(after_rows(error, done))),
        }
    }
}

/// The longest pause between two requests. SQLite's busy handler tries again at least this often.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// Adds to an error how many rows were processed before it.
pub(in crate::cli) fn after_rows(error: CliError, done: usize) -> CliError {
    match done {
        0 => error,
        done => {
            let done = count_with(done as u64, "row was", "rows were");
            CliError { message: format!("{} (the first {done} processed)", error.message), ..error }
        }
    }
}

/// Prints the per-row results of a bulk change and returns the corresponding exit code.
pub fn print_results(rows: Vec<Value>, json: bool) -> Result<Exit, CliError> {
    let mut results = Results::new(json);
    results.add(&rows)?;
    results.finish()
}

/// The results so far. JSON is printed as it arrives, and text at the end.
#[derive(Default)]
struct Results {
    json: bool,
    count: usize,
    unchanged: usize,
    /// The first rows.
    shown: Vec<Value>,
    /// The number of rows in each state, in order of first appearance.
    states: Vec<(String, usize)>,
}

impl Results {
    fn new(json: bool) -> Self {
        Self { json, ..Self::default() }
    }

    fn add(&mut self, rows: &[Value]) -> Result<(), CliError> {
        if self.json {
            let objects = Listing::from_rows(&COLUMNS, rows).to_json();
            let mut text = String::new();
            for (index, object) in objects.as_array().into_iter().flatten().enumerate() {
                text += if self.count + index == 0 { "[" } else { "," };
                text += &format!("\n{object:#}").replace('\n', "\n  ");
            }
            // A closed pipe does not stop the change.
            render::with_exit(render::text(&text), Exit::Ok)?;
        }
        self.count += rows.len();
        self.unchanged += rows.iter().filter(|row| operate::is_unchanged(row)).count();
        self.shown.extend(rows.iter().take(MAX_PRINTED_ROWS - self.shown.len()).cloned());
        for state in rows.iter().map(|row| cell(&row["state"])) {
            match self.states.iter_mut().find(|(known, _)| *known == state) {
                Some((_, count)) => *count += 1,
                None => self.states.push((state, 1)),
            }
        }
        Ok(())
    }

    /// Returns the number of rows by state, such as `3 pending, 1 left`.
    fn tally(&self) -> String {
        let counts: Vec<String> = self.states.iter().map(|(state, count)| format!("{count} {state}")).collect();
        counts.join(", ")
    }

    fn finish(self) -> Result<Exit, CliError> {
        let written = if self.json && self.count > 0 {
            render::text("\n]\n")
        } else {
            render::list(&Listing::from_rows(&COLUMNS, &self.shown), self.json)
        };
        if !self.json && self.count > 0 {
            render::stderr(&self.tally());
        }
        render::with_exit(written, Exit::from_code(operate::exit_code(self.count, self.unchanged)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_rows_are_counted_but_only_the_first_are_kept() {
        let mut results = Results::new(false);
        for _ in 0..100 {
            results.add(&["pending", "left", "pending"].map(|state| serde_json::json!({"state": state}))).unwrap();
        }
        assert_eq!(results.tally(), "200 pending, 100 left");
        assert_eq!((results.unchanged, results.shown.len()), (100, MAX_PRINTED_ROWS));
    }
}
