//! Finds what is wrong, and projects it onto each view.
//!
//! `catalog` ranks every kind of problem, `detection` finds the problems, and the module of each area, such as `inbox`,
//! words them. `status` and the dashboard show [`list`], `doctor` shows a [`Diagnosis`] for each, the list of tenants
//! shows each file's worst, and the metric [counts](gauges) them.

mod capture;
pub(super) mod capture_health;
mod catalog;
mod database;
mod description;
mod detection;
mod diagnosis;
mod disks;
mod inbox;
mod outbox;
mod tenants;
#[cfg(test)]
mod tests;
mod webhooks;

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::status::snapshot::Snapshot;
pub(crate) use catalog::ProblemKind;
pub(super) use database::describe_dropped;
pub(crate) use database::finish_maintenance;
use description::Description;
pub(crate) use detection::{LATE_SECONDS, STARTUP_SECONDS};
pub(super) use detection::{Problem, find};
pub(super) use diagnosis::diagnose;
pub(crate) use diagnosis::{Diagnosis, merge};
pub(super) use outbox::NAMED_PARKED;
pub(crate) use outbox::{backlog, describe_loss, loss_remedy, source_taken_fix};

/// The severity of a problem, with the same names as in `doctor`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ProblemLevel {
    /// An operator must act, or nothing is published until the problem ends.
    Fail,
    /// Every other problem.
    Warn,
}

/// What a problem is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ProblemTopic {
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
    /// The stream does not take some events.
    Parked,
    #[serde(rename = "dead")]
    DeadLetters,
    Reload,
    Webhook,
    Tenants,
}

/// A problem that an operator should know about.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct StatusProblem {
    /// Identifies the problem.
    pub kind: ProblemKind,
    /// The part of the system concerned.
    pub about: ProblemTopic,
    /// How urgent it is.
    pub level: ProblemLevel,
    /// A headline.
    pub text: String,
    /// The cause, the consequence or the remedy. May be empty.
    pub detail: String,
    /// The causes or the things concerned, if the detail is long. They are shown with `advice` instead of `detail`.
    pub items: Vec<String>,
    /// The consequence or the remedy that follows the items. Empty if there are none.
    pub advice: String,
    /// The webhook concerned, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub webhook: Option<String>,
}

impl StatusProblem {
    /// Returns `None` for a problem that `status` leaves out.
    fn new(problem: &Problem<'_>) -> Option<Self> {
        let kind = problem.kind();
        let about = kind.policy().topic;
        let level = kind.policy().status?;
        let Description { headline: text, detail, items, advice, webhook, .. } = problem.describe();
        Some(Self { kind, about, level, text, detail, items, advice, webhook })
    }
}

/// Returns the problems that `status` shows, most severe first.
pub(super) fn list(snapshot: &Snapshot<'_>) -> Vec<StatusProblem> {
    let mut problems = Vec::from_iter(find(snapshot).iter().filter_map(StatusProblem::new));
    problems.sort_by_key(|problem| problem.level);
    problems
}

/// The kind, the level and the value of a series of `outboxd_problems`.
pub(crate) type Gauge = (&'static str, &'static str, u64);

/// Returns a series for every kind. It counts the problems of the snapshot, or the `tenants` that have the problem if
/// they are more.
pub(crate) fn gauges(snapshot: &Snapshot<'_>, tenants: &BTreeMap<ProblemKind, u64>) -> Vec<Gauge> {
    let found = find(snapshot);
    let gauge = |kind: &ProblemKind| {
        let level = match kind.policy().status? {
            ProblemLevel::Fail => "fail",
            ProblemLevel::Warn => "warn",
        };
        let listed = found.iter().filter(|problem| problem.kind() == *kind).count() as u64;
        Some((kind.policy().name, level, listed.max(tenants.get(kind).copied().unwrap_or(0))))
    };
    ProblemKind::ALL.iter().filter_map(gauge).collect()
}
