//! The state of a webhook, as the status and the metrics report it.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{LiveDatabaseStatus, RelayRole};
use outboxd_admin::reports::statistics::{Counts, WebhookCounts};

/// Whether events are sent to a webhook, or why they are not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum WebhookState {
    Active,
    /// The endpoint takes no events, and is probed until it does.
    Outage,
    /// An operator has paused this webhook or all publishing, or the endpoint has answered 410.
    Paused,
    /// Another daemon is the leader.
    Standby,
    /// No relay is running.
    #[default]
    Stopped,
    /// The webhook is no longer configured, but still has its position and deliveries.
    Removed,
}

impl WebhookState {
    pub(crate) const ALL: [Self; 6] =
        [Self::Active, Self::Outage, Self::Paused, Self::Standby, Self::Stopped, Self::Removed];

    /// Derives the state of one of the webhooks in `counts`. What the database records holds for every daemon, and
    /// therefore takes precedence.
    pub(crate) fn new(webhook: &WebhookCounts, counts: &Counts, live: &LiveDatabaseStatus) -> Self {
        let has_outage = live.webhooks.get(&webhook.name).is_some_and(|live| live.outage.is_some());
        match live.relay_role {
            _ if !webhook.is_configured => Self::Removed,
            _ if webhook.paused_until.or(counts.paused_until).is_some() => Self::Paused,
            RelayRole::Active if has_outage => Self::Outage,
            RelayRole::Active => Self::Active,
            RelayRole::Standby => Self::Standby,
            RelayRole::Off | RelayRole::Starting => Self::Stopped,
        }
    }
}

impl fmt::Display for WebhookState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::shared_status::LiveWebhookStatus;

    #[test]
    fn stored_state_takes_precedence_over_live_state() {
        let mut webhook = WebhookCounts { name: "billing".into(), is_configured: true, ..WebhookCounts::default() };
        let mut counts = Counts::default();
        let mut live = LiveDatabaseStatus::default();
        assert_eq!(WebhookState::new(&webhook, &counts, &live), WebhookState::Stopped);
        live.relay_role = RelayRole::Standby;
        assert_eq!(WebhookState::new(&webhook, &counts, &live), WebhookState::Standby);
        live.relay_role = RelayRole::Active;
        assert_eq!(WebhookState::new(&webhook, &counts, &live), WebhookState::Active);
        let outage = Some((1, "HTTP 503".into()));
        live.webhooks.insert("billing".into(), LiveWebhookStatus { outage, ..LiveWebhookStatus::default() });
        assert_eq!(WebhookState::new(&webhook, &counts, &live), WebhookState::Outage);
        counts.paused_until = Some(5);
        assert_eq!(WebhookState::new(&webhook, &counts, &live), WebhookState::Paused);
        webhook.is_configured = false;
        assert_eq!(WebhookState::new(&webhook, &counts, &live), WebhookState::Removed);
    }
}
