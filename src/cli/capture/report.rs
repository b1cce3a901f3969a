//! The reports of `capture add`, `refresh`, `remove` and `list`.

use serde::{Serialize, Serializer};

use super::backfill::{TableResult, TablesReport};
use crate::cli::Exit;
use crate::cli::render::{Listing, cells, escape_control};
use crate::cli::report::{Output, Report};
use crate::control::operate::Tally;
use crate::telemetry::humanize::count;
use outboxd_capture::exclusion::Exclusion;
use outboxd_capture::{CaptureInfo, CaptureResult, CaptureState};
use outboxd_store::suggest;

/// The most unchanged tables that get a line of their own. More than these are only counted.
const UNCHANGED_SHOWN: usize = 5;

/// What a command did with each table. The text of a dry run of `add` is an SQL script.
#[derive(Default, Serialize)]
#[serde(transparent)]
pub(in crate::cli) struct CaptureReport {
    pub(super) tables: Vec<CaptureResult>,
    #[serde(skip)]
    pub(super) dry_run: bool,
    /// Whether this is `add --all`, which has totals, and for which skipping a table is not a failure.
    #[serde(skip)]
    pub(super) covers_all: bool,
    /// What the application's migration tools need.
    #[serde(skip)]
    pub(super) advice: Vec<String>,
}

impl Report for CaptureReport {
    fn text(&self, out: &mut Output) {
        if self.covers_all {
            self.summarize(out)
        } else {
            self.describe_each(out)
        }
        out.lines(self.tables.iter().filter_map(describe_exclusion));
        out.lines(&self.advice);
        for CaptureResult { table, warnings, .. } in &self.tables {
            out.notes(warnings.iter().map(|warning| warning_line(table, warning)));
        }
    }

    fn exit(&self) -> Exit {
        if self.covers_all { Exit::Ok } else { Tally::of_captures(&self.tables).exit() }
    }
}

pub(super) fn warning_line(table: &str, warning: &str) -> String {
    escape_control(&format!("outboxd: warning: {table}: {warning}"))
}

fn describe_exclusion(result: &CaptureResult) -> Option<String> {
    let Exclusion { columns, removed_from, still_in, .. } = result.excluded.as_ref()?;
    Some(format!(
        "{}: removed {} from {}; the values are still in {} in the outbox, and in whatever was sent earlier",
        result.table,
        columns.join(", "),
        count(*removed_from, "undelivered event"),
        count(*still_in, "other event"),
    ))
}

/// Returns the prefix of a line that is not SQL.
fn comment_prefix(in_script: bool) -> &'static str {
    if in_script { "-- " } else { "" }
}

impl CaptureReport {
    fn would_be(&self) -> &'static str {
        if self.dry_run { "would be " } else { "" }
    }

    /// Writes one line, followed by the statements of a dry run.
    fn describe(&self, table: &CaptureResult, in_script: bool, out: &mut Output) {
        let would = self.would_be();
        let what = match table.state {
            // Only the capture is removed, not the table.
            CaptureState::Removed => format!("capture {would}removed"),
            CaptureState::Skipped => format!("{would}skipped"),
            state if table.aggregate_type == table.table => format!("{would}{state}"),
            state => format!("{would}{state} as {}", table.aggregate_type),
        };
        let separator = if table.detail.is_empty() { "" } else { "; " };
        out.line(format!("{}{}: {what}{separator}{}", comment_prefix(in_script), table.table, table.detail));
        // Tools that run one statement at a time can split the script at its blank lines.
        let end = if self.covers_all && !table.sql.is_empty() { "\n" } else { "" };
        out.text(Vec::from_iter(table.sql.iter().map(|statement| format!("{statement};\n"))).join("\n") + end);
    }

    fn describe_each(&self, out: &mut Output) {
        if self.tables.is_empty() {
            out.line("no tables are captured");
        }
        let is_uneventful = |table: &CaptureResult| {
            table.state == CaptureState::Unchanged && table.detail.is_empty() && table.sql.is_empty()
        };
        let unchanged = self.tables.iter().filter(|table| is_uneventful(table)).count();
        let counts_unchanged = unchanged > UNCHANGED_SHOWN;
        for table in &self.tables {
            if !(counts_unchanged && is_uneventful(table)) {
                self.describe(table, !table.sql.is_empty(), out);
            }
        }
        if counts_unchanged {
            out.line(format!("{unchanged} tables unchanged"));
        }
        if !self.dry_run && self.tables.iter().filter(|table| table.missed).count() > 1 {
            out.line(format!("`{}` backfills all of these tables", suggest!(CaptureBackfill, "--missed")));
        }
    }

    /// Lists the tables that have a remark, followed by the totals.
    fn summarize(&self, out: &mut Output) {
        let prefix = comment_prefix(self.dry_run);
        if self.tables.is_empty() {
            return out.line(format!("{prefix}the database has no application tables"));
        }
        let scripts = self.tables.iter().filter(|table| !table.sql.is_empty());
        let remarks = self.tables.iter().filter(|table| table.sql.is_empty() && !table.detail.is_empty());
        for table in scripts.chain(remarks) {
            self.describe(table, self.dry_run, out);
        }
        let states = [CaptureState::Captured, CaptureState::Refreshed, CaptureState::Unchanged, CaptureState::Skipped];
        let totals = states.into_iter().filter_map(|state| {
            let tables = self.tables.iter().filter(|table| table.state == state).count();
            (tables > 0).then(|| format!("{tables} {}{state}", self.would_be()))
        });
        let tables = count(self.tables.len() as u64, "table");
        out.line(format!("{prefix}{tables}: {}", Vec::from_iter(totals).join(", ")));
    }
}

/// The report of `capture add --backfill`.
pub(super) struct BackfilledCaptures {
    pub(super) added: CaptureReport,
    /// `None` if adding has failed.
    pub(super) backfilled: Option<TablesReport>,
}

impl Serialize for BackfilledCaptures {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Table<'a> {
            #[serde(flatten)]
            capture: &'a CaptureResult,
            backfill: Option<&'a TableResult>,
        }
        serializer.collect_seq(self.added.tables.iter().map(|capture| Table {
            capture,
            backfill: self.backfilled.as_ref().and_then(|report| report.find(&capture.table)),
        }))
    }
}

impl Report for BackfilledCaptures {
    fn text(&self, out: &mut Output) {
        self.added.text(out);
        if let Some(report) = &self.backfilled {
            report.text(out);
        }
    }

    fn exit(&self) -> Exit {
        self.backfilled.as_ref().map_or_else(|| self.added.exit(), Report::exit)
    }
}

#[derive(Serialize)]
pub(super) struct CaptureList(pub(super) Vec<CaptureInfo>);

impl Report for CaptureList {
    fn text(&self, out: &mut Output) {
        let rows = self.0.iter().map(|capture| {
            let CaptureInfo { table, aggregate_type, key, image, state, detail, verified_at, .. } = capture;
            let groups = [("withheld", &capture.withheld), ("some values withheld", &capture.withheld_values)];
            let groups = groups.into_iter().filter(|(_, columns)| !columns.is_empty());
            let columns = groups.map(|(state, columns)| format!("{state}: {}", columns.join(", ")));
            let verified = verified_at.as_ref().map(|at| format!("verified at {at}"));
            let remarks = columns.chain([detail.clone()]).chain(verified);
            let remarks = remarks.filter(|remark| !remark.is_empty());
            let remarks = Vec::from_iter(remarks).join("; ");
            let (table, options) = match &capture.query {
                Some(query) => ("(query)", format!("reads {}", query.tables.join(", "))),
                None => (table.as_str(), options(capture)),
            };
            cells![table, aggregate_type, key, image, options, state, remarks]
        });
        out.table(&Listing::of(["table", "type", "key", "image", "options", "state", "detail"], rows));
        // A cell would be cut at the width of the terminal.
        let declared = self.0.iter().filter(|capture| !capture.published.is_empty());
        let describe = |capture: &CaptureInfo| format!("  {}: {}", capture.table, capture.published.join(", "));
        let lines = Vec::from_iter(declared.map(|capture| describe(capture).replace(char::is_control, " ")));
        if !lines.is_empty() {
            out.text(format!("\nPublished columns:\n{}\n", lines.join("\n")));
        }
    }
}

/// Returns the options that differ from the defaults.
fn options(capture: &CaptureInfo) -> String {
    let lists = [("--columns", &capture.columns), ("--exclude", &capture.exclude)];
    let lists = lists.into_iter().filter(|(_, columns)| !columns.is_empty());
    let flags = [
        ("--inbound", capture.inbound),
        ("--no-follow", !capture.follow),
        ("--skip-unchanged", capture.skip_unchanged),
        ("--by-name", capture.by_name),
    ];
    let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag.to_owned());
    lists.map(|(flag, columns)| format!("{flag} {}", columns.join(","))).chain(flags).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::report::text_of;

    fn result(table: &str, aggregate_type: &str, state: CaptureState) -> CaptureResult {
        let mut result = CaptureResult::skipped(table, String::new());
        result.aggregate_type = aggregate_type.into();
        result.state = state;
        result
    }

    #[test]
    fn result_is_one_line_and_dry_run_is_a_script() {
        let text = |tables, dry_run| text_of(&CaptureReport { tables, dry_run, ..Default::default() });
        let done = result("orders", "order", CaptureState::Captured);
        assert_eq!(text(vec![done], false), "orders: captured as order\n");
        let mut dry = result("o", "o", CaptureState::Captured);
        dry.detail = "why".into();
        dry.sql = vec!["A".into(), "B".into()];
        assert_eq!(text(vec![dry], true), "-- o: would be captured; why\nA;\n\nB;\n");
        assert_eq!(text(vec![], false), "no tables are captured\n");
    }

    #[test]
    fn many_unchanged_tables_are_counted() {
        let unchanged = |name: String| result(&name, &name, CaptureState::Unchanged);
        let mut tables = Vec::from_iter((0..40).map(|n| unchanged(format!("t{n}"))));
        tables.push(result("orders", "orders", CaptureState::Refreshed));
        let report = CaptureReport { tables, ..Default::default() };
        assert_eq!(text_of(&report), "orders: refreshed\n40 tables unchanged\n");
    }
}
