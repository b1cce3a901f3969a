//! The webhooks in the status document.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::status::pause_end::PauseEnd;
use crate::status::snapshot::Snapshot;
use crate::telemetry::shared_status::WebhookState;
use outboxd_admin::reports::statistics::{Retries, WebhookBacklog, WebhookCounts};
use outboxd_event::{Millis, time};

/// The stored statistics and the live state of one webhook. Times are RFC 3339 timestamps.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct WebhookStatus {
    /// Its name in the configuration.
    pub name: String,
    /// The scheme, host and port, because the rest of a URL may be a secret. Empty if unknown.
    pub url: String,
    pub state: WebhookState,
    #[serde(flatten)]
    pub backlog: WebhookBacklog,
    /// The events that the endpoint has rejected and that wait for a retry, if there are any.
    pub retries: Option<Retries>,
    /// The endpoint rejects events and accepts none.
    pub rejecting: bool,
    /// The latest reason why an event was not delivered. Empty if there is none.
    pub last_error: String,
    /// When that error occurred.
    pub last_error_at: Option<String>,
    /// The result of the last request. Only the leader knows this, `outage_since` and `retry_after`.
    pub last_response: String,
    /// When that request ended.
    pub last_response_at: Option<String>,
    /// Since when the endpoint has been unavailable.
    pub outage_since: Option<String>,
    /// Until when the endpoint has asked for no requests.
    pub retry_after: Option<String>,
    /// The end of this webhook's own pause.
    pub paused_until: Option<PauseEnd>,
    /// The response that caused the pause. Empty if an operator did.
    pub pause_reason: String,
}

impl WebhookStatus {
    /// Returns the webhooks of the database by name, together with configured ones that no leader has recorded yet.
    pub(super) fn list(snapshot: &Snapshot<'_>) -> Vec<Self> {
        let all = snapshot.stats.counts.webhooks.iter().cloned().chain(snapshot.unrecorded_webhooks());
        let mut webhooks = Vec::from_iter(all.map(|webhook| Self::new(webhook, snapshot)));
        webhooks.sort_by(|a, b| a.name.cmp(&b.name));
        webhooks
    }

    fn new(webhook: WebhookCounts, snapshot: &Snapshot<'_>) -> Self {
        let live = snapshot.database();
        let state = snapshot.webhook_state(&webhook);
        let rejecting = snapshot.is_rejecting(&webhook);
        let requests = live.webhooks.get(&webhook.name).cloned().unwrap_or_default();
        let outage_since = requests.outage.as_ref().map(|(since, _)| time::rfc3339(*since));
        let (last_error_at, last_error) = split(snapshot.last_error_of(&webhook));
        let (last_response_at, last_response) = split(requests.last_response);
        Self {
            url: live.webhook_urls.get(&webhook.name).cloned().unwrap_or_default(),
            name: webhook.name,
            state,
            backlog: webhook.backlog,
            retries: webhook.retries.map(|retries| *retries),
            rejecting,
            last_error,
            last_error_at,
            last_response,
            last_response_at,
            outage_since,
            retry_after: requests.retry_after.filter(|until| *until > snapshot.now).map(time::rfc3339),
            paused_until: webhook.paused_until.map(PauseEnd::new),
            pause_reason: webhook.pause_reason.unwrap_or_default(),
        }
    }
}

fn split(result: Option<(Millis, String)>) -> (Option<String>, String) {
    result.map(|(at, text)| (Some(time::rfc3339(at)), text)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::snapshot::Origin;
    use crate::telemetry::shared_status::{LiveDatabaseStatus, LiveWebhookStatus};
    use outboxd_admin::reports::statistics::{Counts, DatabaseStats};

    #[test]
    fn latest_error_is_shown_and_new_webhooks_are_listed() {
        let stored =
            WebhookCounts { name: "crm".into(), last_error: Some((20, "stored".into())), ..Default::default() };
        let counts = Counts { webhooks: vec![stored], ..Counts::default() };
        let stats = DatabaseStats { counts, ..DatabaseStats::default() };
        let mut live = LiveDatabaseStatus::default();
        live.webhook_urls.insert("billing".into(), "https://example.com".into());
        for (at, expected) in [(10, "stored"), (30, "live")] {
            let requests = LiveWebhookStatus { last_error: Some((at, "live".into())), ..Default::default() };
            live.webhooks.insert("crm".into(), requests);
            let [billing, crm] = WebhookStatus::list(&Snapshot::new(Origin::Row(&live), &stats, 0)).try_into().unwrap();
            assert_eq!((billing.url.as_str(), billing.state), ("https://example.com", WebhookState::Stopped));
            assert_eq!((crm.last_error.as_str(), crm.state), (expected, WebhookState::Removed));
        }
    }
}
