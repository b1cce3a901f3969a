//! The text output of `capture add`, `refresh`, `remove` and `list`.

use serde::Deserialize;
use serde_json::json;

use crate::cli::render::{self, Listing, escape_control};
use outboxd_core::capture::CaptureInfo;
use outboxd_core::suggest;

/// What a request did with one table. The daemon of an earlier release omits some fields.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct CaptureReport {
    table: String,
    #[serde(rename = "type")]
    aggregate_type: String,
    pub(super) state: String,
    pub(super) detail: String,
    pub(super) sql: Vec<String>,
    warnings: Vec<String>,
    pub(super) missed: bool,
}

impl CaptureReport {
    /// Returns the prefix of a line that is not SQL.
    pub(super) fn comment_prefix(in_script: bool) -> &'static str {
        if in_script { "-- " } else { "" }
    }

    /// Returns one line, followed by the triggers of a dry run.
    pub(super) fn text(&self, dry_run: bool, in_script: bool) -> String {
        let would = if dry_run { "would be " } else { "" };
        let what = match self.state.as_str() {
            // Only the capture is removed, not the table.
            "removed" => format!("capture {would}removed"),
            "skipped" => format!("{would}skipped"),
            state => format!("{would}{state} as {}", self.aggregate_type),
        };
        let separator = if self.detail.is_empty() { "" } else { "; " };
        let line = escape_control(&format!("{}: {what}{separator}{}", self.table, self.detail));
        let script: String = self.sql.iter().map(|statement| format!("{statement};\n")).collect();
        format!("{}{line}\n{script}", Self::comment_prefix(in_script))
    }
}

pub(super) fn text(reports: &[CaptureReport], dry_run: bool) -> String {
    if reports.is_empty() {
        return "no tables are captured\n".into();
    }
    let mut text: String = reports.iter().map(|report| report.text(dry_run, !report.sql.is_empty())).collect();
    if !dry_run && reports.iter().filter(|report| report.missed).count() > 1 {
        text.push_str(&format!("`{}` backfills all of these tables\n", suggest!(CaptureBackfill, "--missed")));
    }
    text
}

/// Prints the warnings to standard error.
pub(super) fn warn(reports: &[CaptureReport]) {
    for CaptureReport { table, warnings, .. } in reports {
        for warning in warnings {
            render::stderr(&escape_control(&format!("outboxd: warning: {table}: {warning}")));
        }
    }
}

/// Returns the table of `capture list`. It shows only the options that differ from the defaults.
pub(super) fn listing(captures: &[CaptureInfo]) -> Listing {
    let mut listing = Listing::new(&["table", "type", "key", "image", "options", "state", "detail"]);
    for capture in captures {
        let CaptureInfo { table, aggregate_type, key, image, state, detail, withheld, .. } = capture;
        let withheld = (!withheld.is_empty()).then(|| format!("withheld: {}", withheld.join(", ")));
        let detail: Vec<String> =
            withheld.into_iter().chain([detail.clone()]).filter(|part| !part.is_empty()).collect();
        let (options, detail) = (options(capture), detail.join("; "));
        listing.push_row(vec![
            json!(table),
            json!(aggregate_type),
            json!(key),
            json!(image),
            json!(options),
            json!(state),
            json!(detail),
        ]);
    }
    listing
}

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

    #[test]
    fn result_is_one_line_and_dry_run_is_a_script() {
        let text = |result, dry_run| text(&serde_json::from_value::<Vec<CaptureReport>>(result).unwrap(), dry_run);
        let done = json!([{"table": "orders", "type": "order", "state": "captured", "detail": ""}]);
        assert_eq!(text(done, false), "orders: captured as order\n");
        let dry =
            json!([{"table": "o", "type": "o", "state": "captured", "detail": "why", "sql": ["CREATE TRIGGER x"]}]);
        assert_eq!(text(dry, true), "-- o: would be captured as o; why\nCREATE TRIGGER x;\n");
        assert_eq!(text(json!([]), false), "no tables are captured\n");
    }
}
