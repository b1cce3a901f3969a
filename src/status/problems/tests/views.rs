//! Causes every kind of problem, and checks that all views show it as the catalog says.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;

use crate::status::document::{Status, TenantsStatus};
use crate::status::problems::{self, Diagnosis, ProblemKind, ProblemLevel, gauges, merge};
use crate::status::tenants::TenantTable;
use crate::telemetry::shared_status::{
    CaptureLog, ConsumerState, ConsumerStatus, DatabasePhase, LastReload, LiveStatus, LiveWebhookStatus,
    ParkedAggregate, RelayRole, SharedDatabaseStatus,
};
use outboxd_admin::maintenance::check::{Finding, Level};
use outboxd_admin::reports::statistics::{
    CaptureCoverage, DatabaseStats, DurableCounts, Retries, TableSets, WebhookCounts,
};
use outboxd_capture::declared::SkippedTable;
use outboxd_capture::external::admin::report::{ExternalCaptures, TableVerification};
use outboxd_capture::external::emit::report::EmitTableStatus;
use outboxd_copy::handler::status::{CopiedTableStatus, CopyStatus, SourceConflict};
use outboxd_event::Millis;
use outboxd_inbox::store::replay::ReplayStatus;
use outboxd_store::sqlite::error::UnreadableRecord;
use outboxd_tenants::inspect::SchemaWarning;
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::types::Condition;

const NOW: Millis = 100_000;

/// A healthy leader with a webhook, whose file is also served as the tenant `a`.
struct Scene {
    live: LiveStatus,
    stats: DatabaseStats,
    condition: Condition,
    warnings: Vec<SchemaWarning>,
    is_stuck: bool,
    is_unfinished: bool,
    is_polled: bool,
}

impl Scene {
    fn healthy() -> Self {
        let mut stats = DatabaseStats::default();
        stats.counts.webhooks = vec![WebhookCounts { name: "crm".into(), is_configured: true, ..Default::default() }];
        let live = LiveStatus::healthy_leader();
        let condition = Condition::Active;
        let warnings = Vec::new();
        Self { live, stats, condition, warnings, is_stuck: false, is_unfinished: false, is_polled: false }
    }

    /// Returns a scene with this problem. A new kind does not compile until it has one.
    fn with(kind: ProblemKind) -> Self {
        use ProblemKind::*;
        let mut scene = Self::healthy();
        let Self { live: LiveStatus { process, database }, stats, condition, .. } = &mut scene;
        let counts = &mut stats.counts;
        let why = || "why".to_owned();
        let retries =
            |events| Some(Box::new(Retries { events, since_accepted: events, lasting: true, ..Default::default() }));
        match kind {
            Stuck => scene.is_stuck = true,
            TablesDropped => database.dropped_tables = vec!["outbox_events"],
            ObjectsMissing => stats.damage.get_or_insert_default().missing = vec!["view outboxd_emit".into()],
            StateUnreadable => {
                stats.damage.get_or_insert_default().unreadable =
                    vec![UnreadableRecord { record: why(), why: why(), remedy: why() }]
            }
            Halted => database.phase = DatabasePhase::Halted,
            Unwritable => database.problems.unwritable = why(),
            Locked => database.locked_since = Some(NOW - 2_000),
            LockedLong => database.locked_since = Some(NOW - 40_000),
            NatsUnavailable => {
                process.nats.connected = false;
                process.nats.reason = why();
                // A tenant has this problem only if its own events wait.
                database.problems.relay_blocked = why();
                counts.outbox.pending = 1;
            }
            StreamLostEvents => database.problems.stream_lost = why(),
            StreamUnchecked => database.problems.stream_unchecked = why(),
            ErasedMessagesReturned => {
                let aggregates = vec!["users/42".into()];
                let returned = crate::telemetry::shared_status::ReturnedMessages { aggregates, error: why() };
                database.problems.erased_messages_returned = Some(returned);
            }
            DiskLow => stats.sizes.disk_free_bytes = Some(1),
            DiskFilling => database.disk_full_at = Some(NOW + 180_000),
            PathMissing => database.problems.path_missing = why(),
            WalKept => database.problems.wal_kept = why(),
            WalOrphaned => stats.orphaned_wals = ["a.db.replaced-1-wal".into()].into(),
            Maintenance => database.phase = DatabasePhase::Maintenance,
            MaintenanceUnfinished => scene.is_unfinished = true,
            Paused => {
                database.phase = DatabasePhase::Paused;
                counts.paused_until = Some(Millis::MAX);
            }
            ReloadRejected => process.config.last_reload = LastReload::Rejected,
            SourceTaken => database.problems.source_taken = why(),
            SourceShared => database.duplicate_source_host = Some("twin".into()),
            RelayDisabled => {
                database.relay_role = RelayRole::Off;
                counts.outbox.oldest_pending_age_seconds = 90.0;
            }
            Late => counts.outbox.oldest_pending_age_seconds = 90.0,
            Overdue => {
                process.nats.reason = why();
                counts.outbox.oldest_pending_age_seconds = 90.0;
            }
            EventsFailed | TenantsDegraded => counts.outbox.failed = 1,
            EventsRetrying => counts.retries = retries(1),
            Parked => {
                database.parked = vec![vec![ParkedAggregate { aggregate: "order/1".into(), since: 0, reason: why() }]];
                database.parked_aggregates = vec![1];
            }
            ChangesUncaptured => database.problems.uncaptured = why(),
            ChangesMissed => stats.captures.unsent.get_or_insert_default().missed = vec!["orders".into()],
            CaptureStopped => database.capture_log = Some(CaptureLog { problem: why(), ..Default::default() }),
            CaptureWriteOverdue => {
                let overdue_write = "the change log cannot be pruned".into();
                database.capture_log = Some(CaptureLog { overdue_write, ..Default::default() });
            }
            CaptureDelayed => database.capture_log = Some(CaptureLog { delay_ms: Some(300_000), ..Default::default() }),
            TriggersUnused => {
                database.capture_log = Some(CaptureLog { has_unused_triggers: true, ..Default::default() })
            }
            EmitIgnored => database.capture_log = Some(CaptureLog { has_ignored_events: true, ..Default::default() }),
            CaptureBehind => database.capture_log = Some(CaptureLog { unread: 1 << 20, ..Default::default() }),
            TablesSkipped => stats.captures.skipped = [SkippedTable { is_problem: true, ..Default::default() }].into(),
            CaptureOutdated => database.problems.capture_drift = why(),
            InboxDisconnected => {
                database.inboxes = vec![ConsumerStatus { state: ConsumerState::Failing, ..Default::default() }];
            }
            InboxRefused => {
                database.inboxes = vec![ConsumerStatus { state: ConsumerState::Refused, ..Default::default() }];
            }
            InboxFull => database.inboxes = vec![ConsumerStatus { full: true, trouble: why(), ..Default::default() }],
            InboxWaiting => counts.waiting.reason = why(),
            InboxReplayStopped => {
                let replay = Some(ReplayStatus { interrupted: why(), ..Default::default() });
                counts.durables = vec![DurableCounts { replay, ..Default::default() }];
            }
            DeadLetters => counts.inbox.dead = 1,
            InboxMissed => counts.inbox.missed = 1,
            TablesUnverified => {
                let verified = vec![TableVerification { failure: why(), ..Default::default() }];
                stats.captures.external = Some(Box::new(ExternalCaptures { verified, ..Default::default() }));
            }
            ErasedRowsReturned => stats.captures.unsent.get_or_insert_default().erased_rows = vec!["users/42".into()],
            ReceiversAhead => {
                let receivers_ahead = vec!["orders".into()];
                stats.captures.external = Some(Box::new(ExternalCaptures { receivers_ahead, ..Default::default() }));
            }
            EmitRejected => {
                let emit_table = Some(EmitTableStatus { rejected: 1, ..Default::default() });
                stats.captures.external = Some(Box::new(ExternalCaptures { emit_table, ..Default::default() }));
            }
            EventsStranded => {
                stats.captures.external = Some(Box::default());
                database.capture_log = Some(CaptureLog { is_stranded: true, ..Default::default() });
            }
            ResyncDue => stats.captures.is_resync_due = true,
            CopyDiverged => {
                let tables = vec![CopiedTableStatus { divergence: Some(why()), ..Default::default() }];
                stats.copy = Some(Box::new(CopyStatus { tables, conflicts: vec![] }));
            }
            CopySourcesMixed => {
                let conflicts = vec![SourceConflict::Renamed { from: "a".into(), to: "b".into() }];
                stats.copy = Some(Box::new(CopyStatus { tables: vec![], conflicts }));
            }
            WebhookRemoved => counts.webhooks[0].is_configured = false,
            WebhookUnavailable => {
                database
                    .webhooks
                    .insert("crm".into(), LiveWebhookStatus { outage: Some((0, why())), ..Default::default() });
            }
            WebhookGone => {
                let webhook = &mut counts.webhooks[0];
                webhook.paused_until = Some(Millis::MAX);
                webhook.pause_reason = Some(why());
            }
            WebhookPaused => counts.webhooks[0].paused_until = Some(NOW + 1),
            WebhookRejecting => counts.webhooks[0].retries = retries(3),
            WebhookRetrying => counts.webhooks[0].retries = retries(1),
            WebhookEventsFailed => counts.webhooks[0].backlog.failed = 1,
            WebhookLate => counts.webhooks[0].backlog.oldest_pending_age_seconds = 90.0,
            TenantUnusable | TenantsFailed => *condition = Condition::Failed(why()),
            TenantDuplicate => *condition = Condition::Duplicate { of: "b".into() },
            TenantLocked | TenantsLocked => *condition = Condition::Locked(why()),
            TenantSchema => scene.warnings = vec![SchemaWarning::Unreadable(why())],
            TenantWalLarge => stats.sizes.wal_bytes = 1 << 30,
            TenantUninitialized | TenantsIncomplete => *condition = Condition::Uninitialized,
            TenantUncaptured => stats.coverage = coverage(false),
            TenantsPaused => counts.paused_until = Some(Millis::MAX),
            TenantsPolled => scene.is_polled = true,
            Unknown => unreachable!("only a newer daemon reports it"),
        }
        scene
    }

    fn table(&self) -> TenantTable {
        let table = TenantTable::default();
        let open = SharedDatabaseStatus::for_tenant("a");
        table.set_findings(&"b".into(), DatabaseStats { coverage: coverage(true), ..Default::default() }, vec![], NOW);
        table.set_findings(&"a".into(), self.stats.clone(), self.warnings.clone(), NOW);
        table.set_condition(&"a".into(), self.condition.clone());
        table.set_established("a");
        open.update(|open| *open = self.live.database.clone());
        if self.is_stuck {
            drop(open.loops().register("writer", std::time::Duration::ZERO));
            while open.loops().stuck().is_empty() {
                std::thread::yield_now();
            }
        }
        if self.is_unfinished {
            table.set_maintenance_unfinished("a");
        }
        table.set_live(&"a".into(), Some(open));
        table
    }

    /// Returns the status of a single database, of the tenant, and of all tenants.
    fn statuses(&self) -> [Status; 3] {
        let stuck = Vec::from_iter(self.is_stuck.then(|| "loop writer".to_owned()));
        let mut single = Status::running(&self.live, &self.stats, stuck, NOW);
        single.database.is_maintenance_unfinished = self.is_unfinished;
        single.troubles = problems::list(&single);
        let table = self.table();
        let pattern = TenantPattern::parse(Path::new("/none/{tenant}.db")).unwrap().unwrap();
        let watch_problem = if self.is_polled { "why".into() } else { String::new() };
        let all = Status::running(&LiveStatus::healthy_leader(), &table.totals(&pattern, NOW), vec![], NOW);
        let all = all.with_tenants(TenantsStatus { watch_problem, ..table.status(NOW) });
        [single.clone(), table.complete_status("a", single, NOW), all]
    }
}

fn coverage(is_captured: bool) -> Option<Box<CaptureCoverage>> {
    let mut tables = TableSets::default();
    (if is_captured { &mut tables.captured } else { &mut tables.uncaptured }).push("orders".into());
    tables.options.extend(is_captured.then(|| ("orders".into(), vec!["--exclude".into(), "pw".into()])));
    Some(Box::new(CaptureCoverage { tables, initialized_at: Some(9), captured_at: is_captured.then_some(5) }))
}

/// Returns the status as the command line receives it.
fn received(status: &Status) -> Status {
    Status::deserialize(serde_json::json!(status)).unwrap()
}

fn lists(status: &Status, kind: ProblemKind) -> bool {
    status.troubles.iter().any(|trouble| trouble.kind == Some(kind))
}

#[test]
fn healthy_daemon_has_no_problem_in_any_view() {
    for status in Scene::healthy().statuses() {
        assert_eq!(status.troubles, []);
        assert!(Diagnosis::of_status(&status).is_empty());
    }
}

#[test]
fn every_problem_of_the_status_is_in_doctor_and_the_metric() {
    for &kind in ProblemKind::ALL {
        let policy = kind.policy();
        let statuses = Scene::with(kind).statuses();
        assert_eq!(statuses.iter().any(|status| lists(status, kind)), policy.status.is_some(), "{kind:?}");
        let is_diagnosed = |status: &Status| Diagnosis::of_status(status).iter().any(|found| found.kind == kind);
        assert!(statuses.iter().any(is_diagnosed), "{kind:?}");
        for status in statuses.iter().filter(|status| lists(status, kind)) {
            let trouble = status.troubles.iter().find(|trouble| trouble.kind == Some(kind)).unwrap();
            assert_eq!((trouble.about, Some(trouble.level)), (policy.topic, policy.status));
            assert_eq!(serde_json::json!(trouble)["kind"], policy.name);

            let mut findings = vec![Finding::ok(policy.doctor.name, "")];
            let mut found = Diagnosis::of_status(&received(status));
            found.retain(|found| found.kind == kind);
            let is_of_one_webhook = found.iter().any(|found| found.webhook.is_some());
            merge(&mut findings, found);
            assert!(
                findings.iter().any(|finding| serde_json::json!(finding.level) == serde_json::json!(trouble.level)),
                "{kind:?}: {findings:?}"
            );
            assert!(is_of_one_webhook || findings.iter().all(|finding| finding.level != Level::Ok), "{findings:?}");

            let level = if trouble.level == ProblemLevel::Fail { "fail" } else { "warn" };
            assert!(gauges(&status.troubles, &BTreeMap::new()).contains(&(policy.name, level, 1)), "{kind:?}");
        }
    }
}

#[test]
fn every_problem_of_a_file_is_in_the_list_of_tenants() {
    for &kind in ProblemKind::ALL.iter().filter(|kind| kind.policy().tenant.is_some()) {
        let table = Scene::with(kind).table();
        let tenant = table.list("a", 0, 1, NOW).tenants.remove(0);
        assert_eq!((tenant.kind, tenant.problem), (Some(kind), kind.policy().tenant));
        assert!(!tenant.reason.is_empty(), "{kind:?}");
        let counted = gauges(&[], &table.count_problems(NOW))
            .into_iter()
            .any(|(name, _, n)| name == kind.policy().name && n == 1);
        assert_eq!(counted, kind.policy().status.is_some(), "{kind:?}");
    }
}

#[test]
fn doctor_understands_daemons_of_other_versions() {
    let [status, ..] = Scene::with(ProblemKind::DiskFilling).statuses();
    let mut json = serde_json::json!(status);
    json["troubles"][0].as_object_mut().unwrap().remove("kind");
    let newer =
        serde_json::json!({"kind": "new", "about": "new", "level": "fail", "text": "It rains", "detail": "a lot"});
    json["troubles"].as_array_mut().unwrap().push(newer);
    let found = Diagnosis::of_status(&Status::deserialize(json).unwrap());
    let found = Vec::from_iter(found.iter().map(|found| (found.finding.level, found.finding.detail.as_str())));
    let disk = "it will be full in 3m at the current rate of growth";
    assert_eq!(found, [(Level::Warn, disk), (Level::Fail, "It rains: a lot")]);
}

#[test]
fn probe_that_has_failed_is_not_repeated() {
    let [status, ..] = Scene::with(ProblemKind::NatsUnavailable).statuses();
    let own = vec![Finding::fail("nats", "cannot connect", "start nats-server")];
    let mut findings = own.clone();
    merge(&mut findings, Diagnosis::of_status(&status));
    assert_eq!(findings, own);

    let mut findings = vec![Finding::warn("nats", "the stream has one replica", "")];
    merge(&mut findings, Diagnosis::of_status(&status));
    assert_eq!(findings[1].level, Level::Fail, "a milder finding does not hide the problem");
}

#[test]
fn troubleshooting_page_lists_every_kind_with_its_level() {
    let page = include_str!("../../../../docs/troubleshooting.md");
    let section = page.split("\n## ").find(|section| section.starts_with("Problems\n")).unwrap();
    let rows = section.lines().filter(|line| line.starts_with("| `"));
    let documented: BTreeSet<String> = rows.map(|row| row.split('|').skip(1).take(2).collect()).collect();
    let row = |kind: &ProblemKind| {
        let policy = kind.policy();
        let level = serde_json::json!(policy.status);
        format!(" `{}`  {} ", policy.name, level.as_str().unwrap_or("warn, only in `doctor`"))
    };
    assert_eq!(documented, ProblemKind::ALL.iter().map(row).collect());
}

#[test]
fn command_for_a_new_tenant_has_the_options_of_the_others() {
    let tenant = Scene::with(ProblemKind::TenantUncaptured).table().list("a", 0, 1, NOW).tenants.remove(0);
    assert!(tenant.reason.contains("capture add --tenant a orders --exclude pw`"), "{}", tenant.reason);
}
