//! The rows of the list of tenants, and their totals. A snapshot of all tenants and its document both contain them.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::pause_end::PauseEnd;
use crate::status::problems::ProblemKind;
use crate::telemetry::shared_status::{LiveTenants, TenantCounts};
use outboxd_admin::reports::statistics::{OutboxCounts, WebhookBacklog};
use outboxd_tenants::types::Condition;

/// The summary of all tenants.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct TenantsStatus {
    #[serde(flatten)]
    pub counts: TenantCounts,
    /// False until all files that existed at startup have been found.
    pub listing_complete: bool,
    /// Why changes are detected late or not at all. Empty if there is no such problem.
    pub watch_problem: String,
    /// The first few tenants that have a problem or pending events, worst first.
    pub worst: Vec<TenantSummary>,
}

impl TenantsStatus {
    /// Returns the part that the live status has too.
    pub(super) fn live(&self) -> LiveTenants {
        let failed = self.worst.iter().filter(|tenant| tenant.problem.is_some_and(TenantProblem::is_failure));
        LiveTenants { counts: self.counts, failed_names: failed.map(|tenant| tenant.name.clone()).collect() }
    }
}

/// A page of the list of tenants, worst first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct TenantList {
    /// The number of tenants that match the search, including those on other pages.
    pub matched: u64,
    /// The tenants on this page.
    pub tenants: Vec<TenantSummary>,
}

/// One tenant, as of the last time that its file was read.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Tenant")]
pub(crate) struct TenantSummary {
    /// The part of its path that `{tenant}` stands for.
    pub name: String,
    pub state: TenantState,
    /// The class of the tenant's most severe problem.
    pub problem: Option<TenantProblem>,
    /// The kind of that problem, as in `troubles`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<ProblemKind>,
    /// A description of `problem` and its remedy. Empty if there is none.
    pub reason: String,
    #[serde(flatten)]
    pub outbox: OutboxCounts,
    /// Published events that retention has not deleted yet.
    pub published: u64,
    /// The configured webhooks that have pending or failed events.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub webhooks: Vec<TenantWebhook>,
    /// When the pause of its publishing ends, if it is paused.
    pub paused_until: Option<PauseEnd>,
    /// When the counts were read (RFC 3339), or null if they never were.
    pub read_at: Option<String>,
}

/// The backlog of one tenant at one webhook.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct TenantWebhook {
    /// The name of the webhook.
    pub name: String,
    #[serde(flatten)]
    pub backlog: WebhookBacklog,
}

/// What the daemon is doing with a tenant's file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TenantState {
    #[default]
    Unread,
    Idle,
    Waiting,
    Active,
    Uninitialized,
    Locked,
    Failed,
    Duplicate,
}

impl From<&Condition> for TenantState {
    fn from(condition: &Condition) -> Self {
        match condition {
            Condition::Unknown => Self::Unread,
            Condition::Idle => Self::Idle,
            Condition::Waiting => Self::Waiting,
            Condition::Active => Self::Active,
            Condition::Uninitialized => Self::Uninitialized,
            Condition::Locked(_) => Self::Locked,
            Condition::Failed(_) => Self::Failed,
            Condition::Duplicate { .. } => Self::Duplicate,
        }
    }
}

impl fmt::Display for TenantState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The classes of problems that a tenant can have, most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TenantProblem {
    /// The file cannot be used until it changes.
    Unusable,
    Duplicate,
    Locked,
    /// The file is open, but cannot be written, or one of its loops is stuck.
    Stalled,
    FailedEvents,
    /// NATS rejects the subjects of some aggregates, events wait for a retry, or a webhook has answered 410.
    Rejected,
    Warning,
    Late,
    Paused,
    /// The file lacks outboxd's tables, or captures that the other tenants have.
    Incomplete,
}

impl TenantProblem {
    /// Returns whether the tenant counts as `failed`.
    pub(crate) fn is_failure(self) -> bool {
        self <= Self::Locked
    }

    /// Returns whether the tenant counts as `degraded`.
    pub(crate) fn is_degradation(self) -> bool {
        (Self::Stalled..=Self::Warning).contains(&self)
    }
}
