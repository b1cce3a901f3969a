//! Describes the problems of captures for the status.

use super::DatabaseProblems;
use crate::telemetry::humanize::{abridged, format_time, shortlist};
use outboxd_capture::inline::backfill::missed::MissedChanges;
use outboxd_capture::inline::health::{CaptureHealth, CaptureProblem};
use outboxd_event::time;
use outboxd_store::suggest;

impl DatabaseProblems {
    /// Describes the captures that are broken, have recently missed changes, or are out of date, if there are any.
    pub(crate) fn describe_captures(
        &mut self,
        CaptureHealth { broken, drifted, .. }: &CaptureHealth,
        missed: &[MissedChanges],
    ) {
        if !broken.is_empty() || !missed.is_empty() {
            self.uncaptured = describe_gaps(broken, missed);
            self.uncaptured_tables = list_gaps(broken, missed);
            self.omits_missed_changes = missed.is_empty();
        }
        if !drifted.is_empty() {
            self.capture_drift = describe_drift(drifted);
            self.drifted_tables = list_drift(drifted);
            self.needs_more_than_refresh = drifted.iter().any(|problem| !problem.fault.is_refreshable());
        }
    }
}

/// Describes the changes that have no event, in a line whose length does not depend on the number of tables.
fn describe_gaps(broken: &[CaptureProblem], missed: &[MissedChanges]) -> String {
    let mut parts = Vec::new();
    if let Some(first) = broken.first() {
        let why = if broken.len() == 1 {
            first.fault.to_string()
        } else {
            format!("see `{}` for the reasons", suggest!(CaptureList))
        };
        parts.push(format!(
            "changes to {} produce no events: {why}",
            abridged(&Vec::from_iter(broken.iter().map(|problem| &problem.table)))
        ));
    }
    if let Some(to) = missed.iter().map(|missed| missed.to).max() {
        let tables = abridged(&Vec::from_iter(missed.iter().map(|missed| &missed.table)));
        let from = format_time(missed.iter().map(|missed| missed.from).min().flatten());
        let to = time::rfc3339(to);
        parts.push(format!(
            "changes to {tables} from {from} to {to} may have no event; run `{}`",
            suggest!(CaptureBackfill, "--missed")
        ));
    }
    parts.join("; ")
}

/// Like [`describe_gaps`], with a line for each table.
fn list_gaps(broken: &[CaptureProblem], missed: &[MissedChanges]) -> Vec<String> {
    let missed = missed.iter().filter(|missed| broken.iter().all(|problem| problem.table != missed.table));
    let missed = missed.map(|MissedChanges { table, from, to }| {
        format!("{table}: between {} and {}", format_time(*from), time::rfc3339(*to))
    });
    shortlist(broken.iter().map(|CaptureProblem { table, fault }| format!("{table}: {fault}")).chain(missed))
}

fn describe_drift(drifted: &[CaptureProblem]) -> String {
    let Some(first) = drifted.first() else { return String::new() };
    let what = if drifted.len() == 1 {
        first.fault.with_remedy()
    } else {
        format!("`{}` shows what has changed", suggest!(CaptureList))
    };
    format!("{}: {what}", abridged(&Vec::from_iter(drifted.iter().map(|problem| &problem.table))))
}

/// Like [`describe_drift`], with a line for each table and without the remedy, which they share.
fn list_drift(drifted: &[CaptureProblem]) -> Vec<String> {
    shortlist(drifted.iter().map(|CaptureProblem { table, fault }| format!("{table}: {fault}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_capture::inline::health::CaptureFault;

    #[test]
    fn gap_description_abbreviates_long_table_lists() {
        let missed = |n: i64| MissedChanges { table: format!("t{n}"), from: Some(n * 1_000), to: n * 2_000 };
        assert_eq!(
            describe_gaps(&[], &Vec::from_iter((1..=30).map(missed))),
            "changes to t1, t2, t3 and 27 more from 1970-01-01T00:00:01.000Z to 1970-01-01T00:01:00.000Z may have no \
             event; run `outboxd capture backfill --missed`"
        );
        let broken = Vec::from_iter(
            (1..=9).map(|n| CaptureProblem { table: format!("t{n}"), fault: CaptureFault::Differs(Vec::new()) }),
        );
        assert_eq!(
            describe_gaps(&broken, &[]),
            "changes to t1, t2, t3 and 6 more produce no events: see `outboxd capture list` for the reasons"
        );
    }
}
