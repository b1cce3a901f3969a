//! The catalog of problems: what can be wrong, and how each view ranks it.
//!
//! To add a problem, add a row, write the function that words the problem in the file of its area, and report the
//! problem in [`find`](super::find). Every view then shows it.

use super::{ProblemLevel, ProblemTopic};
use crate::status::document::TenantProblem;
use outboxd_admin::maintenance::check::Level::{self, Fail, Warn};

/// How the views treat a kind of problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Policy {
    /// The stable name in JSON and in the metric.
    pub name: &'static str,
    pub topic: ProblemTopic,
    /// The level in `status`, the dashboard and the metric. `None` if they leave it out.
    pub status: Option<ProblemLevel>,
    pub doctor: Check,
    /// The class in the list of tenants. `None` if the problem concerns the daemon rather than one file.
    pub tenant: Option<TenantProblem>,
}

/// The check of `doctor` that fails because of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Check {
    pub name: &'static str,
    /// It decides the exit code, and therefore differs from the level in `status` for some released problems.
    pub level: Level,
    /// `doctor` also examines this itself, in more detail. The problem is shown only if that finds nothing wrong.
    pub is_probed: bool,
}

impl Check {
    const fn new(name: &'static str, level: Level) -> Self {
        Self { name, level, is_probed: false }
    }

    const fn probed(name: &'static str, level: Level) -> Self {
        Self { name, level, is_probed: true }
    }
}

/// Declares `ProblemKind`, and the [`Policy`] of each kind.
macro_rules! catalog {
    ($($variant:ident: $name:literal, $topic:ident, $status:expr, $doctor:expr, $tenant:expr;)*) => {
        /// The stable name of a problem. Later versions may add names.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        pub(crate) enum ProblemKind {
            $(#[serde(rename = $name)] $variant,)*
            /// A value from a newer daemon that this version does not know.
            #[serde(rename = "unknown", other)]
            Unknown,
        }

        impl ProblemKind {
            /// The kinds that this version reports.
            pub(crate) const ALL: &[Self] = &[$(Self::$variant,)*];

            pub(crate) fn policy(self) -> Policy {
                use TenantProblem::*;
                match self {
                    $(Self::$variant => Policy {
                        name: $name,
                        topic: ProblemTopic::$topic,
                        status: $status,
                        doctor: $doctor,
                        tenant: $tenant,
                    },)*
                    Self::Unknown => Policy {
                        name: "unknown",
                        topic: ProblemTopic::Unknown,
                        status: Some(ProblemLevel::Warn),
                        doctor: Check::new("daemon", Warn),
                        tenant: None,
                    },
                }
            }
        }
    };
}

const FAIL: Option<ProblemLevel> = Some(ProblemLevel::Fail);
const WARN: Option<ProblemLevel> = Some(ProblemLevel::Warn);

// The columns are the kind, the topic, the level in `status`, the check and level in `doctor`, and the class in the
// list of tenants. A `probed` check is one that `doctor` also examines itself.
catalog! {
    Stuck: "stuck", Stuck, FAIL, Check::new("daemon", Fail), Some(Stalled);
    TablesDropped: "tables_dropped", Dropped, FAIL, Check::probed("schema", Fail), Some(Stalled);
    ObjectsMissing: "objects_missing", Schema, FAIL, Check::probed("schema", Fail), Some(Warning);
    StateUnreadable: "state_unreadable", Schema, FAIL, Check::new("stored state", Fail), Some(Warning);
    Halted: "halted", Halted, FAIL, Check::new("daemon", Fail), None;
    Unwritable: "unwritable", Unwritable, FAIL, Check::new("database", Fail), Some(Stalled);
    Locked: "locked", Locked, WARN, Check::new("write lock", Warn), None;
    LockedLong: "locked_long", Locked, FAIL, Check::new("write lock", Warn), Some(Stalled);
    NatsUnavailable: "nats_unavailable", Nats, FAIL, Check::probed("nats", Warn), Some(Stalled);
    StreamLostEvents: "stream_lost_events", Nats, FAIL, Check::new("published events", Warn), Some(Warning);
    StreamUnchecked: "stream_unchecked", Nats, WARN, Check::new("stream checks", Warn), Some(Warning);
    // A restore of the stream has brought erased messages back, and the daemon cannot delete them.
    ErasedMessagesReturned: "erased_messages_returned", Nats, WARN, Check::new("erased messages", Warn), Some(Warning);
    DiskLow: "disk_low", Disk, FAIL, Check::new("disk", Warn), None;
    DiskFilling: "disk_filling", Disk, WARN, Check::new("disk", Warn), None;
    // A symbolic link in `database.path` is gone or dangles.
    PathMissing: "path_missing", Disk, WARN, Check::new("database path", Warn), None;
    WalKept: "wal_kept", Wal, WARN, Check::probed("write-ahead log", Warn), Some(Warning);
    // A database was moved, replaced or deleted without its WAL.
    WalOrphaned: "wal_orphaned", Wal, WARN, Check::new("orphaned WAL", Warn), None;
    Maintenance: "maintenance", Maintenance, WARN, Check::new("daemon", Warn), None;
    MaintenanceUnfinished: "maintenance_unfinished", Maintenance, WARN, Check::new("maintenance", Warn), Some(Warning);
    Paused: "paused", Paused, WARN, Check::new("daemon", Warn), Some(Paused);
    ReloadRejected: "reload_rejected", Reload, WARN, Check::new("running configuration", Warn), None;
    // The database is new at its location, and has stopped because another one has its source.
    SourceTaken: "source_taken", DuplicateSource, FAIL, Check::new("daemon", Fail), None;
    SourceShared: "source_shared", DuplicateSource, WARN, Check::probed("source", Warn), None;

    RelayDisabled: "relay_disabled", Late, FAIL, Check::new("backlog", Warn), None;
    Late: "late", Late, FAIL, Check::new("backlog", Warn), None;
    // Events are late for a reason that `status` reports as a problem of its own.
    Overdue: "overdue", Late, None, Check::new("backlog", Warn), Some(Late);
    EventsFailed: "events_failed", Failed, FAIL, Check::new("failed events", Warn), Some(FailedEvents);
    EventsRetrying: "events_retrying", Parked, WARN, Check::new("backlog", Warn), Some(Rejected);
    Parked: "parked", Parked, WARN, Check::new("parked aggregates", Warn), Some(Rejected);

    // The daemon has seen a capture break, or has repaired one in the last hour.
    ChangesUncaptured: "changes_uncaptured", Capture, WARN, Check::new("captured tables", Warn), Some(Warning);
    ChangesMissed: "changes_missed", Capture, WARN, Check::new("captured tables", Warn), Some(Warning);
    CaptureOutdated: "capture_outdated", Capture, WARN, Check::probed("captured tables", Warn), Some(Warning);
    CaptureStopped: "capture_stopped", Capture, FAIL, Check::new("change log", Fail), None;
    CaptureBehind: "capture_behind", Capture, WARN, Check::new("unread changes", Warn), None;
    // The application's file cannot be written without risk to the application.
    CaptureWriteOverdue: "capture_write_overdue", Capture, WARN, Check::new("capture writes", Warn), None;
    // The rounds of a read-only capture take very long, or make no progress.
    CaptureDelayed: "capture_delayed", Capture, WARN, Check::new("capture delay", Warn), None;
    // The capture has become read-only, and its triggers still fill the log.
    TriggersUnused: "triggers_unused", Capture, WARN, Check::new("unused triggers", Warn), None;
    // The application writes custom events, but the capture is read-only.
    EmitIgnored: "emit_ignored", Capture, WARN, Check::new("custom events", Warn), None;
    // A table that should be captured is being skipped.
    TablesSkipped: "tables_skipped", Capture, WARN, Check::new("declared tables", Warn), Some(Warning);
    // The events of a table in an external capture may be incomplete.
    TablesUnverified: "tables_unverified", Capture, WARN, Check::new("verification", Warn), None;
    // Rows of the application's emit table are invalid.
    EmitRejected: "emit_rejected", Capture, FAIL, Check::new("custom events", Warn), None;
    // The application's file of an external capture has pending events in an inline outbox, which no daemon serves.
    EventsStranded: "events_stranded", Capture, FAIL, Check::new("stranded events", Fail), None;
    // A restore has taken back changes to captured tables that webhooks may have received.
    ReceiversAhead: "receivers_ahead", Capture, WARN, Check::new("receivers", Warn), None;
    // Captured tables have rows again that were deleted and erased.
    ErasedRowsReturned: "erased_rows_returned", Capture, WARN, Check::new("erased rows", Warn), Some(Warning);
    // A restore has taken back changes to captured tables that the stream has.
    ResyncDue: "resync_due", Capture, WARN, Check::new("copies", Warn), Some(Warning);

    InboxRefused: "inbox_refused", Inbox, FAIL, Check::probed("inbox", Fail), None;
    InboxFull: "inbox_full", Inbox, FAIL, Check::new("waiting inbound events", Fail), None;
    InboxDisconnected: "inbox_disconnected", Inbox, WARN, Check::probed("inbox", Warn), None;
    InboxWaiting: "inbox_waiting", Inbox, WARN, Check::probed("waiting inbound events", Warn), None;
    InboxReplayStopped: "inbox_replay_stopped", Inbox, WARN, Check::new("inbox replay", Warn), None;
    DeadLetters: "dead_letters", DeadLetters, WARN, Check::new("inbound dead letters", Warn), None;
    // The count never returns to zero, so it would stay in `status` for good.
    InboxMissed: "inbox_missed", Inbox, None, Check::new("inbound messages", Warn), None;
    CopyDiverged: "copy_diverged", Inbox, WARN, Check::new("copied tables", Warn), None;
    CopySourcesMixed: "copy_sources_mixed", Inbox, WARN, Check::new("copied tables", Warn), None;

    WebhookRemoved: "webhook_removed", Webhook, WARN, Check::new("webhook", Warn), None;
    WebhookUnavailable: "webhook_unavailable", Webhook, FAIL, Check::new("webhook", Fail), None;
    WebhookGone: "webhook_gone", Webhook, FAIL, Check::new("webhook", Fail), Some(Rejected);
    WebhookPaused: "webhook_paused", Webhook, WARN, Check::new("webhook", Warn), Some(Paused);
    WebhookRejecting: "webhook_rejecting", Webhook, FAIL, Check::new("webhook", Fail), None;
    WebhookRetrying: "webhook_retrying", Webhook, WARN, Check::new("webhook", Warn), Some(Rejected);
    WebhookEventsFailed: "webhook_events_failed", Webhook, FAIL, Check::new("webhook", Fail), Some(FailedEvents);
    WebhookLate: "webhook_late", Webhook, FAIL, Check::new("webhook", Fail), None;

    TenantUnusable: "tenant_unusable", Tenants, FAIL, Check::probed("database", Fail), Some(Unusable);
    TenantDuplicate: "tenant_duplicate", Tenants, FAIL, Check::probed("source", Fail), Some(Duplicate);
    TenantLocked: "tenant_locked", Tenants, WARN, Check::probed("database", Warn), Some(Locked);
    // An inspection has found a broken or outdated capture, or dropped tables.
    TenantSchema: "tenant_schema", Tenants, WARN, Check::probed("captured tables", Warn), Some(Warning);
    TenantWalLarge: "tenant_wal_large", Tenants, WARN, Check::probed("write-ahead log", Warn), Some(Warning);
    TenantUninitialized: "tenant_uninitialized", Tenants, WARN, Check::probed("database", Warn), Some(Incomplete);
    TenantUncaptured: "tenant_uncaptured", Tenants, WARN, Check::new("captured tables", Warn), Some(Incomplete);

    TenantsFailed: "tenants_failed", Tenants, FAIL, Check::new("tenants", Fail), None;
    // The tenants that are not served are all locked, which usually ends without an operator.
    TenantsLocked: "tenants_locked", Tenants, WARN, Check::new("tenants", Warn), None;
    TenantsDegraded: "tenants_degraded", Tenants, WARN, Check::new("tenants", Warn), None;
    TenantsIncomplete: "tenants_incomplete", Tenants, WARN, Check::new("tenants", Warn), None;
    TenantsPaused: "tenants_paused", Tenants, WARN, Check::new("tenants", Warn), None;
    TenantsPolled: "tenants_polled", Tenants, WARN, Check::new("file watches", Warn), None;
}
