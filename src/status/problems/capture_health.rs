//! Describes inline captures that are broken, have missed changes, or are out of date.

use crate::telemetry::humanize::{abridged, format_time, shortlist};
use outboxd_capture::inline::backfill::missed::MissedChanges;
use outboxd_capture::inline::health::CaptureProblem;
use outboxd_event::time;
use outboxd_store::suggest;

/// Describes the changes that have no event, in a line whose length does not depend on the number of tables.
pub(in crate::status) fn describe_gaps(broken: &[CaptureProblem], missed: &[MissedChanges]) -> String {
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
pub(super) fn list_gaps(broken: &[CaptureProblem], missed: &[MissedChanges]) -> Vec<String> {
    let missed = missed.iter().filter(|missed| broken.iter().all(|problem| problem.table != missed.table));
    let missed = missed.map(|MissedChanges { table, from, to }| {
        format!("{table}: between {} and {}", format_time(*from), time::rfc3339(*to))
    });
    shortlist(broken.iter().map(|CaptureProblem { table, fault }| format!("{table}: {fault}")).chain(missed))
}

/// Describes the captures that are out of date. The text is empty if there are none.
pub(in crate::status) fn describe_drift(drifted: &[CaptureProblem]) -> String {
    let Some(first) = drifted.first() else { return String::new() };
    let what = if drifted.len() == 1 {
        first.fault.with_remedy()
    } else {
        format!("`{}` shows what has changed", suggest!(CaptureList))
    };
    format!("{}: {what}", abridged(&Vec::from_iter(drifted.iter().map(|problem| &problem.table))))
}

/// Like [`describe_drift`], with a line for each table and without the remedy, which they share.
pub(super) fn list_drift(drifted: &[CaptureProblem]) -> Vec<String> {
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
