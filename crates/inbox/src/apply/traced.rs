//! Collects what has become of each message, so that the daemon can log it after the commit.

use tracing::Level;

use super::ApplyJob;
use crate::types::{Disposition, Wait};
use outboxd_event::inbound::identity::identify;
use outboxd_event::jetstream::inbound::InboundMessage;

/// The log target whose level decides whether messages are collected.
pub const LOG_TARGET: &str = "outboxd::inbox";

/// A message and its outcome. An erasure does not reach the log, so it has no aggregate, subject or reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracedMessage {
    pub stream_seq: u64,
    /// `None` if the message is no event.
    pub event_id: Option<String>,
    /// Also `None` for a plain JSON object, whose type is its subject.
    pub event_type: Option<String>,
    pub outcome: &'static str,
}

impl ApplyJob<'_> {
    pub(super) fn trace(&mut self, message: &InboundMessage, disposition: &Disposition) {
        if !tracing::enabled!(target: LOG_TARGET, Level::TRACE) {
            return;
        }
        let event = identify(message).ok();
        self.result.traced.push(TracedMessage {
            stream_seq: message.stream_seq,
            event_id: event.as_ref().map(|event| event.event_id.to_string()),
            event_type: event.filter(|event| !event.is_plain).map(|event| event.event_type.into_owned()),
            outcome: outcome(disposition),
        });
    }
}

fn outcome(disposition: &Disposition) -> &'static str {
    match disposition {
        Disposition::Applied | Disposition::Restored => "applied",
        Disposition::Stored => "stored",
        Disposition::Duplicate => "duplicate",
        Disposition::Stale | Disposition::Unchanged => "stale",
        Disposition::Skipped => "skipped",
        Disposition::Dead(_) | Disposition::Waiting(Wait::Held { .. }) => "dead",
        Disposition::Waiting(_) => "waiting",
    }
}
