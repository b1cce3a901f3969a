//! The inbox's settings, message dispositions, retry policy and stream position.
//!
//! Messages are processed in stream order, and each event takes effect once. A handler failure counts against the
//! message, which becomes a dead letter after `max_deliver` failures. Waiting for a missing table or for an earlier
//! event of the aggregate does not count. Waiting events are stored in the database, so the acknowledged position
//! always advances.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use outboxd_event::backoff::doubled;
use outboxd_event::inbound::identity::DeadLetterCause;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::{Millis, text};

/// What the inbox did with a message.
#[derive(Clone, Debug, PartialEq)]
pub enum Disposition {
    /// The handler's changes and the dedupe record were written.
    Applied,
    /// The message was stored in `inbox_events` for the application, and the dedupe record was written.
    Stored,
    /// The event had already been processed or passed over.
    Duplicate,
    /// A newer version had already been applied. Only the dedupe record was written.
    Stale,
    /// The handler ran but changed no rows.
    Unchanged,
    /// The event has this database's own source, or has no handler under `unmatched = "skip"`. Nothing was applied.
    Skipped,
    /// The message became a dead letter.
    Dead(DeadLetterCause),
    /// The message was stored to be processed later.
    Waiting(Wait),
    /// A copied row that a unique constraint had displaced is back in its table. Its event was already counted.
    Restored,
}

impl Disposition {
    /// Returns how to acknowledge the message after the commit.
    pub fn ack_action(&self) -> AckAction {
        match self {
            Disposition::Applied
            | Disposition::Stored
            | Disposition::Duplicate
            | Disposition::Stale
            | Disposition::Unchanged
            | Disposition::Skipped
            | Disposition::Restored
            | Disposition::Waiting(_) => AckAction::Ack,
            Disposition::Dead(cause) => AckAction::Terminate { reason: text::sanitize_reason(&cause.to_string()) },
        }
    }
}

/// What a stored event waits for. Only the oldest event of an aggregate waits for a time or a delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// An earlier event of its aggregate.
    Behind,
    /// Its HTTP delivery.
    Delivery,
    /// The time of its next attempt.
    Retry { at: Millis, reason: String },
    /// A change of the schema or the handlers, or the progress of a replay. The event has no timer.
    Blocked { reason: String },
    /// An operator. The event is the dead letter with this id, and holds its aggregate.
    Held { letter: i64, reason: String },
}

impl Wait {
    pub(crate) const BEHIND: &str = "an earlier event of its aggregate is waiting";

    /// Returns a retry after a delay.
    pub fn retry(now: Millis, delay: Duration, reason: &str) -> Self {
        let delay = Millis::try_from(delay.as_millis()).unwrap_or(Millis::MAX);
        Self::Retry { at: now.saturating_add(delay), reason: text::sanitize_reason(reason) }
    }

    pub(crate) fn blocked(reason: &str) -> Self {
        Self::Blocked { reason: text::sanitize_reason(reason) }
    }

    /// Returns what is in the event's way. A delivery has no obstacle.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Behind => Some(Self::BEHIND),
            Self::Delivery => None,
            Self::Retry { reason, .. } | Self::Blocked { reason } | Self::Held { reason, .. } => Some(reason),
        }
    }
}

/// How a message is acknowledged. There is no NAK, because the database keeps every message that needs a retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AckAction {
    Ack,
    Terminate { reason: String },
}

/// What to do with events that were published from this database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum OwnEventsPolicy {
    #[default]
    Skip,
    Apply,
}

/// What to do with events that have no handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum UnmatchedPolicy {
    #[default]
    Skip,
    Store,
    Dead,
}

/// Which dead letters hold the later events of their aggregates until they are retried or discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum OnFailedPolicy {
    /// All except those of a table handler, whose next event heals the row, and those of events without a handler.
    #[default]
    Auto,
    Hold,
    Skip,
}

/// What a handler does with an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandlerAction {
    /// Updates the name, material and version of an asset in the example domain.
    Assets,
    /// Stores the event in `inbox_events` for the application.
    Store,
    /// Runs SQL statements from the configuration.
    Sql { statements: String, foreign_keys: bool },
    /// Applies captured changes to a copy of their table.
    Table(TableTarget),
    /// Posts the event to the application over HTTP.
    Http(HttpTarget),
}

impl HandlerAction {
    /// Returns the value of `apply` in the configuration.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Assets => "assets",
            Self::Store => "store",
            Self::Sql { .. } => "sql",
            Self::Table(_) => "table",
            Self::Http(_) => "http",
        }
    }
}

/// Where and how a table handler writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableTarget {
    /// The receiver's table. By default, it has the name of the source's table.
    pub table: Option<String>,
    /// The column for the tenant or source of each row, which becomes a part of the key.
    pub source_column: Option<String>,
    /// Whether all triggers of the receiver fire.
    pub fires_triggers: bool,
    /// Whether a column that is new in the events is added to the table.
    pub adds_columns: bool,
}

/// The endpoint of an HTTP handler.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct HttpTarget {
    pub url: String,
    /// The file with the secrets that sign the requests.
    pub secret_file: PathBuf,
    pub headers_file: Option<PathBuf>,
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// The URL of a proxy, or `env` for the one that the environment names.
    pub proxy: Option<String>,
    /// How long the application may take to respond.
    pub timeout: Duration,
}

/// The settings of one inbox.
#[derive(Clone, Debug, PartialEq)]
pub struct InboxSettings {
    /// The name of the durable consumer.
    pub durable: String,
    /// The name of the inbox, which stays the same when its durable consumer changes.
    pub name: String,
    /// Whether dedupe keys are unprefixed. All other inboxes prefix their keys with `name`.
    pub has_unprefixed_keys: bool,
    /// The source of this database, as it appears in `ce-source`.
    pub own_source: String,
    pub own_events: OwnEventsPolicy,
    pub unmatched: UnmatchedPolicy,
    pub on_failed: OnFailedPolicy,
    pub retry: HandlerRetryPolicy,
    /// How long dedupe records are kept. Zero means forever.
    pub dedupe_retention: Duration,
    /// The event type pattern and action of each handler, in configuration order.
    pub handlers: Vec<(String, HandlerAction)>,
    /// The subjects that the consumer receives.
    pub filter_subjects: Vec<String>,
}

impl InboxSettings {
    /// Returns whether it has a table handler.
    pub fn is_copy(&self) -> bool {
        self.handlers.iter().any(|(_, action)| matches!(action, HandlerAction::Table(_)))
    }

    /// Returns the name under which this inbox's rows are stored, which is empty for the first inbox.
    pub fn stored_name(&self) -> &str {
        if self.has_unprefixed_keys { "" } else { &self.name }
    }
}

/// The position of a durable consumer, as recorded in the database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InboxPosition {
    pub stream: String,
    /// The stream's creation time as reported by the server. It changes when the stream is recreated.
    pub stream_created: String,
    /// Every message for this consumer up to and including this stream sequence has been processed.
    pub acked_seq: u64,
    /// The newest message that the consumer has seen.
    pub last_seen: MessageMarker,
}

/// Identifies a message by its sequence and timestamp.
///
/// The sequence alone is not enough, because a server that has lost its latest writes reuses their sequences. If the
/// stream still has the last seen message, it is the same stream that was consumed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageMarker {
    /// 0 if there is no such message.
    pub stream_seq: u64,
    /// The server's timestamp, in nanoseconds since the Unix epoch.
    pub stored_at: i64,
}

impl MessageMarker {
    pub fn of(message: &InboundMessage) -> Self {
        Self { stream_seq: message.stream_seq, stored_at: message.stored_at }
    }
}

/// The sequences that a stream had when a session began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    pub first_seq: u64,
    pub last_seq: u64,
}

/// Returns the index of the inbox whose dedupe keys are unprefixed, if any.
///
/// That is normally the first inbox in the configuration. However, an inbox keeps the key format that it started with
/// even if the configuration is reordered, because it would otherwise mistake another inbox's events for its own
/// duplicates. `durables` holds the recorded format of each inbox: `Some(true)` if prefixed, `Some(false)` if
/// unprefixed, and `None` if the inbox is new.
pub(crate) fn unprefixed_index(durables: &[Option<bool>]) -> Option<usize> {
    let existing = durables.iter().position(|prefixed| *prefixed == Some(false));
    existing.or_else(|| matches!(durables.first(), Some(None)).then_some(0))
}

/// The retry policy for handler failures.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct HandlerRetryPolicy {
    /// The number of failures after which a message becomes a dead letter. At least 1.
    pub max_deliver: u32,
}

impl HandlerRetryPolicy {
    pub fn new(max_deliver: u32) -> Self {
        Self { max_deliver: max_deliver.max(1) }
    }

    /// Returns the delay before the next attempt, or the dead letter cause if no attempts are left.
    ///
    /// `previous_failures` does not include the current failure. The delay starts at 500 ms and doubles each time.
    pub(crate) fn after_failure(&self, previous_failures: u32, last: &str) -> Result<Duration, DeadLetterCause> {
        let failures = previous_failures.saturating_add(1);
        if failures >= self.max_deliver {
            return Err(DeadLetterCause::Failed { failures, last: text::sanitize_reason(last) });
        }
        Ok(doubled(Duration::from_millis(500), previous_failures, MAX_RETRY_DELAY))
    }
}

/// How often a consumer with waiting events looks for changes, such as a new table, and retries a displaced row.
pub const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The maximum delay between two attempts, even if the system clock has been changed.
pub const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_back_off_and_end_in_a_dead_letter() {
        let policy = HandlerRetryPolicy::new(4);
        let delays: Vec<u128> = (0..3)
            .map(|previous_failures| policy.after_failure(previous_failures, "no such column").unwrap().as_millis())
            .collect();
        assert_eq!(delays, [500, 1_000, 2_000]);
        let last = policy.after_failure(3, "no such column").unwrap_err();
        assert_eq!(last, DeadLetterCause::Failed { failures: 4, last: "no such column".into() });
        assert!(
            matches!(Disposition::Dead(last).ack_action(), AckAction::Terminate { reason } if reason.contains("no such column"))
        );
    }

    #[test]
    fn failure_count_does_not_overflow() {
        let given_up = HandlerRetryPolicy::new(10).after_failure(u32::MAX, "x");
        assert!(matches!(given_up, Err(DeadLetterCause::Failed { failures: u32::MAX, .. })));
        assert!(HandlerRetryPolicy::new(0).after_failure(0, "x").is_err());
    }

    #[test]
    fn inbox_keeps_its_key_format() {
        let unprefixed = Some(false);
        let prefixed = Some(true);
        let new = None;
        assert_eq!(unprefixed_index(&[new, new]), Some(0));
        assert_eq!(unprefixed_index(&[prefixed, unprefixed]), Some(1), "the inboxes were reordered");
        assert_eq!(unprefixed_index(&[new, unprefixed]), Some(1), "a new inbox was added in front");
        assert_eq!(unprefixed_index(&[prefixed]), None, "the first inbox was removed");
        assert_eq!(unprefixed_index(&[prefixed, new]), None);
        assert_eq!(
            unprefixed_index(&[unprefixed, unprefixed]),
            Some(0),
            "one had replaced the other, and now both are configured"
        );
        assert_eq!(unprefixed_index(&[]), None);
    }
}
