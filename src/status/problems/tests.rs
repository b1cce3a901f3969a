//! Tests of which problems are found, and in which order.

mod views;
mod webhooks;

use super::*;
use crate::status::document::{Diagnosed, Status};
use crate::status::snapshot::Origin;
use crate::telemetry::shared_status::{DatabasePhase, LastReload, LiveStatus, RelayRole};
use outboxd_admin::maintenance::check::Level;
use outboxd_admin::reports::statistics::{ApplicationFile, Damage, DatabaseStats, FileSizes};

const GIB: u64 = 1 << 30;

/// Returns a healthy leader with one failed event that blocks its aggregate.
fn fixture() -> (LiveStatus, DatabaseStats) {
    let live = LiveStatus::healthy_leader();
    let mut stats = DatabaseStats::default();
    stats.counts.outbox.failed = 1;
    stats.counts.outbox.held_aggregates = 1;
    (live, stats)
}

fn problem_texts((live, stats): &(LiveStatus, DatabaseStats)) -> Vec<String> {
    let status = Status::running(live, stats, 100_000);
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
    fixture.0.process.nats.connected = false;
    fixture.0.process.nats.reason = "connection refused".into();
    assert_eq!(problem_texts(&fixture), ["NATS is unreachable", "1 event failed"], "the outage explains the delay");
    fixture.0.database.problems.unwritable = Some("the disk is full".into());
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
fn doctor_fails_for_a_nearly_full_disk() {
    let levels = |free: u64| {
        let sizes = FileSizes { disk_free_bytes: Some(free), disk_bytes: Some(1024 * GIB), ..FileSizes::default() };
        let stats = DatabaseStats { sizes, ..DatabaseStats::default() };
        let diagnosed = Diagnosed::new(&Snapshot::new(Origin::Daemon(&LiveStatus::healthy_leader()), &stats, 0));
        let mut findings = Vec::new();
        merge(&mut findings, diagnosed.problems);
        Vec::from_iter(findings.iter().map(|finding| finding.level))
    };
    assert_eq!(levels(10 * GIB), []);
    assert_eq!(levels(500 << 20), [Level::Fail]);
}

/// Returns a healthy leader that captures a file whose disk has a mebibyte left.
fn with_application(shares_disk: bool) -> (LiveStatus, DatabaseStats) {
    let low = FileSizes { disk_free_bytes: Some(1 << 20), disk_bytes: Some(GIB), ..FileSizes::default() };
    let own_disk = if shares_disk { low } else { FileSizes::default() };
    let application = ApplicationFile {
        path: "app.db".into(),
        sizes: FileSizes { bytes: 900, ..low },
        journal_bytes: 20,
        shares_disk,
    };
    let stats = DatabaseStats {
        path: "outboxd.db".into(),
        sizes: FileSizes { bytes: 100, wal_bytes: 300, ..own_disk },
        application: Some(Box::new(application)),
        ..DatabaseStats::default()
    };
    (LiveStatus::healthy_leader(), stats)
}

#[test]
fn disk_of_the_application_has_problems_of_its_own() {
    let (mut live, stats) = with_application(false);
    live.database.application_disk_full_at = Some(180_000);
    let troubles = Status::running(&live, &stats, 0).troubles;
    let headlines = Vec::from_iter(troubles.iter().map(|trouble| trouble.text.as_str()));
    assert_eq!(headlines, ["The application's disk is nearly full", "The application's disk will be full in 3m"]);
    for trouble in &troubles {
        assert!(trouble.detail.ends_with("It holds app.db (900 B), app.db-journal (20 B)."), "{trouble:?}");
    }
}

#[test]
fn shared_disk_is_one_problem_that_names_all_files() {
    let (live, stats) = with_application(true);
    let troubles = Status::running(&live, &stats, 0).troubles;
    let files = "app.db (900 B), outboxd.db-wal (300 B), outboxd.db (100 B), app.db-journal (20 B)";
    assert!(matches!(&troubles[..], [only] if only.detail.contains(files)), "{troubles:?}");
}

#[test]
fn long_list_is_shortened_and_the_detail_stays_complete() {
    let missing = Vec::from_iter((1..=9).map(|n| format!("index i{n}")));
    let damage = Some(Box::new(Damage { missing: missing.clone(), ..Damage::default() }));
    let status = Status::stopped(&DatabaseStats { damage, ..DatabaseStats::default() }, "");
    let problem = &status.troubles[0];
    assert_eq!(problem.items, ["index i1", "index i2", "index i3", "index i4", "index i5", "and 4 more"]);
    assert_eq!(problem.detail, format!("{}. {}", missing.join(", "), problem.advice));
}
