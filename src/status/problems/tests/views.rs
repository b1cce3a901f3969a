//! Causes every kind of problem, and checks that all views show it as the catalog says.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;

use crate::status::document::{Diagnosed, Status};
use crate::status::problems::{Gauge, ProblemKind, ProblemLevel, gauges, merge};
use crate::status::snapshot::{Origin, Scope, Snapshot};
use crate::status::tenant_summary::TenantsStatus;
use crate::status::tenants::TenantTable;
use crate::telemetry::heartbeat::LoopStatus;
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
use outboxd_capture::inline::health::{CaptureFault, CaptureProblem};
use outboxd_copy::handler::status::{CopiedTableStatus, CopyStatus, SourceConflict};
use outboxd_event::Millis;
use outboxd_inbox::store::replay::ReplayStatus;
use outboxd_relay::gate::ReportedLoss;
use outboxd_relay::refill::state_machine::LossKind;
use outboxd_store::outbox::lost_events::Ack;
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
    is_polled: bool,
}

impl Scene {
    fn healthy() -> Self {
        let mut stats = DatabaseStats::default();
        stats.counts.webhooks = vec![WebhookCounts { name: "crm".into(), is_configured: true, ..Default::default() }];
        let live = LiveStatus::healthy_leader();
        let condition = Condition::Active;
        let warnings = Vec::new();
        Self { live, stats, condition, warnings, is_stuck: false, is_polled: false }
    }

    /// Returns a scene with this problem. A new kind does not compile until it has one.
    fn with(kind: ProblemKind) -> Self {
        use ProblemKind::*;
        let mut scene = Self::healthy();
        let Self { live: LiveStatus { process, database }, stats, condition, .. } = &mut scene;
        let counts = &mut stats.counts;
        let why = || "why".to_owned();
        let differing = || vec![CaptureProblem { table: "orders".into(), fault: CaptureFault::Differs(Vec::new()) }];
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
            Unwritable => database.problems.unwritable = Some(why()),
            Locked => database.locked_since = Some(NOW - 2_000),
            LockedLong => database.locked_since = Some(NOW - 40_000),
            NatsUnavailable => {
                process.nats.connected = false;
                process.nats.reason = why();
                // A tenant has this problem only if its own events wait.
                database.problems.relay_blocked = Some(why());
                counts.outbox.pending = 1;
            }
            StreamLostEvents => {
                let ack = Ack { seq: 1, event_id: "e".into(), stream_seq: 1, published_at: None };
                database.problems.stream_loss =
                    Some(ReportedLoss { stream: "EVENTS".into(), ack, kind: LossKind::Certain })
            }
            StreamUnchecked => database.problems.stream_unchecked = Some(why()),
            ErasedMessagesReturned => {
                let aggregates = vec!["users/42".into()];
                let returned = crate::telemetry::shared_status::ReturnedMessages { aggregates, error: why() };
                database.problems.erased_messages_returned = Some(returned);
            }
            DiskLow => stats.sizes.disk_free_bytes = Some(1),
            DiskFilling => database.disk_full_at = Some(NOW + 180_000),
            PathMissing => database.problems.path_missing = Some(why()),
            WalKept => database.problems.wal_kept = Some(why()),
            WalOrphaned => stats.orphaned_wals = ["a.db.replaced-1-wal".into()].into(),
            Maintenance => database.phase = DatabasePhase::Maintenance,
            MaintenanceUnfinished => database.is_maintenance_unfinished = true,
            Paused => {
                database.phase = DatabasePhase::Paused;
                counts.paused_until = Some(Millis::MAX);
            }
            ReloadRejected => process.config.last_reload = LastReload::Rejected,
            SourceTaken => database.problems.source_taken = Some(why()),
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
            ChangesUncaptured => database.captures.broken = differing(),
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
            CaptureOutdated => database.captures.drifted = differing(),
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
            drop(open.loops().register("writer", Duration::ZERO));
            while open.loops().stuck().is_empty() {
                std::thread::yield_now();
            }
        }
        table.set_live(&"a".into(), Some(open));
        table
    }

    /// Returns a view of a single database, of the tenant, and of all tenants.
    fn views<T>(&self, view: fn(&Snapshot<'_>) -> T) -> [T; 3] {
        let stuck = || LoopStatus { name: "writer".into(), age: Duration::MAX, timeout: Duration::ZERO, exited: false };
        let stuck = Vec::from_iter(self.is_stuck.then(stuck));
        let single = Snapshot { stuck: &stuck, ..Snapshot::new(Origin::Daemon(&self.live), &self.stats, NOW) };
        let table = self.table();
        let pattern = TenantPattern::parse(Path::new("/none/{tenant}.db")).unwrap().unwrap();
        let watch_problem = if self.is_polled { "why".into() } else { String::new() };
        let tenants = TenantsStatus { watch_problem, ..table.status(NOW) };
        let leader = LiveStatus::healthy_leader();
        let totals = table.totals(&pattern, NOW);
        let all =
            Snapshot { scope: Scope::AllTenants(&tenants), ..Snapshot::new(Origin::Daemon(&leader), &totals, NOW) };
        [view(&single), table.view_of_file("a", single, view), view(&all)]
    }
}

fn coverage(is_captured: bool) -> Option<Box<CaptureCoverage>> {
    let mut tables = TableSets::default();
    (if is_captured { &mut tables.captured } else { &mut tables.uncaptured }).push("orders".into());
    tables.options.extend(is_captured.then(|| ("orders".into(), vec!["--exclude".into(), "pw".into()])));
    Some(Box::new(CaptureCoverage { tables, initialized_at: Some(9), captured_at: is_captured.then_some(5) }))
}

/// Returns the answer to `doctor` as the command receives it, and the series of the metric.
fn observe(snapshot: &Snapshot<'_>) -> (Diagnosed, Vec<Gauge>) {
    let received = Diagnosed::deserialize(serde_json::json!(Diagnosed::new(snapshot))).unwrap();
    (received, gauges(snapshot, &BTreeMap::new()))
}

fn lists(status: &Status, kind: ProblemKind) -> bool {
    status.troubles.iter().any(|trouble| trouble.kind == kind)
}

#[test]
fn healthy_daemon_has_no_problem_in_any_view() {
    for Diagnosed { status, problems } in Scene::healthy().views(Diagnosed::new) {
        assert_eq!(status.troubles, []);
        assert!(problems.is_empty());
    }
}

#[test]
fn every_problem_of_the_status_is_in_doctor_and_the_metric() {
    for &kind in ProblemKind::ALL {
        let policy = kind.policy();
        let views = Scene::with(kind).views(observe);
        assert_eq!(views.iter().any(|(view, _)| lists(&view.status, kind)), policy.status.is_some(), "{kind:?}");
        assert!(views.iter().flat_map(|(view, _)| &view.problems).any(|found| found.kind == kind), "{kind:?}");
        for (Diagnosed { status, problems: mut found }, gauges) in views {
            let Some(trouble) = status.troubles.iter().find(|trouble| trouble.kind == kind) else { continue };
            assert_eq!((trouble.about, Some(trouble.level)), (policy.topic, policy.status));
            assert_eq!(serde_json::json!(trouble)["kind"], policy.name);

            let is_failure = trouble.level == ProblemLevel::Fail;
            let mut findings = vec![Finding::ok(policy.doctor.name, "")];
            found.retain(|found| found.kind == kind);
            let is_of_one_webhook = found.iter().any(|found| found.webhook.is_some());
            merge(&mut findings, found);
            let worst = findings.iter().map(|finding| finding.level).max();
            assert_eq!(worst, Some(if is_failure { Level::Fail } else { Level::Warn }), "{kind:?}: {findings:?}");
            assert!(is_of_one_webhook || findings.iter().all(|finding| finding.level != Level::Ok), "{findings:?}");

            assert!(gauges.contains(&(policy.name, if is_failure { "fail" } else { "warn" }, 1)), "{kind:?}");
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
        let Scene { live, stats, .. } = Scene::healthy();
        let counted = gauges(&Snapshot::new(Origin::Daemon(&live), &stats, NOW), &table.count_problems(NOW))
            .into_iter()
            .any(|(name, _, n)| name == kind.policy().name && n == 1);
        assert_eq!(counted, kind.policy().status.is_some(), "{kind:?}");
    }
}

#[test]
fn probe_that_has_failed_is_not_repeated() {
    let [Diagnosed { problems, .. }, ..] = Scene::with(ProblemKind::NatsUnavailable).views(Diagnosed::new);
    let own = vec![Finding::fail("nats", "cannot connect", "start nats-server")];
    let mut findings = own.clone();
    merge(&mut findings, problems.clone());
    assert_eq!(findings, own);

    let mut findings = vec![Finding::warn("nats", "the stream has one replica", "")];
    merge(&mut findings, problems.clone());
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
