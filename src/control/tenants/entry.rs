//! What is known about one tenant, and which problem follows from it.

use crate::control::problems::{LATE_SECONDS, LOCKED_SECONDS};
use crate::control::status::{PauseEnd, TenantProblem, TenantSummary};
use crate::telemetry::humanize::{abridged, bytes, count, duration};
use crate::telemetry::shared_status::{LiveDatabaseStatus, ParkedAggregate, SharedDatabaseStatus};
use outboxd_core::event::{Millis, time};
use outboxd_core::maintenance::statistics::{DatabaseStats, OutboxCounts, WebhookBacklog};
use outboxd_core::suggest;
use outboxd_core::suggestion::Target;
use outboxd_core::tenants::departures;
use outboxd_core::tenants::types::Condition;

/// The parked aggregates of a closed file that are remembered by name.
const REMEMBERED_PARKED: usize = 3;

/// The size at which a WAL is a problem. The alert on the total size cannot tell one large WAL from many small ones.
const LARGE_WAL_BYTES: u64 = 256 << 20;

/// A row of the table. There is one for each file, so what most files lack is boxed.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) condition: Condition,
    pub(super) reading: Option<Box<Reading>>,
    /// Present while the file is open.
    pub(super) live: Option<SharedDatabaseStatus>,
    pub(super) remembered: Option<Box<Remembered>>,
}

/// The statistics of a file at one point in time.
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) at: Millis,
    pub(super) stats: DatabaseStats,
    pub(super) warnings: Vec<String>,
}

/// The part of the live status that still matters after the file was closed.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Remembered {
    pub(super) last_error: Option<String>,
    pub(super) parked: Vec<ParkedAggregate>,
    pub(super) parked_aggregates: u64,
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

    /// Returns the statistics with their ages and pauses as of `now`.
    pub(super) fn stats_at(&self, now: Millis) -> DatabaseStats {
        let mut stats = self.stats.clone();
        (stats.counts.outbox, stats.counts.paused_until) = (self.outbox(now), self.paused_until(now));
        for webhook in &mut stats.counts.webhooks {
            webhook.backlog = self.backlog(webhook.backlog, now);
            webhook.paused_until.take_if(|until| *until <= now);
        }
        stats
    }

    /// Returns the age of the oldest event that is due at a destination which is not paused.
    fn delay(&self, now: Millis) -> f64 {
        if self.paused_until(now).is_some() {
            return 0.0;
        }
        let counts = &self.stats.counts;
        let webhooks = counts.webhooks.iter().filter(|w| w.is_configured && w.paused_until.is_none_or(|at| at <= now));
        let stream = if counts.is_summarizing { 0.0 } else { counts.outbox.oldest_pending_age_seconds };
        self.age(webhooks.map(|webhook| webhook.backlog.oldest_pending_age_seconds).fold(stream, f64::max), now)
    }
}

impl Entry {
    /// Records that the file was closed with this status.
    pub(super) fn remember(&mut self, live: &LiveDatabaseStatus) {
        let remembered = Remembered {
            last_error: live.last_error.clone().or_else(|| self.remembered.take()?.last_error),
            parked: live.parked.iter().flatten().take(REMEMBERED_PARKED).cloned().collect(),
            parked_aggregates: live.parked_aggregates.iter().sum(),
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

    /// Returns the most severe problem. It runs for every tenant in every status, and therefore builds no text.
    pub(super) fn problem(&self, now: Millis) -> Option<TenantProblem> {
        self.diagnose(now, |problem, _| problem)
    }

    /// Finds the most severe problem, and passes it to `report` with a function that describes it.
    fn diagnose<T>(&self, now: Millis, report: impl Fn(TenantProblem, &dyn Fn() -> String) -> T) -> Option<T> {
        use TenantProblem::{Duplicate, FailedEvents, Late, Locked, Paused, Rejected, Stalled, Unusable, Warning};

        let found = |problem, describe: &dyn Fn() -> String| Some(report(problem, describe));
        match &self.condition {
            Condition::Failed(why) => {
                return found(Unusable, &|| {
                    format!("{why}; it is retried when it changes, and `{}` shows the fix", suggest!(Doctor))
                });
            }
            Condition::Locked(why) => return found(Locked, &|| format!("{why}; it is retried every few seconds")),
            Condition::Duplicate { of } => {
                return found(Duplicate, &|| {
                    format!(
                        "it has the same source as tenant {of}, so nothing is published; if it is a copy, run \
                         `{}`",
                        suggest!(DbNewSource)
                    )
                });
            }
            Condition::Unknown
            | Condition::Idle
            | Condition::Waiting
            | Condition::Active
            | Condition::Uninitialized => {}
        }
        if let Some(why) = self.live.as_ref().and_then(|live| stall(live, now)) {
            return found(Stalled, &|| why.clone());
        }
        let reading = self.reading.as_ref()?;
        let DatabaseStats { counts, captures, missing, sizes, .. } = &reading.stats;
        if counts.outbox.failed > 0 {
            let failed = counts.outbox.failed;
            return found(FailedEvents, &|| {
                format!("{} failed; see `{}`", count(failed, "event"), suggest!(EventsList, "--status", "failed"))
            });
        }
        let webhooks = || counts.webhooks.iter().filter(|webhook| webhook.is_configured);
        if let Some(webhook) = webhooks().find(|webhook| webhook.backlog.failed > 0) {
            return found(FailedEvents, &|| {
                let (name, events) = (&webhook.name, count(webhook.backlog.failed, "event"));
                let list = suggest!(EventsList, "--webhook", name, "--status", "failed");
                format!("{events} failed at webhook {name}; see `{list}`")
            });
        }
        if let Some((name, why)) = webhooks().find_map(|w| Some((&w.name, w.pause_reason.as_ref()?))) {
            return found(Rejected, &|| {
                format!("webhook {name} answered {why}; fix it, then run `{}`", suggest!(Resume, "--webhook", name))
            });
        }
        if let Some((parked, first)) = self.parked() {
            return found(Rejected, &|| {
                let ParkedAggregate { aggregate, reason, .. } = &first;
                format!("NATS is not accepting the events of {} ({aggregate}: {reason})", count(parked, "aggregate"))
            });
        }
        if !reading.warnings.is_empty() {
            return found(Warning, &|| reading.warnings.join("; "));
        }
        if !missing.is_empty() {
            return found(Warning, &|| format!("{missing} missing; run `{}`", suggest!(DbInit)));
        }
        if !captures.missed.is_empty() {
            return found(Warning, &|| {
                format!(
                    "changes to {} may have no event; run `{}`",
                    abridged(&captures.missed),
                    suggest!(CaptureBackfill, "--missed")
                )
            });
        }
        if sizes.wal_bytes > LARGE_WAL_BYTES {
            return found(Warning, &|| {
                format!("its WAL has grown to {}; `{}` names the readers", bytes(sizes.wal_bytes), suggest!(Doctor))
            });
        }
        if self.is_late(now) {
            return found(Late, &|| format!("its oldest event has been due for {}", duration(reading.delay(now))));
        }
        let until = reading.paused_until(now)?;
        found(Paused, &|| match PauseEnd::new(until) {
            PauseEnd::OnResume => format!("publishing is paused until you run `{}`", suggest!(Resume)),
            PauseEnd::At(end) => format!("publishing is paused until {end}"),
        })
    }

    /// Returns whether an event has been due for too long, whatever other problem there is.
    pub(super) fn is_late(&self, now: Millis) -> bool {
        self.reading.as_ref().is_some_and(|reading| reading.delay(now) > LATE_SECONDS)
    }

    /// Returns the events that are pending at the destination with the most.
    pub(super) fn backlog(&self) -> u64 {
        self.reading.as_ref().map_or(0, |reading| departures::backlog(&reading.stats))
    }

    pub(super) fn summary(&self, name: &str, now: Millis) -> TenantSummary {
        let (problem, reason) =
            self.diagnose(now, |problem, describe| (problem, Target::for_tenant(name).enter(describe))).unzip();
        let reading = self.reading.as_deref();
        TenantSummary {
            name: name.to_owned(),
            state: (&self.condition).into(),
            problem,
            reason: reason.unwrap_or_default(),
            outbox: reading.map(|reading| reading.outbox(now)).unwrap_or_default(),
            published: reading.map_or(0, |reading| reading.stats.published),
            paused_until: reading.and_then(|reading| reading.paused_until(now)).map(PauseEnd::new),
            read_at: reading.map(|reading| time::rfc3339(reading.at)),
        }
    }
}

/// Returns why an open file makes no progress.
fn stall(status: &SharedDatabaseStatus, now: Millis) -> Option<String> {
    let stuck = status.loops().stuck().first().map(ToString::to_string);
    stuck.or_else(|| {
        status.update(|LiveDatabaseStatus { problems, locked_since, .. }| {
            let locked = locked_since.map_or(0.0, |since| (now - since) as f64 / 1000.0);
            if locked > LOCKED_SECONDS {
                return Some(format!("{} has held the write lock for {}", problems.locked_by, duration(locked)));
            }
            [&problems.dropped, &problems.unwritable].into_iter().find(|why| !why.is_empty()).cloned()
        })
    })
}
