//! Describes the problems of a webhook.

use super::description::Description;
use super::outbox::{blocked, since, waiting_for_retry};
use crate::status::pause_end::PauseEnd;
use crate::status::snapshot::Snapshot;
use crate::telemetry::humanize::{count, count_with, duration};
use outboxd_admin::reports::statistics::{Retries, WebhookBacklog, WebhookCounts};
use outboxd_event::{Millis, time};
use outboxd_store::suggest;

pub(super) fn removed(name: &str, WebhookBacklog { pending, failed, .. }: WebhookBacklog) -> Description {
    let detail = format!(
        "The outbox keeps the events that this webhook has not received ({pending} pending, {failed} failed), and all \
         new events. Configure the webhook again, or run `{}`.",
        suggest!(WebhookRemove, name)
    );
    Description::new(format!("Webhook {name} is no longer configured"), detail).of_webhook(name)
}

pub(super) fn unavailable(webhook: &WebhookCounts, snapshot: &Snapshot<'_>) -> Description {
    let name = &webhook.name;
    let live = snapshot.database().webhooks.get(name).cloned().unwrap_or_default();
    let outage_since = live.outage.map(|(since, _)| time::rfc3339(since));
    let (_, last_error) = snapshot.last_error_of(webhook).unwrap_or_default();
    let retry_after = live.retry_after.filter(|until| *until > snapshot.now).map(time::rfc3339);
    let delay = retry_after.map_or(String::new(), |until| {
        let resume = suggest!(Resume, "--webhook", name);
        format!(
            "The endpoint's Retry-After header has asked for no requests until {until}. To send earlier, run \
             `{resume}`. "
        )
    });
    let advice = format!(
        "{}{delay}Events are kept and will be delivered in order. To check the endpoint, run `{}`. That command sends \
         a sample event, which the endpoint may store.",
        since(outage_since.as_deref()),
        suggest!(WebhookTest, name)
    );
    Description::with_response(format!("Webhook {name} is unavailable"), &last_error, advice).of_webhook(name)
}

pub(super) fn gone(name: &str, response: &str) -> Description {
    let resume = suggest!(Resume, "--webhook", name);
    let advice = format!("Events are kept. Fix the endpoint or its URL, then run `{resume}`.");
    Description::with_response(format!("Webhook {name} was paused by its endpoint"), response, advice).of_webhook(name)
}

pub(super) fn paused(name: &str, until: Millis) -> Description {
    let resume = suggest!(Resume, "--webhook", name);
    let detail = match PauseEnd::new(until) {
        PauseEnd::OnResume => format!("Until you run `{resume}`."),
        PauseEnd::At(end) => format!("Until {end}, or until you run `{resume}`."),
    };
    Description::new(format!("Webhook {name} is paused"), detail).of_webhook(name)
}

pub(super) fn rejecting(name: &str, retries: &Retries) -> Description {
    let headline = format!("Webhook {name} rejects events and accepts none");
    let advice = format!(
        "{}, and each will be marked failed after its last attempt. {} Check the secret and the format with `{}`, then \
         run `{}`.",
        waiting_for_retry(retries),
        blocked(retries.blocked_aggregates),
        suggest!(WebhookTest, name),
        suggest!(EventsRetry, "--webhook", name, "--all")
    );
    Description::with_response(headline, &retries.last_error, advice).of_webhook(name)
}

pub(super) fn retrying(name: &str, retries: &Retries) -> Description {
    let headline = format!("{} at webhook {name}", waiting_for_retry(retries));
    let list = suggest!(EventsList, "--webhook", name, "--status", "retrying");
    let retry = suggest!(EventsRetry, "--webhook", name, "--all");
    let blocked = blocked(retries.blocked_aggregates);
    let advice = format!("{blocked} `{list}` shows the reasons. To retry now, run `{retry}`.");
    Description::with_response(headline, &retries.last_error, advice).of_webhook(name)
}

pub(super) fn events_failed(name: &str, backlog: WebhookBacklog) -> Description {
    let headline = format!("{} failed at webhook {name}", count(backlog.failed, "event"));
    let list = suggest!(EventsList, "--webhook", name, "--status", "failed");
    let retry = suggest!(EventsRetry, "--webhook", name, "--all");
    let blocked = blocked(backlog.held_aggregates);
    let detail = format!("{blocked} `{list}` shows the reasons. Fix the cause, then run `{retry}`.");
    Description::new(&headline, detail).in_list(format!("{headline}; see `{list}`")).of_webhook(name)
}

pub(super) fn late(name: &str, seconds: f64, retries: Option<&Retries>) -> Description {
    let headline = format!("Webhook {name} is behind: its oldest event has been due for {}", duration(seconds));
    let tune = "If the webhook does not catch up, raise its `concurrency` or `max_rate`, or make the endpoint faster.";
    let Some(retries) = retries else { return Description::new(headline, tune).of_webhook(name) };
    let waiting = count_with(retries.events, "event waits", "events wait");
    let list = suggest!(EventsList, "--webhook", name, "--status", "retrying");
    let advice = format!("{waiting} for a retry; `{list}` shows the reasons.");
    Description::with_response(headline, &retries.last_error, advice).of_webhook(name)
}
