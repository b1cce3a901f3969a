//! Rows of `outboxd_meta` that each describe a fixed range of events at one webhook.

use rusqlite::{Connection, Transaction};

use outboxd_event::Seq;
use outboxd_store::schema::meta::{Blob, Family, Key};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const WRITE: &str = "record what has become of events at a webhook";

/// One kind of such pages.
pub(super) struct Pages {
    pub(super) keys: Family<Blob>,
    /// The number of consecutive values of `seq` that a page covers.
    pub(super) events: Seq,
}

impl Pages {
    /// Returns the first `seq` of the page that covers an event.
    pub(super) fn start(&self, seq: Seq) -> Seq {
        seq - seq.rem_euclid(self.events)
    }

    /// The keys of one webhook sort by `seq`.
    fn key(&self, webhook: &str, seq: Seq) -> Key<Blob> {
        self.keys.of(format_args!("{webhook}:{:019}", self.start(seq)))
    }

    /// Returns the page that covers an event. A missing one is empty.
    pub(super) fn read(&self, conn: &Connection, webhook: &str, seq: Seq) -> Result<Vec<u8>> {
        Ok(self.key(webhook, seq).get(conn)?.unwrap_or_default())
    }

    pub(super) fn write(&self, tx: &Transaction<'_>, webhook: &str, seq: Seq, page: &[u8]) -> Result<()> {
        self.key(webhook, seq).set(tx, page)
    }

    /// Deletes those of the pages from one event to another that cover no event any more.
    pub(super) fn delete_unused(&self, tx: &Transaction<'_>, webhook: &str, first: Seq, last: Seq) -> Result<()> {
        const SQL: &str = "DELETE FROM outboxd_meta WHERE key BETWEEN ?1 AND ?2 AND NOT EXISTS (
            SELECT 1 FROM outbox_events
            WHERE seq BETWEEN CAST(substr(key, -19) AS INTEGER) AND CAST(substr(key, -19) AS INTEGER) + ?3)";
        let [first, last] = [first, last].map(|seq| self.key(webhook, seq));
        let values = (first.name(), last.name(), self.events - 1);
        tx.execute_cached(SQL, values).map(drop).step(WRITE)
    }

    /// Moves up to `limit` pages to another webhook, and returns whether none is left.
    pub(super) fn transfer(&self, tx: &Transaction<'_>, from: &str, to: &str, limit: u32) -> Result<bool> {
        const SQL: &str = "UPDATE OR REPLACE outboxd_meta SET key = ?3 || substr(key, length(?1) + 1)
            WHERE key IN (SELECT key FROM outboxd_meta WHERE key BETWEEN ?1 AND ?2 LIMIT ?4)";
        let [old_prefix, new_prefix] = [from, to].map(|webhook| self.keys.of(format_args!("{webhook}:")));
        let last = self.key(from, Seq::MAX);
        let moved = tx.execute_cached(SQL, (old_prefix.name(), last.name(), new_prefix.name(), limit)).step(WRITE)?;
        Ok(moved < limit as usize)
    }

    pub(super) fn delete_all(&self, tx: &Transaction<'_>, webhook: &str) -> Result<()> {
        const SQL: &str = "DELETE FROM outboxd_meta WHERE key BETWEEN ?1 AND ?2";
        let first = self.keys.of(format_args!("{webhook}:"));
        tx.execute_cached(SQL, [first.name(), self.key(webhook, Seq::MAX).name()]).map(drop).step(WRITE)
    }
}
