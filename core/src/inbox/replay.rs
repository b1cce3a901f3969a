//! Replays: an inbox reads its stream again up to its position, and runs the handlers for a selection of the events.
//!
//! A replay changes nothing outside its selection, and runs each selected event once. [`admission`](super::admission)
//! has the rule for each message.
//!
//! - The position never moves back. A [`Replay`] has its own cursor, which commits with each batch.
//! - A session starts at the cursor, so later events wait until the replay has ended.
//! - A batch is refused unless it continues from the cursor. That fences the batches of an earlier session.
//! - Deleting the record is always safe. The inbox then continues at its position.
//! - The record of an interrupted replay moves to another key, where it only serves as a report.

mod evidence;
pub mod preview;
pub mod selection;

use rusqlite::{Connection, Transaction};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::event::{Millis, time};
use crate::inbox::admission::SkipReason;
use crate::inbox::inboxes::{Inbox, Inboxes};
use crate::inbox::types::{HandlerAction, InboxPosition, MessageMarker};
use crate::inbox::{position, waiting};
use crate::jetstream::subject;
use crate::outbox::audit;
use crate::schema::meta::{self, Family, Json, Key};
use crate::sqlite::error::{Result, StoreError};
use crate::text;
pub(super) use evidence::{Evidence, Findings, GivenUpCache, deferral_key};
use preview::Refusal;
use selection::Selection;

pub(crate) const REPLAYS: Family<Json<Replay>> = meta::INBOX_REPLAY.typed();
pub(crate) const INTERRUPTED: Family<Json<Replay>> = meta::INBOX_INTERRUPTED_REPLAY.typed();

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
    stream_created: String,
    last_seen: MessageMarker,
    /// A message with a later timestamp has reused its sequence.
    pub(super) stored_until: i64,
    /// The dedupe records up to this time are from before the replay. All new ones get a later time.
    pub(super) old_until: Millis,
    pub(super) expected: Expected,
    pub counts: ReplayCounts,
    /// Set if the replay has stopped without running all of its events.
    pub interruption: Option<Interruption>,
}

/// What the preview has found, and the replay has yet to meet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Expected {
    /// The position up to which the preview has read.
    pub until_seq: u64,
    /// The selected messages between the cursor and that position.
    pub messages: u64,
    /// The pattern of each handler that gets events, and the digest of its action.
    pub handlers: Vec<(String, u64)>,
    pub filter_subjects: Vec<String>,
}

impl Expected {
    /// Returns whether the handler for which an event was selected is gone. It may have been corrected, or have got
    /// another pattern, but a different handler that also matches is no substitute.
    pub(super) fn has_lost_handler(&self, inbox: &Inbox, event_type: &str) -> bool {
        let is_configured = |pattern: &str| inbox.settings.handlers.iter().any(|(current, _)| current == pattern);
        let is_gone =
            |(pattern, _): &&(String, u64)| text::matches_pattern(pattern, event_type) && !is_configured(pattern);
        let current_action = || inbox.configured_action(event_type).map(HandlerAction::digest);
        self.handlers.iter().filter(is_gone).any(|(_, action)| current_action() != Some(*action))
    }

    fn has_lost_subjects(&self, inbox: &Inbox) -> bool {
        self.filter_subjects.iter().any(|filter| !subject::covers(&inbox.settings.filter_subjects, filter))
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
    pub(super) fn add(&mut self, reason: SkipReason) {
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
    #[error("the stream has removed its oldest messages before the replay reached them")]
    MessagesRemoved,
    #[error("the handler of a selected event was removed, or its event_type was changed")]
    HandlerRemoved,
    #[error("inbox.filter_subjects no longer has all of the subjects that it had at the command")]
    FilterNarrowed,
}

impl Replay {
    /// Returns why the replay cannot continue for a durable at this position, if it cannot.
    pub(super) fn conflict_with(&self, durable: &str, position: &InboxPosition) -> Option<Interruption> {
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

    /// Returns the time for a new dedupe record, which is after that of every old one even if the clock has gone back.
    pub(super) fn record_time(&self, now: Millis) -> Millis {
        now.max(self.old_until.saturating_add(1))
    }

    pub(super) fn write(&self, tx: &Transaction<'_>, inbox: &Inbox) -> Result<()> {
        if self.interruption.is_none() {
            return REPLAYS.of(inbox.name()).set(tx, self);
        }
        REPLAYS.of(inbox.name()).delete(tx)?;
        INTERRUPTED.of(inbox.name()).set(tx, self)
    }
}

/// Returns the inbox's replay in progress.
pub fn read_running(conn: &Connection, inbox: &Inbox) -> Result<Option<Replay>> {
    REPLAYS.of(inbox.name()).get(conn)
}

/// A replay whose [preview] has found no reason to refuse it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayOrder {
    pub durable: String,
    selection: Selection,
    stream_created: String,
    /// The sequence before the first selected message.
    after_seq: u64,
    expected: Expected,
    /// The latest timestamp of the messages that the preview has read.
    stored_until: i64,
    newest_record: Option<Millis>,
    pruned_until: Option<Millis>,
    /// See [`Inbox::handler_digest`].
    handlers: u64,
}

/// Stores a replay that ends at the inbox's position, and records it in the audit log.
///
/// # Errors
/// Returns [`StoreError::Refused`] if something has changed since the preview.
pub fn begin(tx: &Transaction<'_>, inbox: &Inbox, order: &ReplayOrder, actor: &str, now: Millis) -> Result<Replay> {
    if inbox.handler_digest() != order.handlers {
        return Err(Refusal::OtherHandlers.into());
    }
    if order.expected.has_lost_subjects(inbox) {
        return Err(Refusal::OtherFilter.into());
    }
    let position = check_inbox(tx, inbox)?;
    if position.stream_created != order.stream_created || position.acked_seq < order.expected.until_seq {
        return Err(Refusal::StreamChanged.into());
    }
    // Repeats raise the counters from which the preview has derived this time.
    if !meta::INBOX_PRUNED_UNTIL.exists(tx)? {
        meta::INBOX_PRUNED_UNTIL.set(tx, order.pruned_until.unwrap_or(0))?;
    }
    let replay = Replay {
        durable: order.durable.clone(),
        selection: order.selection.clone(),
        started_at: now,
        began_after: order.after_seq,
        cursor: order.after_seq,
        end: position.acked_seq,
        stream_created: position.stream_created,
        last_seen: position.last_seen,
        stored_until: order.stored_until.max(position.last_seen.stored_at),
        old_until: order.newest_record.map_or(now, |newest| newest.max(now)),
        expected: order.expected.clone(),
        counts: ReplayCounts::default(),
        interruption: None,
    };
    replay.write(tx, inbox)?;
    let interrupted = INTERRUPTED.of(inbox.name());
    if decoded(interrupted.get(tx))?.is_some_and(|earlier| replay.selection.covers(&earlier.selection)) {
        interrupted.delete(tx)?;
    }
    let detail = format!("{}; sequences {} to {}", replay.selection, replay.cursor + 1, replay.end);
    audit::write(tx, actor, "inbox replay", &replay.durable, &detail)?;
    Ok(replay)
}

/// Makes the checks that need only the database, and returns the position.
fn check_inbox(conn: &Connection, inbox: &Inbox) -> Result<InboxPosition> {
    let durable = &inbox.settings.durable;
    if read_running(conn, inbox)?.is_some_and(|running| running.durable == *durable) {
        return Err(Refusal::AlreadyRunning { durable: durable.clone() }.into());
    }
    if waiting::exists(conn, inbox.name(), None)? {
        return Err(Refusal::EventsWait.into());
    }
    position::read(conn, durable)?.ok_or_else(|| Refusal::NeverRan { durable: durable.clone() }.into())
}

/// Checks the replay at the start of a session, after the position has been compared with the stream. Interrupts it if
/// the position has changed, the filter is narrower, or the session has met an `obstacle`. Returns its new state.
pub fn resume(tx: &Transaction<'_>, inbox: &Inbox, obstacle: Option<Interruption>) -> Result<Option<Replay>> {
    let Some(mut replay) = read_running(tx, inbox)? else { return Ok(None) };
    let durable = &inbox.settings.durable;
    let conflict = match position::read(tx, durable)? {
        Some(position) => replay.conflict_with(durable, &position),
        None => Some(Interruption::PositionChanged),
    };
    let narrowed = replay.expected.has_lost_subjects(inbox).then_some(Interruption::FilterNarrowed);
    replay.interruption = conflict.or(narrowed).or(obstacle);
    if replay.interruption.is_some() {
        replay.write(tx, inbox)?;
    }
    Ok(Some(replay))
}

/// Returns the key of a durable's replay in progress, or else of its interrupted one. The durable need not be configured
/// any more.
fn find(conn: &Connection, inboxes: &Inboxes, durable: &str) -> Result<Option<Key<Json<Replay>>>> {
    let own = inboxes.get(durable).map(|inbox| inbox.name());
    for family in [REPLAYS, INTERRUPTED] {
        for name in family.list(conn)? {
            let key = family.of(&name);
            if own == Some(&*name) || decoded(key.get(conn))?.is_some_and(|replay| replay.durable == durable) {
                return Ok(Some(key));
            }
        }
    }
    Ok(None)
}

/// Returns the replay that [`cancel`] would end. It is empty if its record cannot be decoded.
pub fn to_cancel(conn: &Connection, inboxes: &Inboxes, durable: &str) -> Result<Option<ReplayStatus>> {
    let Some(key) = find(conn, inboxes, durable)? else { return Ok(None) };
    Ok(Some(decoded(key.get(conn))?.as_ref().map(ReplayStatus::from).unwrap_or_default()))
}

/// Deletes the record of a durable's replay, and returns how far it had got.
pub fn cancel(tx: &Transaction<'_>, inboxes: &Inboxes, durable: &str, actor: &str) -> Result<Option<ReplayStatus>> {
    let (Some(key), Some(status)) = (find(tx, inboxes, durable)?, to_cancel(tx, inboxes, durable)?) else {
        return Ok(None);
    };
    key.delete(tx)?;
    let detail = format!("{}; stopped after sequence {} of {}", status.selection, status.replayed_seq, status.end_seq);
    audit::write(tx, actor, "inbox replay cancel", durable, &detail)?;
    Ok(Some(status))
}

/// Takes a record that cannot be decoded as absent. The statistics report it.
fn decoded(record: Result<Option<Replay>>) -> Result<Option<Replay>> {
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
