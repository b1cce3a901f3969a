//! Formats a webhook's inputs and effects compactly for the trace.

use std::fmt;

use outboxd_relay::webhook::fence::Control;
use outboxd_relay::webhook::read::ReadEvent;
use outboxd_relay::webhook::state_machine::{WebhookEffect, WebhookInput};
use outboxd_relay::webhook::types::Prepared;
use outboxd_store::outbox::lease::Fenced;
use outboxd_store::sqlite::error::Result;

use super::actor::Actor;
use super::plan::WEBHOOKS;
use super::receiver::events_in;

/// Names an actor by its daemon, its webhook and its number.
pub(crate) fn label(id: usize, actor: &Actor) -> impl fmt::Display + Copy + use<> {
    #[derive(Clone, Copy)]
    struct Label(usize, &'static str, usize);

    impl fmt::Display for Label {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "{}.{}{}", self.0, self.1, self.2)
        }
    }
    Label(actor.daemon, WEBHOOKS[actor.webhook], id)
}

fn list<T>(items: &[T], format: impl Fn(&T) -> String) -> String {
    format!("[{}]", items.iter().map(format).collect::<Vec<_>>().join(", "))
}

fn format_event(event: &ReadEvent) -> String {
    match event.content {
        Prepared::Send(_) => format!("{} {:?}", event.seq, event.eligibility),
        Prepared::Skip => format!("{} skip", event.seq),
        Prepared::Invalid(_) => format!("{} invalid", event.seq),
    }
}

fn format_control(Control { revision, paused_until, is_idle, .. }: Control) -> String {
    let pause = paused_until.map(|until| format!(", paused until {until}, idle {is_idle}"));
    format!("revision {revision}{}", pause.unwrap_or_default())
}

fn format_result<T>(result: &Result<Fenced<T>>, format_value: impl FnOnce(&T) -> String) -> String {
    match result {
        Ok(Fenced::Applied(value)) => format_value(value),
        Ok(Fenced::Lost) => "lost".into(),
        Err(_) => "error".into(),
    }
}

pub(crate) fn format_input(input: &WebhookInput) -> String {
    match input {
        WebhookInput::Read(result) => format_result(result, |found| {
            let new = list(&found.new, format_event);
            let due = list(&found.due, format_event);
            format!("read: new {new}, due {due}, outdated {:?}, {}", found.outdated, format_control(found.control))
        }),
        WebhookInput::Written(result) => {
            format!("written: {}", format_result(result, |output| format_control(output.control)))
        }
        WebhookInput::Posted(seq, result) => format!("result of {seq}: {result:?}"),
        WebhookInput::Reconfigure(_) => "reconfigure".into(),
        WebhookInput::Reassign(_) => "reassign".into(),
        other => format!("{other:?}"),
    }
}

pub(crate) fn format_effect(effect: &WebhookEffect) -> String {
    match effect {
        WebhookEffect::Read(job) => {
            let due = list(&job.due, |due| format!("{:?}", due.lane));
            format!("read: after {:?}, due {due}, sweep {:?}", job.new_after, job.sweep)
        }
        WebhookEffect::Write(job) => format!(
            "write: position {} to {}, rows {}, results {}, outdated {:?}, pause {:?}, idle {:?}",
            job.from,
            job.to,
            list(&job.unfinished, |event| event.seq.to_string()),
            list(&job.results, |result| format!("{} {:?}", result.seq, result.outcome)),
            job.outdated,
            job.pause,
            job.idle_revision
        ),
        WebhookEffect::Post(_, request) => format!("post {:?}", events_in(request)),
        other => format!("{other:?}"),
    }
}
