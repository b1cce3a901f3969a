//! Everything that is known about a database at one moment. Every view is built from a [`Snapshot`].

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::files::FileStatus;
use super::startup;
use super::tenant_summary::{TenantSummary, TenantsStatus};
use crate::telemetry::heartbeat::LoopStatus;
use crate::telemetry::shared_status::{
    ConsumerStatus, DaemonState, DatabasePhase, LiveDatabaseStatus, LiveProcessStatus, LiveStatus, NatsStatus,
    WebhookState,
};
use outboxd_admin::reports::statistics::{DatabaseStats, Disk, DurableCounts, WebhookCounts};
use outboxd_event::Millis;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::suggestion::{Target, Tenants};
use outboxd_tenants::inspect::SchemaWarning;
use outboxd_tenants::types::Condition;

/// It borrows its parts, because the list of tenants builds one for each file.
#[derive(Clone, Copy)]
pub(crate) struct Snapshot<'a> {
    pub now: Millis,
    pub origin: Origin<'a>,
    /// Empty if the database cannot be read.
    pub stats: &'a DatabaseStats,
    /// Why a daemon cannot read the database.
    pub stats_error: Option<&'a StoreError>,
    pub rates: Rates,
    pub stuck: &'a [LoopStatus],
    pub scope: Scope<'a>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Rates {
    /// Events recorded as published.
    pub published_per_second: f64,
    /// Inbound events applied.
    pub applied_per_second: f64,
    /// Events received over HTTP.
    pub ingested_per_second: f64,
}

/// Who knows what the statistics do not show.
#[derive(Clone, Copy)]
pub(crate) enum Origin<'a> {
    Daemon(&'a LiveStatus),
    /// No daemon has answered.
    Files(&'a FileStatus),
    /// A row in the list of tenants. It leaves out the state of the daemon, which is the same for all rows.
    Row(&'a LiveDatabaseStatus),
}

/// Which files a snapshot covers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scope<'a> {
    Database,
    /// The summary is `None` while it is being built.
    Tenant(TenantFile<'a>, Option<&'a TenantSummary>),
    /// The statistics are totals.
    AllTenants(&'a TenantsStatus),
}

/// What only the table of tenants knows about a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TenantFile<'a> {
    pub name: &'a str,
    pub condition: &'a Condition,
    pub warnings: &'a [SchemaWarning],
    /// Whether it is a problem if the file lacks outboxd's tables.
    pub should_be_initialized: bool,
    /// Its tables that it does not capture, although the other tenants do.
    pub missing_captures: &'a [String],
    /// Their options for the first of those tables.
    pub capture_options: &'a [String],
}

/// A durable consumer that the database has recorded, that the daemon runs, or both.
#[derive(Clone, Copy, Debug)]
pub(super) struct Durable<'a> {
    pub name: &'a str,
    pub counts: Option<&'a DurableCounts>,
    pub consumer: Option<&'a ConsumerStatus>,
}

impl<'a> Snapshot<'a> {
    /// Returns the snapshot of a single database in which no loop is stuck.
    pub(crate) fn new(origin: Origin<'a>, stats: &'a DatabaseStats, now: Millis) -> Self {
        Self { now, origin, stats, stats_error: None, rates: Rates::default(), stuck: &[], scope: Scope::Database }
    }

    /// Runs `word`, in which suggested commands address the files of this snapshot.
    pub(super) fn with_target<T>(&self, word: impl FnOnce() -> T) -> T {
        match self.scope {
            Scope::Database => word(),
            Scope::Tenant(tenant, _) => Target::for_tenant(tenant.name).enter(word),
            Scope::AllTenants(_) => Target::for_tenants(Tenants::All).enter(word),
        }
    }

    /// Returns what the actors report, or what the files show in their absence.
    pub(super) fn database(&self) -> &'a LiveDatabaseStatus {
        match self.origin {
            Origin::Daemon(live) => &live.database,
            Origin::Files(files) => &files.database,
            Origin::Row(database) => database,
        }
    }

    pub(super) fn process(&self) -> Option<&'a LiveProcessStatus> {
        match self.origin {
            Origin::Daemon(live) => Some(&live.process),
            Origin::Files(_) | Origin::Row(_) => None,
        }
    }

    pub(super) fn is_row(&self) -> bool {
        matches!(self.origin, Origin::Row(_))
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.process().map(|_| std::process::id())
    }

    /// Returns the state of the daemon. Without an answer from one, nothing is known to be running.
    pub(super) fn state(&self) -> DaemonState {
        match self.origin {
            Origin::Daemon(live) => live.state(),
            Origin::Files(files) if files.database.phase == DatabasePhase::Maintenance => DaemonState::Maintenance,
            Origin::Files(_) | Origin::Row(_) => DaemonState::Stopped,
        }
    }

    pub(super) fn uptime_seconds(&self) -> f64 {
        self.process().map_or(0.0, |process| self.seconds_since(process.started_at))
    }

    /// Returns for how long another process has held the write lock.
    pub(super) fn locked_seconds(&self) -> f64 {
        self.database().locked_since.map_or(0.0, |since| self.seconds_since(since))
    }

    fn seconds_since(&self, time: Millis) -> f64 {
        (self.now - time).max(0) as f64 / 1000.0
    }

    /// Returns the end of the pause if publishing is paused, or will be when a daemon starts.
    pub(super) fn paused_until(&self) -> Option<Millis> {
        let stored = self.stats.counts.paused_until;
        match self.state() {
            DaemonState::Paused => Some(stored.unwrap_or(Millis::MAX)),
            DaemonState::Stopped => stored,
            _ => None,
        }
    }

    pub(super) fn has_stream(&self) -> bool {
        let is_summarizing = self.stats.counts.is_summarizing;
        match self.origin {
            Origin::Daemon(live) => live.process.nats.enabled,
            Origin::Files(files) => files.has_broker && !is_summarizing,
            Origin::Row(_) => !is_summarizing,
        }
    }

    pub(super) fn nats(&self) -> NatsStatus {
        match self.origin {
            Origin::Daemon(live) => NatsStatus { connecting: startup::is_connecting(live, self.now), ..live.nats() },
            Origin::Files(_) | Origin::Row(_) => NatsStatus { enabled: self.has_stream(), ..NatsStatus::default() },
        }
    }

    /// Returns the disk of the database, and then the application's if that is another one.
    pub(super) fn disks(&self) -> Vec<Disk<'a>> {
        Disk::all(&self.stats.path, self.stats.sizes, self.stats.application.as_deref())
    }

    /// Returns the estimated seconds until one of the [`disks`](Self::disks) is full.
    pub(super) fn full_in(&self, disk: Disk<'_>) -> Option<f64> {
        match disk {
            Disk::Outbox { .. } => self.database().disk_full_in(self.now),
            Disk::Application(_) => self.database().application_disk_full_in(self.now),
        }
    }

    /// Returns the recorded durable consumers, and then those that have not been recorded yet.
    pub(super) fn durables(&self) -> Vec<Durable<'a>> {
        let recorded = &self.stats.counts.durables;
        let running = &self.database().inboxes;
        let mut durables = Vec::from_iter(recorded.iter().map(|counts| Durable {
            name: &counts.durable,
            counts: Some(counts),
            consumer: running.iter().find(|consumer| consumer.durable == counts.durable),
        }));
        for consumer in running {
            if recorded.iter().all(|counts| counts.durable != consumer.durable) {
                durables.push(Durable { name: &consumer.durable, counts: None, consumer: Some(consumer) });
            }
        }
        durables
    }

    /// Returns the configured webhooks that no leader has recorded yet.
    pub(super) fn unrecorded_webhooks(&self) -> impl Iterator<Item = WebhookCounts> + use<'a> {
        let recorded = &self.stats.counts.webhooks;
        let names = self.database().webhook_urls.keys();
        let names = names.filter(|name| recorded.iter().all(|webhook| webhook.name != **name));
        names.map(|name| WebhookCounts { name: name.clone(), is_configured: true, ..WebhookCounts::default() })
    }

    pub(super) fn webhook_state(&self, webhook: &WebhookCounts) -> WebhookState {
        WebhookState::new(webhook, &self.stats.counts, self.database())
    }

    /// Returns when and why an event was last not delivered to a webhook.
    pub(super) fn last_error_of(&self, webhook: &WebhookCounts) -> Option<(Millis, String)> {
        let live = self.database().webhooks.get(&webhook.name);
        let recent = live.into_iter().flat_map(|live| [&live.outage, &live.last_error]);
        [&webhook.last_error].into_iter().chain(recent).flatten().max_by_key(|(at, _)| *at).cloned()
    }

    /// Returns whether a webhook's endpoint rejects events and accepts none.
    pub(super) fn is_rejecting(&self, webhook: &WebhookCounts) -> bool {
        let Some(retries) = &webhook.retries else { return false };
        let live = self.database().webhooks.get(&webhook.name);
        live.map(|live| live.verdicts.clone()).unwrap_or_default().is_rejecting(retries)
    }
}
