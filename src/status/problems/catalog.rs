//! The catalog of problems: what can be wrong, and how each view ranks it.
//!
//! To add a problem, add a row, write the function that words the problem in the file of its area, and report the
//! problem in [`find`](super::find). Every view then shows it.

use super::{ProblemLevel, ProblemTopic};
use crate::status::tenant_summary::TenantProblem;
use outboxd_admin::maintenance::check::Level;

/// How the views treat a kind of problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Policy {
    /// The stable name in JSON and in the metric.
    pub name: &'static str,
    pub topic: ProblemTopic,
    /// The level in every view. `None` for a warning that only `doctor` and the list of tenants show.
    pub status: Option<ProblemLevel>,
    pub doctor: Check,
    /// The class in the list of tenants. `None` if the problem concerns the daemon rather than one file.
    pub tenant: Option<TenantProblem>,
}

impl Policy {
    /// Returns the level of the finding in `doctor`.
    pub(crate) fn finding_level(self) -> Level {
        if self.status == FAIL { Level::Fail } else { Level::Warn }
    }
}

/// The check of `doctor` that fails because of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Check {
    pub name: &'static str,
    /// `doctor` also examines this itself, in more detail. The problem is left out if that finding is as severe.
    pub is_probed: bool,
}

impl Check {
    const fn new(name: &'static str) -> Self {
        Self { name, is_probed: false }
    }

    const fn probed(name: &'static str) -> Self {
        Self { name, is_probed: true }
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
        }

        impl ProblemKind {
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
                }
            }
        }
    };
}

const FAIL: Option<ProblemLevel> = Some(ProblemLevel::Fail);
const WARN: Option<ProblemLevel> = Some(ProblemLevel::Warn);

// The columns are the kind, the topic, the level, the check in `doctor`, and the class in the list of tenants.
// A `probed` check is one that `doctor` also examines itself.
catalog! {
    Stuck: "stuck", Stuck, FAIL, Check::new("daemon"), Some(Stalled);
    TablesDropped: "tables_dropped", Dropped, FAIL, Check::probed("schema"), Some(Stalled);
    ObjectsMissing: "objects_missing", Schema, FAIL, Check::probed("schema"), Some(Warning);
    StateUnreadable: "state_unreadable", Schema, FAIL, Check::new("stored state"), Some(Warning);
    Halted: "halted", Halted, FAIL, Check::new("daemon"), None;
    Unwritable: "unwritable", Unwritable, FAIL, Check::new("database"), Some(Stalled);
    Locked: "locked", Locked, WARN, Check::new("write lock"), None;
    LockedLong: "locked_long", Locked, FAIL, Check::new("write lock"), Some(Stalled);
    NatsUnavailable: "nats_unavailable", Nats, FAIL, Check::probed("nats"), Some(Stalled);
    StreamLostEvents: "stream_lost_events", Nats, FAIL, Check::new("published events"), Some(Warning);
    StreamUnchecked: "stream_unchecked", Nats, WARN, Check::new("stream checks"), Some(Warning);
    // A restore of the stream has brought erased messages back, and the daemon cannot delete them.
    ErasedMessagesReturned: "erased_messages_returned", Nats, WARN, Check::new("erased messages"), Some(Warning);
    DiskLow: "disk_low", Disk, FAIL, Check::new("disk"), None;
    DiskFilling: "disk_filling", Disk, WARN, Check::new("disk"), None;
    // A symbolic link in `database.path` is gone or dangles.
    PathMissing: "path_missing", Disk, WARN, Check::new("database path"), None;
    WalKept: "wal_kept", Wal, WARN, Check::probed("write-ahead log"), Some(Warning);
    // A database was moved, replaced or deleted without its WAL.
    WalOrphaned: "wal_orphaned", Wal, WARN, Check::new("orphaned WAL"), None;
    Maintenance: "maintenance", Maintenance, WARN, Check::new("daemon"), None;
    MaintenanceUnfinished: "maintenance_unfinished", Maintenance, WARN, Check::new("maintenance"), Some(Warning);
    Paused: "paused", Paused, WARN, Check::new("daemon"), Some(Paused);
    ReloadRejected: "reload_rejected", Reload, WARN, Check::new("running configuration"), None;
    // The database is new at its location, and has stopped because another one has its source.
    SourceTaken: "source_taken", DuplicateSource, FAIL, Check::new("daemon"), None;
    SourceShared: "source_shared", DuplicateSource, WARN, Check::probed("source"), None;

    RelayDisabled: "relay_disabled", Late, FAIL, Check::new("backlog"), None;
    Late: "late", Late, FAIL, Check::new("backlog"), None;
    // Events are late for a reason that `status` reports as a problem of its own.
    Overdue: "overdue", Late, None, Check::new("backlog"), Some(Late);
    EventsFailed: "events_failed", Failed, FAIL, Check::new("failed events"), Some(FailedEvents);
    EventsRetrying: "events_retrying", Parked, WARN, Check::new("backlog"), Some(Rejected);
    Parked: "parked", Parked, WARN, Check::new("parked aggregates"), Some(Rejected);

    // The daemon has seen a capture break, or has repaired one in the last hour.
    ChangesUncaptured: "changes_uncaptured", Capture, WARN, Check::new("captured tables"), Some(Warning);
    ChangesMissed: "changes_missed", Capture, WARN, Check::new("captured tables"), Some(Warning);
    CaptureOutdated: "capture_outdated", Capture, WARN, Check::probed("captured tables"), Some(Warning);
    CaptureStopped: "capture_stopped", Capture, FAIL, Check::new("change log"), None;
    CaptureBehind: "capture_behind", Capture, WARN, Check::new("unread changes"), None;
    // The application's file cannot be written without risk to the application.
    CaptureWriteOverdue: "capture_write_overdue", Capture, WARN, Check::new("capture writes"), None;
    // The rounds of a read-only capture take very long, or make no progress.
    CaptureDelayed: "capture_delayed", Capture, WARN, Check::new("capture delay"), None;
    // The capture has become read-only, and its triggers still fill the log.
    TriggersUnused: "triggers_unused", Capture, WARN, Check::new("unused triggers"), None;
    // The application writes custom events, but the capture is read-only.
    EmitIgnored: "emit_ignored", Capture, WARN, Check::new("custom events"), None;
    // A table that should be captured is being skipped.
    TablesSkipped: "tables_skipped", Capture, WARN, Check::new("declared tables"), Some(Warning);
    // The events of a table in an external capture may be incomplete.
    TablesUnverified: "tables_unverified", Capture, WARN, Check::new("verification"), None;
    // Rows of the application's emit table are invalid.
    EmitRejected: "emit_rejected", Capture, FAIL, Check::new("custom events"), None;
    // The application's file of an external capture has pending events in an inline outbox, which no daemon serves.
    EventsStranded: "events_stranded", Capture, FAIL, Check::new("stranded events"), None;
    // A restore has taken back changes to captured tables that webhooks may have received.
    ReceiversAhead: "receivers_ahead", Capture, WARN, Check::new("receivers"), None;
    // Captured tables have rows again that were deleted and erased.
    ErasedRowsReturned: "erased_rows_returned", Capture, WARN, Check::new("erased rows"), Some(Warning);
    // A restore has taken back changes to captured tables that the stream has.
    ResyncDue: "resync_due", Capture, WARN, Check::new("copies"), Some(Warning);

    InboxRefused: "inbox_refused", Inbox, FAIL, Check::probed("inbox"), None;
    InboxFull: "inbox_full", Inbox, FAIL, Check::new("waiting inbound events"), None;
    InboxDisconnected: "inbox_disconnected", Inbox, WARN, Check::probed("inbox"), None;
    InboxWaiting: "inbox_waiting", Inbox, WARN, Check::probed("waiting inbound events"), None;
    InboxReplayStopped: "inbox_replay_stopped", Inbox, WARN, Check::new("inbox replay"), None;
    DeadLetters: "dead_letters", DeadLetters, WARN, Check::new("inbound dead letters"), None;
    // The count never returns to zero, so it would stay in `status` for good.
    InboxMissed: "inbox_missed", Inbox, None, Check::new("inbound messages"), None;
    CopyDiverged: "copy_diverged", Inbox, WARN, Check::new("copied tables"), None;
    CopySourcesMixed: "copy_sources_mixed", Inbox, WARN, Check::new("copied tables"), None;

    WebhookRemoved: "webhook_removed", Webhook, WARN, Check::new("webhook"), None;
    WebhookUnavailable: "webhook_unavailable", Webhook, FAIL, Check::new("webhook"), None;
    WebhookGone: "webhook_gone", Webhook, FAIL, Check::new("webhook"), Some(Rejected);
    WebhookPaused: "webhook_paused", Webhook, WARN, Check::new("webhook"), Some(Paused);
    WebhookRejecting: "webhook_rejecting", Webhook, FAIL, Check::new("webhook"), None;
    WebhookRetrying: "webhook_retrying", Webhook, WARN, Check::new("webhook"), Some(Rejected);
    WebhookEventsFailed: "webhook_events_failed", Webhook, FAIL, Check::new("webhook"), Some(FailedEvents);
    WebhookLate: "webhook_late", Webhook, FAIL, Check::new("webhook"), None;

    TenantUnusable: "tenant_unusable", Tenants, FAIL, Check::probed("database"), Some(Unusable);
    TenantDuplicate: "tenant_duplicate", Tenants, FAIL, Check::probed("source"), Some(Duplicate);
    TenantLocked: "tenant_locked", Tenants, WARN, Check::probed("database"), Some(Locked);
    // An inspection has found a broken or outdated capture, or dropped tables.
    TenantSchema: "tenant_schema", Tenants, WARN, Check::probed("captured tables"), Some(Warning);
    TenantWalLarge: "tenant_wal_large", Tenants, WARN, Check::probed("write-ahead log"), Some(Warning);
    TenantUninitialized: "tenant_uninitialized", Tenants, WARN, Check::probed("database"), Some(Incomplete);
    TenantUncaptured: "tenant_uncaptured", Tenants, WARN, Check::new("captured tables"), Some(Incomplete);

    TenantsFailed: "tenants_failed", Tenants, FAIL, Check::new("tenants"), None;
    // The tenants that are not served are all locked, which usually ends without an operator.
    TenantsLocked: "tenants_locked", Tenants, WARN, Check::new("tenants"), None;
    TenantsDegraded: "tenants_degraded", Tenants, WARN, Check::new("tenants"), None;
    TenantsIncomplete: "tenants_incomplete", Tenants, WARN, Check::new("tenants"), None;
    TenantsPaused: "tenants_paused", Tenants, WARN, Check::new("tenants"), None;
    TenantsPolled: "tenants_polled", Tenants, WARN, Check::new("file watches"), None;
}
