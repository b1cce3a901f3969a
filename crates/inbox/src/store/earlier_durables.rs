//! What the earlier durable consumers of an inbox have done with the messages that a new one reads again.
//!
//! | An earlier durable has read the message, and | The new durable |
//! |---|---|
//! | its event still waits, or holds its aggregate as a dead letter | skips it |
//! | it is a dead letter without content | processes it, in place of the dead letter |
//! | its dedupe record may have expired | skips it |
//! | it is any other dead letter | processes it, in place of the dead letter |
//! | none of these | processes it, so that its dedupe record decides |
//!
//! [`durables`] says which durables an inbox has had.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use rusqlite::{Connection, Row};

use crate::rules::admission::Verdict;
use crate::rules::expiry::ExpiryHorizon;
use crate::rules::fingerprint::Fingerprint;
use crate::store::{durables, messages, position, waiting};
use crate::types::{InboxPosition, InboxSettings};
use outboxd_event::Millis;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::sql_seq;

const STEP: &str = "read what the earlier durable consumers of the inbox have done";

/// A row that an earlier durable has stored for a message. The stream may have reused the sequence since.
#[derive(Clone, Copy, Debug)]
enum Leftover {
    Waiting(Option<Fingerprint>),
    DeadLetter(i64, Option<Fingerprint>),
    Emptied(i64),
}

/// The traces of the earlier durables in one batch.
#[derive(Debug, Default)]
pub(crate) struct EarlierDurables {
    /// For each durable, the sequences from its start to its position.
    sequences: Vec<RangeInclusive<u64>>,
    horizon: ExpiryHorizon,
    leftovers: HashMap<u64, Vec<Leftover>>,
}

impl EarlierDurables {
    /// Reads what is needed for the messages after the position `at`, up to `last_seq`.
    pub(crate) fn read(
        conn: &Connection,
        settings: &InboxSettings,
        at: &InboxPosition,
        last_seq: u64,
        now: Millis,
    ) -> Result<Self> {
        let ahead = durables::ahead_of(conn, settings, at)?;
        if ahead.is_empty() {
            return Ok(Self::default());
        }
        let pruned_until = meta::INBOX_PRUNED_UNTIL.get(conn)?;
        let horizon = ExpiryHorizon::for_new_durable(pruned_until, settings.dedupe_retention, now);
        let mut earlier = Self { horizon, ..Self::default() };
        let batch = (sql_seq(at.acked_seq), sql_seq(last_seq));
        for (durable, position) in ahead {
            let began_after = position::read_passed(conn, &durable)?.began_after(&at.stream_created);
            earlier.sequences.push(began_after.saturating_add(1)..=position);
            earlier.read_dead_letters(conn, &durable, batch)?;
        }
        earlier.read_waiting(conn, settings.stored_name(), batch)?;
        Ok(earlier)
    }

    fn read_dead_letters(&mut self, conn: &Connection, durable: &str, (after, last): (i64, i64)) -> Result<()> {
        const SQL: &str = "SELECT stream_seq, id, coalesce(source, ''), event_id, headers_json IS ?4,
                EXISTS (SELECT 1 FROM outboxd_inbox_waiting WHERE letter = inbox_events.id)
            FROM inbox_events WHERE state = 'dead' AND durable = ?1 AND stream_seq > ?2 AND stream_seq <= ?3";
        let read = |row: &Row<'_>| {
            let (seq, id, source, event_id, is_emptied, holds): (i64, i64, String, Option<String>, bool, bool) =
                row.try_into()?;
            let event = event_id.map(|event_id| Fingerprint::new(&source, &event_id));
            let leftover = match (is_emptied, holds) {
                (true, _) => Leftover::Emptied(id),
                (false, true) => Leftover::Waiting(event),
                (false, false) => Leftover::DeadLetter(id, event),
            };
            Ok((seq.unsigned_abs(), leftover))
        };
        for (seq, leftover) in conn.fetch_all(SQL, (durable, after, last, messages::EMPTIED), read).step(STEP)? {
            self.leftovers.entry(seq).or_default().push(leftover);
        }
        Ok(())
    }

    fn read_waiting(&mut self, conn: &Connection, inbox: &str, (after, last): (i64, i64)) -> Result<()> {
        const SQL: &str =
            "SELECT id FROM outboxd_inbox_waiting WHERE inbox = ?1 AND stream_seq > ?2 AND stream_seq <= ?3";
        let ids: Vec<i64> = conn.fetch_all(SQL, (inbox, after, last), |row| row.get(0)).step(STEP)?;
        for id in ids {
            let Some(row) = waiting::get(conn, id)? else { continue };
            let leftover = Leftover::Waiting(Fingerprint::of_message(&row.message));
            self.leftovers.entry(row.message.stream_seq).or_default().push(leftover);
        }
        Ok(())
    }

    pub(crate) fn judge(&self, message: &InboundMessage) -> Verdict {
        if !self.sequences.iter().any(|sequences| sequences.contains(&message.stream_seq)) {
            return Verdict::Process;
        }
        let is_expired = self.horizon.may_have_expired(message);
        let mut verdict = if is_expired { Verdict::Expired } else { Verdict::Process };
        let Some(leftovers) = self.leftovers.get(&message.stream_seq) else { return verdict };
        let event = Fingerprint::of_message(message);
        for leftover in leftovers {
            match *leftover {
                Leftover::Waiting(waiting) if waiting == event => return Verdict::StillWaiting,
                Leftover::Emptied(id) => verdict = Verdict::Replace(id),
                Leftover::DeadLetter(id, dead) if dead == event && !is_expired => verdict = Verdict::Replace(id),
                Leftover::Waiting(_) | Leftover::DeadLetter(..) => {}
            }
        }
        verdict
    }
}
