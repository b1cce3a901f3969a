//! Derives the list of problems from a [`Status`]. The CLI, the dashboard and the JSON status all show this list.

pub mod inbox;
mod lists;
mod tenants;
pub mod webhooks;

use serde::{Deserialize, Serialize};

use crate::control::status::{PauseEnd, Status, startup};
use crate::telemetry::humanize::{bytes, count, duration};
use crate::telemetry::shared_status::{DaemonState, RelayRole};

/// An event is late if it has been due for longer than this while nothing prevents publishing.
pub const LATE_SECONDS: f64 = 60.0;

/// A write lock held for longer than this is not an ordinary transaction.
pub(super) const LOCKED_SECONDS: f64 = 30.0;

/// Warn if the disk will be full within this time, which is long enough to cover a weekend.
const DISK_WARNING_SECONDS: f64 = 3.0 * 86_400.0;

/// The severity of a problem, with the same names as in `doctor`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProblemLevel {
    /// An operator must act, or nothing is published until the problem ends.
    Fail,
    /// Every other problem. The CLI also reads a level that it does not know as a warning.
    #[default]
    #[serde(other)]
    Warn,
}

/// What a problem is about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProblemTopic {
    /// A loop has missed its heartbeat.
    Stuck,
    /// outboxd's tables were dropped.
    Dropped,
    /// Views, triggers or indexes are missing.
    Schema,
    Halted,
    Unwritable,
    Locked,
    Nats,
    Disk,
    /// Events have been due for too long.
    Late,
    /// Events have failed permanently.
    Failed,
    Maintenance,
    Paused,
    #[serde(rename = "log")]
    Wal,
    Capture,
    #[serde(rename = "twin")]
    DuplicateSource,
    Inbox,
    Parked,
    #[serde(rename = "dead")]
    DeadLetters,
    Reload,
    Webhook,
    Tenants,
    /// A value from a newer daemon that this version does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A problem that an operator should know about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusProblem {
    pub about: ProblemTopic,
    pub level: ProblemLevel,
    pub text: String,
    /// The cause, the consequence or the remedy. May be empty.
    pub detail: String,
    /// The causes or the things concerned, if the detail is long. They are shown with `advice` instead of `detail`.
    #[serde(default)]
    pub items: Vec<String>,
    /// The consequence or the remedy that follows the items. Empty if there are none.
    #[serde(default)]
    pub advice: String,
}

impl StatusProblem {
    fn new(about: ProblemTopic, level: ProblemLevel, text: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { about, level, text: text.into(), detail: detail.into(), ..Self::default() }
    }

    fn with_list(self, items: Vec<String>, advice: impl Into<String>) -> Self {
        if items.is_empty() { self } else { Self { items, advice: advice.into(), ..self } }
    }
}

/// Returns all problems, most severe first. Within a severity, problems that stop everything come before partial ones.
pub fn find(status: &Status) -> Vec<StatusProblem> {
    use ProblemLevel::{Fail, Warn};

    let mut problems = Vec::new();
    let Status { outbox, relay, inbox, database, nats, .. } = status;
    let (is_halted, has_relay) = (status.state == DaemonState::Halted, relay.role != RelayRole::Off);
    for stuck in &status.stuck {
        problems.push(StatusProblem::new(ProblemTopic::Stuck, Fail, "A task of the daemon is stuck", stuck));
    }
    if !database.problems.dropped.is_empty() {
        let text = "outboxd's tables were dropped";
        problems.push(StatusProblem::new(ProblemTopic::Dropped, Fail, text, &database.problems.dropped));
    }
    problems.extend(lists::missing_objects(&database.missing));
    if is_halted {
        problems.push(StatusProblem::new(ProblemTopic::Halted, Fail, "The daemon has halted", &status.last_error));
    } else if !database.problems.unwritable.is_empty() {
        let detail = format!("{}. Publishing resumes automatically once it is writable.", database.problems.unwritable);
        problems.push(StatusProblem::new(ProblemTopic::Unwritable, Fail, "The database is not writable", detail));
    }
    let locked = database.locked_seconds;
    if locked > 1.0 {
        let by = if database.problems.locked_by.is_empty() { "Another program" } else { &database.problems.locked_by };
        let text = format!("{by} has held the write lock for {}", duration(locked));
        let level = if locked > LOCKED_SECONDS { Fail } else { Warn };
        problems.push(StatusProblem::new(
            ProblemTopic::Locked,
            level,
            text,
            "All other writes are blocked until it is released. No events are lost.",
        ));
    }
    let can_publish = nats.connected && nats.reason.is_empty();
    if nats.enabled && has_relay && !is_halted && !can_publish && !nats.connecting {
        let text = if nats.connected { "NATS is connected, but publishing is blocked" } else { "NATS is unreachable" };
        let since = nats.since.as_ref().map_or(String::new(), |since| format!("Since {since}. "));
        let reason = if nats.reason.is_empty() { String::new() } else { format!(" ({})", nats.reason) };
        let detail = format!("{since}Events are kept and will be published in order.{reason}");
        problems.push(StatusProblem::new(ProblemTopic::Nats, Fail, text, detail));
    }
    if let Some(free) = database.sizes.disk_free_bytes.filter(|_| database.sizes.is_disk_low()) {
        let detail = format!("Only {} is free. A full disk also stops the application.", bytes(free));
        problems.push(StatusProblem::new(ProblemTopic::Disk, Fail, "The disk is nearly full", detail));
    }
    problems.extend(tenants::find(status));
    let may_be_late = tenants::may_be_late(status);
    let age = if may_be_late { outbox.counts.oldest_pending_age_seconds } else { 0.0 };
    if !has_relay && status.state == DaemonState::Running && age > LATE_SECONDS {
        let text = format!("Events have been pending for {}, and this daemon does not publish", duration(age));
        problems.push(StatusProblem::new(
            ProblemTopic::Late,
            Fail,
            text,
            "relay.enabled is false in its configuration.",
        ));
    }
    let is_publishing = can_publish && relay.role == RelayRole::Active && status.state == DaemonState::Running;
    let can_write = locked <= 1.0 && database.problems.unwritable.is_empty();
    // Parked events are also late, but they are reported separately below.
    if is_publishing && can_write && outbox.parked_aggregates == 0 && age > LATE_SECONDS {
        let text = format!("Publishing is behind: the oldest event has been due for {}", duration(age));
        let detail = match &relay.rate_limit {
            Some(limit) => format!("relay.max_rate allows {limit}."),
            None => "Events are arriving faster than they are published.".into(),
        };
        problems.push(StatusProblem::new(ProblemTopic::Late, Fail, text, detail));
    }
    // Without a stream, the outbox's failed events are those of the webhooks, which are reported below.
    let is_summary = !nats.enabled && status.webhooks.iter().any(|webhook| webhook.backlog.failed > 0);
    if outbox.counts.failed > 0 && !is_summary {
        let detail = match outbox.counts.held_aggregates {
            0 => "No other events are blocked.".into(),
            blocked => format!(
                "Later events of {} are blocked until you retry or discard the failed ones.",
                count(blocked, "aggregate")
            ),
        };
        let text = format!("{} failed", count(outbox.counts.failed, "event"));
        problems.push(StatusProblem::new(ProblemTopic::Failed, Fail, text, detail));
    }
    if status.state == DaemonState::Maintenance {
        let detail = "Events are kept and will be published when `outboxd maintenance` has finished.";
        problems.push(StatusProblem::new(
            ProblemTopic::Maintenance,
            Warn,
            "The database is closed for maintenance",
            detail,
        ));
    }
    if status.state == DaemonState::Paused {
        let detail = match &status.paused_until {
            None | Some(PauseEnd::OnResume) => "Until it is resumed.".into(),
            Some(PauseEnd::At(until)) => format!("Until {until}."),
        };
        problems.push(StatusProblem::new(ProblemTopic::Paused, Warn, "Publishing is paused", detail));
    }
    if let Some(left) = database.disk_full_in_seconds.filter(|left| *left < DISK_WARNING_SECONDS) {
        let text = format!("The disk will be full in {}", duration(left));
        problems.push(StatusProblem::new(
            ProblemTopic::Disk,
            Warn,
            text,
            "This estimate assumes the current rate of growth.",
        ));
    }
    if !database.problems.wal_kept.is_empty() {
        let text = "The write-ahead log cannot be truncated";
        problems.push(StatusProblem::new(ProblemTopic::Wal, Warn, text, &database.problems.wal_kept));
    }
    problems.extend(lists::uncaptured_changes(&database.problems, !status.capture.missed.is_empty()));
    problems.extend(lists::drifted_captures(&database.problems));
    if !relay.twin.is_empty() {
        let detail =
            format!("It runs on {}. One of the two databases is a copy and needs its own `source`.", relay.twin);
        let text = "Another relay publishes under the same source";
        problems.push(StatusProblem::new(ProblemTopic::DuplicateSource, Warn, text, detail));
    }
    // Do not report a NATS outage a second time for the inbox.
    if !inbox.reason.is_empty() && (nats.connected || !has_relay) && !startup::is_inbox_starting(status) {
        problems.push(StatusProblem::new(
            ProblemTopic::Inbox,
            Warn,
            "The inbox is not receiving messages",
            &inbox.reason,
        ));
    }
    problems.extend(inbox::waiting(inbox));
    problems.extend(lists::parked_aggregates(outbox));
    if inbox.counts.dead > 0 {
        let text = count(inbox.counts.dead, "inbound dead letter");
        let detail = match inbox.counts.emptied {
            0 => "These messages could not be applied.".into(),
            emptied => {
                format!("There are too many, so {emptied} of them keep only their subject, sequence and reason.")
            }
        };
        problems.push(StatusProblem::new(ProblemTopic::DeadLetters, Warn, text, detail));
    }
    problems.extend(lists::rejected_reload(&status.config));
    problems.extend(webhooks::find(&status.webhooks));
    if can_write && may_be_late {
        problems.extend(status.webhooks.iter().filter_map(webhooks::late));
    }
    problems.sort_by_key(|problem| problem.level);
    problems
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::shared_status::{DatabasePhase, LastReload, LiveStatus};
    use outboxd_core::maintenance::statistics::{DatabaseStats, FileSizes};

    const GIB: u64 = 1 << 30;

    /// Returns a healthy leader with one failed event that blocks its aggregate.
    fn fixture() -> (LiveStatus, DatabaseStats) {
        let live = LiveStatus::healthy_leader();
        let mut stats = DatabaseStats::default();
        (stats.counts.outbox.failed, stats.counts.outbox.held_aggregates) = (1, 1);
        (live, stats)
    }

    fn problem_texts((live, stats): &(LiveStatus, DatabaseStats)) -> Vec<String> {
        let status = Status::running(live, stats, vec![], 100_000);
        status.troubles.into_iter().map(|problem| problem.text).collect()
    }

    #[test]
    fn global_problems_come_before_a_failed_event() {
        let mut fixture = fixture();
        assert_eq!(problem_texts(&fixture), ["1 event failed"]);
        fixture.1.counts.outbox.oldest_pending_age_seconds = 90.0;
        assert_eq!(
            problem_texts(&fixture),
            ["Publishing is behind: the oldest event has been due for 1m 30s", "1 event failed"]
        );
        (fixture.0.process.nats.connected, fixture.0.process.nats.reason) = (false, "connection refused".into());
        assert_eq!(problem_texts(&fixture), ["NATS is unreachable", "1 event failed"], "the outage explains the delay");
        fixture.0.database.problems.unwritable = "the disk is full".into();
        assert_eq!(problem_texts(&fixture)[..2], ["The database is not writable", "NATS is unreachable"]);
        fixture.0.database.relay_role = RelayRole::Off;
        assert_eq!(problem_texts(&fixture)[1], "Events have been pending for 1m 30s, and this daemon does not publish");
        fixture.0.database.phase = DatabasePhase::Halted;
        assert_eq!(problem_texts(&fixture), ["The daemon has halted", "1 event failed"]);
    }

    #[test]
    fn warnings_come_after_failures() {
        let mut fixture = fixture();
        fixture.0.database.phase = DatabasePhase::Paused;
        fixture.0.process.config.last_reload = LastReload::Rejected;
        assert_eq!(problem_texts(&fixture), ["1 event failed", "Publishing is paused", "The last reload was rejected"]);
    }

    #[test]
    fn a_small_partition_is_low_only_when_it_is_nearly_full() {
        let mut fixture = fixture();
        fixture.1.counts.outbox.failed = 0;
        let mut problem_count = |free, all| {
            fixture.1.sizes = FileSizes { disk_free_bytes: Some(free), disk_bytes: Some(all), ..FileSizes::default() };
            problem_texts(&fixture).len()
        };
        assert_eq!(
            [problem_count(GIB / 2, GIB), problem_count(GIB / 20, GIB), problem_count(GIB / 2, 500 * GIB)],
            [0, 1, 1]
        );
        assert_eq!(problem_count(2 * GIB, 500 * GIB), 0);
    }
}
