//! Says what the daemon is doing or waiting for, apart from its state.

use std::fmt;

use super::{DaemonState, DatabaseProblems, LastReload, LiveTenants, NatsStatus, RelayRole};
use crate::telemetry::humanize::abridged;

/// The facts of that description, which both the live status and the status document have.
pub(crate) struct Activity<'a> {
    pub state: DaemonState,
    pub nats: &'a NatsStatus,
    pub problems: &'a DatabaseProblems,
    pub unavailable_webhooks: Vec<&'a String>,
    /// The host of another relay that publishes under the same source.
    pub duplicate_source_host: Option<&'a str>,
    pub relay_role: RelayRole,
    pub tenants: Option<LiveTenants>,
    pub is_locked: bool,
    pub last_reload: LastReload,
}

impl Activity<'_> {
    fn describe_delivery(&self, parts: &mut Vec<String>) {
        if !self.nats.reason.is_empty() {
            parts.push(format!("waiting for NATS: {}", self.nats.reason));
        } else if self.nats.connected {
            parts.push("connected to NATS".into());
        }
        if !self.unavailable_webhooks.is_empty() {
            let plural = if self.unavailable_webhooks.len() == 1 { "" } else { "s" };
            parts.push(format!("waiting for webhook{plural} {}", abridged(&self.unavailable_webhooks)));
        }
        if let Some(host) = self.duplicate_source_host {
            parts.push(format!("a relay on {host} publishes under the same source"));
        }
        if self.relay_role == RelayRole::Standby {
            parts.push("standing by while another daemon publishes from this database".into());
        }
    }
}

impl fmt::Display for Activity<'_> {
    /// Writes nothing if there is nothing to add to the state.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let problems = self.problems;
        let mut parts = vec![problems.dropped.clone(), problems.unwritable.clone()];
        if matches!(self.state, DaemonState::Running | DaemonState::Paused) {
            self.describe_delivery(&mut parts);
        }
        parts.extend(self.tenants.as_ref().map(LiveTenants::summary));
        if self.is_locked {
            parts.push(format!("{} holds the database write lock", problems.locked_by));
        }
        parts.extend([problems.wal_kept.clone(), problems.uncaptured.clone()]);
        if self.last_reload == LastReload::Rejected {
            parts.push("the last reload was rejected, so the previous configuration is still in effect".into());
        }
        parts.retain(|text| !text.is_empty());
        f.write_str(&parts.join("; "))
    }
}
