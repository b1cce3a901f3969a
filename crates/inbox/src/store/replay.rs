//! Replays: an inbox reads its stream again up to its position, and runs the handlers for a selection of the events.
//!
//! A replay changes nothing outside its selection, and runs each selected event once.
//! [`admission`](crate::rules::admission) has the rule for each message.
//!
//! - The position never moves back. A [`Replay`] has its own cursor, which commits with each batch.
//! - A session starts at the cursor, so later events wait until the replay has ended.
//! - A batch is refused unless it continues from the cursor. That fences the batches of an earlier session.
//! - Events that were waiting keep their rows, and [take their turn](super::waiting::unreached) in the stream's order.
//! - If few messages are selected, the record lists their sequences, and the session fetches only those. Such a batch has
//!   gaps, so it names its replay, and no other accepts it.
//! - Deleting the record is always safe. The inbox then continues at its position.
//! - The record of an interrupted replay moves to another key, where it only serves as a report.

use rusqlite::{Connection, Transaction};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::rules::admission::SkipReason;
use crate::rules::digest;
use crate::rules::fingerprint::Fingerprint;
use crate::rules::selection::Selection;
use crate::store::position;
use crate::store::waiting::unreached::{EarlierRows, Unreached};
use crate::types::{HandlerAction, InboxPosition, InboxSettings, MessageMarker};
use outboxd_event::jetstream::subject;
use outboxd_event::{Millis, text, time};
use outboxd_store::schema::meta::{self, Family, Json};
use outboxd_store::sqlite::error::{Result, StoreError};

pub const REPLAYS: Family<Json<Replay>> = meta::INBOX_REPLAY.typed();
pub const INTERRUPTED: Family<Json<Replay>> = meta::INBOX_INTERRUPTED_REPLAY.typed();

/// The stored state of an inbox's replay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replay {
    pub durable: String,
    pub selection: Selection,
    pub started_at: Millis,
    /// The cursor's first value.
    pub began_after: u64,
    /// The messages up to this sequence have been replayed.
    pub cursor: u64,
    /// The position at the command. It must stay the same, like the next two fields.
    pub end: u64,
    pub(crate) stream_created: String,
    pub(crate) last_seen: MessageMarker,
    /// A message with a later timestamp has reused its sequence.
    pub(crate) stored_until: i64,
    /// The dedupe records up to this time are from before the replay. All new ones get a later time.
    pub(crate) old_until: Millis,
    pub(crate) expected: Expected,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) earlier_rows: Option<EarlierRows>,
    pub counts: ReplayCounts,
    /// Set if the replay has stopped without running all of its events.
    pub interruption: Option<Interruption>,
}

/// What the preview has found, and the replay has yet to meet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Expected {
    /// The position up to which the preview has read.
    pub until_seq: u64,
    /// The selected messages between the cursor and that position.
    pub messages: u64,
    /// The sequences of all selected messages, in order, or none if reading the stream is as fast as fetching them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sequences: Vec<u64>,
    /// The pattern of each handler that gets events, and the digest of its action.
    pub handlers: Vec<(String, u64)>,
    pub filter_subjects: Vec<String>,
}

impl Expected {
    /// Returns whether the handler for which an event was selected is gone. It may have been corrected, or have got
    /// another pattern, but a different handler that also matches is no substitute. `action` is that of
    /// the handler which gets the event now.
    pub(crate) fn has_lost_handler(
        &self,
        settings: &InboxSettings,
        event_type: &str,
        action: Option<&HandlerAction>,
    ) -> bool {
        let is_configured = |pattern: &str| settings.handlers.iter().any(|(current, _)| current == pattern);
        let is_gone =
            |(pattern, _): &&(String, u64)| text::matches_pattern(pattern, event_type) && !is_configured(pattern);
        self.handlers.iter().filter(is_gone).any(|(_, expected)| action.map(digest::of_action) != Some(*expected))
    }

    pub(crate) fn has_lost_subjects(&self, settings: &InboxSettings) -> bool {
        self.filter_subjects.iter().any(|filter| !subject::covers(&settings.filter_subjects, filter))
    }
}

/// What a replay has done with the selected events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplayCounts {
    /// The events that went to their handlers, including those of the next two fields.
    pub events: u64,
    pub unchanged: u64,
    /// The events that had to wait, or became dead letters.
    pub deferred: u64,
    pub skipped: SkipCounts,
}

/// The selected events that a replay leaves out, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SkipCounts {
    /// They have been applied.
    pub applied: u64,
    /// No handler gets them, or they are own events that the inbox skips.
    pub no_handler: u64,
    /// An operator has discarded them.
    pub discarded: u64,
    /// Another program has recorded them in `processed_events`.
    pub classic: u64,
    /// Their deduplication records may have expired.
    pub expired: u64,
}

impl SkipCounts {
    pub(crate) fn add(&mut self, reason: SkipReason) {
        match reason {
            SkipReason::Applied => self.applied += 1,
            SkipReason::NoHandler | SkipReason::TableHandler => self.no_handler += 1,
            SkipReason::GivenUp => self.discarded += 1,
            SkipReason::Classic => self.classic += 1,
            SkipReason::Expired => self.expired += 1,
            // The event is counted with its first message.
            SkipReason::Taken | SkipReason::Passed => {}
        }
    }
}

/// Why a replay has stopped without running all of its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Interruption {
    #[error("the stream was replaced or has lost messages")]
    StreamChanged,
    #[error("the inbox has another durable")]
    DurableChanged,
    #[error("the inbox has continued without it, as an earlier release does")]
    PositionChanged,
    #[error("the stream now drops acknowledged messages")]
    StreamDropsMessages,
    #[error("the NATS user may not delete the durable consumer, which has to be recreated")]
    ConsumerKept,
    #[error("the stream has removed messages before the replay reached them")]
    MessagesRemoved,
    #[error("the handler of a selected event was removed, or its event_type was changed")]
    HandlerRemoved,
    #[error("inbox.filter_subjects no longer has all of the subjects that it had at the command")]
    FilterNarrowed,
}

impl Replay {
    /// Returns why the replay cannot continue for a durable at this position, if it cannot.
    pub(crate) fn conflict_with(&self, durable: &str, position: &InboxPosition) -> Option<Interruption> {
        if self.durable != durable {
            Some(Interruption::DurableChanged)
        } else if self.stream_created != position.stream_created {
            Some(Interruption::StreamChanged)
        } else if self.end < position.acked_seq {
            Some(Interruption::PositionChanged)
        } else if self.end > position.acked_seq || self.last_seen != position.last_seen {
            Some(Interruption::StreamChanged)
        } else {
            None
        }
    }

    /// Returns the selected sequences between the cursor and the end of the preview. Returns `None` if they are not
    /// listed, or the cursor has passed that end.
    pub fn listed_sequences(&self) -> Option<&[u64]> {
        let Expected { sequences, until_seq, .. } = &self.expected;
        let passed = sequences.partition_point(|seq| *seq <= self.cursor);
        let is_listed = !sequences.is_empty() && self.cursor < *until_seq;
        is_listed.then(|| &sequences[passed..])
    }

    /// Returns the sequences after the cursor. Returns `None` if no waiting event can have one of them.
    pub(crate) fn unreached(&self) -> Option<Unreached> {
        self.unreached_from(self.cursor + 1)
    }

    /// Like [`Self::unreached`], for a cursor that has passed everything before `first`.
    pub(crate) fn unreached_from(&self, first: u64) -> Option<Unreached> {
        let earlier_rows = self.earlier_rows?;
        Some(Unreached { sequences: first..=self.end, began_after: self.began_after, earlier_rows })
    }

    /// Returns the number of selected messages that the command has counted and the finished replay has not met.
    pub fn shortfall(&self) -> u64 {
        if self.interruption == Some(Interruption::MessagesRemoved) { self.expected.messages } else { 0 }
    }

    /// Returns the time for a new dedupe record, which is after that of every old one even if the clock has gone back.
    pub(crate) fn record_time(&self, now: Millis) -> Millis {
        now.max(self.old_until.saturating_add(1))
    }

    pub(crate) fn write(&self, tx: &Transaction<'_>, settings: &InboxSettings) -> Result<()> {
        if self.interruption.is_none() {
            return REPLAYS.of(settings.stored_name()).set(tx, self);
        }
        REPLAYS.of(settings.stored_name()).delete(tx)?;
        INTERRUPTED.of(settings.stored_name()).set(tx, self)
    }
}

/// Returns the key of the record that a replay writes to `processed_events` for an event that has to wait or becomes a
/// dead letter. Such an event has no dedupe record, so its next message in the stream would run it again. The tab makes
/// this the key of no event.
pub(crate) fn deferral_key(settings: &InboxSettings, event: Fingerprint) -> String {
    format!("replayed\t{}\t{event}", settings.stored_name())
}

/// Returns the inbox's replay in progress.
pub fn read_running(conn: &Connection, settings: &InboxSettings) -> Result<Option<Replay>> {
    REPLAYS.of(settings.stored_name()).get(conn)
}

/// Returns the [unreached](Replay::unreached) sequences of the inbox's replay in progress.
pub(crate) fn read_unreached(conn: &Connection, settings: &InboxSettings) -> Result<Option<Unreached>> {
    Ok(read_running(conn, settings)?.and_then(|replay| replay.unreached()))
}

/// Checks the replay at the start of a session, after the position has been compared with the stream. Interrupts it if
/// the position has changed, the filter is narrower, or the session has met an `obstacle`. Returns its new state.
pub fn resume(
    tx: &Transaction<'_>,
    settings: &InboxSettings,
    obstacle: Option<Interruption>,
) -> Result<Option<Replay>> {
    let Some(mut replay) = read_running(tx, settings)? else { return Ok(None) };
    let durable = &settings.durable;
    let conflict = match position::read(tx, durable)? {
        Some(position) => replay.conflict_with(durable, &position),
        None => Some(Interruption::PositionChanged),
    };
    let narrowed = replay.expected.has_lost_subjects(settings).then_some(Interruption::FilterNarrowed);
    replay.interruption = conflict.or(narrowed).or(obstacle);
    if replay.interruption.is_some() {
        replay.write(tx, settings)?;
    }
    Ok(Some(replay))
}

/// Takes a record that cannot be decoded as absent. The statistics report it.
pub(crate) fn decoded(record: Result<Option<Replay>>) -> Result<Option<Replay>> {
    match record {
        Err(StoreError::Unreadable(_)) => Ok(None),
        record => record,
    }
}

/// The progress of a replay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReplayStatus {
    /// The options of the command, such as `--all --again`.
    pub selection: String,
    /// When the command was given, in RFC 3339.
    pub started_at: String,
    /// The first stream sequence of the replay.
    pub first_seq: u64,
    /// The messages up to this sequence have been replayed.
    pub replayed_seq: u64,
    /// The last sequence of the replay. Later messages wait until it is reached.
    pub end_seq: u64,
    /// The events that have gone to their handlers so far.
    pub events: u64,
    /// Why the replay has stopped without running all of its events. Empty if it has not.
    pub interrupted: String,
    /// If it was interrupted because the stream has removed selected messages, their number. Otherwise 0.
    pub missing_messages: u64,
}

impl From<&Replay> for ReplayStatus {
    fn from(replay: &Replay) -> Self {
        Self {
            selection: replay.selection.to_string(),
            started_at: time::rfc3339(replay.started_at),
            first_seq: replay.began_after + 1,
            replayed_seq: replay.cursor,
            end_seq: replay.end,
            events: replay.counts.events,
            interrupted: replay.interruption.map(|why| why.to_string()).unwrap_or_default(),
            missing_messages: replay.shortfall(),
        }
    }
}

/// Returns the replays of all inboxes: first those in progress, and then the interrupted ones.
pub fn list(conn: &Connection) -> Result<Vec<Replay>> {
    let mut replays = Vec::new();
    for family in [REPLAYS, INTERRUPTED] {
        for name in family.list(conn)? {
            replays.extend(decoded(family.of(name).get(conn))?);
        }
    }
    Ok(replays)
}
