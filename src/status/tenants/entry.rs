//! What is known about one tenant.

use std::time::{Duration, Instant};

use super::peers::{Peers, Profile};
use crate::status::document::{PauseEnd, Status, TenantProblem, TenantSummary, TenantWebhook};
use crate::status::problems::{self, Facts, ParkedFacts, Problem, ProblemKind, TenantFacts, WebhookFacts};
use crate::telemetry::shared_status::{
    DatabaseProblems, LiveDatabaseStatus, ParkedAggregate, ReturnedMessages, SharedDatabaseStatus,
};
use outboxd_admin::reports::statistics::{Damage, DatabaseStats, OutboxCounts, WebhookBacklog};
use outboxd_event::{Millis, time};
use outboxd_relay::refill::state_machine::LossKind;
use outboxd_store::suggestion::Target;
use outboxd_tenants::departures;
use outboxd_tenants::inspect::SchemaWarning;
use outboxd_tenants::types::Condition;

/// The parked aggregates of a closed file that are remembered by name.
const REMEMBERED_PARKED: usize = 3;

/// How long a new file may take to get its tables and captures before it is compared with the others.
pub(crate) const SETUP_TIME: Duration = Duration::from_secs(10);

/// A row of the table. There is one for each file, so what most files lack is boxed.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) condition: Condition,
    pub(super) reading: Option<Box<Reading>>,
    /// Present while the file is open.
    pub(super) live: Option<SharedDatabaseStatus>,
    pub(super) remembered: Option<Box<Remembered>>,
    /// When the file was found, unless it is known to be older than [`SETUP_TIME`].
    pub(super) found_at: Option<Instant>,
    pub(super) is_maintenance_unfinished: bool,
}

impl Default for Entry {
    fn default() -> Self {
        let (condition, reading, live, remembered) = Default::default();
        Self { condition, reading, live, remembered, found_at: Some(Instant::now()), is_maintenance_unfinished: false }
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

/// The part of the live status that still matters after the file was closed.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Remembered {
    pub(super) last_error: Option<String>,
    pub(super) parked: Vec<ParkedAggregate>,
    pub(super) parked_aggregates: u64,
    stream_lost: String,
    stream_loss_kind: LossKind,
    stream_unchecked: String,
    erased_messages_returned: Option<ReturnedMessages>,
    relay_blocked: String,
}

impl Remembered {
    /// Returns the problems that outlast the opening.
    pub(super) fn problems(&self) -> DatabaseProblems {
        let mut problems = DatabaseProblems {
            stream_unchecked: self.stream_unchecked.clone(),
            erased_messages_returned: self.erased_messages_returned.clone(),
            relay_blocked: self.relay_blocked.clone(),
            ..Default::default()
        };
        problems.set_stream_loss(self.stream_lost.clone(), self.stream_loss_kind);
        problems
    }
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
    pub(super) fn stats_at(&self, now: Millis) -> DatabaseStats {
        let mut stats = self.stats.clone();
        stats.counts.outbox = self.outbox(now);
        stats.counts.paused_until = self.paused_until(now);
        for webhook in &mut stats.counts.webhooks {
            webhook.backlog = self.backlog(webhook.backlog, now);
            webhook.paused_until.take_if(|until| *until <= now);
        }
        stats
    }
}

impl Entry {
    /// Records that the file was closed with this status.
    pub(super) fn remember(&mut self, live: &LiveDatabaseStatus) {
        let remembered = Remembered {
            last_error: live.last_error.clone().or_else(|| self.remembered.take()?.last_error),
            parked: live.parked.iter().flatten().take(REMEMBERED_PARKED).cloned().collect(),
            parked_aggregates: live.parked_aggregates.iter().sum(),
            stream_lost: live.problems.stream_lost.clone(),
            stream_loss_kind: live.problems.stream_loss_kind(),
            stream_unchecked: live.problems.stream_unchecked.clone(),
            erased_messages_returned: live.problems.erased_messages_returned.clone(),
            relay_blocked: live.problems.relay_blocked.clone(),
        };
        self.remembered = (remembered != Remembered::default()).then(|| Box::new(remembered));
    }

    /// Returns the number of parked aggregates and the first of them.
    pub(super) fn parked(&self) -> Option<(u64, ParkedAggregate)> {
        match (&self.live, &self.remembered) {
            (Some(live), _) => live.update(|live| {
                Some((live.parked_aggregates.iter().sum(), live.parked.iter().flatten().next()?.clone()))
            }),
            // An operator may have discarded the events since.
            (None, Some(closed)) if self.reading.as_ref()?.stats.counts.outbox.pending > 0 => {
                Some((closed.parked_aggregates, closed.parked.first()?.clone()))
            }
            (None, _) => None,
        }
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
    fn tenant_facts(self) -> TenantFacts<'a> {
        let Self { name, entry, peers, .. } = self;
        let reading = entry.reading.as_deref();
        let is_set_up = || entry.found_at.is_none_or(|at| at.elapsed() >= SETUP_TIME);
        let missing_captures = entry.profile().map(|profile| peers.missing_captures(profile));
        let first_missing = missing_captures.and_then(<[String]>::first);
        TenantFacts {
            name,
            capture_options: first_missing.map_or(&[], |table| peers.options(table)),
            condition: &entry.condition,
            warnings: reading.map_or(&[], |reading| &reading.warnings[..]),
            wal_bytes: reading.map_or(0, |reading| reading.stats.sizes.wal_bytes),
            should_be_initialized: entry.condition == Condition::Uninitialized && peers.expects_tables && is_set_up(),
            missing_captures: missing_captures.filter(|tables| !tables.is_empty() && is_set_up()).unwrap_or_default(),
        }
    }

    /// Calls `judge` with the problems that concern this file rather than the daemon.
    fn with_problems<T>(self, judge: impl FnOnce(&[Problem<'_>]) -> T) -> T {
        let Self { entry, now, .. } = self;
        let (stuck, (problems, locked_since)): (Vec<String>, (DatabaseProblems, _)) = match &entry.live {
            Some(open) => (
                open.loops().stuck().iter().map(ToString::to_string).collect(),
                Target::for_tenant(self.name)
                    .enter(|| open.update(|live| (live.described_problems(), live.locked_since))),
            ),
            None => (Vec::new(), (entry.remembered.as_deref().map(Remembered::problems).unwrap_or_default(), None)),
        };
        let unread = Reading::default();
        let parked = entry.parked();
        let reading = entry.reading.as_deref().unwrap_or(&unread);
        let DatabaseStats { counts, captures, damage, .. } = &reading.stats;
        let Damage { missing, unreadable } = damage.as_deref().cloned().unwrap_or_default();
        let unreadable = Vec::from_iter(unreadable.iter().map(ToString::to_string));
        let webhooks = counts.webhooks.iter().map(|webhook| WebhookFacts {
            status: None,
            name: &webhook.name,
            is_configured: webhook.is_configured,
            paused_until: webhook.paused_until.filter(|until| *until > now),
            pause_reason: webhook.pause_reason.as_deref().unwrap_or_default(),
            backlog: reading.backlog(webhook.backlog, now),
            retries: webhook.retries.as_deref(),
        });
        let facts = Facts {
            status: None,
            tenant: Some(self.tenant_facts()),
            stuck: &stuck,
            problems: &problems,
            locked_seconds: locked_since.map_or(0.0, |since: Millis| (now - since) as f64 / 1000.0),
            missing_objects: &missing,
            unreadable_records: &unreadable,
            is_maintenance_unfinished: entry.is_maintenance_unfinished,
            has_stream: !counts.is_summarizing,
            paused_until: reading.paused_until(now),
            outbox: reading.outbox(now),
            retries: counts.retries.as_deref(),
            parked: parked.as_ref().map_or_else(ParkedFacts::default, |(aggregates, first)| ParkedFacts {
                aggregates: *aggregates,
                first: vec![(first.aggregate.as_str(), first.reason.as_str())],
            }),
            missed: captures.missed(),
            erased_rows: captures.erased_rows(),
            skipped: &captures.skipped,
            is_resync_due: captures.is_resync_due,
            webhooks: webhooks.collect(),
        };
        let mut found = problems::find(&facts);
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

    /// Adds the tenant, and the problems that only its row shows, to the status of its file.
    pub(super) fn complete(self, mut status: Status) -> Status {
        status.tenant = Some(self.summary());
        // Whoever asks about this very file wants to know why it is left alone.
        let tenant = Some(TenantFacts { should_be_initialized: true, ..self.tenant_facts() });
        let facts = Facts { tenant, ..Facts::from(&status) };
        let troubles = Target::for_tenant(self.name).enter(|| problems::list_of(&facts));
        Status { troubles, ..status }
    }
}

pub(super) fn class(kind: ProblemKind) -> Option<TenantProblem> {
    kind.policy().tenant
}
