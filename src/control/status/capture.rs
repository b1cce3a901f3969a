//! The capture section of the status.

use serde::{Deserialize, Serialize};

use outboxd_core::maintenance::statistics::{CaptureStats, WithheldTable};

/// The command that backfills every table with missed changes.
pub const BACKFILL_MISSED: &str = "outboxd capture backfill --missed";

/// The captured tables that need an operator's attention. Neither list affects the daemon's health.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CaptureStatus {
    /// Tables whose changes may have had no event, or an incomplete one, since their last backfill.
    pub missed: Vec<String>,
    pub withheld: Vec<WithheldColumns>,
}

/// Columns that are not published until an operator runs one of the two commands.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WithheldColumns {
    pub table: String,
    pub columns: Vec<String>,
    pub include_command: String,
    pub exclude_command: String,
}

impl CaptureStatus {
    pub fn new(captures: &CaptureStats) -> Self {
        Self { missed: captures.missed.clone(), withheld: captures.withheld.iter().map(WithheldColumns::new).collect() }
    }

    /// Returns the command line that runs a subcommand of `outboxd capture` on a table.
    pub fn command(subcommand: &str, table: &str) -> String {
        format!("outboxd capture {subcommand} {}", shell_quote(table))
    }
}

impl WithheldColumns {
    fn new(WithheldTable { table, columns, exclude, .. }: &WithheldTable) -> Self {
        let add = CaptureStatus::command("add", table);
        // --exclude replaces the list, so the command must repeat the columns that are excluded already.
        let excluded = [exclude.as_slice(), columns].concat();
        Self {
            table: table.clone(),
            columns: columns.clone(),
            include_command: format!("{add} --include {}", shell_quote(&columns.join(","))),
            exclude_command: format!("{add} --refresh --exclude {}", shell_quote(&excluded.join(","))),
        }
    }
}

/// Quotes `text` for a POSIX shell if necessary.
fn shell_quote(text: &str) -> String {
    let is_plain = !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "_-.,".contains(c));
    if is_plain { text.into() } else { format!("'{}'", text.replace('\'', r"'\''")) }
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
        let shown = WithheldColumns::new(&withheld);
        assert_eq!(shown.include_command, r"outboxd capture add 'Ann'\''s $t' --include otp");
        assert_eq!(shown.exclude_command, r"outboxd capture add 'Ann'\''s $t' --refresh --exclude pin,otp");
    }
}
