//! Turns a webhook's reports into log lines, metrics and status.

use std::time::Duration;

use tracing::Level;

use crate::database::DatabaseContext;
use crate::telemetry::shared_status::LiveWebhookStatus;
use outboxd_event::Millis;
use outboxd_event::text::sanitize_reason;
use outboxd_relay::webhook::state_machine::WebhookReport;
use outboxd_relay::webhook::types::{EventLabel, PostResult, ResultClass};
use outboxd_store::sqlite::error::chain;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;

fn show_command(tenant: Option<&str>, event_id: &str) -> String {
    let target = tenant.map_or_else(Target::current, Target::for_tenant);
    suggest!(EventsShow, event_id).render(&target)
}

pub(super) fn report(context: &DatabaseContext, webhook: &str, report: WebhookReport, now: Millis) {
    let metrics = &context.metrics;
    let tenant = context.shared_status.tenant();
    match report {
        WebhookReport::Completed { result, class, elapsed, created, is_retry } => {
            let text = sanitize_reason(&result.describe());
            // A tenant whose requests all fail must not keep the files of others from being opened.
            if !matches!(class, ResultClass::Outage | ResultClass::Ambiguous) {
                context.shared_status.record_progress();
            }
            // A webhook that was removed from the configuration has no status, and must not get its metrics back.
            let is_configured = update(context, webhook, |status| {
                if class != ResultClass::Delivered {
                    status.last_error = Some((now, text.clone()));
                }
                match class {
                    ResultClass::Delivered => status.verdicts.accept(now),
                    // A batch that one event makes fail does not point to the endpoint, nor does a rejected retry.
                    ResultClass::Rejected if created.len() == 1 && !is_retry => status.verdicts.reject(now),
                    ResultClass::Rejected | ResultClass::Outage | ResultClass::Ambiguous | ResultClass::Gone => {}
                }
                status.last_response = Some((now, text));
            });
            if is_configured.is_some() {
                metrics.webhook_request(webhook, class, Duration::from_millis(elapsed.unsigned_abs()));
                if class == ResultClass::Delivered {
                    metrics.webhook_delivered(webhook, created.into_iter().flatten(), now);
                }
            }
        }
        WebhookReport::EventRejected { event_id, result } => tracing::warn!(
            tenant,
            webhook,
            event_id,
            reason = sanitize_reason(&result.summary()),
            see = show_command(tenant, &event_id),
            "the webhook rejected an event; it is retried, and the later events of its aggregate wait"
        ),
        WebhookReport::EventFailed { seq, event_id, result } => {
            tracing::warn!(
                tenant,
                webhook,
                seq,
                event_id,
                reason = sanitize_reason(&result.summary()),
                see = show_command(tenant, &event_id),
                "event failed at a webhook"
            );
            let reason = sanitize_reason(&result.describe());
            context.shared_status.record_progress();
            if update(context, webhook, |status| status.last_error = Some((now, reason))).is_some() {
                metrics.webhook_failed(webhook);
            }
        }
        WebhookReport::Failing { since, result, is_new } => {
            let is_configured = update(context, webhook, |status| {
                let since = status.outage.as_ref().map_or(since, |(since, _)| *since);
                status.outage = Some((since, sanitize_reason(&result.describe())));
            });
            if is_new && is_configured.is_some() {
                tracing::warn!(
                    tenant,
                    webhook,
                    reason = sanitize_reason(&result.summary()),
                    "the webhook is unavailable; its events are kept, and the failed requests do not count as attempts"
                );
            }
        }
        WebhookReport::Recovered => {
            update(context, webhook, |status| status.outage = None);
            tracing::info!(tenant, webhook, "the webhook takes events again");
        }
        WebhookReport::NothingOwed => {
            if update(context, webhook, |status| status.outage.take()).flatten().is_some() {
                tracing::info!(
                    tenant,
                    webhook,
                    "no events wait for the webhook, so it no longer counts as unavailable"
                );
            }
        }
        WebhookReport::RetryAfter(until) => {
            update(context, webhook, |status| status.retry_after = Some(until));
        }
        WebhookReport::Resumed => {
            update(context, webhook, |status| status.retry_after = None);
        }
        WebhookReport::Gone(reason) => tracing::warn!(
            tenant,
            webhook,
            reason,
            "the endpoint answered 410 Gone, so the webhook is paused; its events are kept until you run `{resume}`",
            resume = suggest!(Resume, "--webhook", webhook)
        ),
        WebhookReport::Published(events) => {
            if events > 0 {
                context.shared_status.record_progress();
            }
            metrics.published(events as u64);
        }
        WebhookReport::DatabaseError(message, error) => {
            let text = chain(&error);
            tracing::error!(tenant, webhook, error = text, "{message}");
            context.shared_status.update(|status| status.last_error = Some(text));
        }
    }
}

/// Returns whether [`log_request`] has any effect.
pub(super) fn logs_requests() -> bool {
    tracing::enabled!(Level::DEBUG)
}

/// An erasure does not reach the log, so the lines have neither the aggregates, nor the URL, nor the text of the response.
pub(super) fn log_request(tenant: Option<&str>, webhook: &str, events: &[EventLabel], result: &PostResult) {
    let (result, status) = match result {
        PostResult::Response { status, .. } => ("response", Some(*status)),
        PostResult::NoResponse(_) => ("no_response", None),
        PostResult::NotSent(_) | PostResult::Invalid(_) => ("not_sent", None),
    };
    tracing::debug!(tenant, webhook, events = events.len(), result, status, "a request to a webhook has ended");
    for EventLabel { seq, id, event_type, .. } in events {
        let event_id = id.as_str();
        let event_type = event_type.as_str();
        tracing::trace!(tenant, webhook, event_id, event_type, seq, result, status, "sent an event to a webhook");
    }
}

fn update<T>(context: &DatabaseContext, webhook: &str, change: impl FnOnce(&mut LiveWebhookStatus) -> T) -> Option<T> {
    context.shared_status.update(|status| status.webhooks.get_mut(webhook).map(change))
}
