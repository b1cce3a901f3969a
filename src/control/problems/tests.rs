//! Tests of which problems are found, and in which order.

mod views;
mod webhooks;

use super::*;
use crate::telemetry::shared_status::{DatabasePhase, LastReload, LiveStatus, RelayRole};
use outboxd_core::maintenance::statistics::{DatabaseStats, FileSizes};

const GIB: u64 = 1 << 30;

/// Returns a healthy leader with one failed event that blocks its aggregate.
fn fixture() -> (LiveStatus, DatabaseStats) {
    let live = LiveStatus::healthy_leader();
    let mut stats = DatabaseStats::default();
    (stats.counts.outbox.failed, stats.counts.outbox.held_aggregates) = (1, 1);
    (live, stats)
}

fn problem_texts((live, stats): &(LiveStatus, DatabaseStats)) -> Vec<String> {
    let status = Status::running(live, stats, vec![], 100_000);
    status.troubles.into_iter().map(|problem| problem.text).collect()
}

#[test]
fn global_problems_come_before_a_failed_event() {
    let mut fixture = fixture();
    assert_eq!(problem_texts(&fixture), ["1 event failed"]);
    fixture.1.counts.outbox.oldest_pending_age_seconds = 90.0;
    assert_eq!(
        problem_texts(&fixture),
        ["Publishing is behind: the oldest event has been due for 1m 30s", "1 event failed"]
    );
    (fixture.0.process.nats.connected, fixture.0.process.nats.reason) = (false, "connection refused".into());
    assert_eq!(problem_texts(&fixture), ["NATS is unreachable", "1 event failed"], "the outage explains the delay");
    fixture.0.database.problems.unwritable = "the disk is full".into();
    assert_eq!(problem_texts(&fixture)[..2], ["The database is not writable", "NATS is unreachable"]);
    fixture.0.database.relay_role = RelayRole::Off;
    assert_eq!(problem_texts(&fixture)[1], "Events have been pending for 1m 30s, and this daemon does not publish");
    fixture.0.database.phase = DatabasePhase::Halted;
    assert_eq!(problem_texts(&fixture), ["The daemon has halted", "1 event failed"]);
}

#[test]
fn warnings_come_after_failures() {
    let mut fixture = fixture();
    fixture.0.database.phase = DatabasePhase::Paused;
    fixture.0.process.config.last_reload = LastReload::Rejected;
    assert_eq!(problem_texts(&fixture), ["1 event failed", "Publishing is paused", "The last reload was rejected"]);
}

#[test]
fn a_small_partition_is_low_only_when_it_is_nearly_full() {
    let mut fixture = fixture();
    fixture.1.counts.outbox.failed = 0;
    let mut problem_count = |free, all| {
        fixture.1.sizes = FileSizes { disk_free_bytes: Some(free), disk_bytes: Some(all), ..FileSizes::default() };
        problem_texts(&fixture).len()
    };
    assert_eq!(
        [problem_count(GIB / 2, GIB), problem_count(GIB / 20, GIB), problem_count(GIB / 2, 500 * GIB)],
        [0, 1, 1]
    );
    assert_eq!(problem_count(2 * GIB, 500 * GIB), 0);
}

#[test]
fn long_list_is_shortened_and_the_detail_stays_complete() {
    let missing = Vec::from_iter((1..=9).map(|n| format!("index i{n}")));
    let status = Status::stopped(&DatabaseStats { missing: missing.clone(), ..DatabaseStats::default() }, "");
    let problem = &status.troubles[0];
    assert_eq!(problem.items, ["index i1", "index i2", "index i3", "index i4", "index i5", "and 4 more"]);
    assert_eq!(problem.detail, format!("{}. {}", missing.join(", "), problem.advice));
}
