//! The capture section of the status.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Status;
use crate::telemetry::shared_status::CaptureLog;
use outboxd_admin::reports::statistics::{CaptureStats, WithheldTable};
use outboxd_capture::declared::SkippedTable;
use outboxd_capture::external::admin::report::ExternalCaptures;
use outboxd_store::suggest;

/// The captured tables that need an operator's attention.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct CaptureStatus {
    /// Tables whose changes may have had no event, or an incomplete one, since their last backfill.
    pub missed: Vec<String>,
    /// The erased rows of inline captures that a restore has brought back, as TYPE/ID. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub erased_rows_returned: Vec<String>,
    /// New columns that may hold a secret.
    pub withheld: Vec<WithheldColumns>,
    /// Published columns of which events have omitted the values that look like secrets. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub withheld_values: Vec<WithheldColumns>,
    /// Tables are declared by a pattern. Absent if false.
    #[serde(rename = "pattern", skip_serializing_if = "std::ops::Not::not")]
    pub has_pattern: bool,
    /// A restore has taken back published changes, and no `copy resync` has followed. Absent if false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub resync_due: bool,
    /// Declared tables that are not captured. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<SkippedTable>,
    /// Present in the external setup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external: Option<Box<ExternalCaptures>>,
    /// Present if this daemon reads the change log of that file, or if none is running and the log can be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<CaptureLog>,
}

/// Columns that are not published until an operator decides.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct WithheldColumns {
    /// The captured table.
    pub table: String,
    /// The names of the columns.
    pub columns: Vec<String>,
    /// The command that publishes them. Empty for a declared capture.
    pub include_command: String,
    /// The command that excludes them for good. Empty for a declared capture.
    pub exclude_command: String,
    /// Present for a declared capture, which the configuration decides about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<WithheldSettings>,
}

/// The two choices for the `[[capture.table]]` of a table with withheld columns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct WithheldSettings {
    /// The value of `include` that publishes them.
    pub include: Vec<String>,
    /// The value of `exclude` that excludes them for good.
    pub exclude: Vec<String>,
}

impl Status {
    /// Returns whether the daemon's external capture has yet to begin. Call this only if the configuration has one.
    pub(crate) fn awaits_first_pass(&self) -> bool {
        CaptureLog::is_beginning(self.capture.log.as_ref(), self.relay.role)
    }

    /// Says how far the first pass has come, or that a lock keeps it from running.
    pub(crate) fn first_pass_progress(&self) -> Option<String> {
        if self.capture.log.as_ref()?.is_locked_out {
            return Some("waiting for the application to unlock its file".into());
        }
        let comparing = &self.capture.external.as_ref()?.comparing;
        let first = comparing.iter().find(|comparison| comparison.total.is_none())?;
        Some(format!("{}: {} rows read", first.table, first.rows))
    }
}

impl CaptureStatus {
    /// `log` is what only the application's file shows, which includes the custom events that have not been read.
    pub(crate) fn new(captures: &CaptureStats, log: Option<&CaptureLog>) -> Self {
        let mut external = captures.external.clone();
        let emit_table = external.as_mut().and_then(|external| external.emit_table.as_mut());
        if let (Some(table), Some(log)) = (emit_table, log) {
            table.rows = table.rows.max(log.custom_rows);
        }
        let list = |columns_of: fn(&WithheldTable) -> Vec<String>| {
            let tables = captures.withheld.iter().map(|table| WithheldColumns::new(table, &columns_of(table)));
            tables.filter(|table| !table.columns.is_empty()).collect()
        };
        Self {
            missed: captures.missed().to_vec(),
            erased_rows_returned: captures.erased_rows().to_vec(),
            withheld: list(|table| table.columns.clone()),
            withheld_values: list(WithheldTable::partly_withheld),
            has_pattern: captures.has_pattern,
            resync_due: captures.is_resync_due,
            skipped: captures.skipped.to_vec(),
            external,
            log: log.cloned(),
        }
    }

    /// Returns whether the status says why the application's changes cannot be captured.
    pub(crate) fn has_log_problem(&self) -> bool {
        self.log.as_ref().is_some_and(|log| !log.problem.is_empty())
    }
}

impl WithheldColumns {
    fn new(WithheldTable { table, exclude, declared, .. }: &WithheldTable, columns: &[String]) -> Self {
        if let Some(options) = declared {
            let extended = |listed: &Option<Vec<String>>| [listed.as_deref().unwrap_or_default(), columns].concat();
            return Self {
                table: table.clone(),
                columns: columns.to_vec(),
                settings: Some(WithheldSettings {
                    include: extended(&options.include),
                    exclude: extended(&options.exclude),
                }),
                ..Self::default()
            };
        }
        // --exclude replaces the list, so the command must repeat the columns that are excluded already.
        let excluded = [exclude.as_slice(), columns].concat();
        Self {
            table: table.clone(),
            columns: columns.to_vec(),
            include_command: suggest!(CaptureAdd, table, "--include", columns.join(",")).to_string(),
            exclude_command: suggest!(CaptureAdd, table, "--refresh", "--exclude", excluded.join(",")).to_string(),
            settings: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_are_quoted_and_keep_earlier_exclusions() {
        let withheld = WithheldTable {
            table: "Ann's $t".into(),
            columns: vec!["otp".into()],
            exclude: vec!["pin".into()],
            ..WithheldTable::default()
        };
        let shown = WithheldColumns::new(&withheld, &withheld.columns);
        assert_eq!(shown.include_command, r"outboxd capture add 'Ann'\''s $t' --include otp");
        assert_eq!(shown.exclude_command, r"outboxd capture add 'Ann'\''s $t' --refresh --exclude pin,otp");
    }
}
