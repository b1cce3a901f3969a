//! Collects what the database knows about a replayed event. The preview and the replay use the same evidence.

use std::sync::Arc;

use rusqlite::Connection;

use crate::handlers::copier;
use crate::handlers::inboxes::Inbox;
use crate::rules::admission::{HandlerKind, Record, ReplayFacts};
use crate::rules::expiry::ExpiryHorizon;
use crate::rules::fingerprint::Fingerprint;
use crate::store::dedupe_records::DedupeRecords;
use crate::store::given_up_index::GivenUpIndex;
use crate::store::replay::deferral_key;
use crate::store::waiting::index::{RowPosition, WaitingIndex};
use crate::store::waiting::unreached::Unreached;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::{Millis, time};
use outboxd_store::sqlite::error::Result;

/// What is known about one event.
#[derive(Debug)]
pub(crate) struct Findings {
    pub facts: ReplayFacts,
    /// The ids of its dead letters.
    pub dead_letters: Vec<i64>,
    /// The rows in which it waits.
    pub waiting_rows: Vec<RowPosition>,
}

/// The evidence within one transaction.
pub(crate) struct Evidence<'a> {
    conn: &'a Connection,
    inbox: &'a Inbox,
    given_up: GivenUpIndex<'a>,
    waiting: Arc<WaitingIndex>,
    is_again: bool,
    old_until: String,
    horizon: ExpiryHorizon,
}

impl<'a> Evidence<'a> {
    /// The dedupe records up to `old_until` are old, and those up to `pruned_until` may have been deleted.
    pub(crate) fn read(
        conn: &'a Connection,
        inbox: &'a Inbox,
        is_again: bool,
        old_until: Millis,
        pruned_until: Option<Millis>,
    ) -> Result<Self> {
        let given_up = inbox.given_up.read(conn, &inbox.settings, old_until)?;
        let waiting = inbox.waiting_index.read(conn, inbox.name(), old_until)?;
        let old_until = time::format_stored(old_until);
        let horizon = ExpiryHorizon::of_deleted_records(pruned_until);
        Ok(Self { conn, inbox, given_up, waiting, is_again, old_until, horizon })
    }

    pub(crate) fn examine(
        &self,
        records: &DedupeRecords<'_>,
        message: &InboundMessage,
        event: &InboundEvent<'_>,
        unreached: Option<&Unreached>,
    ) -> Result<Findings> {
        let handler = self.handler_kind(event);
        let facts = ReplayFacts { is_again: self.is_again, handler, ..ReplayFacts::default() };
        let mut found = Findings { facts, dead_letters: Vec::new(), waiting_rows: Vec::new() };
        if handler != HandlerKind::Other {
            return Ok(found);
        }
        found.facts.record = self.record(records, event)?;
        if found.facts.record == Record::None {
            found.facts.may_have_expired = self.horizon.may_have_expired(message);
        }
        let given_up = self.given_up.find(self.conn, message, event)?;
        found.facts.is_discarded = given_up.is_discarded;
        found.facts.is_dead_letter = !given_up.dead_letters.is_empty();
        found.dead_letters = given_up.dead_letters;
        found.waiting_rows = self.waiting.find(self.conn, Fingerprint::of(event), unreached)?;
        found.facts.is_waiting = !found.waiting_rows.is_empty();
        Ok(found)
    }

    fn handler_kind(&self, event: &InboundEvent<'_>) -> HandlerKind {
        // The markers of a resync are meant for table handlers alone.
        if self.inbox.skips_as_own(event) || copier::announced_type(event).is_some() {
            return HandlerKind::None;
        }
        match self.inbox.handler(&event.event_type).filter(|handler| handler.accepts(self.conn, event)) {
            None => HandlerKind::None,
            Some(_) if self.inbox.table_target(&event.event_type).is_some() => HandlerKind::Table,
            Some(_) => HandlerKind::Other,
        }
    }

    fn record(&self, records: &DedupeRecords<'_>, event: &InboundEvent<'_>) -> Result<Record> {
        if records.has_older_format(&self.inbox.settings, event)? {
            return Ok(Record::Classic);
        }
        let record = records.classify(&self.inbox.dedupe_key(event), &self.old_until)?;
        if record != Record::None {
            return Ok(record);
        }
        let deferral =
            records.classify(&deferral_key(&self.inbox.settings, Fingerprint::of(event)), &self.old_until)?;
        Ok(if deferral == Record::New { Record::New } else { Record::None })
    }
}
