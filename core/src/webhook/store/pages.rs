//! Rows of `outboxd_meta` that each describe a fixed range of events at one webhook.

use rusqlite::{Connection, Transaction};

use crate::event::Seq;
use crate::schema::meta_set;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

const WRITE: &str = "record what has become of events at a webhook";

/// One kind of such pages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pages {
    pub(super) name: &'static str,
    /// The number of consecutive values of `seq` that a page covers.
    pub(super) events: Seq,
}

impl Pages {
    /// Returns the first `seq` of the page that covers an event.
    pub(super) fn start(self, seq: Seq) -> Seq {
        seq - seq.rem_euclid(self.events)
    }

    /// Returns the prefix of a webhook's keys, which can be a key itself.
    pub(super) fn prefix(self, webhook: &str) -> String {
        format!("{}:{webhook}:", self.name)
    }

    /// The keys of one webhook sort by `seq`.
    fn key(self, webhook: &str, seq: Seq) -> String {
        format!("{}{:019}", self.prefix(webhook), self.start(seq))
    }

    /// Returns the page that covers an event. A missing one is empty.
    pub(super) fn read(self, conn: &Connection, webhook: &str, seq: Seq) -> Result<Vec<u8>> {
        const SQL: &str = "SELECT value FROM outboxd_meta WHERE key = ?1";
        let page = conn.fetch_optional(SQL, [self.key(webhook, seq)], |row| Ok(row.get(0).ok()));
        Ok(page.step("read what has become of events at a webhook")?.flatten().unwrap_or_default())
    }

    pub(super) fn write(self, tx: &Transaction<'_>, webhook: &str, seq: Seq, page: &[u8]) -> Result<()> {
        meta_set(tx, &self.key(webhook, seq), page)
    }

    /// Deletes those of the pages from one event to another that cover no event any more.
    pub(super) fn delete_unused(self, tx: &Transaction<'_>, webhook: &str, first: Seq, last: Seq) -> Result<()> {
        const SQL: &str = "DELETE FROM outboxd_meta WHERE key BETWEEN ?1 AND ?2 AND NOT EXISTS (
            SELECT 1 FROM outbox_events
            WHERE seq BETWEEN CAST(substr(key, -19) AS INTEGER) AND CAST(substr(key, -19) AS INTEGER) + ?3)";
        let values = (self.key(webhook, first), self.key(webhook, last), self.events - 1);
        tx.execute_cached(SQL, values).map(drop).step(WRITE)
    }

    pub(super) fn delete_all(self, tx: &Transaction<'_>, webhook: &str) -> Result<()> {
        const SQL: &str = "DELETE FROM outboxd_meta WHERE key BETWEEN ?1 AND ?2";
        tx.execute_cached(SQL, [self.prefix(webhook), self.key(webhook, Seq::MAX)]).map(drop).step(WRITE)
    }
}
