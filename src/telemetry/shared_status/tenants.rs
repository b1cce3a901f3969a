//! The part of the live status that summarizes the tenants, for a daemon that serves one file per tenant.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::telemetry::humanize::count;

/// The number of tenants in each state, and of those with a symptom that any state can have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TenantCounts {
    /// Every file that matches the pattern.
    pub total: u64,
    /// Files that are open.
    pub active: u64,
    /// Files that are not served. Includes `locked` and `duplicates`.
    pub failed: u64,
    /// Files that another process has locked.
    pub locked: u64,
    /// Files with the same source as another tenant's.
    pub duplicates: u64,
    /// Files that are closed and have nothing due.
    pub idle: u64,
    /// Files with due work that wait for their turn or for a destination.
    pub waiting: u64,
    /// Files without outboxd's tables.
    pub uninitialized: u64,
    /// Files that have not been read yet.
    pub unread: u64,
    /// Tenants whose publishing is paused.
    pub paused: u64,
    /// Tenants that are served, and whose oldest event has been due for too long.
    pub late: u64,
    /// Tenants that are served, and that need an operator for another reason, such as a failed event.
    pub degraded: u64,
    /// Tenants without the tables or captures that the others have, and with no other problem.
    pub incomplete: u64,
    /// Tenants that are polled because their files cannot be watched.
    pub polled: u64,
}

/// The tenants as the summary line and the metrics report them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LiveTenants {
    pub counts: TenantCounts,
    /// The first few of the tenants that are not served.
    pub failed_names: Vec<String>,
}

impl LiveTenants {
    /// Returns a phrase such as `1000 tenants, 5 not served (a, b, c, ...)`.
    pub(crate) fn summary(&self) -> String {
        let total = count(self.counts.total, "tenant");
        let rest = if self.counts.failed > self.failed_names.len() as u64 { ", ..." } else { "" };
        match self.counts.failed {
            0 => total,
            failed => format!("{total}, {failed} not served ({}{rest})", self.failed_names.join(", ")),
        }
    }
}
