//! Follows the outbox, and reports each event when it is published and each new error.
//!
//! Events are not published in `seq` order, so the feed remembers which ones are unfinished. The cost of a poll grows
//! with the backlog, not with the number of published events.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::{Connection, Row};

use outboxd_event::Seq;
use outboxd_store::outbox::generation::highest_seq;
use outboxd_store::schema::webhooks::{self, SUMMARY_MARKER};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::{optional_text, text};

const STEP: &str = "follow the outbox";

/// What has happened to an event.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FeedItem {
    Published,
    /// An attempt has failed at this webhook or at the stream. Unless it `is_final`, the event will be retried.
    Error {
        webhook: Option<String>,
        reason: String,
        is_final: bool,
    },
}

/// A position in the history of an outbox.
#[derive(Debug)]
pub struct Feed {
    /// The highest `seq` at the last poll.
    after: Seq,
    /// The events that were pending or failed then.
    unfinished: BTreeSet<Seq>,
    /// Their errors.
    errors: BTreeSet<(Seq, FeedItem)>,
}

impl Feed {
    /// Starts a feed that leaves out the events that are already published.
    pub fn start(conn: &Connection) -> Result<Self> {
        let _snapshot = conn.unchecked_transaction().step(STEP)?;
        Ok(Self { after: highest_seq(conn)?, unfinished: unfinished(conn)?, errors: BTreeSet::new() })
    }

    /// Returns what has happened since the last call, in `seq` order. After an error, nothing is skipped.
    pub fn poll(&mut self, conn: &Connection) -> Result<BTreeMap<Seq, Vec<FeedItem>>> {
        const NEW: &str = "SELECT seq FROM outbox_events WHERE seq > ?1";
        let _snapshot = conn.unchecked_transaction().step(STEP)?;
        let highest = highest_seq(conn)?;
        let unfinished = unfinished(conn)?;
        let errors = errors(conn)?;
        // A test suite may empty the outbox and reset its sequence.
        let after = if highest < self.after { 0 } else { self.after };
        let new: Vec<Seq> = conn.fetch_all(NEW, [after], |row| row.get(0)).step(STEP)?;
        let finished = self.unfinished.iter().chain(&new).filter(|seq| !unfinished.contains(seq));
        let mut changes: BTreeMap<_, _> = finished.map(|seq| (*seq, vec![FeedItem::Published])).collect();
        for (seq, error) in errors.difference(&self.errors) {
            changes.entry(*seq).or_default().push(error.clone());
        }
        *self = Self { after: highest, unfinished, errors };
        Ok(changes)
    }
}

fn unfinished(conn: &Connection) -> Result<BTreeSet<Seq>> {
    const SQL: &str = "SELECT seq FROM outbox_events WHERE status = 'pending'
        UNION ALL SELECT seq FROM outbox_events WHERE status = 'failed'";
    Ok(conn.fetch_all(SQL, [], |row| row.get::<_, Seq>(0)).step(STEP)?.into_iter().collect())
}

fn errors(conn: &Connection) -> Result<BTreeSet<(Seq, FeedItem)>> {
    const STREAM: &str = "SELECT seq, NULL, last_error, 0 FROM outbox_events
            WHERE status = 'pending' AND last_error IS NOT NULL AND stream IS NOT ?1
        UNION ALL SELECT seq, NULL, coalesce(last_error, ''), 1 FROM outbox_events
            WHERE status = 'failed' AND stream IS NOT ?1";
    const WEBHOOKS: &str = "SELECT seq, webhook, last_error, state = 'failed' FROM outboxd_webhook_deliveries
        WHERE last_error IS NOT NULL AND state <> 'discarded'";
    let mut errors = conn.fetch_all(STREAM, [SUMMARY_MARKER], read_error).step(STEP)?;
    if webhooks::exist(conn)? {
        errors.extend(conn.fetch_all(WEBHOOKS, [], read_error).step(STEP)?);
    }
    Ok(errors.into_iter().collect())
}

fn read_error(row: &Row<'_>) -> rusqlite::Result<(Seq, FeedItem)> {
    let webhook = optional_text(row, 1)?;
    let reason = text(row, 2)?.into_owned();
    Ok((row.get(0)?, FeedItem::Error { webhook, reason, is_final: row.get(3)? }))
}
