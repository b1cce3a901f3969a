//! The problems that concern several things at once. Each lists them, so that it can be shown as a headline and a list.

use super::{ProblemLevel, ProblemTopic, StatusProblem};
use crate::control::status::OutboxStatus;
use crate::telemetry::humanize::{count, shortlist};
use crate::telemetry::shared_status::{ConfigStatus, DatabaseProblems, LastReload};
use outboxd_core::suggest;

/// Reports outboxd's missing views, triggers and indexes, which `missing` separates with commas.
pub(super) fn missing_objects(missing: &str) -> Option<StatusProblem> {
    const TEXT: &str = "Some of outboxd's views, triggers or indexes are missing";
    let advice = format!("The daemon will restore them shortly; run `{}` to restore them now.", suggest!(DbInit));
    (!missing.is_empty()).then(|| {
        StatusProblem::new(ProblemTopic::Schema, ProblemLevel::Fail, TEXT, format!("{missing}. {advice}"))
            .with_list(shortlist(missing.split(", ")), advice)
    })
}

pub(super) fn uncaptured_changes(problems: &DatabaseProblems, has_missed_changes: bool) -> Option<StatusProblem> {
    let DatabaseProblems { uncaptured, uncaptured_tables: tables, .. } = problems;
    (!uncaptured.is_empty()).then(|| {
        let subject = if tables.len() > 1 { "captured tables" } else { "a captured table" };
        let advice = if has_missed_changes {
            format!("If rows changed in that time, run `{}` to publish them.", suggest!(CaptureBackfill, "--missed"))
        } else {
            format!("`{list}` shows the state of every capture.", list = suggest!(CaptureList))
        };
        let text = format!("Changes to {subject} have no event");
        StatusProblem::new(ProblemTopic::Capture, ProblemLevel::Warn, text, uncaptured)
            .with_list(tables.clone(), advice)
    })
}

pub(super) fn drifted_captures(problems: &DatabaseProblems) -> Option<StatusProblem> {
    let DatabaseProblems { capture_drift, drifted_tables: tables, .. } = problems;
    (!capture_drift.is_empty()).then(|| {
        let text = if tables.len() > 1 { "Captures are out of date" } else { "A capture is out of date" };
        StatusProblem::new(ProblemTopic::Capture, ProblemLevel::Warn, text, capture_drift)
            .with_list(tables.clone(), format!("Run `{refresh}`.", refresh = suggest!(CaptureRefresh)))
    })
}

pub(super) fn parked_aggregates(outbox: &OutboxStatus) -> Option<StatusProblem> {
    (outbox.parked_aggregates > 0).then(|| {
        let text = format!("NATS is not accepting the events of {}", count(outbox.parked_aggregates, "aggregate"));
        let named = outbox.parked.iter().take(3).map(|parked| format!("{}: {}", parked.aggregate, parked.reason));
        let named: Vec<String> = named.collect();
        StatusProblem::new(ProblemTopic::Parked, ProblemLevel::Warn, text, named.join("; "))
            .with_list(named, "The events are kept and retried. Other aggregates are not affected.")
    })
}

pub(super) fn rejected_reload(config: &ConfigStatus) -> Option<StatusProblem> {
    (config.last_reload == LastReload::Rejected).then(|| {
        let advice = format!("Configuration generation {} remains in effect.", config.generation);
        let detail = format!("{advice} {}", config.last_reload_message);
        StatusProblem::new(ProblemTopic::Reload, ProblemLevel::Warn, "The last reload was rejected", detail)
            .with_list(shortlist(config.last_reload_message.lines()), advice)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_list_is_shortened_and_the_detail_stays_complete() {
        let missing = Vec::from_iter((1..=9).map(|n| format!("index i{n}"))).join(", ");
        let problem = missing_objects(&missing).unwrap();
        assert_eq!(problem.items, ["index i1", "index i2", "index i3", "index i4", "index i5", "and 4 more"]);
        assert_eq!(problem.detail, format!("{missing}. {}", problem.advice));
    }
}
