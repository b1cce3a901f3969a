//! Says what the daemon is doing or waiting for, apart from its state.

use std::fmt;

use super::document::DatabaseProblems;
use crate::telemetry::humanize::abridged;
use crate::telemetry::shared_status::{DaemonState, LastReload, LiveStatus, LiveTenants, NatsStatus, RelayRole};

/// Describes in one line what the daemon is doing or waiting for. The line starts with the state.
pub(crate) fn summary(live: &LiveStatus) -> String {
    let state = live.state();
    let database = &live.database;
    let unavailable = database.webhooks.iter().filter(|(_, webhook)| webhook.outage.is_some());
    let activity = Activity {
        state,
        nats: &live.nats(),
        problems: &DatabaseProblems::new(database),
        unavailable_webhooks: unavailable.map(|(name, _)| name).collect(),
        duplicate_source_host: database.duplicate_source_host.as_deref(),
        relay_role: database.relay_role,
        tenants: database.tenants.clone(),
        is_locked: database.locked_since.is_some(),
        last_reload: live.process.config.last_reload,
    };
    match activity.to_string() {
        text if text.is_empty() => state.to_string(),
        text => format!("{state}; {text}"),
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_names_what_the_daemon_waits_for() {
        let mut status = LiveStatus::healthy_leader();
        status.process.nats.connected = false;
        status.process.nats.reason = "connection refused".into();
        assert_eq!(summary(&status), "running; waiting for NATS: connection refused");
        status.process.nats.reason.clear();
        status.process.nats.connected = true;
        status.process.config.last_reload = LastReload::Rejected;
        assert!(summary(&status).starts_with("running; connected to NATS; the last reload was rejected"));
    }
}
