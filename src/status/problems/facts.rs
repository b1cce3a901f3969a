//! What problems are found in: a view of a status, or of a tenant, for which a status would cost too much.

use crate::status::document::{PauseEnd, Status, WebhookStatus};
use crate::telemetry::shared_status::{DatabaseProblems, WebhookState};
use outboxd_admin::reports::statistics::{OutboxCounts, Retries, WebhookBacklog};
use outboxd_capture::declared::SkippedTable;
use outboxd_event::Millis;
use outboxd_tenants::inspect::SchemaWarning;
use outboxd_tenants::types::Condition;

/// The parked aggregates that a problem names.
const NAMED_PARKED: usize = 3;

/// What is known about one file, or about the files of all tenants together.
#[derive(Debug)]
pub(in crate::status) struct Facts<'a> {
    /// What concerns the daemon as a whole. `None` for a row in the list of tenants.
    pub status: Option<&'a Status>,
    pub tenant: Option<TenantFacts<'a>>,
    pub stuck: &'a [String],
    pub problems: &'a DatabaseProblems,
    pub locked_seconds: f64,
    pub missing_objects: &'a [String],
    pub unreadable_records: &'a [String],
    pub is_maintenance_unfinished: bool,
    pub has_stream: bool,
    pub paused_until: Option<Millis>,
    pub outbox: OutboxCounts,
    pub retries: Option<&'a Retries>,
    pub parked: ParkedFacts<'a>,
    /// The captured tables that need a backfill.
    pub missed: &'a [String],
    /// The erased rows of inline captures that have come back.
    pub erased_rows: &'a [String],
    pub skipped: &'a [SkippedTable],
    pub is_resync_due: bool,
    pub webhooks: Vec<WebhookFacts<'a>>,
}

/// What only the table of tenants knows about a file.
#[derive(Clone, Copy, Debug)]
pub(in crate::status) struct TenantFacts<'a> {
    pub name: &'a str,
    pub condition: &'a Condition,
    pub warnings: &'a [SchemaWarning],
    pub wal_bytes: u64,
    /// Whether it is a problem if the file lacks outboxd's tables.
    pub should_be_initialized: bool,
    /// Its tables that it does not capture, although the other tenants do.
    pub missing_captures: &'a [String],
    /// Their options for the first of those tables.
    pub capture_options: &'a [String],
}

#[derive(Debug, Default)]
pub(in crate::status) struct ParkedFacts<'a> {
    pub aggregates: u64,
    /// The first few, each with its reason.
    pub first: Vec<(&'a str, &'a str)>,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::status) struct WebhookFacts<'a> {
    /// What concerns the endpoint, which all tenants share. `None` for a row in their list.
    pub status: Option<&'a WebhookStatus>,
    pub name: &'a str,
    pub is_configured: bool,
    pub paused_until: Option<Millis>,
    pub pause_reason: &'a str,
    pub backlog: WebhookBacklog,
    pub retries: Option<&'a Retries>,
}

impl<'a> From<&'a Status> for Facts<'a> {
    fn from(status: &'a Status) -> Self {
        let Status { outbox, database, .. } = status;
        let parked = outbox.parked.iter().take(NAMED_PARKED);
        let paused_until = status.paused_until.as_ref().map_or(Millis::MAX, PauseEnd::millis);
        Self {
            status: Some(status),
            tenant: None,
            stuck: &status.stuck,
            problems: &database.problems,
            locked_seconds: database.locked_seconds,
            missing_objects: &database.missing_objects,
            unreadable_records: &database.unreadable_records,
            is_maintenance_unfinished: database.is_maintenance_unfinished,
            has_stream: status.nats.enabled,
            paused_until: status.is_paused().then_some(paused_until),
            outbox: outbox.counts,
            retries: outbox.retries.as_ref(),
            parked: ParkedFacts {
                aggregates: outbox.parked_aggregates,
                first: parked.map(|parked| (parked.aggregate.as_str(), parked.reason.as_str())).collect(),
            },
            missed: &status.capture.missed,
            erased_rows: &status.capture.erased_rows_returned,
            skipped: &status.capture.skipped,
            is_resync_due: status.capture.resync_due,
            webhooks: status.webhooks.iter().map(WebhookFacts::from).collect(),
        }
    }
}

impl<'a> From<&'a WebhookStatus> for WebhookFacts<'a> {
    fn from(webhook: &'a WebhookStatus) -> Self {
        Self {
            status: Some(webhook),
            name: &webhook.name,
            is_configured: webhook.state != WebhookState::Removed,
            paused_until: webhook.paused_until.as_ref().map(PauseEnd::millis),
            pause_reason: &webhook.pause_reason,
            backlog: webhook.backlog,
            retries: webhook.retries.as_ref(),
        }
    }
}
