//! Keeps the inbox of a [new file](new_file) from losing the events of a twin, which have the inbox's own source.
//!
//! | A message | Result |
//! |---|---|
//! | has the own source, is unknown to the outbox, and was stored while this file was in use | the inbox stops |
//! | the same, but was stored earlier, like an event that a restore has lost | skipped, and the first is remembered |
//! | has the file's former source, and is known to the outbox | skipped |
//! | has any other source, and is read again after a [`rewind`] | skipped |
//! | any other | processed as usual |

use std::collections::BTreeSet;

use rusqlite::Transaction;
use serde::{Deserialize, Serialize};

use crate::rules::passed::millis;
use crate::rules::start::Progress;
use crate::store::position;
use crate::types::{Backlog, InboxSettings, MessageMarker, OwnEventsPolicy};
use outboxd_event::Seq;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::jetstream::stored_event::StoredEvent;
use outboxd_store::outbox::generation;
use outboxd_store::outbox::new_file::{self, NEW_FILE, NewFile, Phase};
use outboxd_store::schema::meta::{self, Cache, Family};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::lock_file;
use outboxd_store::sqlite::statements::CachedStatements;

pub const FIRST_UNKNOWN: Family<Cache<FirstUnknown>> = meta::INBOX_FIRST_UNKNOWN.typed();
pub const FORMER_SOURCE: Family<Cache<FormerSource>> = meta::INBOX_FORMER_SOURCE.typed();

/// The position before the first event that an inbox has skipped as its own, although the outbox does not know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstUnknown {
    stream_created: String,
    acked_seq: u64,
    last_seen: MessageMarker,
}

/// The source that a copy had before it got its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerSource {
    source: String,
    /// See [`NewFile::last_seq`].
    last_seq: Seq,
    /// The highest `seq` when the source changed. The copy has published no later event under the former source.
    highest_seq: Seq,
    /// The last message that the inbox had seen, if it has gone back since.
    rewound_from: Option<MessageMarker>,
}

/// What to do with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Process,
    SkipAsOwn,
    /// The inbox has processed the message before it went back.
    SkipAsSeen,
    /// The message is from a twin. The file has been marked as stopped.
    Stop,
}

/// Examines the messages of one batch.
pub(crate) struct TwinCheck<'a> {
    tx: &'a Transaction<'a>,
    settings: &'a InboxSettings,
    stream_created: &'a str,
    backlog: Backlog,
    new_file: Option<NewFile>,
    former: Option<FormerSource>,
}

impl<'a> TwinCheck<'a> {
    /// # Errors
    /// Returns [`StoreError::Conflict`] if a twin has stopped the file.
    pub(crate) fn read(
        tx: &'a Transaction<'a>,
        settings: &'a InboxSettings,
        stream_created: &'a str,
        backlog: Backlog,
    ) -> Result<Self> {
        let skips_own = settings.own_events == OwnEventsPolicy::Skip;
        let new_file = NEW_FILE.get(tx)?.filter(|file| skips_own && file.source == settings.own_source);
        if let Some(NewFile { source, phase: Phase::Stopped, .. }) = &new_file {
            return Err(StoreError::Conflict(format!("another database publishes under the source {source}")));
        }
        let new_file = new_file.filter(|file| file.phase != Phase::Confirmed);
        let former = FORMER_SOURCE.of(&settings.durable).get(tx)?;
        let former = former.filter(|former| skips_own && former.source != settings.own_source);
        Ok(Self { tx, settings, stream_created, backlog, new_file, former })
    }

    /// Examines the message that follows the position `acked_seq` and the message `last_seen`.
    pub(crate) fn examine(
        &self,
        message: &InboundMessage,
        acked_seq: u64,
        last_seen: MessageMarker,
    ) -> Result<Verdict> {
        if let Some(file) = &self.new_file
            && let Some(event) = StoredEvent::from_message(message, &file.source)
            && !new_file::accounts_for(self.tx, &event, file.last_seq)?
        {
            if self.is_from_twin(file, message, &event)? {
                new_file::change_phase(self.tx, &file.phase, Phase::Stopped)?;
                return Ok(Verdict::Stop);
            }
            self.remember(FirstUnknown { stream_created: self.stream_created.to_owned(), acked_seq, last_seen })?;
            return Ok(Verdict::SkipAsOwn);
        }
        let Some(former) = &self.former else { return Ok(Verdict::Process) };
        let is_seen = former
            .rewound_from
            .is_some_and(|last| message.stream_seq <= last.stream_seq && message.stored_at <= last.stored_at);
        Ok(match StoredEvent::from_message(message, &former.source) {
            Some(event) if event.seq > former.highest_seq => Verdict::Process,
            Some(event) if !new_file::accounts_for(self.tx, &event, former.last_seq)? => Verdict::Process,
            _ if is_seen => Verdict::SkipAsSeen,
            Some(_) => Verdict::SkipAsOwn,
            None => Verdict::Process,
        })
    }

    /// Returns whether an event without a row cannot be one that this database has published.
    fn is_from_twin(&self, file: &NewFile, message: &InboundMessage, event: &StoredEvent) -> Result<bool> {
        // A restore begins a new session, so the events that it has lost are in the backlog.
        let is_live = message.stream_seq > self.backlog.last_seq;
        if lock_file::has_leader(self.tx) {
            // Retention may already have deleted an event that the relay has published from this location.
            return Ok(is_live && !new_file::accounts_for(self.tx, event, generation::highest_seq(self.tx)?)?);
        }
        Ok(is_live || millis(MessageMarker::of(message)) > file.since)
    }

    fn remember(&self, first: FirstUnknown) -> Result<()> {
        let key = FIRST_UNKNOWN.of(&self.settings.durable);
        let is_earliest = key
            .get(self.tx)?
            .is_none_or(|known| known.stream_created != first.stream_created || known.acked_seq > first.acked_seq);
        if is_earliest { key.set(self.tx, &first) } else { Ok(()) }
    }
}

/// Prepares the inboxes of a copy that has got its own source. Each goes back to the first event of the original that it
/// has skipped. `configured` are the durables of the configuration, which may have no position yet.
pub fn rewind(tx: &Transaction<'_>, file: &NewFile, configured: &[String]) -> Result<()> {
    const DURABLES: &str = "SELECT durable FROM outboxd_inbox_position";
    let mut durables: BTreeSet<String> =
        tx.fetch_all(DURABLES, [], |row| row.get(0)).step("list the inbox positions")?.into_iter().collect();
    durables.extend(configured.iter().cloned());
    let highest_seq = generation::highest_seq(tx)?;
    for durable in &durables {
        let rewound_from = go_back(tx, durable)?;
        let former = FormerSource { source: file.source.clone(), last_seq: file.last_seq, highest_seq, rewound_from };
        FORMER_SOURCE.of(durable).set(tx, &former)?;
    }
    Ok(())
}

/// Returns the last message that the consumer had seen, if it has gone back.
fn go_back(tx: &Transaction<'_>, durable: &str) -> Result<Option<MessageMarker>> {
    let Some(first) = FIRST_UNKNOWN.of(durable).get(tx)? else { return Ok(None) };
    let Some(Progress { position, mut passed }) = position::read_progress(tx, durable)? else { return Ok(None) };
    let has_passed_it = position.stream_created == first.stream_created && position.acked_seq > first.acked_seq;
    if !has_passed_it {
        return Ok(None);
    }
    passed.go_back_to(first.acked_seq);
    position::write_passed(tx, durable, &passed)?;
    position::go_back(tx, durable, first.acked_seq, first.last_seen)?;
    Ok(Some(position.last_seen))
}

/// Moves the records of the durable consumer `from` to another one.
pub(super) fn transfer(tx: &Transaction<'_>, from: &str, to: &str) -> Result<()> {
    if let Some(first) = FIRST_UNKNOWN.of(from).get(tx)? {
        FIRST_UNKNOWN.of(to).set(tx, &first)?;
    }
    if let Some(former) = FORMER_SOURCE.of(from).get(tx)? {
        FORMER_SOURCE.of(to).set(tx, &former)?;
    }
    FIRST_UNKNOWN.of(from).delete(tx)?;
    FORMER_SOURCE.of(from).delete(tx)
}
