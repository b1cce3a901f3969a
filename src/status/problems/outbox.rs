//! Describes the problems of the outbox's events and of the stream.

use super::description::Description;
use crate::status::pause_end::PauseEnd;
use crate::telemetry::humanize::{abridged, count, count_with, duration};
use crate::telemetry::shared_status::{LiveDatabaseStatus, NatsStatus, ReturnedMessages};
use outboxd_admin::reports::statistics::{OutboxCounts, Retries};
use outboxd_event::{Millis, time};
use outboxd_relay::gate::ReportedLoss;
use outboxd_relay::refill::state_machine::LossKind;
use outboxd_store::suggest;

/// The parked aggregates that a problem names.
pub(in crate::status) const NAMED_PARKED: usize = 3;

pub(super) fn nats_unavailable(nats: &NatsStatus) -> Description {
    let (headline, fix) = if nats.connected {
        ("NATS is connected, but publishing is blocked", "the daemon reaches NATS, so remove the cause that it names")
    } else {
        ("NATS is unreachable", "compare the daemon's [nats] and environment with this shell's")
    };
    let reason = if nats.reason.is_empty() { String::new() } else { format!(" ({})", nats.reason) };
    let since = since(nats.since.as_deref());
    Description::new(headline, format!("{since}Events are kept and will be published in order.{reason}"))
        .in_doctor(format!("the daemon cannot publish{reason}"), format!("{fix}; the daemon retries automatically"))
}

pub(super) fn relay_blocked(why: &str) -> Description {
    let nats = NatsStatus { connected: true, reason: why.to_owned(), ..NatsStatus::default() };
    nats_unavailable(&nats).in_list(format!("publishing is blocked: {why}"))
}

pub(super) fn stream_lost_events(loss: &ReportedLoss) -> Description {
    let cause = format!("the {}", describe_loss(loss));
    Description::with_fix("The stream has lost events", &cause, &loss_remedy(loss.kind))
}

/// Describes the evidence that the stream has lost events.
pub(crate) fn describe_loss(ReportedLoss { stream, ack, .. }: &ReportedLoss) -> String {
    let sequence = ack.stream_seq;
    let when = ack.published_at.map_or(String::new(), |at| format!(" at {}", time::rfc3339(at)));
    format!("stream {stream} had acknowledged sequence {sequence}{when}, and no longer has that event")
}

/// Says what to do about events that the stream has lost, and that the daemon does not publish again by itself.
pub(crate) fn loss_remedy(kind: LossKind) -> String {
    let repair = suggest!(Verify, "--repair");
    match kind {
        LossKind::Certain => {
            format!(
                "run `{repair}` to publish them again, after any newer events of their aggregates; the outbox keeps \
                 them until then; to accept the loss instead, set stream.refill = false, and this report ends once \
                 they are older than retention.published"
            )
        }
        LossKind::MaybeConsumed => {
            let replay = suggest!(EventsReplay, "--from", "TIME", "--as-new-msg-id");
            format!(
                "the stream removes consumed messages, so only the events that were not consumed yet are lost; run \
                 `{replay}` with the time of the oldest of those, and expect repeats of any later events that were \
                 finished; this report ends once that event is published again, or is older than retention.published"
            )
        }
    }
}

pub(super) fn stream_unchecked(why: &str) -> Description {
    let fix = "remove that cause and restart the daemon; see stream_unchecked in docs/troubleshooting.md";
    Description::with_fix("A safety check was skipped", why, fix)
}

pub(super) fn erased_messages_returned(ReturnedMessages { aggregates, error }: &ReturnedMessages) -> Description {
    let cause = format!("the daemon cannot delete the messages of {}: {error}", abridged(aggregates));
    let first = aggregates.first().map_or("TYPE/ID", String::as_str);
    let others = aggregates.iter().skip(1).flat_map(|aggregate| ["--aggregate", aggregate]);
    let erase = suggest!(Erase, "--reason", "TEXT", "--aggregate", first).args(others);
    let fix = format!(
        "allow the daemon's NATS user to delete messages, and the daemon retries; or run `{erase}` with a NATS user who \
         may, which also erases the later events of a reused id"
    );
    Description::with_fix("The stream has erased messages again", &cause, &fix)
}

pub(super) fn paused(until: Millis) -> Description {
    let end = PauseEnd::new(until);
    let resume = suggest!(Resume);
    let (detail, reason) = match &end {
        PauseEnd::OnResume => ("Until it is resumed.".to_owned(), format!("you run `{resume}`")),
        PauseEnd::At(time) => (format!("Until {time}."), time.clone()),
    };
    let fix = format!("run `{resume}`; `{}` shows who paused it", suggest!(Audit));
    Description::new("Publishing is paused", detail)
        .in_list(format!("publishing is paused until {reason}"))
        .in_doctor(format!("paused until {end}"), fix)
}

pub(super) fn source_taken(why: &str) -> Description {
    let summary = "Nothing is published or applied, because this database may be a copy";
    Description::with_fix(summary, why, &source_taken_fix())
}

pub(crate) fn source_taken_fix() -> String {
    format!(
        "if this database is a copy, set source = \"NAME\" in its config.toml, give each of its inboxes a new \
         inbox.durable, set an empty inbox.name to the former durable, discard the pending events that the original \
         has too, and restart the daemon; a staging copy also needs its own stream and webhooks; if it is the \
         original, stop the other daemon and run `{}`",
        suggest!(Resume)
    )
}

pub(super) fn source_shared(host: &str) -> Description {
    let cause = format!("the other relay runs on {host}, and one of the two databases is a copy");
    let fix = "give the copy its own source with source = \"NAME\" in its config.toml";
    Description::with_fix("Another relay publishes under the same source", &cause, fix)
}

pub(super) fn relay_disabled(seconds: f64) -> Description {
    let headline = format!("Events have been pending for {}, and this daemon does not publish", duration(seconds));
    Description::new(headline, "Set relay.enabled = true in its configuration, and restart the daemon.")
}

pub(super) fn late(outbox: OutboxCounts, relay: &LiveDatabaseStatus) -> Description {
    let seconds = outbox.oldest_pending_age_seconds;
    let headline = format!("Publishing is behind: the oldest event has been due for {}", duration(seconds));
    let detail = match &relay.rate_limit {
        _ if relay.lookups > 0 => {
            "The relay is searching the stream for events whose acks were lost. The log shows its progress.".into()
        }
        Some(limit) => format!("relay.max_rate allows {limit}."),
        None => "Events are arriving faster than they are published.".into(),
    };
    Description { headline, detail, ..overdue(outbox.pending, seconds) }
}

pub(super) fn overdue(pending: u64, seconds: f64) -> Description {
    let causes = "a rejected subject, a lock, or events arriving faster than they are published";
    let fix = format!("see `{}` for the cause: {causes}", suggest!(Status));
    Description::with_report("Events are late", &backlog(pending, seconds), &fix)
        .in_list(format!("its oldest event has been due for {}", duration(seconds)))
}

pub(super) fn events_failed(OutboxCounts { failed, held_aggregates, .. }: OutboxCounts) -> Description {
    let headline = format!("{} failed", count(failed, "event"));
    let held = count(held_aggregates, "aggregate");
    let detail = match held_aggregates {
        0 => blocked(0),
        _ => format!("Later events of {held} are blocked until you retry or discard the failed ones."),
    };
    let list = suggest!(EventsList, "--status", "failed");
    let retry = suggest!(EventsRetry, "ID");
    let discard = suggest!(EventsDiscard, "ID", "--reason", "WHY");
    let fix = format!("see the errors with `{list}`, then run `{retry}` or `{discard}`");
    let detail = format!("{detail} `{list}` shows the reasons. Fix the cause, then run `{retry}`.");
    Description::new(&headline, detail)
        .in_list(format!("{headline}; see `{list}`"))
        .in_doctor(format!("{failed} failed, {held} blocked behind a failed event"), fix)
}

pub(super) fn events_retrying(retries: &Retries) -> Description {
    let list = suggest!(EventsList, "--status", "retrying");
    let advice = format!("{} `{list}` shows the reasons.", blocked(retries.blocked_aggregates));
    Description::with_response(waiting_for_retry(retries), &retries.last_error, advice)
}

pub(super) fn parked(live: &LiveDatabaseStatus, shown: usize) -> Description {
    let aggregates = live.parked_total();
    let headline = format!("NATS is not accepting the events of {}", count(aggregates, "aggregate"));
    let mut first = live.parked.iter().flatten().take(shown);
    let named = Vec::from_iter(first.clone().map(|parked| format!("{}: {}", parked.aggregate, parked.reason)));
    let example = first.next().map_or(String::new(), |parked| format!(": {}, {}", parked.aggregate, parked.reason));
    let found = format!("{aggregates} waiting to retry an event that NATS rejected or did not answer{example}");
    let fix =
        "allow the NATS user to publish to the subject and make sure that a stream covers it; retries are automatic";
    Description::new(headline, named.join("; "))
        .with_items(named, "The events are kept and retried. Other aggregates are not affected.")
        .in_doctor(found, fix)
}

/// Describes a backlog, whether or not it is a problem.
pub(crate) fn backlog(pending: u64, age_seconds: f64) -> String {
    format!("{pending} pending, the oldest due for {}", duration(age_seconds))
}

pub(super) fn since(time: Option<&str>) -> String {
    time.map_or(String::new(), |time| format!("Since {time}. "))
}

pub(super) fn blocked(aggregates: u64) -> String {
    match aggregates {
        0 => "No other events are blocked.".into(),
        _ => format!("Later events of {} are blocked.", count(aggregates, "aggregate")),
    }
}

pub(super) fn waiting_for_retry(retries: &Retries) -> String {
    let bound = if retries.is_partial() { "At least " } else { "" };
    format!("{bound}{} for a retry", count_with(retries.events, "rejected event waits", "rejected events wait"))
}
