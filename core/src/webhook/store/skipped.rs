//! Records which events a webhook finished without a request, because they belong to a resync or its `filter` or
//! `event_types` left them out.
//!
//! Nothing else tells them from delivered events: neither has a delivery row, and evaluating the filter again would be
//! wrong once it has changed. The record has one bit per `seq`, in pages that are rows of `outboxd_meta`. It is kept
//! from the moment that a webhook first has a filter or meets a resync. Only lists read it; no delivery depends on it,
//! and earlier releases ignore it.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::{Connection, Transaction};

use crate::event::Seq;
use crate::schema::meta_set;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

/// Small enough for a row to need no overflow page.
const PAGE_BYTES: usize = 512;
const PAGE_EVENTS: Seq = PAGE_BYTES as Seq * 8;

/// The number of pages with old events, such as failed ones, beyond which [`prune`] does not look for unused pages.
const MAX_RETAINED_PAGES: usize = 64;

const STEP: &str = "record the events that a webhook has skipped";

/// Returns the key that is present if the webhook has a record. It is the prefix of the keys of the pages.
fn marker(webhook: &str) -> String {
    format!("webhook_skipped:{webhook}:")
}

/// Starts the record of a webhook, unless it has one.
pub(crate) fn enable(tx: &Transaction<'_>, webhook: &str) -> Result<()> {
    if is_enabled(tx, webhook)? { Ok(()) } else { meta_set(tx, &marker(webhook), 1) }
}

pub(crate) fn is_enabled(conn: &Connection, webhook: &str) -> Result<bool> {
    conn.exists("SELECT 1 FROM outboxd_meta WHERE key = ?1", [marker(webhook)]).step(STEP)
}

/// Returns the key of a page. The keys of one webhook sort by `first`.
fn key(webhook: &str, first: Seq) -> String {
    format!("{}{first:019}", marker(webhook))
}

/// The bits of [`PAGE_EVENTS`] consecutive events.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Page {
    first: Seq,
    bits: [u8; PAGE_BYTES],
}

impl Page {
    /// Returns the first `seq` of the page that covers an event.
    fn start(seq: Seq) -> Seq {
        seq - seq.rem_euclid(PAGE_EVENTS)
    }

    fn read(conn: &Connection, webhook: &str, first: Seq) -> Result<Self> {
        const SQL: &str = "SELECT value FROM outboxd_meta WHERE key = ?1";
        let bits = conn.fetch_optional(SQL, [key(webhook, first)], |row| Ok(row.get(0).ok()));
        let bits = bits.step("read the events that a webhook has skipped")?;
        Ok(Self { first, bits: bits.flatten().unwrap_or([0; PAGE_BYTES]) })
    }

    fn last(&self) -> Seq {
        self.first + (PAGE_EVENTS - 1)
    }

    fn locate(&self, seq: Seq) -> (usize, u8) {
        let index = (seq - self.first) as usize;
        (index / 8, 1 << (index % 8))
    }

    fn get(&self, seq: Seq) -> bool {
        let (byte, mask) = self.locate(seq);
        self.bits[byte] & mask != 0
    }

    fn set(&mut self, seq: Seq, is_skipped: bool) {
        let (byte, mask) = self.locate(seq);
        self.bits[byte] = if is_skipped { self.bits[byte] | mask } else { self.bits[byte] & !mask };
    }
}

/// Records that the events after `from` and up to `to` were skipped, except as `handled` says, which may also name
/// earlier events. This replaces whatever was recorded for them, as before a replay or a reset of the outbox.
pub(crate) fn record(
    tx: &Transaction<'_>,
    webhook: &str,
    (from, to): (Seq, Seq),
    handled: &BTreeMap<Seq, bool>,
) -> Result<()> {
    if Page::start(from) != Page::start(to) {
        prune(tx, webhook)?;
    }
    let mut pages: BTreeSet<Seq> = handled.keys().copied().map(Page::start).collect();
    // The range may span a large gap in the outbox, which needs no pages.
    let mut covered = from;
    while covered < to {
        let Some(first) = next_event(tx, covered)?.filter(|seq| *seq <= to).map(Page::start) else { break };
        pages.insert(first);
        covered = first + (PAGE_EVENTS - 1);
    }
    for first in pages {
        let stored = Page::read(tx, webhook, first)?;
        let mut page = stored.clone();
        for seq in first.max(from.saturating_add(1))..=page.last().min(to) {
            page.set(seq, true);
        }
        for (seq, is_skipped) in handled.range(first..=page.last()) {
            page.set(*seq, *is_skipped);
        }
        if page != stored {
            meta_set(tx, &key(webhook, first), page.bits)?;
        }
    }
    Ok(())
}

fn next_event(conn: &Connection, after: Seq) -> Result<Option<Seq>> {
    conn.fetch_one("SELECT min(seq) FROM outbox_events WHERE seq > ?1", [after], |row| row.get(0)).step(STEP)
}

/// Deletes the oldest pages whose events retention has removed.
fn prune(tx: &Transaction<'_>, webhook: &str) -> Result<()> {
    let mut unused = 0;
    for _ in 0..MAX_RETAINED_PAGES {
        let Some(used) = next_event(tx, unused - 1)?.map(Page::start) else { break };
        if used > unused {
            delete_keys(tx, key(webhook, unused), key(webhook, used))?;
        }
        unused = used.saturating_add(PAGE_EVENTS);
    }
    Ok(())
}

/// Deletes the record of a webhook that is being removed.
pub(super) fn delete(tx: &Transaction<'_>, webhook: &str) -> Result<()> {
    delete_keys(tx, marker(webhook), key(webhook, Seq::MAX))
}

fn delete_keys(tx: &Transaction<'_>, first: String, end: String) -> Result<()> {
    tx.execute_cached("DELETE FROM outboxd_meta WHERE key >= ?1 AND key < ?2", [first, end]).map(drop).step(STEP)
}

/// Reads the record of one webhook, and keeps the last page.
#[derive(Debug)]
pub(crate) struct SkippedEvents {
    webhook: String,
    page: Option<Page>,
}

impl SkippedEvents {
    pub(crate) fn new(webhook: &str) -> Self {
        Self { webhook: webhook.to_owned(), page: None }
    }

    /// Returns whether a finished event is recorded as skipped. Earlier releases recorded none.
    pub(crate) fn contains(&mut self, conn: &Connection, seq: Seq) -> Result<bool> {
        let first = Page::start(seq);
        let page = match &mut self.page {
            Some(page) if page.first == first => page,
            other => other.insert(Page::read(conn, &self.webhook, first)?),
        };
        Ok(page.get(seq))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outbox(seqs: &[Seq]) -> Connection {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(
            "CREATE TABLE outboxd_meta (key TEXT PRIMARY KEY, value BLOB);
             CREATE TABLE outbox_events (seq INTEGER PRIMARY KEY)",
        )
        .unwrap();
        for seq in seqs {
            conn.execute("INSERT INTO outbox_events VALUES (?1)", [seq]).unwrap();
        }
        conn
    }

    fn skipped(conn: &Connection, webhook: &str) -> Vec<Seq> {
        let mut record = SkippedEvents::new(webhook);
        let seqs: Vec<Seq> = conn.fetch_all("SELECT seq FROM outbox_events", [], |row| row.get(0)).unwrap();
        seqs.into_iter().filter(|seq| record.contains(conn, *seq).unwrap()).collect()
    }

    fn pages(conn: &Connection) -> i64 {
        conn.fetch_one("SELECT count(*) FROM outboxd_meta", [], |row| row.get(0)).unwrap()
    }

    #[test]
    fn record_spans_pages_and_gaps_and_can_be_replaced() {
        const FAR: Seq = 1 << 50;
        let mut conn = outbox(&[1, 2, 4_095, 4_096, 4_097, FAR, FAR + 1]);
        let tx = conn.transaction().unwrap();
        record(&tx, "crm", (1, FAR), &[(4_096, false)].into()).unwrap();
        assert_eq!((skipped(&tx, "crm"), pages(&tx)), (vec![2, 4_095, 4_097, FAR], 3));
        assert!(skipped(&tx, "cr").is_empty());
        record(&tx, "crm", (FAR, FAR), &[(1, true), (4_097, false)].into()).unwrap();
        assert_eq!(skipped(&tx, "crm"), [1, 2, 4_095, FAR]);
    }

    #[test]
    fn webhook_that_skips_nothing_writes_nothing() {
        let mut conn = outbox(&[1, 2]);
        let tx = conn.transaction().unwrap();
        record(&tx, "crm", (0, 2), &[(1, false), (2, false)].into()).unwrap();
        assert_eq!(pages(&tx), 0);
    }

    #[test]
    fn pages_are_deleted_after_their_events_and_with_their_webhook() {
        let mut conn = outbox(&[1, 5_000, 10_000]);
        let tx = conn.transaction().unwrap();
        for webhook in ["crm", "crm2"] {
            record(&tx, webhook, (0, 5_000), &BTreeMap::new()).unwrap();
        }
        tx.execute("DELETE FROM outbox_events WHERE seq = 1", []).unwrap();
        record(&tx, "crm", (5_000, 10_000), &BTreeMap::new()).unwrap();
        assert_eq!((skipped(&tx, "crm"), pages(&tx)), (vec![5_000, 10_000], 4));
        // An old event keeps only its own page.
        tx.execute_batch("DELETE FROM outbox_events WHERE seq = 10000; INSERT INTO outbox_events VALUES (15000)")
            .unwrap();
        record(&tx, "crm", (10_000, 15_000), &BTreeMap::new()).unwrap();
        assert_eq!((skipped(&tx, "crm"), pages(&tx)), (vec![5_000, 15_000], 4));
        enable(&tx, "crm").unwrap();
        delete(&tx, "crm").unwrap();
        assert_eq!((skipped(&tx, "crm2"), pages(&tx)), (vec![5_000], 2));
    }
}
