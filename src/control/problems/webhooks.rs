//! The problems of webhooks, each with the command that fixes it.

use super::{LATE_SECONDS, ProblemLevel, ProblemTopic, StatusProblem};
use crate::control::status::{PauseEnd, WebhookStatus};
use crate::telemetry::humanize::{count, duration};
use crate::telemetry::shared_status::WebhookState;
use outboxd_core::suggest;

/// Returns the problems of the webhooks, apart from delays.
pub fn find(webhooks: &[WebhookStatus]) -> Vec<StatusProblem> {
    webhooks.iter().flat_map(|webhook| [interruption(webhook), failed_events(webhook)]).flatten().collect()
}

/// Reports a webhook whose events are late although its endpoint takes them.
pub(super) fn late(WebhookStatus { name, state, backlog, .. }: &WebhookStatus) -> Option<StatusProblem> {
    let age = backlog.oldest_pending_age_seconds;
    (*state == WebhookState::Active && age > LATE_SECONDS).then(|| {
        let text = format!("Webhook {name} is behind: its oldest event has been due for {}", duration(age));
        let detail = "If it does not catch up, raise its `concurrency` or `max_rate`, or make the endpoint faster.";
        problem(ProblemLevel::Fail, text, detail.into())
    })
}

/// Reports why nothing is sent to a webhook. A pause of all publishing is a problem of its own.
fn interruption(webhook: &WebhookStatus) -> Option<StatusProblem> {
    let WebhookStatus { name, backlog, last_error, pause_reason, .. } = webhook;
    let resume = format!("run `{resume}`", resume = suggest!(Resume, "--webhook", name));
    let (text, detail) = match (webhook.state, &webhook.paused_until) {
        (WebhookState::Removed, _) => (
            "is no longer configured",
            format!(
                "Retention keeps the events that it has not received ({} pending, {} failed) and all new ones. \
                 Configure it again, or run `{remove}`.",
                backlog.pending,
                backlog.failed,
                remove = suggest!(WebhookRemove, name)
            ),
        ),
        (WebhookState::Outage, _) => {
            let since = webhook.outage_since.as_ref().map_or(String::new(), |since| format!("Since {since}. "));
            let delay = webhook.retry_after.as_ref().map_or(String::new(), |until| {
                format!("With Retry-After it has asked for no requests until {until}. To send earlier, {resume}. ")
            });
            let advice = format!(
                "{since}{delay}Events are kept and will be delivered in order. To check the endpoint, run `{test}`.",
                test = suggest!(WebhookTest, name)
            );
            return Some(failure(format!("Webhook {name} is unavailable"), last_error, advice));
        }
        (_, None) => return None,
        (_, Some(_)) if !pause_reason.is_empty() => {
            let advice = format!("Events are kept. Fix the endpoint or its URL, then {resume}.");
            return Some(failure(format!("Webhook {name} was paused by its endpoint"), pause_reason, advice));
        }
        (_, Some(PauseEnd::OnResume)) => ("is paused", format!("Until you {resume}.")),
        (_, Some(PauseEnd::At(end))) => ("is paused", format!("Until {end}, or until you {resume}.")),
    };
    Some(problem(ProblemLevel::Warn, format!("Webhook {name} {text}"), detail))
}

fn failed_events(WebhookStatus { name, state, backlog, .. }: &WebhookStatus) -> Option<StatusProblem> {
    if backlog.failed == 0 || *state == WebhookState::Removed {
        return None;
    }
    let blocked = match backlog.held_aggregates {
        0 => "No other events are blocked".into(),
        held => format!("Later events of {} are blocked", count(held, "aggregate")),
    };
    let detail = format!(
        "{blocked}. `{list}` shows the reasons. Fix the cause, then run `{retry}`.",
        list = suggest!(EventsList, "--webhook", name, "--status", "failed"),
        retry = suggest!(EventsRetry, "--webhook", name, "--all")
    );
    Some(problem(ProblemLevel::Fail, format!("{} failed at webhook {name}", count(backlog.failed, "event")), detail))
}

/// Lists the endpoint's response apart from the advice, because it can be long.
fn failure(text: String, response: &str, advice: String) -> StatusProblem {
    problem(ProblemLevel::Fail, text, format!("{advice} ({response})")).with_list(vec![response.into()], advice)
}

fn problem(level: ProblemLevel, text: String, detail: String) -> StatusProblem {
    StatusProblem::new(ProblemTopic::Webhook, level, text, detail)
}

#[cfg(test)]
mod tests {
    use crate::control::status::Status;
    use crate::telemetry::shared_status::{LiveStatus, LiveWebhookStatus};
    use outboxd_core::event::Millis;
    use outboxd_core::maintenance::statistics::{DatabaseStats, WebhookCounts};

    /// Returns a healthy leader with one webhook and no broker.
    fn fixture() -> (LiveStatus, DatabaseStats) {
        let (mut live, mut stats) = (LiveStatus::healthy_leader(), DatabaseStats::default());
        (live.process.nats.enabled, live.process.nats.connected) = (false, false);
        stats.counts.webhooks = vec![WebhookCounts { name: "crm".into(), is_configured: true, ..Default::default() }];
        (live, stats)
    }

    /// Asserts that there is exactly one problem, with this text and a detail that contains `hint`.
    #[track_caller]
    fn assert_problem(live: &LiveStatus, stats: &DatabaseStats, text: &str, hint: &str) {
        let found = Status::running(live, stats, vec![], 0).troubles;
        assert!(matches!(&found[..], [only] if only.text == text && only.detail.contains(hint)), "{found:?}");
    }

    #[test]
    fn missing_broker_is_not_a_problem() {
        let (live, stats) = fixture();
        assert_eq!(Status::running(&live, &stats, vec![], 0).troubles, []);
    }

    #[test]
    fn delay_is_reported_only_without_another_explanation() {
        let (mut live, mut stats) = fixture();
        stats.counts.outbox.oldest_pending_age_seconds = 90.0;
        stats.counts.webhooks[0].backlog.oldest_pending_age_seconds = 90.0;
        assert_problem(&live, &stats, "Webhook crm is behind: its oldest event has been due for 1m 30s", "concurrency");
        live.database.problems.unwritable = "the disk is full".into();
        assert_problem(&live, &stats, "The database is not writable", "");
        live.database.problems.unwritable.clear();
        let outage = LiveWebhookStatus { outage: Some((0, "HTTP 503".into())), ..Default::default() };
        live.database.webhooks.insert("crm".into(), outage);
        assert_problem(&live, &stats, "Webhook crm is unavailable", "`outboxd webhook test crm`. (HTTP 503)");
        assert_eq!(live.summary(), "running; waiting for webhook crm");
        stats.counts.webhooks[0].paused_until = Some(Millis::MAX);
        assert_problem(&live, &stats, "Webhook crm is paused", "`outboxd resume --webhook crm`");
        stats.counts.webhooks[0].pause_reason = Some("HTTP 410".into());
        assert_problem(&live, &stats, "Webhook crm was paused by its endpoint", "--webhook crm`. (HTTP 410)");
    }

    #[test]
    fn failed_event_is_reported_once_without_a_stream() {
        let (live, mut stats) = fixture();
        (stats.counts.outbox.failed, stats.counts.webhooks[0].backlog.failed) = (1, 1);
        assert_problem(&live, &stats, "1 event failed at webhook crm", "events retry --webhook crm");
        stats.counts.webhooks[0].is_configured = false;
        assert_problem(&live, &stats, "Webhook crm is no longer configured", "`outboxd webhook remove crm`");
    }
}
