//! The lines of `status` about captured tables.

use serde_json::Value;

use super::join;
use crate::cli::capture::verification::describe_verification;
use crate::status::document::{CaptureStatus, DatabaseStatus, Status, WithheldColumns};
use crate::telemetry::humanize::{abridged, bytes, count, duration};
use crate::telemetry::shared_status::CaptureLog;
use outboxd_capture::declared::SkippedTable;
use outboxd_capture::external::admin::report::{ComparisonProgress, ExternalCaptures};
use outboxd_capture::external::emit::report::EmitTableStatus;
use outboxd_store::suggest;

/// The most tables that are described one by one, among those that are skipped or have withheld columns.
const TABLES_SHOWN: usize = 5;

/// The delay of a read-only capture at which the remedy is shown.
const LONG_DELAY_SECONDS: f64 = 5.0;

/// A label and its text.
type Line = (&'static str, String);

pub(super) fn lines(status: &Status) -> Vec<Line> {
    let CaptureStatus { skipped, external, log, .. } = &status.capture;
    let mut lines = Vec::new();
    if let Some(external) = external {
        let tables = format!("{} of {}", external.describe_count(), external.database);
        let has_error = status.capture.has_log_problem();
        let log = log.as_ref().filter(|log| log.problem.is_empty());
        let delay = log.filter(|log| !log.is_locked_out).and_then(CaptureLog::delay_seconds);
        let state = match (delay, log) {
            (Some(seconds), _) => format!("read-only, delay {}", duration(seconds)),
            _ if external.is_read_only => "read-only".into(),
            (None, Some(log)) => format!("{} in the change log", count(log.unread, "unread row")),
            (None, None) => String::new(),
        };
        lines.push(("capture", join(&[&tables, &state])));
        if !external.queries.is_empty() {
            lines.push(("queries", external.queries.join(", ")));
        }
        if let (Some(LONG_DELAY_SECONDS..), Some(log)) = (delay, log) {
            lines.push(("note", format!("for a shorter delay, {}", log.delay_remedy())));
        }
        if external.has_not_begun {
            lines.push(("waiting", ExternalCaptures::NOT_BEGUN.into()));
            lines.push(("", ExternalCaptures::not_begun_remedy(has_error)));
        } else if log.is_some_and(|log| log.awaits_first_pass) {
            lines.push(("waiting", CaptureLog::FIRST_PASS.into()));
        } else if log.is_some_and(|log| log.is_locked_out) {
            lines.push(("note", CaptureLog::LOCKED_OUT.into()));
        }
        lines.extend(application_file(&status.database));
        lines.extend(describe_verification(external).map(|text| ("verified", text)));
        lines.extend(external.emit_table.as_ref().map(emit_table));
        lines.extend(comparing(&external.comparing));
    }
    lines.extend(skipped_tables(skipped));
    lines.extend(secrets(&status.capture));
    lines
}

/// Describes what is withheld, and says that a pattern publishes the rest.
fn secrets(capture: &CaptureStatus) -> Vec<Line> {
    let list = suggest!(CaptureList);
    let whole = capture.withheld.iter().map(|table| withheld_columns(table, "not published, may hold a secret"));
    let partial = capture.withheld_values.iter();
    let partial = partial.map(|table| withheld_columns(table, "published, except for values that look like secrets"));
    let mut tables = whole.chain(partial);
    let mut lines = Vec::from_iter(tables.by_ref().take(TABLES_SHOWN).flatten());
    let others = tables.count() as u64;
    if others > 0 {
        lines.push(("withheld", format!("columns of {}; see `{list}`", count(others, "more table"))));
    }
    if capture.has_pattern {
        let columns = if lines.is_empty() { "every column that is not excluded" } else { "every other column" };
        lines.push((
            "review",
            format!("capturing by a pattern publishes {columns}, and outboxd does not recognize all secrets"),
        ));
        lines.push(("", format!("check the columns with `{list}`, and list the tables by name in production")));
    }
    lines
}

/// Describes the size of the application's file.
fn application_file(database: &DatabaseStatus) -> Option<Line> {
    let file = database.application.as_deref()?;
    let mut parts = vec![bytes(file.sizes.bytes)];
    for (name, size) in [("write-ahead log", file.sizes.wal_bytes), ("journal", file.journal_bytes)] {
        if size > 0 {
            parts.push(format!("{name} {}", bytes(size)));
        }
    }
    if !file.shares_disk {
        parts.extend(file.sizes.disk_free_bytes.map(|free| format!("{} free on its disk", bytes(free))));
    }
    parts.extend(database.application_disk_full_in_seconds.map(|left| format!("full in {}", duration(left))));
    Some(("app file", parts.join(", ")))
}

fn emit_table(table: &EmitTableStatus) -> Line {
    let mut parts = vec![format!("{} in outboxd_emit", count(table.rows, "row"))];
    for (rows, state) in [(table.rejected, "rejected"), (table.blocked, "blocked")] {
        if rows > 0 {
            parts.push(format!("{rows} {state}"));
        }
    }
    ("custom", parts.join(", "))
}

fn comparing(tables: &[ComparisonProgress]) -> Option<Line> {
    let (first, others) = tables.split_first()?;
    let total = first.total.map_or(String::new(), |total| format!(" of {total}"));
    let progress = format!("{}: {}{total} rows read", first.table, first.rows);
    let waiting = (!others.is_empty()).then(|| format!("{} to follow", count(others.len() as u64, "table")));
    Some(("comparing", join(&[&progress, &count(first.events, "event"), &waiting.unwrap_or_default()])))
}

/// Tables that are declared by name are left out, because they are reported as a problem.
fn skipped_tables(skipped: &[SkippedTable]) -> Vec<Line> {
    let mut tables = skipped.iter().filter(|table| !table.is_problem);
    let describe = |skipped: &SkippedTable| ("skipped", format!("{}: {}", skipped.table, skipped.reason));
    let mut lines = Vec::from_iter(tables.by_ref().take(TABLES_SHOWN).map(describe));
    let others = Vec::from_iter(tables.map(|skipped| skipped.table.as_str()));
    if !others.is_empty() {
        lines.push(("skipped", format!("{}; `{}` says why", abridged(&others), suggest!(Doctor))));
    }
    lines
}

fn withheld_columns(withheld: &WithheldColumns, remark: &str) -> [Line; 3] {
    let WithheldColumns { table, columns, include_command, exclude_command, settings } = withheld;
    let setting = |key: &str, columns: &[String]| {
        let columns = Value::from(columns);
        let name = Value::from(table.as_str());
        format!("set {key} = {columns} in a [[capture.table]] with name = {name}, and reload")
    };
    let (include, exclude) = match settings {
        Some(settings) => (setting("include", &settings.include), setting("exclude", &settings.exclude)),
        None => (include_command.clone(), exclude_command.clone()),
    };
    [
        ("withheld", format!("{table}: {} ({remark})", columns.join(", "))),
        ("", format!("to publish: {include}")),
        ("", format!("to exclude: {exclude}")),
    ]
}
