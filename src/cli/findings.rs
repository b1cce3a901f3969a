//! Prints the findings of `db check` and `doctor`, one line per check with any fix below it.

use std::io::{self, IsTerminal};

use serde_json::json;

use crate::cli::render::{self, escape_control};
use crate::cli::{CliError, Exit};
use outboxd_admin::maintenance::check::{Finding, Level};

/// This check always passes, but its advice is shown like a warning.
pub(super) const CONNECTION_COST: &str = "connection cost";

/// The advice of this check is shown even if it passes.
pub(super) const CAPTURED_COLUMNS: &str = "captured columns";

/// `status` refers to this check for the reasons, so its findings are shown although they pass.
pub(super) const SKIPPED_TABLES: &str = "skipped tables";

/// How findings are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Json,
    /// Text with a line for every check.
    All,
    /// Text in which the checks that have passed are only counted.
    Problems,
}

impl Format {
    pub(super) fn new(is_json: bool, is_verbose: bool) -> Self {
        match (is_json, is_verbose) {
            (true, _) => Self::Json,
            (false, true) => Self::All,
            (false, false) => Self::Problems,
        }
    }
}

/// Prints the findings in order, followed by the count of each level.
pub(super) fn show(findings: &[Finding], format: Format) -> Result<Exit, CliError> {
    if format == Format::Json {
        return render::json(&json!(findings));
    }
    let colours = io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty());
    render::text(&text(findings, format, colours))
}

fn needs_attention(finding: &Finding) -> bool {
    let has_advice = [CONNECTION_COST, CAPTURED_COLUMNS].contains(&finding.check) && !finding.fix.is_empty();
    finding.level != Level::Ok || has_advice || finding.check == SKIPPED_TABLES
}

fn text(findings: &[Finding], format: Format, colours: bool) -> String {
    let shown = Vec::from_iter(findings.iter().filter(|f| format == Format::All || needs_attention(f)));
    let width = shown.iter().map(|f| f.check.len()).max().unwrap_or(0);
    let mut text = String::new();
    for Finding { check, level, detail, fix } in shown {
        // The escape sequences select green, yellow and bold red.
        let (label, colour) = match level {
            Level::Ok => ("ok", "\u{1b}[32m"),
            Level::Warn => ("warn", "\u{1b}[33m"),
            Level::Fail => ("fail", "\u{1b}[1;31m"),
        };
        let (on, off) = if colours { (colour, "\u{1b}[0m") } else { ("", "") };
        let line = format!("{on}{label:<4}{off}  {check:<width$}  {}", escape_control(detail));
        text.push_str(line.trim_end());
        text.push('\n');
        if !fix.is_empty() {
            text.push_str(&format!("      what to do: {}\n", escape_control(fix)));
        }
    }
    let count = |level: Level| findings.iter().filter(|f| f.level == level).count();
    text.push_str(&format!("{} ok, {} warn, {} fail\n", count(Level::Ok), count(Level::Warn), count(Level::Fail)));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fix_is_printed_below_its_finding() {
        let findings =
            [Finding::ok("schema", "version 3"), Finding::fail("disk", "full\u{1b}[2J", "free space on /srv")];
        assert_eq!(
            text(&findings, Format::All, false),
            "ok    schema  version 3\nfail  disk    full\\u{1b}[2J\n      what to do: free space on /srv\n1 ok, 0 warn, 1 fail\n"
        );
        assert!(text(&findings, Format::All, true).contains("\u{1b}[1;31mfail\u{1b}[0m  disk"));
    }

    #[test]
    fn connection_cost_with_advice_is_shown() {
        let findings = [Finding { fix: "use less".into(), ..Finding::ok(CONNECTION_COST, "3 ms") }];
        assert!(
            text(&findings, Format::Problems, false)
                .starts_with("ok    connection cost  3 ms\n      what to do: use less")
        );
    }

    #[test]
    fn passed_checks_are_only_counted() {
        let findings = [Finding::ok("schema", "version 3"), Finding::warn("disk", "low", "free space")];
        let expected = "warn  disk  low\n      what to do: free space\n1 ok, 1 warn, 0 fail\n";
        assert_eq!(text(&findings, Format::Problems, false), expected);
    }
}
