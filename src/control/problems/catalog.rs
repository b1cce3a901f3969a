//! The catalog of problems: what can be wrong, how each view ranks it, how it is found, and what is said about it.
//!
//! To add a problem, add a variant, report it in [`find`], and describe it in [`Problem::describe`]. Every view then
//! shows it.

use super::description::Description;
use super::facts::{Facts, ParkedFacts, TenantFacts, WebhookFacts};
use super::kind::{Check, Policy, catalog};
use super::{ProblemLevel, ProblemTopic, custom_events, disks, read_only};
use crate::control::status::{PauseEnd, Status, TenantProblem, TenantsStatus, WebhookStatus};
use crate::telemetry::humanize::{abridged, bytes, count, count_with, duration, shortlist};
use crate::telemetry::shared_status::{
    CaptureLog, ConfigStatus, ConsumerState, DaemonState, DatabaseProblems, LastReload, NatsStatus, RelayRole,
    WebhookState, loss_remedy,
};
use outboxd_core::capture::declared::SkippedTable;
use outboxd_core::capture::external::admin::report::{TableVerification, count_captures};
use outboxd_core::capture::external::emit::report::EmitTableStatus;
use outboxd_core::copy::handler::status::{CopiedTableStatus, CopyStatus, SourceConflict};
use outboxd_core::event::Millis;
use outboxd_core::maintenance::check::Level::{self, Fail, Warn};
use outboxd_core::reports::statistics::{Disk, InboxCounts, OutboxCounts, Retries, WebhookBacklog};
use outboxd_core::schema::emit_table;
use outboxd_core::sqlite::orphaned_wal;
use outboxd_core::suggest;
use outboxd_core::suggestion::Target;
use outboxd_core::tenants::inspect::SchemaWarning;
use outboxd_core::tenants::types::Condition;

/// An event is late if it has been due for longer than this while nothing prevents publishing.
pub(crate) const LATE_SECONDS: f64 = 60.0;

/// A write lock is reported after the first of these times. After the second it is no ordinary transaction.
const LOCKED_SECONDS: f64 = 1.0;
const LOCKED_LONG_SECONDS: f64 = 30.0;

/// Warn if the disk will be full within this time, which is long enough to cover a weekend.
const DISK_WARNING_SECONDS: f64 = 3.0 * 86_400.0;

/// The size at which a tenant's WAL is a problem. The total size cannot tell one large WAL from many small ones.
const LARGE_WAL_BYTES: u64 = 256 << 20;

/// The number of unread rows at which a change log is reported.
const LONG_LOG_ROWS: u64 = 100_000;

/// The delay at which a read-only capture is reported. A round over ten million rows takes less.
const LONG_DELAY_SECONDS: f64 = 300.0;

/// How long the first attempt to connect may take before it counts as an outage.
pub(crate) const STARTUP_SECONDS: f64 = 10.0;

const FAIL: Option<ProblemLevel> = Some(ProblemLevel::Fail);
const WARN: Option<ProblemLevel> = Some(ProblemLevel::Warn);

// The columns are the kind, the topic, the level in `status`, the check and level in `doctor`, and the class in the list
// of tenants. A `probed` check is one that `doctor` also examines itself.
catalog! {
    Stuck { task: &'a str } =>
        "stuck", Stuck, FAIL, Check::new("daemon", Fail), Some(Stalled);
    TablesDropped { why: &'a str } =>
        "tables_dropped", Dropped, FAIL, Check::probed("schema", Fail), Some(Stalled);
    ObjectsMissing { objects: &'a [String] } =>
        "objects_missing", Schema, FAIL, Check::probed("schema", Fail), Some(Warning);
    Halted { status: &'a Status } =>
        "halted", Halted, FAIL, Check::new("daemon", Fail), None;
    Unwritable { why: &'a str } =>
        "unwritable", Unwritable, FAIL, Check::new("database", Fail), Some(Stalled);
    Locked { by: &'a str, seconds: f64, path: &'a str } =>
        "locked", Locked, WARN, Check::new("write lock", Warn), None;
    LockedLong { by: &'a str, seconds: f64, path: &'a str } =>
        "locked_long", Locked, FAIL, Check::new("write lock", Warn), Some(Stalled);
    NatsUnavailable { nats: &'a NatsStatus } =>
        "nats_unavailable", Nats, FAIL, Check::probed("nats", Warn), None;
    StreamLostEvents { why: &'a str, is_queue: bool } =>
        "stream_lost_events", Nats, FAIL, Check::new("published events", Warn), Some(Warning);
    DiskLow { disk: Disk<'a>, free: u64 } =>
        "disk_low", Disk, FAIL, Check::new("disk", Warn), None;
    DiskFilling { disk: Disk<'a>, seconds: f64 } =>
        "disk_filling", Disk, WARN, Check::new("disk", Warn), None;
    WalKept { why: &'a str } =>
        "wal_kept", Wal, WARN, Check::probed("write-ahead log", Warn), Some(Warning);
    /// A database was moved, replaced or deleted without its WAL.
    WalOrphaned { files: &'a [String] } =>
        "wal_orphaned", Wal, WARN, Check::new("orphaned WAL", Warn), None;
    Maintenance {} =>
        "maintenance", Maintenance, WARN, Check::new("daemon", Warn), None;
    MaintenanceUnfinished {} =>
        "maintenance_unfinished", Maintenance, WARN, Check::new("maintenance", Warn), Some(Warning);
    Paused { until: Millis } =>
        "paused", Paused, WARN, Check::new("daemon", Warn), Some(Paused);
    ReloadRejected { config: &'a ConfigStatus } =>
        "reload_rejected", Reload, WARN, Check::new("running configuration", Warn), None;
    SourceShared { host: &'a str } =>
        "source_shared", DuplicateSource, WARN, Check::probed("source", Warn), None;

    RelayDisabled { outbox: OutboxCounts } =>
        "relay_disabled", Late, FAIL, Check::new("backlog", Warn), None;
    Late { outbox: OutboxCounts, rate_limit: Option<&'a str> } =>
        "late", Late, FAIL, Check::new("backlog", Warn), None;
    /// Events are late for a reason that `status` reports as a problem of its own.
    Overdue { pending: u64, seconds: f64 } =>
        "overdue", Late, None, Check::new("backlog", Warn), Some(Late);
    EventsFailed { outbox: OutboxCounts } =>
        "events_failed", Failed, FAIL, Check::new("failed events", Warn), Some(FailedEvents);
    EventsRetrying { retries: &'a Retries } =>
        "events_retrying", Parked, WARN, Check::new("backlog", Warn), Some(Rejected);
    Parked { parked: &'a ParkedFacts<'a> } =>
        "parked", Parked, WARN, Check::new("parked aggregates", Warn), Some(Rejected);

    /// The daemon has seen a capture break, or has repaired one in the last hour.
    ChangesUncaptured { problems: &'a DatabaseProblems, missed: &'a [String] } =>
        "changes_uncaptured", Capture, WARN, Check::new("captured tables", Warn), Some(Warning);
    ChangesMissed { tables: &'a [String] } =>
        "changes_missed", Capture, WARN, Check::new("captured tables", Warn), Some(Warning);
    CaptureOutdated { problems: &'a DatabaseProblems } =>
        "capture_outdated", Capture, WARN, Check::probed("captured tables", Warn), Some(Warning);
    CaptureStopped { why: &'a str } =>
        "capture_stopped", Capture, FAIL, Check::new("change log", Fail), None;
    CaptureBehind { unread: u64 } =>
        "capture_behind", Capture, WARN, Check::new("unread changes", Warn), None;
    /// The application's file cannot be written without risk to the application.
    CaptureWriteOverdue { why: &'a str } =>
        "capture_write_overdue", Capture, WARN, Check::new("capture writes", Warn), None;
    /// The rounds of a read-only capture take very long, or make no progress.
    CaptureDelayed { seconds: f64, log: &'a CaptureLog } =>
        "capture_delayed", Capture, WARN, Check::new("capture delay", Warn), None;
    /// The capture has become read-only, and its triggers still fill the log.
    TriggersUnused {} =>
        "triggers_unused", Capture, WARN, Check::new("unused triggers", Warn), None;
    /// The application writes custom events, but the capture is read-only.
    EmitIgnored {} =>
        "emit_ignored", Capture, WARN, Check::new("custom events", Warn), None;
    /// A table that should be captured is being skipped.
    TablesSkipped { tables: &'a [SkippedTable] } =>
        "tables_skipped", Capture, WARN, Check::new("declared tables", Warn), Some(Warning);
    /// The events of a table in an external capture may be incomplete.
    TablesUnverified { tables: &'a [TableVerification] } =>
        "tables_unverified", Capture, WARN, Check::new("verification", Warn), None;
    /// Rows of the application's emit table are invalid.
    EmitRejected { table: &'a EmitTableStatus } =>
        "emit_rejected", Capture, FAIL, Check::new("custom events", Warn), None;
    /// The application's file of an external capture has pending events in an inline outbox, which no daemon serves.
    EventsStranded { application: &'a str } =>
        "events_stranded", Capture, FAIL, Check::new("stranded events", Fail), None;
    /// A restore has taken back changes to captured tables that webhooks may have received.
    ReceiversAhead { tables: &'a [String] } =>
        "receivers_ahead", Capture, WARN, Check::new("receivers", Warn), None;
    /// Captured tables have rows again that were deleted and erased.
    ErasedRowsReturned { rows: &'a [String] } =>
        "erased_rows_returned", Capture, WARN, Check::new("erased rows", Warn), None;
    /// A restore has taken back changes to captured tables that the stream has.
    ResyncDue {} =>
        "resync_due", Capture, WARN, Check::new("copies", Warn), Some(Warning);

    InboxDisconnected { reason: &'a str } =>
        "inbox_disconnected", Inbox, WARN, Check::probed("inbox", Warn), None;
    InboxWaiting { events: u64, durable: Option<&'a str>, reason: &'a str } =>
        "inbox_waiting", Inbox, WARN, Check::probed("waiting inbound events", Warn), None;
    DeadLetters { inbox: InboxCounts } =>
        "dead_letters", DeadLetters, WARN, Check::new("inbound dead letters", Warn), None;
    /// The count never returns to zero, so it would stay in `status` for good.
    InboxMissed { messages: u64 } =>
        "inbox_missed", Inbox, None, Check::new("inbound messages", Warn), None;
    CopyDiverged { copy: &'a CopyStatus } =>
        "copy_diverged", Inbox, WARN, Check::new("copied tables", Warn), None;
    CopySourcesMixed { conflicts: &'a [SourceConflict] } =>
        "copy_sources_mixed", Inbox, WARN, Check::new("copied tables", Warn), None;

    WebhookRemoved { name: &'a str, backlog: WebhookBacklog } =>
        "webhook_removed", Webhook, WARN, Check::new("webhook", Warn), None;
    WebhookUnavailable { webhook: &'a WebhookStatus } =>
        "webhook_unavailable", Webhook, FAIL, Check::new("webhook", Fail), None;
    WebhookGone { name: &'a str, response: &'a str } =>
        "webhook_gone", Webhook, FAIL, Check::new("webhook", Fail), Some(Rejected);
    WebhookPaused { name: &'a str, until: Millis } =>
        "webhook_paused", Webhook, WARN, Check::new("webhook", Warn), Some(Paused);
    WebhookRejecting { name: &'a str, retries: &'a Retries } =>
        "webhook_rejecting", Webhook, FAIL, Check::new("webhook", Fail), None;
    WebhookRetrying { name: &'a str, retries: &'a Retries } =>
        "webhook_retrying", Webhook, WARN, Check::new("webhook", Warn), Some(Rejected);
    WebhookEventsFailed { name: &'a str, backlog: WebhookBacklog } =>
        "webhook_events_failed", Webhook, FAIL, Check::new("webhook", Fail), Some(FailedEvents);
    WebhookLate { name: &'a str, seconds: f64, retries: Option<&'a Retries> } =>
        "webhook_late", Webhook, FAIL, Check::new("webhook", Fail), None;

    TenantUnusable { name: &'a str, why: &'a str } =>
        "tenant_unusable", Tenants, FAIL, Check::probed("database", Fail), Some(Unusable);
    TenantDuplicate { name: &'a str, of: &'a str } =>
        "tenant_duplicate", Tenants, FAIL, Check::probed("source", Fail), Some(Duplicate);
    TenantLocked { name: &'a str, why: &'a str } =>
        "tenant_locked", Tenants, WARN, Check::probed("database", Warn), Some(Locked);
    /// An inspection has found a broken or outdated capture, or dropped tables.
    TenantSchema { name: &'a str, warnings: &'a [SchemaWarning] } =>
        "tenant_schema", Tenants, WARN, Check::probed("captured tables", Warn), Some(Warning);
    TenantWalLarge { name: &'a str, size: u64 } =>
        "tenant_wal_large", Tenants, WARN, Check::probed("write-ahead log", Warn), Some(Warning);
    TenantUninitialized { name: &'a str } =>
        "tenant_uninitialized", Tenants, WARN, Check::probed("database", Warn), Some(Incomplete);
    TenantUncaptured { name: &'a str, tables: &'a [String], options: &'a [String] } =>
        "tenant_uncaptured", Tenants, WARN, Check::new("captured tables", Warn), Some(Incomplete);

    TenantsFailed { tenants: &'a TenantsStatus } =>
        "tenants_failed", Tenants, FAIL, Check::new("tenants", Fail), None;
    /// The tenants that are not served are all locked, which usually ends without an operator.
    TenantsLocked { tenants: &'a TenantsStatus } =>
        "tenants_locked", Tenants, WARN, Check::new("tenants", Warn), None;
    TenantsDegraded { tenants: &'a TenantsStatus } =>
        "tenants_degraded", Tenants, WARN, Check::new("tenants", Warn), None;
    TenantsIncomplete { tenants: &'a TenantsStatus } =>
        "tenants_incomplete", Tenants, WARN, Check::new("tenants", Warn), None;
    TenantsPaused { tenants: &'a TenantsStatus } =>
        "tenants_paused", Tenants, WARN, Check::new("tenants", Warn), None;
    TenantsPolled { why: &'a str } =>
        "tenants_polled", Tenants, WARN, Check::new("file watches", Warn), None;
}

/// Returns all problems. Those that stop everything come before partial ones.
///
/// It runs for every tenant in every status, and therefore builds no text.
pub(in crate::control) fn find<'a>(facts: &'a Facts<'a>) -> Vec<Problem<'a>> {
    let mut found = Vec::new();
    find_in_database(facts, &mut found);
    if let Some(status) = facts.status {
        find_in_daemon(status, &mut found);
    }
    if let Some(tenant) = &facts.tenant {
        find_in_tenant(tenant, &mut found);
    }
    find_in_outbox(facts, &mut found);
    if let Some(status) = facts.status {
        find_in_inbox(status, &mut found);
    }
    if facts.parked.aggregates > 0 {
        found.push(Problem::Parked { parked: &facts.parked });
    }
    if let Some(Status { inbox, config, copy, .. }) = facts.status {
        if inbox.counts.dead > 0 {
            found.push(Problem::DeadLetters { inbox: inbox.counts });
        }
        // A resync makes up for what a copy has missed.
        if inbox.counts.missed > 0 && copy.as_ref().is_none_or(|copy| copy.has_diverged()) {
            found.push(Problem::InboxMissed { messages: inbox.counts.missed });
        }
        if config.last_reload == LastReload::Rejected {
            found.push(Problem::ReloadRejected { config });
        }
    }
    if let Some(copy) = facts.status.and_then(|status| status.copy.as_deref()) {
        if copy.has_diverged() {
            found.push(Problem::CopyDiverged { copy });
        }
        found.extend(any(&copy.conflicts).map(|conflicts| Problem::CopySourcesMixed { conflicts }));
    }
    for webhook in &facts.webhooks {
        find_in_webhook(webhook, facts, &mut found);
    }
    if facts.can_write() && facts.may_be_late() {
        for WebhookStatus { name, state, backlog, retries, .. } in
            facts.status.iter().flat_map(|status| &status.webhooks)
        {
            let seconds = backlog.oldest_pending_age_seconds;
            let is_late = *state == WebhookState::Active && seconds > LATE_SECONDS;
            if is_late {
                found.push(Problem::WebhookLate { name, seconds, retries: retries.as_ref() });
            }
        }
    }
    found
}

fn present(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

fn any<T>(items: &[T]) -> Option<&[T]> {
    Some(items).filter(|items| !items.is_empty())
}

impl Facts<'_> {
    fn can_write(&self) -> bool {
        self.locked_seconds <= LOCKED_SECONDS && self.problems.unwritable.is_empty()
    }

    /// Returns false if the only late events are those of tenants that are paused or not served.
    fn may_be_late(&self) -> bool {
        self.status.is_none_or(|Status { tenants, tenant, .. }| {
            tenants.as_ref().is_none_or(|tenants| tenants.counts.late > 0)
                && !tenant.as_ref().and_then(|tenant| tenant.problem).is_some_and(TenantProblem::is_failure)
        })
    }
}

fn find_in_database<'a>(facts: &'a Facts<'a>, found: &mut Vec<Problem<'a>>) {
    let Facts { problems, locked_seconds: seconds, .. } = *facts;
    found.extend(facts.stuck.iter().map(|task| Problem::Stuck { task }));
    found.extend(present(&problems.dropped).map(|why| Problem::TablesDropped { why }));
    found.extend(any(facts.missing_objects).map(|objects| Problem::ObjectsMissing { objects }));
    match facts.status {
        Some(status) if status.state == DaemonState::Halted => found.push(Problem::Halted { status }),
        _ => found.extend(present(&problems.unwritable).map(|why| Problem::Unwritable { why })),
    }
    let by = problems.locked_by.as_str();
    let path = facts.status.map_or("", |status| status.database.path.as_str());
    if seconds > LOCKED_LONG_SECONDS {
        found.push(Problem::LockedLong { by, seconds, path });
    } else if seconds > LOCKED_SECONDS {
        found.push(Problem::Locked { by, seconds, path });
    }
    if facts.is_maintenance_unfinished {
        found.push(Problem::MaintenanceUnfinished {});
    }
}

fn find_in_daemon<'a>(status: &'a Status, found: &mut Vec<Problem<'a>>) {
    let Status { nats, relay, database, .. } = status;
    let is_needed = nats.enabled && relay.role != RelayRole::Off && status.state != DaemonState::Halted;
    if is_needed && !nats.can_publish() && !nats.connecting {
        found.push(Problem::NatsUnavailable { nats });
    }
    for disk in database.disks().into_iter().filter(|disk| disk.sizes().is_disk_low()) {
        found.extend(disk.sizes().disk_free_bytes.map(|free| Problem::DiskLow { disk, free }));
    }
    found.extend(any(&database.orphaned_wals).map(|files| Problem::WalOrphaned { files }));
    let Some(tenants) = &status.tenants else { return };
    let counts = tenants.counts;
    if counts.failed > counts.locked {
        found.push(Problem::TenantsFailed { tenants });
    } else if counts.failed > 0 {
        found.push(Problem::TenantsLocked { tenants });
    }
    if counts.degraded > 0 {
        found.push(Problem::TenantsDegraded { tenants });
    }
    if counts.incomplete > 0 {
        found.push(Problem::TenantsIncomplete { tenants });
    }
    if counts.paused > 0 && !status.is_paused() {
        found.push(Problem::TenantsPaused { tenants });
    }
    found.extend(present(&tenants.watch_problem).map(|why| Problem::TenantsPolled { why }));
}

fn find_in_tenant<'a>(tenant: &'a TenantFacts<'a>, found: &mut Vec<Problem<'a>>) {
    let TenantFacts { name, wal_bytes: size, capture_options: options, .. } = *tenant;
    found.extend(match tenant.condition {
        Condition::Failed(why) => Some(Problem::TenantUnusable { name, why }),
        Condition::Locked(why) => Some(Problem::TenantLocked { name, why }),
        Condition::Duplicate { of } => Some(Problem::TenantDuplicate { name, of }),
        Condition::Uninitialized => tenant.should_be_initialized.then_some(Problem::TenantUninitialized { name }),
        Condition::Unknown | Condition::Idle | Condition::Waiting | Condition::Active => None,
    });
    found.extend(any(tenant.warnings).map(|warnings| Problem::TenantSchema { name, warnings }));
    if size > LARGE_WAL_BYTES {
        found.push(Problem::TenantWalLarge { name, size });
    }
    found.extend(any(tenant.missing_captures).map(|tables| Problem::TenantUncaptured { name, tables, options }));
}

fn find_in_outbox<'a>(facts: &'a Facts<'a>, found: &mut Vec<Problem<'a>>) {
    let Facts { outbox, problems, missed, .. } = *facts;
    found.extend(find_delay(facts));
    // Without a stream, the outbox's failed events are those of the webhooks.
    let is_summary = !facts.has_stream && facts.webhooks.iter().any(|webhook| webhook.backlog.failed > 0);
    if outbox.failed > 0 && !is_summary {
        found.push(Problem::EventsFailed { outbox });
    }
    let retries = facts.retries.filter(|retries| retries.lasting && facts.paused_until.is_none());
    found.extend(retries.map(|retries| Problem::EventsRetrying { retries }));
    let state = facts.status.map(|status| status.state);
    if state == Some(DaemonState::Maintenance) {
        found.push(Problem::Maintenance {});
    }
    found.extend(facts.paused_until.map(|until| Problem::Paused { until }));
    if let Some(Status { database, .. }) = facts.status {
        for disk in database.disks() {
            let full_in = database.full_in(disk).filter(|left| *left < DISK_WARNING_SECONDS);
            found.extend(full_in.map(|seconds| Problem::DiskFilling { disk, seconds }));
        }
    }
    let is_queue = problems.stream_lost_is_queue;
    found.extend(present(&problems.stream_lost).map(|why| Problem::StreamLostEvents { why, is_queue }));
    found.extend(present(&problems.wal_kept).map(|why| Problem::WalKept { why }));
    let (described, others) = if problems.uncaptured.is_empty() || problems.omits_missed_changes {
        (&[][..], missed)
    } else {
        (missed, &[][..])
    };
    found.extend(present(&problems.uncaptured).map(|_| Problem::ChangesUncaptured { problems, missed: described }));
    found.extend(any(others).map(|tables| Problem::ChangesMissed { tables }));
    if let Some(log) = facts.status.and_then(|status| status.capture.log.as_ref()) {
        found.extend(present(&log.problem).map(|why| Problem::CaptureStopped { why }));
        if log.unread >= LONG_LOG_ROWS {
            found.push(Problem::CaptureBehind { unread: log.unread });
        }
        found.extend(present(&log.overdue_write).map(|why| Problem::CaptureWriteOverdue { why }));
        if let Some(seconds @ LONG_DELAY_SECONDS..) = log.delay_seconds() {
            found.push(Problem::CaptureDelayed { seconds, log });
        }
        if log.has_unused_triggers {
            found.push(Problem::TriggersUnused {});
        }
        if log.has_ignored_events {
            found.push(Problem::EmitIgnored {});
        }
    }
    if facts.skipped.iter().any(|table| table.is_problem) {
        found.push(Problem::TablesSkipped { tables: facts.skipped });
    }
    if let Some(external) = facts.status.and_then(|status| status.capture.external.as_deref()) {
        let tables = &external.verified;
        if tables.iter().any(TableVerification::is_doubtful) {
            found.push(Problem::TablesUnverified { tables });
        }
        found.extend(any(&external.receivers_ahead).map(|tables| Problem::ReceiversAhead { tables }));
        found.extend(any(&external.erased_rows_returned).map(|rows| Problem::ErasedRowsReturned { rows }));
        let rejecting = external.emit_table.as_ref().filter(|table| table.rejected > 0);
        found.extend(rejecting.map(|table| Problem::EmitRejected { table }));
        if facts.status.and_then(|status| status.capture.log.as_ref()).is_some_and(|log| log.is_stranded) {
            found.push(Problem::EventsStranded { application: &external.database });
        }
    }
    if facts.is_resync_due {
        found.push(Problem::ResyncDue {});
    }
    found.extend(present(&problems.capture_drift).map(|_| Problem::CaptureOutdated { problems }));
    found
        .extend(facts.status.and_then(|status| present(&status.relay.twin)).map(|host| Problem::SourceShared { host }));
}

fn find_delay<'a>(facts: &'a Facts<'a>) -> Option<Problem<'a>> {
    let outbox = facts.outbox;
    let Some(Status { state, relay, nats, .. }) = facts.status else {
        // The daemon's state is the same for all tenants, so their list leaves the cause to `status`.
        let webhooks = facts.webhooks.iter().filter(|webhook| webhook.is_configured && webhook.paused_until.is_none());
        let stream = if facts.has_stream { outbox.oldest_pending_age_seconds } else { 0.0 };
        let seconds = webhooks.map(|webhook| webhook.backlog.oldest_pending_age_seconds).fold(stream, f64::max);
        let is_late = seconds > LATE_SECONDS && facts.paused_until.is_none();
        return is_late.then_some(Problem::Overdue { pending: outbox.pending, seconds });
    };
    let seconds = outbox.oldest_pending_age_seconds;
    if seconds <= LATE_SECONDS || *state != DaemonState::Running || !facts.may_be_late() {
        return None;
    }
    let is_unhindered = nats.can_publish() && facts.can_write() && facts.parked.aggregates == 0;
    Some(match relay.role {
        RelayRole::Off => Problem::RelayDisabled { outbox },
        RelayRole::Active if is_unhindered => Problem::Late { outbox, rate_limit: relay.rate_limit.as_deref() },
        _ => Problem::Overdue { pending: outbox.pending, seconds },
    })
}

fn find_in_inbox<'a>(status: &'a Status, found: &mut Vec<Problem<'a>>) {
    let Status { inbox, nats, relay, .. } = status;
    let is_starting = status.uptime_seconds < STARTUP_SECONDS;
    let is_interrupted = inbox.durables.iter().any(|durable| match durable.consumer.state {
        ConsumerState::Pulling | ConsumerState::Standby => false,
        ConsumerState::Failing => true,
        ConsumerState::Starting | ConsumerState::Waiting => !is_starting,
        ConsumerState::Unknown => {
            !durable.consumer.reason.is_empty() && !is_starting && relay.role != RelayRole::Standby
        }
    });
    // An outage of NATS is not reported a second time.
    if is_interrupted && (nats.connected || relay.role == RelayRole::Off) {
        found.push(Problem::InboxDisconnected { reason: &inbox.reason });
    }
    let before = found.len();
    found.extend(inbox.durables.iter().filter_map(|durable| {
        let events = durable.consumer.waiting;
        let reason = present(&durable.consumer.trouble)?;
        Some(Problem::InboxWaiting { events, durable: Some(&durable.counts.durable), reason })
    }));
    // Without a running consumer, the database still tells whether events wait for their handler.
    let is_reported = found.len() > before;
    if !is_reported && let Some(reason) = present(&inbox.waiting.reason) {
        found.push(Problem::InboxWaiting { events: inbox.waiting.events, durable: None, reason });
    }
}

fn find_in_webhook<'a>(webhook: &'a WebhookFacts<'a>, facts: &Facts<'_>, found: &mut Vec<Problem<'a>>) {
    let WebhookFacts { name, backlog, .. } = *webhook;
    if !webhook.is_configured {
        return found.push(Problem::WebhookRemoved { name, backlog });
    }
    let outage = webhook.status.filter(|status| status.state == WebhookState::Outage);
    let retries = webhook.retries.filter(|retries| retries.lasting && facts.paused_until.is_none());
    let is_rejecting = webhook.status.is_some_and(|status| status.rejecting);
    found.extend(match (outage, webhook.paused_until, present(webhook.pause_reason), retries) {
        (Some(webhook), ..) => Some(Problem::WebhookUnavailable { webhook }),
        (None, Some(_), Some(response), _) => Some(Problem::WebhookGone { name, response }),
        (None, Some(until), None, _) => Some(Problem::WebhookPaused { name, until }),
        (None, None, _, Some(retries)) if is_rejecting => Some(Problem::WebhookRejecting { name, retries }),
        (None, None, _, retries) => retries.map(|retries| Problem::WebhookRetrying { name, retries }),
    });
    if backlog.failed > 0 {
        found.push(Problem::WebhookEventsFailed { name, backlog });
    }
}

impl Problem<'_> {
    /// Returns whether a check of `doctor` finds the same problem by itself.
    pub(in crate::control) fn is_probed(&self) -> bool {
        let is_only_broken = matches!(self, Self::ChangesUncaptured { missed: [], .. });
        self.kind().policy().doctor.is_probed || is_only_broken
    }

    /// Returns the level in `doctor`, which alone distinguishes a full disk from one that is nearly full.
    pub(in crate::control) fn doctor_level(&self) -> Level {
        match self {
            Self::DiskLow { disk, .. } if disk.sizes().is_disk_full() => Fail,
            _ => self.kind().policy().doctor.level,
        }
    }

    /// Returns what each view says. Suggested commands are those for the current target.
    pub(in crate::control) fn describe(&self) -> Description {
        let see_status = || format!("see `{}`", suggest!(Status));
        match *self {
            Self::Stuck { task } => Description::new("A task of the daemon is stuck", task).in_list(task).in_doctor(
                task,
                "see `journalctl -u outboxd`; the systemd watchdog restarts the daemon, otherwise restart it manually",
            ),
            Self::TablesDropped { why } => {
                Description::new("outboxd's tables were dropped", why).in_list(why).in_doctor(why, suggest!(DbInit))
            }
            Self::ObjectsMissing { objects } => {
                let all = objects.join(", ");
                let init = suggest!(DbInit);
                let advice = format!("The daemon will restore them shortly; run `{init}` to restore them now.");
                Description::new("Some of outboxd's views, triggers or indexes are missing", format!("{all}. {advice}"))
                    .with_items(shortlist(objects.iter()), advice)
                    .in_list(format!("{all} missing; run `{init}`"))
                    .in_doctor(format!("{all} missing"), init)
            }
            Self::Halted { status } => Description::new("The daemon has halted", &status.last_error).in_doctor(
                &status.doing,
                format!("look for the first error in `journalctl -u outboxd`, and {}", see_status()),
            ),
            Self::Unwritable { why } => Description::new(
                "The database is not writable",
                format!("{why}. Publishing resumes automatically once it is writable."),
            )
            .in_list(why)
            .in_doctor(
                format!("the daemon cannot write to the database: {why}"),
                "free up disk space, or correct the file's owner, mode or mount; publishing then resumes automatically",
            ),
            Self::Locked { by, seconds, path } | Self::LockedLong { by, seconds, path } => {
                let held = format!("has held the write lock for {}", duration(seconds));
                let headline = format!("{} {held}", present(by).unwrap_or("Another program"));
                Description::new(
                    &headline,
                    "All other writes are blocked until the lock is released. No events are lost.",
                )
                .in_list(headline)
                .in_doctor(format!("another process {held}"), format!("find the process with `fuser -v {path}`"))
            }
            Self::NatsUnavailable { nats } => {
                let headline =
                    if nats.connected { "NATS is connected, but publishing is blocked" } else { "NATS is unreachable" };
                let reason = present(&nats.reason).map_or(String::new(), |reason| format!(" ({reason})"));
                let since = since(nats.since.as_deref());
                let fix = if nats.connected {
                    "the daemon reaches NATS, so remove the cause that it names"
                } else {
                    "compare the daemon's [nats] and environment with this shell's"
                };
                Description::new(headline, format!("{since}Events are kept and will be published in order.{reason}"))
                    .in_doctor(
                        format!("the daemon cannot publish{reason}"),
                        format!("{fix}; the daemon retries automatically"),
                    )
            }
            Self::StreamLostEvents { why, is_queue } => {
                let fix = loss_remedy(is_queue);
                let lost = format!("the stream has lost events: {why}");
                Description::new("The stream has lost events", format!("The {why}; {fix}."))
                    .in_list(format!("{lost}; {fix}"))
                    .in_doctor(lost, fix)
            }
            Self::CaptureStopped { why } => Description::new(
                "The application's changes are not being captured",
                format!("{why}. A running daemon retries, and sends the changes once it succeeds."),
            )
            .in_doctor(why, "fix the cause; the daemon retries, and will send the changes once it succeeds"),
            Self::CaptureBehind { unread } => Description::new(
                format!("The change log has {}", count(unread, "unread row")),
                "These rows become events when the daemon reads them. Until then, the log takes up space in the \
                 application's file.",
            )
            .in_doctor(
                format!("the change log has {}", count(unread, "unread row")),
                format!("keep the daemon running; `{}` shows its progress", suggest!(Status)),
            ),
            Self::CaptureWriteOverdue { why } => {
                Description::new("The application's file cannot be written safely", why)
                    .in_list(why)
                    .in_doctor(why, "fix the cause; the daemon keeps trying, and no change is lost")
            }
            Self::CaptureDelayed { seconds, log } => read_only::describe_delay(seconds, log),
            Self::TriggersUnused {} => read_only::describe_unused_triggers(),
            Self::EmitIgnored {} => read_only::describe_ignored_events(),
            Self::TablesSkipped { tables } => {
                let problems = tables.iter().filter(|table| table.is_problem);
                let queries = problems.clone().filter(|skipped| skipped.is_query).count() as u64;
                let reasons = Vec::from_iter(problems.map(|skipped| format!("{}: {}", skipped.table, skipped.reason)));
                let captures = count_captures(reasons.len() as u64 - queries, queries);
                let verb = if reasons.len() == 1 { "is" } else { "are" };
                let headline = format!("{captures} {verb} not captured as declared");
                Description::new(&headline, shortlist(reasons.iter()).join(". "))
                    .in_list(format!("{headline}: {}", reasons[0]))
                    .in_doctor(
                        shortlist(reasons.iter()).join(". "),
                        "correct the table, or its declaration in the configuration",
                    )
            }
            Self::DiskLow { disk, free } => disks::describe_low(disk, free),
            Self::DiskFilling { disk, seconds } => disks::describe_filling(disk, seconds),
            Self::WalKept { why } => Description::new("The write-ahead log cannot be truncated", why)
                .in_list(why)
                .in_doctor(why, "end the long-running transaction"),
            Self::WalOrphaned { files } => describe_orphaned_wals(files),
            Self::Maintenance {} => Description::new(
                "The database is closed for maintenance",
                "Events are kept and will be published when `outboxd maintenance` has finished.",
            )
            .in_doctor(
                "the daemon has closed the database for maintenance",
                "wait; the daemon reopens the database when the maintenance has finished",
            ),
            Self::MaintenanceUnfinished {} => {
                let what = "`outboxd maintenance` was interrupted, so the migration's changes have no events yet";
                let fix = finish_maintenance();
                let finish = suggest!(Maintenance, "--", "true");
                let detail = format!(
                    "The migration's changes to captured tables have no events yet. Start the daemon, or run \
                     `{finish}`."
                );
                Description::new("A maintenance was interrupted", detail)
                    .in_list(format!("{what}; {fix}"))
                    .in_doctor(what, fix)
            }
            Self::Paused { until } => {
                let end = PauseEnd::new(until);
                let resume = suggest!(Resume);
                let (detail, reason) = match &end {
                    PauseEnd::OnResume => ("Until it is resumed.".to_owned(), format!("you run `{resume}`")),
                    PauseEnd::At(time) => (format!("Until {time}."), time.clone()),
                };
                let fix = format!("run `{resume}`; `{}` shows who paused it", suggest!(Audit));
                Description::new("Publishing is paused", detail)
                    .in_list(format!("publishing is paused until {reason}"))
                    .in_doctor(format!("paused until {end}"), fix)
            }
            Self::ReloadRejected { config: ConfigStatus { generation, last_reload_message: why, .. } } => {
                let advice = format!("Configuration generation {generation} remains in effect.");
                let check = suggest!(ConfigCheck);
                let reload = suggest!(Reload);
                Description::new("The last reload was rejected", format!("{advice} {why}"))
                    .with_items(shortlist(why.lines()), advice)
                    .in_doctor(
                        format!("the last reload was rejected, generation {generation} remains active: {why}"),
                        format!(
                            "run `{check}`, then `{reload}`; if a key requires a restart, run `systemctl restart \
                             outboxd`"
                        ),
                    )
            }
            Self::SourceShared { host } => Description::new(
                "Another relay publishes under the same source",
                format!(
                    "The other relay runs on {host}. One of the two databases is a copy and needs its own `source`."
                ),
            )
            .in_doctor(
                format!("a relay on {host} publishes under the same source"),
                "give the copy its own source with source = \"NAME\" in its config.toml",
            ),

            Self::RelayDisabled { outbox: OutboxCounts { pending, oldest_pending_age_seconds: seconds, .. } } => {
                Description::new(
                    format!("Events have been pending for {}, and this daemon does not publish", duration(seconds)),
                    "relay.enabled is false in its configuration.",
                )
                .in_doctor(backlog(pending, seconds), "set relay.enabled = true, and restart the daemon")
            }
            Self::Late { outbox: OutboxCounts { pending, oldest_pending_age_seconds: seconds, .. }, rate_limit } => {
                let headline = format!("Publishing is behind: the oldest event has been due for {}", duration(seconds));
                let detail = match rate_limit {
                    Some(limit) => format!("relay.max_rate allows {limit}."),
                    None => "Events are arriving faster than they are published.".into(),
                };
                Description { headline, detail, ..Problem::Overdue { pending, seconds }.describe() }
            }
            Self::Overdue { pending, seconds } => {
                let causes = "a rejected subject, a lock, or events arriving faster than they are published";
                Description::new("Events are late", backlog(pending, seconds))
                    .in_list(format!("its oldest event has been due for {}", duration(seconds)))
                    .in_doctor(backlog(pending, seconds), format!("{} for the cause: {causes}", see_status()))
            }
            Self::EventsFailed { outbox: OutboxCounts { failed, held_aggregates, .. } } => {
                let headline = format!("{} failed", count(failed, "event"));
                let held = count(held_aggregates, "aggregate");
                let detail = match held_aggregates {
                    0 => "No other events are blocked.".into(),
                    _ => format!("Later events of {held} are blocked until you retry or discard the failed ones."),
                };
                let list = suggest!(EventsList, "--status", "failed");
                let retry = suggest!(EventsRetry, "ID");
                let discard = suggest!(EventsDiscard, "ID", "--reason", "WHY");
                Description::new(&headline, detail).in_list(format!("{headline}; see `{list}`")).in_doctor(
                    format!("{failed} failed, {held} blocked behind a failed event"),
                    format!("see the errors with `{list}`, then run `{retry}` or `{discard}`"),
                )
            }
            Self::EventsRetrying { retries } => {
                let list = suggest!(EventsList, "--status", "retrying");
                let advice = format!("{} `{list}` shows the reasons.", blocked_by(retries));
                with_response(format!("{} for a retry", waiting(retries)), &retries.last_error, advice)
            }
            Self::Parked { parked: ParkedFacts { aggregates, first } } => {
                let headline = format!("NATS is not accepting the events of {}", count(*aggregates, "aggregate"));
                let named = Vec::from_iter(first.iter().map(|(aggregate, reason)| format!("{aggregate}: {reason}")));
                let example = first.first().map_or(String::new(), |(aggregate, why)| format!(": {aggregate}, {why}"));
                Description::new(&headline, named.join("; "))
                    .in_list(format!("{headline} ({})", named.first().map_or("", String::as_str)))
                    .with_items(named, "The events are kept and retried. Other aggregates are not affected.")
                    .in_doctor(
                        format!("{aggregates} waiting to retry an event that NATS rejected or did not answer{example}"),
                        "allow the NATS user to publish to the subject and make sure that a stream covers it; retries \
                         are automatic",
                    )
            }

            Self::ChangesUncaptured { problems: DatabaseProblems { uncaptured, uncaptured_tables, .. }, missed } => {
                let backfill = suggest!(CaptureBackfill, "--missed");
                let list = suggest!(CaptureList);
                let (advice, fix) = match missed {
                    [] => (format!("`{list}` shows the state of every capture."), format!("see `{list}`")),
                    _ => (
                        format!("If rows changed in that time, run `{backfill}` to publish them."),
                        format!("run `{backfill}` to publish the rows of {}", abridged(missed)),
                    ),
                };
                Description::new(changes_without_event(uncaptured_tables), uncaptured)
                    .with_items(uncaptured_tables.clone(), advice)
                    .in_list(uncaptured)
                    .in_doctor(uncaptured, fix)
            }
            Self::ChangesMissed { tables } => {
                let what = format!("changes to {} may have no event", abridged(tables));
                let fix = format!("run `{}`", suggest!(CaptureBackfill, "--missed"));
                let both = format!("{what}; {fix}");
                Description::new(changes_without_event(tables), &both).in_list(both).in_doctor(what, fix)
            }
            Self::CaptureOutdated { problems } => {
                let DatabaseProblems { capture_drift, drifted_tables: tables, needs_more_than_refresh, .. } = problems;
                let headline = if tables.len() > 1 { "Captures are out of date" } else { "A capture is out of date" };
                let (advice, fix) = if *needs_more_than_refresh {
                    let list = suggest!(CaptureList);
                    (format!("`{list}` shows what each table needs."), format!("see `{list}`"))
                } else {
                    let refresh = suggest!(CaptureRefresh);
                    (format!("Run `{refresh}`."), refresh.to_string())
                };
                Description::new(headline, capture_drift)
                    .with_items(tables.clone(), advice)
                    .in_doctor(capture_drift, fix)
            }

            Self::TablesUnverified { tables } => {
                let problems = tables.iter().filter_map(|table| Some(format!("{}: {}", table.table, table.problem()?)));
                let problems = Vec::from_iter(problems);
                let queries = tables.iter().filter(|table| table.is_query && table.is_doubtful()).count() as u64;
                let captures = count_captures(problems.len() as u64 - queries, queries);
                let headline = format!("The events of {captures} may be incomplete");
                let detail = shortlist(problems.iter()).join(". ");
                Description::new(headline, &detail)
                    .in_doctor(detail, "correct the table, or its declaration in the configuration")
            }
            Self::EmitRejected { table } => custom_events::describe_rejected(table),
            Self::EventsStranded { application } => custom_events::describe_stranded(application),
            Self::ReceiversAhead { tables: [table] } if table == emit_table::NAME => custom_events::describe_versions(),
            Self::ReceiversAhead { tables } => {
                let what = format!(
                    "webhooks may have received changes to {} that are newer than the restored backup",
                    abridged(tables)
                );
                let fix = format!(
                    "reset the stored versions in receivers that compare versions, run `{}`, and then delete from \
                     each receiver the captured rows that the backfill did not send",
                    suggest!(CaptureBackfill, "--all")
                );
                Description::new("Receivers may differ from the restored tables", format!("{what}; {fix}"))
                    .in_doctor(what, fix)
            }
            Self::ErasedRowsReturned { rows } => {
                let what = format!("{} appeared in the application's file again, as after a restore", abridged(rows));
                let fix = format!(
                    "delete those rows in the application (for a document, delete the erased rows that it contains), \
                     unless their ids have been reused for other data; then run `{}` for each row, and add --related \
                     if you used it for the first erasure",
                    suggest!(Erase, "--aggregate", "TYPE/ID", "--reason", "TEXT")
                );
                Description::new("Erased rows have come back", format!("{what}; {fix}")).in_doctor(what, fix)
            }
            Self::ResyncDue {} => {
                let what = "a restore has undone changes that copies and other readers of the stream still have";
                let fix = format!("run `{}`", suggest!(CopyResync));
                let both = format!("{what}; {fix}");
                Description::new("Copies may differ from this database", &both).in_list(both).in_doctor(what, fix)
            }
            Self::CopyDiverged { copy } => describe_divergence(copy),
            Self::CopySourcesMixed { conflicts } => {
                const ADVICE: &str = "outboxd does not remove these rows by itself.";
                let items = shortlist(conflicts.iter().map(ToString::to_string));
                Description::new("The copy mixes rows from different sources", items.join(". "))
                    .in_doctor("rows from different sources are not kept apart", items.join(". "))
                    .with_items(items, ADVICE)
            }

            Self::InboxDisconnected { reason } => Description::new("The inbox is not receiving messages", reason)
                .in_doctor(
                    format!("the daemon is not pulling: {reason}"),
                    "fix the cause; the daemon retries automatically",
                ),
            Self::InboxWaiting { events, durable, reason } => {
                let headline = match events {
                    0 => "The inbox is blocked".into(),
                    _ => format!("{} waiting", count_with(events, "inbound message is", "inbound messages are")),
                };
                let detail = durable.map_or(reason.to_owned(), |durable| format!("{durable}: {reason}"));
                Description::new(&headline, &detail)
                    .in_doctor(format!("{headline}: {detail}"), format!("see `{}`", suggest!(InboxList)))
            }
            Self::DeadLetters { inbox: InboxCounts { dead, emptied, .. } } => {
                let detail = match emptied {
                    0 => "These messages could not be applied.".into(),
                    _ => format!(
                        "There are too many dead letters, so {emptied} of them keep only their subject, sequence and \
                         reason."
                    ),
                };
                let list = suggest!(InboxList);
                let retry = suggest!(InboxRetry, "ID");
                Description::new(count(dead, "inbound dead letter"), detail).in_doctor(
                    format!("{dead} waiting to be retried or discarded"),
                    format!("see the errors with `{list}`, then run `{retry}` or `{}`", suggest!(InboxDiscard, "ID")),
                )
            }
            Self::InboxMissed { messages } => Description::new(
                format!("the stream dropped {} before delivery to the inbox", count(messages, "message")),
                "raise the stream's limits (max_age, max_msgs, max_bytes), and have the producers replay the events; a \
                 copy needs a resync instead",
            ),

            Self::WebhookRemoved { name, backlog: WebhookBacklog { pending, failed, .. } } => Description::new(
                format!("Webhook {name} is no longer configured"),
                format!(
                    "The outbox keeps the events that this webhook has not received ({pending} pending, {failed} \
                     failed), and all new events. Configure the webhook again, or run `{}`.",
                    suggest!(WebhookRemove, name)
                ),
            )
            .of_webhook(name),
            Self::WebhookUnavailable { webhook: WebhookStatus { name, outage_since, retry_after, last_error, .. } } => {
                let delay = retry_after.as_ref().map_or(String::new(), |until| {
                    let resume = suggest!(Resume, "--webhook", name);
                    format!(
                        "The endpoint's Retry-After header has asked for no requests until {until}. To send earlier, \
                         run `{resume}`. "
                    )
                });
                let advice = format!(
                    "{}{delay}Events are kept and will be delivered in order. To check the endpoint, run `{}`. That \
                     command sends a sample event, which the endpoint may store.",
                    since(outage_since.as_deref()),
                    suggest!(WebhookTest, name)
                );
                with_response(format!("Webhook {name} is unavailable"), last_error, advice).of_webhook(name)
            }
            Self::WebhookGone { name, response } => {
                let resume = suggest!(Resume, "--webhook", name);
                let advice = format!("Events are kept. Fix the endpoint or its URL, then run `{resume}`.");
                with_response(format!("Webhook {name} was paused by its endpoint"), response, advice)
                    .in_list(format!("webhook {name} answered {response}; fix it, then run `{resume}`"))
                    .of_webhook(name)
            }
            Self::WebhookPaused { name, until } => {
                let resume = suggest!(Resume, "--webhook", name);
                let detail = match PauseEnd::new(until) {
                    PauseEnd::OnResume => format!("Until you run `{resume}`."),
                    PauseEnd::At(end) => format!("Until {end}, or until you run `{resume}`."),
                };
                Description::new(format!("Webhook {name} is paused"), detail).of_webhook(name)
            }
            Self::WebhookRejecting { name, retries } => {
                let advice = format!(
                    "{} for a retry, and each will be marked failed after its last attempt. {} Check the secret and \
                     the format with `{}`, then run `{}`.",
                    waiting(retries),
                    blocked_by(retries),
                    suggest!(WebhookTest, name),
                    suggest!(EventsRetry, "--webhook", name, "--all")
                );
                with_response(format!("Webhook {name} rejects events and accepts none"), &retries.last_error, advice)
                    .of_webhook(name)
            }
            Self::WebhookRetrying { name, retries } => {
                let advice = format!(
                    "{} `{}` shows the reasons. To retry now, run `{}`.",
                    blocked_by(retries),
                    suggest!(EventsList, "--webhook", name, "--status", "retrying"),
                    suggest!(EventsRetry, "--webhook", name, "--all")
                );
                with_response(
                    format!("{} for a retry at webhook {name}", waiting(retries)),
                    &retries.last_error,
                    advice,
                )
                .of_webhook(name)
            }
            Self::WebhookEventsFailed { name, backlog: WebhookBacklog { failed, held_aggregates, .. } } => {
                let headline = format!("{} failed at webhook {name}", count(failed, "event"));
                let list = suggest!(EventsList, "--webhook", name, "--status", "failed");
                let retry = suggest!(EventsRetry, "--webhook", name, "--all");
                let blocked = blocked(held_aggregates);
                Description::new(
                    &headline,
                    format!("{blocked} `{list}` shows the reasons. Fix the cause, then run `{retry}`."),
                )
                .in_list(format!("{headline}; see `{list}`"))
                .of_webhook(name)
            }
            Self::WebhookLate { name, seconds, retries } => {
                let headline =
                    format!("Webhook {name} is behind: its oldest event has been due for {}", duration(seconds));
                let tune = "If the webhook does not catch up, raise its `concurrency` or `max_rate`, or make the \
                            endpoint faster.";
                let Some(retries) = retries else { return Description::new(headline, tune).of_webhook(name) };
                let advice = format!(
                    "{} for a retry; `{}` shows the reasons.",
                    count_with(retries.events, "event waits", "events wait"),
                    suggest!(EventsList, "--webhook", name, "--status", "retrying")
                );
                with_response(headline, &retries.last_error, advice).of_webhook(name)
            }

            Self::TenantUnusable { name, why } => {
                let doctor = suggest!(Doctor);
                of_tenant(
                    name,
                    "is not served",
                    format!("{why}; the daemon tries again when the file changes, and `{doctor}` shows the fix"),
                )
            }
            Self::TenantDuplicate { name, of } => {
                let fix = format!("if the file is a copy, run `{}`", suggest!(DbNewSource));
                of_tenant(
                    name,
                    "is not served",
                    format!("it has the same source as tenant {of}, so nothing is published; {fix}"),
                )
            }
            Self::TenantLocked { name, why } => {
                of_tenant(name, "is not served", format!("{why}; the daemon tries again every few seconds"))
            }
            Self::TenantSchema { name, warnings } => {
                of_tenant(name, "needs attention", Vec::from_iter(warnings.iter().map(ToString::to_string)).join("; "))
            }
            Self::TenantWalLarge { name, size } => {
                let reason = format!("its WAL has grown to {}; `{}` names the readers", bytes(size), suggest!(Doctor));
                of_tenant(name, "needs attention", reason)
            }
            Self::TenantUninitialized { name } => {
                let init = suggest!(DbInit);
                Description::new(
                    format!("Tenant {name} does not have outboxd's tables"),
                    format!("The tenant's file is left alone until `{init}` or the application creates the tables."),
                )
                .in_list(format!("it lacks outboxd's tables, so nothing is published; run `{init}`"))
            }
            Self::TenantUncaptured { name, tables, options } => {
                let add = suggest!(CaptureAdd, tables.first().map_or("TABLE", String::as_str)).args(options);
                let reason = format!(
                    "changes to {} produce no events, unlike the same changes in other tenants; run `{add}`, then `{}`",
                    abridged(tables),
                    suggest!(CaptureBackfill, "--all")
                );
                of_tenant(name, "lacks captures that the others have", reason)
            }

            Self::TenantsFailed { tenants } | Self::TenantsLocked { tenants } => of_tenants(
                tenants,
                tenants.counts.failed,
                ["is not served", "are not served"],
                TenantProblem::is_failure,
            ),
            Self::TenantsDegraded { tenants } => {
                let predicates = ["needs attention", "need attention"];
                of_tenants(tenants, tenants.counts.degraded, predicates, TenantProblem::is_degradation)
            }
            Self::TenantsIncomplete { tenants } => {
                let predicates =
                    ["lacks tables or captures that the others have", "lack tables or captures that the others have"];
                of_tenants(tenants, tenants.counts.incomplete, predicates, |class| class == TenantProblem::Incomplete)
            }
            Self::TenantsPaused { tenants } => {
                let predicates = ["is paused", "are paused"];
                of_tenants(tenants, tenants.counts.paused, predicates, |class| class == TenantProblem::Paused)
            }
            Self::TenantsPolled { why } => {
                Description::new("Changes to some files are detected late", why).in_doctor(why, "")
            }
        }
    }
}

/// Returns the remedy for an interrupted maintenance, which is also that for everything that it has left undone.
pub(crate) fn finish_maintenance() -> String {
    format!(
        "start the daemon or run `{}`, either of which finishes the maintenance",
        suggest!(Maintenance, "--", "true")
    )
}

/// Describes a backlog, whether or not it is a problem.
pub(crate) fn backlog(pending: u64, age_seconds: f64) -> String {
    format!("{pending} pending, the oldest due for {}", duration(age_seconds))
}

fn since(time: Option<&str>) -> String {
    time.map_or(String::new(), |time| format!("Since {time}. "))
}

fn blocked(aggregates: u64) -> String {
    match aggregates {
        0 => "No other events are blocked.".into(),
        _ => format!("Later events of {} are blocked.", count(aggregates, "aggregate")),
    }
}

fn blocked_by(retries: &Retries) -> String {
    blocked(retries.blocked_aggregates)
}

fn waiting(retries: &Retries) -> String {
    let bound = if retries.is_partial() { "At least " } else { "" };
    format!("{bound}{}", count_with(retries.events, "rejected event waits", "rejected events wait"))
}

fn changes_without_event(tables: &[String]) -> &'static str {
    if tables.len() > 1 {
        "Changes to captured tables have no event"
    } else {
        "Changes to a captured table have no event"
    }
}

/// Lists a destination's response apart from the advice, because it can be long.
fn with_response(headline: String, response: &str, advice: String) -> Description {
    Description::new(headline, format!("{advice} ({response})")).with_items(vec![response.into()], advice)
}

fn describe_orphaned_wals(files: &[String]) -> Description {
    let headline = format!("{} set aside", count_with(files.len() as u64, "WAL was", "WALs were"));
    let items = shortlist(files.iter().cloned());
    let listed = items.join(", ");
    let advice = format!(
        "A database was moved, replaced or deleted without the WAL that has its latest commits, or a container has \
         written the database through a separate WAL; {}.",
        orphaned_wal::ADVICE
    );
    Description::new(&headline, format!("{listed}. {advice}"))
        .in_doctor(format!("{headline}, with commits that a database may lack: {listed}"), orphaned_wal::ADVICE)
        .with_items(items, advice)
}

fn describe_divergence(copy: &CopyStatus) -> Description {
    let describe = |CopiedTableStatus { table, divergence, diverged_sources, .. }: &CopiedTableStatus| {
        let sources =
            if diverged_sources.is_empty() { String::new() } else { format!(" ({})", diverged_sources.join(", ")) };
        divergence.as_ref().map(|why| format!("{table}{sources}: {why}"))
    };
    let items = Vec::from_iter(copy.tables.iter().filter_map(describe));
    let headline =
        format!("{} from the source", count_with(items.len() as u64, "table may differ", "tables may differ"));
    // The source has another configuration and database.
    let resync = format!("`{}` at the source", suggest!(CopyResync).render(&Target::default()));
    let tables = copy.tables.iter().filter(|table| table.needs_alter).flat_map(|table| ["--table", &table.table]);
    let fix = match copy.tables.iter().any(|table| table.needs_alter) {
        true => format!("`{}`, and then {resync}", suggest!(CopyInit, "SOURCE", "COPY", "--alter").args(tables)),
        false => resync,
    };
    let items = shortlist(items.into_iter());
    Description::new(&headline, format!("{}. Run {fix}.", items.join("; ")))
        .in_doctor(format!("{headline}: {}", items.join("; ")), format!("run {fix}"))
        .with_items(items, format!("Run {fix}."))
}

fn of_tenant(name: &str, predicate: &str, reason: String) -> Description {
    Description::new(format!("Tenant {name} {predicate}"), &reason).in_list(reason)
}

/// Describes `number` tenants, and names the worst of those that `select` picks.
fn of_tenants(
    tenants: &TenantsStatus,
    number: u64,
    predicates: [&str; 2],
    select: fn(TenantProblem) -> bool,
) -> Description {
    const NAMED: usize = 5;
    let selected = tenants.worst.iter().filter(|tenant| tenant.problem.is_some_and(select)).take(NAMED);
    let mut items: Vec<String> = selected.map(|tenant| format!("{}: {}", tenant.name, tenant.reason)).collect();
    let rest = number.saturating_sub(items.len() as u64);
    if rest > 0 && !items.is_empty() {
        items.push(format!("and {rest} more"));
    }
    let headline = format!("{} {}", count(number, "tenant"), predicates[usize::from(number != 1)]);
    Description::new(&headline, items.join(". "))
        .with_items(items, "Other tenants are not affected.")
        .in_doctor(headline, format!("`{}` lists them with the reasons", suggest!(Tenants)))
}
