//! The lines of `status` that describe a webhook.

use super::{count_if_nonzero, join};
use crate::status::document::WebhookStatus;
use crate::telemetry::humanize::{count, duration};
use crate::telemetry::shared_status::WebhookState;

/// Returns the first line: the name, the state and the URL.
pub(super) fn summary(webhook: &WebhookStatus) -> String {
    let until = webhook.paused_until.as_ref().map(|end| format!(" until {end}"));
    let since = webhook.outage_since.as_ref().map(|since| format!(" since {since}"));
    let time = match webhook.state {
        WebhookState::Paused => until,
        WebhookState::Outage => since,
        _ => None,
    };
    join(&[&format!("{}: {}{}", webhook.name, webhook.state, time.unwrap_or_default()), &webhook.url])
}

/// Returns the lines that follow it: the backlog and the latest results.
pub(super) fn details(webhook: &WebhookStatus) -> Vec<String> {
    let backlog = webhook.backlog;
    let pending = join(&[
        &format!("{} pending", backlog.pending),
        &count_if_nonzero(backlog.scheduled, "of them scheduled"),
        &format!("oldest due {}", duration(backlog.oldest_pending_age_seconds)),
    ]);
    let behind_retries = webhook.retries.as_ref().map_or(0, |retries| retries.blocked_aggregates);
    let blocked = count(backlog.held_aggregates + behind_retries, "aggregate");
    let mut lines = vec![format!("{pending}; {} failed; {blocked} blocked", backlog.failed)];
    if let Some(until) = &webhook.retry_after {
        lines.push(format!("Retry-After: no requests until {until}"));
    }
    if let Some(at) = &webhook.last_response_at {
        lines.push(format!("last response at {at}: {}", webhook.last_response));
    }
    if let Some(at) = &webhook.last_error_at
        && webhook.last_error != webhook.last_response
    {
        lines.push(format!("last error at {at}: {}", webhook.last_error));
    }
    lines
}
