//! What an event is waiting for at a webhook, and its timeline there.

use super::TimelineEntry;
use crate::telemetry::humanize::count;
use crate::telemetry::shared_status::LiveStatus;
use outboxd_admin::reports::browse::{DeliveryOutcome, EventOverview, EventStatus, WebhookDelivery};
use outboxd_event::{Millis, time};

fn entry(at: Option<&str>, what: String, detail: String) -> TimelineEntry {
    TimelineEntry { at: at.and_then(time::to_rfc3339), what, detail }
}

/// Returns the time by which an entry of a webhook is sorted. One without a time comes last.
pub(super) fn sort_key(entry: &TimelineEntry) -> Millis {
    entry.at.as_deref().and_then(time::parse).unwrap_or(Millis::MAX)
}

/// Returns the timeline of an event at the webhooks in `event.webhooks`, leaving out the stream.
pub(crate) fn timeline(event: &EventOverview, status: &LiveStatus) -> Vec<TimelineEntry> {
    let mut entries = vec![entry(Some(&event.line.created_at), "committed".into(), super::COMMITTED.into())];
    for change in &event.operated {
        entries.push(entry(Some(&change.at), format!("{} by {}", change.verb, change.actor), change.detail.clone()));
    }
    entries.extend(results(event));
    if let Some(at) = &event.line.published_at {
        entries.push(entry(Some(at), "published".into(), "every webhook is done with it".into()));
    }
    entries.sort_by_key(sort_key);
    entries.extend(waits(event, status));
    entries
}

/// Returns the latest error and the outcome at each webhook.
pub(super) fn results(event: &EventOverview) -> Vec<TimelineEntry> {
    let mut entries = Vec::new();
    for delivery in &event.webhooks {
        let Some(error) = &delivery.last_error else { continue };
        let attempts = count(delivery.attempt_count.unsigned_abs(), "attempt");
        let what = match delivery.status {
            EventStatus::Failed => format!("failed permanently at {} after {attempts}", delivery.name),
            _ => format!("request to {} failed ({attempts} so far)", delivery.name),
        };
        entries.push(entry(delivery.last_error_at.as_deref(), what, error.clone()));
    }
    for delivery in &event.webhooks {
        let Some(outcome) = delivery.outcome else { continue };
        let what = format!("{} at {}", outcome.label(), delivery.name);
        entries.push(entry(delivery.outcome_at.as_deref(), what, explain(outcome).into()));
    }
    entries
}

/// Returns what the event is waiting for at each webhook.
pub(super) fn waits(event: &EventOverview, status: &LiveStatus) -> Vec<TimelineEntry> {
    let waits = event.webhooks.iter().map(|delivery| waits_for(delivery, status)).filter(|waits| !waits.is_empty());
    waits.map(|waits| entry(None, "waiting".into(), waits)).collect()
}

fn explain(outcome: DeliveryOutcome) -> &'static str {
    match outcome {
        DeliveryOutcome::Delivered => "the endpoint accepted it",
        DeliveryOutcome::Filtered => "no request was sent",
        DeliveryOutcome::Discarded => "an operator discarded it",
        DeliveryOutcome::NeverOwed => "the webhook was added later; a replay would send it",
        DeliveryOutcome::Unknown => "by an earlier release, which did not record whether it was sent",
    }
}

/// Like [`super::waits_for`], at one webhook.
pub(crate) fn waits_for(delivery: &WebhookDelivery, status: &LiveStatus) -> String {
    let WebhookDelivery { name, behind, .. } = delivery;
    if delivery.status != EventStatus::Pending {
        return String::new();
    }
    if let Some(failed) = behind.as_ref().filter(|behind| behind.status == EventStatus::Failed) {
        return format!("behind {} (failed at {name}) of the same aggregate", failed.event_id);
    }
    if !delivery.is_configured {
        return format!("because webhook {name} is no longer configured");
    }
    if delivery.is_paused {
        return format!("until webhook {name} is resumed");
    }
    if let Some(due) = delivery.next_attempt_at.as_deref().and_then(time::to_rfc3339) {
        return match delivery.last_error {
            Some(_) => format!("for the next attempt to deliver it to {name} at {due}"),
            None => format!("for its scheduled time, {due}"),
        };
    }
    if let Some(why) = super::daemon_blocked_reason(status) {
        return why.into();
    }
    if let Some((_, why)) = status.database.webhooks.get(name).and_then(|live| live.outage.as_ref()) {
        return format!("because webhook {name} is unavailable: {why}");
    }
    match behind {
        Some(before) => format!("behind {} (pending at {name}) of the same aggregate", before.event_id),
        None => format!("to be delivered to {name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::shared_status::{DatabasePhase, LiveWebhookStatus, RelayRole};
    use outboxd_admin::reports::browse::BlockingEvent;

    #[test]
    fn reason_that_an_operator_can_act_on_comes_first() {
        let mut status = LiveStatus::default();
        status.database.phase = DatabasePhase::Running;
        status.database.relay_role = RelayRole::Active;
        let mut delivery = WebhookDelivery {
            name: "crm".into(),
            status: EventStatus::Pending,
            is_configured: true,
            ..Default::default()
        };
        assert_eq!(waits_for(&delivery, &status), "to be delivered to crm");
        let outage = LiveWebhookStatus { outage: Some((0, "HTTP 503".into())), ..Default::default() };
        status.database.webhooks.insert("crm".into(), outage);
        assert_eq!(waits_for(&delivery, &status), "because webhook crm is unavailable: HTTP 503");
        delivery.is_paused = true;
        assert_eq!(waits_for(&delivery, &status), "until webhook crm is resumed");
        delivery.behind = Some(BlockingEvent { event_id: "e1".into(), status: EventStatus::Failed });
        assert_eq!(waits_for(&delivery, &status), "behind e1 (failed at crm) of the same aggregate");
        delivery.status = EventStatus::Published;
        assert_eq!(waits_for(&delivery, &status), "");
    }
}
