//! What is known about one tenant.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use super::peers::{Peers, Profile};
use crate::status::pause_end::PauseEnd;
use crate::status::problems::{self, NAMED_PARKED, Problem, ProblemKind};
use crate::status::snapshot::{Origin, Scope, Snapshot, TenantFile};
use crate::status::tenant_summary::{TenantProblem, TenantSummary, TenantWebhook};
use crate::telemetry::heartbeat::LoopStatus;
use crate::telemetry::shared_status::{LiveDatabaseStatus, LiveProblems, SharedDatabaseStatus};
use outboxd_admin::reports::statistics::{DatabaseStats, OutboxCounts, WebhookBacklog};
use outboxd_event::{Millis, time};
use outboxd_store::suggestion::Target;
use outboxd_tenants::departures;
use outboxd_tenants::inspect::SchemaWarning;
use outboxd_tenants::types::Condition;

/// How long a new file may take to get its tables and captures before it is compared with the others.
pub(crate) const SETUP_TIME: Duration = Duration::from_secs(10);

/// A row of the table. There is one for each file, so what most files lack is boxed.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) condition: Condition,
    pub(super) reading: Option<Box<Reading>>,
    /// Present while the file is open.
    pub(super) live: Option<SharedDatabaseStatus>,
    /// The part of the live status that still matters after the file was closed.
    pub(super) lasting: Option<Box<LiveDatabaseStatus>>,
    /// When the file was found, unless it is known to be older than [`SETUP_TIME`].
    pub(super) found_at: Option<Instant>,
}

impl Default for Entry {
    fn default() -> Self {
        let (condition, reading, live, lasting) = Default::default();
        Self { condition, reading, live, lasting, found_at: Some(Instant::now()) }
    }
}

/// The statistics of a file at one point in time.
#[derive(Debug, Default)]
pub(super) struct Reading {
    pub(super) at: Millis,
    pub(super) stats: DatabaseStats,
    pub(super) warnings: Box<[SchemaWarning]>,
    pub(super) profile: Option<Profile>,
}

impl Reading {
    /// Advances the age of an event that was due at the time of the reading.
    fn age(&self, seconds: f64, now: Millis) -> f64 {
        if seconds > 0.0 { ((seconds * 1000.0).round() + (now - self.at).max(0) as f64) / 1000.0 } else { 0.0 }
    }

    pub(super) fn outbox(&self, now: Millis) -> OutboxCounts {
        let outbox = self.stats.counts.outbox;
        OutboxCounts { oldest_pending_age_seconds: self.age(outbox.oldest_pending_age_seconds, now), ..outbox }
    }

    pub(super) fn backlog(&self, backlog: WebhookBacklog, now: Millis) -> WebhookBacklog {
        WebhookBacklog { oldest_pending_age_seconds: self.age(backlog.oldest_pending_age_seconds, now), ..backlog }
    }

    pub(super) fn paused_until(&self, now: Millis) -> Option<Millis> {
        self.stats.counts.paused_until.filter(|until| *until > now)
    }

    fn webhook_backlogs(&self, now: Millis) -> Vec<TenantWebhook> {
        let webhooks = self.stats.counts.webhooks.iter();
        let owed =
            webhooks.filter(|webhook| webhook.is_configured && webhook.backlog.pending + webhook.backlog.failed > 0);
        owed.map(|webhook| TenantWebhook { name: webhook.name.clone(), backlog: self.backlog(webhook.backlog, now) })
            .collect()
    }

    /// Returns the statistics with their ages and pauses as of `now`.
    pub(super) fn stats_at(&self, now: Millis) -> Cow<'_, DatabaseStats> {
        let counts = &self.stats.counts;
        let changes_with_time = |age: f64, pause: Option<Millis>| age > 0.0 || pause.is_some_and(|until| until <= now);
        let mut webhooks = counts.webhooks.iter();
        let is_outdated = changes_with_time(counts.outbox.oldest_pending_age_seconds, counts.paused_until)
            || webhooks
                .any(|webhook| changes_with_time(webhook.backlog.oldest_pending_age_seconds, webhook.paused_until));
        if !is_outdated {
            return Cow::Borrowed(&self.stats);
        }
        let mut stats = self.stats.clone();
        stats.counts.outbox = self.outbox(now);
        stats.counts.paused_until = self.paused_until(now);
        for webhook in &mut stats.counts.webhooks {
            webhook.backlog = self.backlog(webhook.backlog, now);
            webhook.paused_until.take_if(|until| *until <= now);
        }
        Cow::Owned(stats)
    }
}

impl Entry {
    /// Records that the file was closed with this status.
    pub(super) fn remember(&mut self, live: &LiveDatabaseStatus) {
        let LiveProblems { stream_loss, stream_unchecked, erased_messages_returned, relay_blocked, .. } =
            live.problems.clone();
        let mut lasting = LiveDatabaseStatus {
            last_error: live.last_error.clone().or_else(|| self.lasting.take()?.last_error),
            problems: LiveProblems {
                stream_loss,
                stream_unchecked,
                erased_messages_returned,
                relay_blocked,
                ..LiveProblems::default()
            },
            ..LiveDatabaseStatus::default()
        };
        if live.parked_total() > 0 {
            lasting.parked = vec![live.parked.iter().flatten().take(NAMED_PARKED).cloned().collect()];
            lasting.parked_aggregates = vec![live.parked_total()];
        }
        self.lasting = (lasting != LiveDatabaseStatus::default()).then(|| Box::new(lasting));
    }

    /// Returns what the file's actors report, or what is left of that if the file is closed.
    pub(super) fn database(&self) -> Option<LiveDatabaseStatus> {
        if let Some(open) = &self.live {
            return Some(open.snapshot());
        }
        let mut lasting = self.lasting.as_deref()?.clone();
        // An operator may have discarded the events since.
        if self.reading.as_ref().is_none_or(|reading| reading.stats.counts.outbox.pending == 0) {
            lasting.parked.clear();
            lasting.parked_aggregates.clear();
        }
        Some(lasting)
    }

    pub(super) fn stuck(&self) -> Vec<LoopStatus> {
        self.live.as_ref().map(|open| open.loops().stuck()).unwrap_or_default()
    }

    pub(super) fn stats_at(&self, now: Millis) -> Cow<'_, DatabaseStats> {
        self.reading.as_ref().map(|reading| reading.stats_at(now)).unwrap_or_default()
    }

    pub(super) fn profile(&self) -> Option<&Profile> {
        self.reading.as_ref()?.profile.as_ref()
    }

    /// Returns the events that are pending at the destination with the most.
    pub(super) fn backlog(&self) -> u64 {
        self.reading.as_ref().map_or(0, |reading| departures::backlog(&reading.stats))
    }
}

/// A tenant as it compares with the others at one point in time.
#[derive(Clone, Copy)]
pub(super) struct Row<'a> {
    pub(super) name: &'a str,
    pub(super) entry: &'a Entry,
    pub(super) peers: &'a Peers,
    pub(super) now: Millis,
}

impl<'a> Row<'a> {
    fn file(self) -> TenantFile<'a> {
        let Self { name, entry, peers, .. } = self;
        let reading = entry.reading.as_deref();
        let is_set_up = || entry.found_at.is_none_or(|at| at.elapsed() >= SETUP_TIME);
        let missing_captures = entry.profile().map(|profile| peers.missing_captures(profile));
        let first_missing = missing_captures.and_then(<[String]>::first);
        TenantFile {
            name,
            capture_options: first_missing.map_or(&[], |table| peers.options(table)),
            condition: &entry.condition,
            warnings: reading.map_or(&[], |reading| &reading.warnings[..]),
            should_be_initialized: entry.condition == Condition::Uninitialized && peers.expects_tables && is_set_up(),
            missing_captures: missing_captures.filter(|tables| !tables.is_empty() && is_set_up()).unwrap_or_default(),
        }
    }

    /// Calls `judge` with the problems that concern this file rather than the daemon.
    fn with_problems<T>(self, judge: impl FnOnce(&[Problem<'_>]) -> T) -> T {
        let Self { entry, now, .. } = self;
        let database = entry.database().unwrap_or_default();
        let stats = entry.stats_at(now);
        let stuck = entry.stuck();
        let scope = Scope::Tenant(self.file(), None);
        let snapshot = Snapshot { stuck: &stuck, scope, ..Snapshot::new(Origin::Row(&database), &stats, now) };
        let mut found = problems::find(&snapshot);
        found.retain(|problem| class(problem.kind()).is_some());
        found.sort_by_key(|problem| class(problem.kind()));
        judge(&found)
    }

    /// Returns the kinds of the tenant's problems, most severe first.
    pub(super) fn kinds(self) -> Vec<ProblemKind> {
        self.with_problems(|found| found.iter().map(Problem::kind).collect())
    }

    /// Returns the class of the most severe problem.
    pub(super) fn worst(self) -> Option<TenantProblem> {
        self.with_problems(|found| class(found.first()?.kind()))
    }

    pub(super) fn summary(self) -> TenantSummary {
        let Self { name, entry, now, .. } = self;
        let (kind, reason) = self
            .with_problems(|found| {
                let worst = found.first()?;
                Some((worst.kind(), Target::for_tenant(name).enter(|| worst.describe().into_reason())))
            })
            .unzip();
        let reading = entry.reading.as_deref();
        TenantSummary {
            name: name.to_owned(),
            state: (&entry.condition).into(),
            problem: kind.and_then(class),
            kind,
            reason: reason.unwrap_or_default(),
            outbox: reading.map(|reading| reading.outbox(now)).unwrap_or_default(),
            published: reading.map_or(0, |reading| reading.stats.published),
            webhooks: reading.map(|reading| reading.webhook_backlogs(now)).unwrap_or_default(),
            paused_until: reading.and_then(|reading| reading.paused_until(now)).map(PauseEnd::new),
            read_at: reading.map(|reading| time::rfc3339(reading.at)),
        }
    }

    /// Builds a view of the tenant from the snapshot of its file.
    pub(super) fn view<T>(self, file: Snapshot<'_>, view: fn(&Snapshot<'_>) -> T) -> T {
        // Whoever asks about this very file wants to know why it is left alone.
        let tenant = TenantFile { should_be_initialized: true, ..self.file() };
        view(&Snapshot { scope: Scope::Tenant(tenant, Some(&self.summary())), ..file })
    }
}

/// Returns the condition of a file that no daemon serves.
pub(crate) fn closed_condition(stats: &DatabaseStats) -> Condition {
    if stats.counts.outbox.pending > 0 { Condition::Waiting } else { Condition::Idle }
}

pub(super) fn class(kind: ProblemKind) -> Option<TenantProblem> {
    kind.policy().tenant
}
