//! Records what has become of each event at a webhook, and when.
//!
//! Nothing else distinguishes finished events: none has a delivery row, and evaluating the filter again would be wrong once
//! it has changed. No delivery depends on the record, and earlier releases ignore it.
//!
//! A page is a list of runs of events that were finished alike in one transaction. A run has seven bytes: its length, and
//! a big-endian number with the time in milliseconds above two bits for the outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use rusqlite::{Connection, Transaction};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::pages::Pages;
use outboxd_event::{Millis, Seq};
use outboxd_store::schema::meta::{self, Cache, Key};
use outboxd_store::schema::webhooks;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// A page with a run for each event still needs no overflow page.
const PAGE_EVENTS: usize = 128;
const OUTCOMES: Pages = Pages { keys: meta::WEBHOOK_OUTCOMES, events: PAGE_EVENTS as Seq };
const RUN_BYTES: usize = 7;

/// What earlier releases recorded: a bit for each event that was filtered.
const SKIPPED: Pages = Pages { keys: meta::WEBHOOK_SKIPPED, events: 4_096 };

const STEP: &str = "record what has become of events at a webhook";

/// What has become of an event at a webhook.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DeliveryOutcome {
    /// The endpoint has accepted it.
    Delivered,
    /// It was left out by `filter` or `event_types`, or belongs to a resync.
    Filtered,
    Discarded,
    /// It was no longer pending when the webhook was added.
    NeverOwed,
    /// An earlier release has finished it without recording how.
    Unknown,
}

impl DeliveryOutcome {
    pub fn label(self) -> &'static str {
        match self {
            Self::Delivered => "delivered",
            Self::Filtered => "filtered",
            Self::Discarded => "discarded",
            Self::NeverOwed => "never owed",
            Self::Unknown => "finished",
        }
    }
}

/// An outcome with its time, if that is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Finish {
    pub outcome: DeliveryOutcome,
    pub at: Option<Millis>,
}

/// What a page holds for one event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry(u64);

impl Entry {
    /// The event is not finished.
    pub(crate) const NONE: Self = Self(0);

    pub fn delivered(at: Millis) -> Self {
        Self::new(1, at)
    }

    pub(crate) fn filtered(at: Millis) -> Self {
        Self::new(2, at)
    }

    pub(crate) fn discarded(at: Millis) -> Self {
        Self::new(3, at)
    }

    fn new(code: u64, at: Millis) -> Self {
        const MAX_TIME: Millis = (1 << 46) - 1;
        Self(at.clamp(0, MAX_TIME).unsigned_abs() << 2 | code)
    }

    fn finish(self) -> Option<Finish> {
        let outcome = match self.0 & 3 {
            1 => DeliveryOutcome::Delivered,
            2 => DeliveryOutcome::Filtered,
            3 => DeliveryOutcome::Discarded,
            _ => return None,
        };
        Some(Finish { outcome, at: Some((self.0 >> 2).cast_signed()) })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Page {
    first: Seq,
    entries: Vec<Entry>,
}

impl Page {
    fn read(conn: &Connection, webhook: &str, seq: Seq) -> Result<Self> {
        let mut entries = Vec::with_capacity(PAGE_EVENTS);
        for run in OUTCOMES.read(conn, webhook, seq)?.chunks_exact(RUN_BYTES) {
            let entry = Entry(run[1..].iter().fold(0, |number, byte| number << 8 | u64::from(*byte)));
            entries.extend(std::iter::repeat_n(entry, run[0].into()));
        }
        entries.resize(PAGE_EVENTS, Entry::NONE);
        Ok(Self { first: OUTCOMES.start(seq), entries })
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for run in self.entries.chunk_by(PartialEq::eq) {
            bytes.push(run.len() as u8);
            bytes.extend_from_slice(&run[0].0.to_be_bytes()[2..]);
        }
        bytes
    }

    fn seqs(&self) -> RangeInclusive<Seq> {
        self.first..=self.first + (OUTCOMES.events - 1)
    }
}

/// The changes of one transaction.
#[derive(Debug, Default)]
pub struct Changes {
    /// The events that the position passes, and the entry for those that are not `named`.
    pub passed: Option<(RangeInclusive<Seq>, Entry)>,
    /// `None` keeps an event's entry.
    pub named: BTreeMap<Seq, Option<Entry>>,
}

impl Changes {
    pub fn write(&self, tx: &Transaction<'_>, webhook: &str) -> Result<()> {
        for first in self.pages(tx)? {
            let stored = Page::read(tx, webhook, first)?;
            let mut page = stored.clone();
            self.apply(&stored, &mut page.entries);
            if page != stored {
                OUTCOMES.write(tx, webhook, first, &page.encode())?;
            }
        }
        Ok(())
    }

    /// Changes a copy of the `stored` page's entries.
    fn apply(&self, stored: &Page, entries: &mut [Entry]) {
        if let Some((passed, passed_entry)) = &self.passed {
            for (_, entry) in stored.seqs().zip(&mut *entries).filter(|(seq, _)| passed.contains(seq)) {
                *entry = *passed_entry;
            }
        }
        for (seq, named) in self.named.range(stored.seqs()) {
            let at = (seq - stored.first) as usize;
            entries[at] = named.unwrap_or(stored.entries[at]);
        }
    }

    /// Returns the starts of the pages to change. The position may pass a large gap in the outbox, which needs none.
    fn pages(&self, conn: &Connection) -> Result<BTreeSet<Seq>> {
        const NEXT: &str = "SELECT min(seq) FROM outbox_events WHERE seq >= ?1";
        let mut pages = BTreeSet::from_iter(self.named.keys().map(|seq| OUTCOMES.start(*seq)));
        let Some((seqs, _)) = &self.passed else { return Ok(pages) };
        let mut next = Some(*seqs.start());
        while let Some(from) = next.filter(|seq| seqs.contains(seq)) {
            let event: Option<Seq> = conn.fetch_one(NEXT, [from], |row| row.get(0)).step(STEP)?;
            let Some(event) = event.filter(|seq| seqs.contains(seq)) else { break };
            pages.insert(OUTCOMES.start(event));
            next = OUTCOMES.start(event).checked_add(OUTCOMES.events);
        }
        Ok(pages)
    }
}

/// When a webhook was added. It is owed none of the events up to `position` unless they were pending.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Added {
    position: Seq,
    at: Millis,
}

pub fn added_key(webhook: &str) -> Key<Cache<Added>> {
    meta::WEBHOOK_ADDED.typed().of(format_args!("{webhook}:"))
}

/// Records that a webhook is added now.
pub(super) fn record_start(tx: &Transaction<'_>, webhook: &str, position: Seq) -> Result<()> {
    const SQL: &str = "REPLACE INTO outboxd_meta (key, value)
        VALUES (?1, json_object('position', ?2, 'at', CAST(unixepoch('subsec') * 1000 AS INTEGER)))";
    tx.execute(SQL, (added_key(webhook).name(), position)).map(drop).step(STEP)
}

/// Deletes the pages that are unused after the events from `first` to `last` were deleted, or those right before them.
pub fn prune(tx: &Transaction<'_>, first: Seq, last: Seq) -> Result<()> {
    const PREVIOUS: &str = "SELECT coalesce(max(seq), 0) FROM outbox_events WHERE seq < ?1";
    if !webhooks::exist_unless_dropped(tx)? {
        return Ok(());
    }
    let previous = tx.fetch_one(PREVIOUS, [first], |row| row.get(0)).step(STEP)?;
    let names: Vec<String> = tx.fetch_all("SELECT name FROM outboxd_webhooks", [], |row| row.get(0)).step(STEP)?;
    for webhook in &names {
        OUTCOMES.delete_unused(tx, webhook, previous, last)?;
        SKIPPED.delete_unused(tx, webhook, previous, last)?;
    }
    Ok(())
}

/// Moves some pages of a webhook's record to another webhook, and returns whether none is left.
pub(super) fn transfer(tx: &Transaction<'_>, from: &str, to: &str, limit: u32) -> Result<bool> {
    Ok(OUTCOMES.transfer(tx, from, to, limit)? && SKIPPED.transfer(tx, from, to, limit)?)
}

/// Deletes the record of a webhook.
pub(super) fn delete(tx: &Transaction<'_>, webhook: &str) -> Result<()> {
    OUTCOMES.delete_all(tx, webhook)?;
    SKIPPED.delete_all(tx, webhook)
}

/// Reads the record of one webhook, and keeps the last page.
#[derive(Debug)]
pub struct Outcomes {
    webhook: String,
    added: Option<Added>,
    page: Option<Page>,
}

impl Outcomes {
    pub fn read(conn: &Connection, webhook: &str) -> Result<Self> {
        Ok(Self { webhook: webhook.into(), added: added_key(webhook).get(conn)?, page: None })
    }

    /// Returns what is recorded about an event that the webhook has finished.
    pub fn of(&mut self, conn: &Connection, seq: Seq) -> Result<Option<Finish>> {
        let page = match &mut self.page {
            Some(page) if page.seqs().contains(&seq) => page,
            other => other.insert(Page::read(conn, &self.webhook, seq)?),
        };
        if let Some(finish) = page.entries[(seq - page.first) as usize].finish() {
            return Ok(Some(finish));
        }
        if let Some(Added { at, .. }) = self.added.filter(|added| seq <= added.position) {
            return Ok(Some(Finish { outcome: DeliveryOutcome::NeverOwed, at: Some(at) }));
        }
        let bit = (seq - SKIPPED.start(seq)) as usize;
        let bits = SKIPPED.read(conn, &self.webhook, seq)?;
        let was_skipped = bits.get(bit / 8).is_some_and(|byte| byte & (1 << (bit % 8)) != 0);
        Ok(was_skipped.then_some(Finish { outcome: DeliveryOutcome::Filtered, at: None }))
    }
}

#[cfg(test)]
mod tests {
    use super::DeliveryOutcome::{Delivered, Discarded, Filtered, NeverOwed};
    use super::*;

    fn outbox(seqs: &[Seq]) -> Connection {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(
            "CREATE TABLE outboxd_meta (key TEXT PRIMARY KEY, value BLOB);
             CREATE TABLE outbox_events (seq INTEGER PRIMARY KEY);
             CREATE TABLE outboxd_webhook_deliveries (seq);
             CREATE TABLE outboxd_webhooks AS SELECT 'crm' AS name",
        )
        .unwrap();
        for seq in seqs {
            conn.execute("INSERT INTO outbox_events VALUES (?1)", [seq]).unwrap();
        }
        conn
    }

    fn outcomes(conn: &Connection, webhook: &str) -> Vec<(Seq, DeliveryOutcome)> {
        let mut record = Outcomes::read(conn, webhook).unwrap();
        let seqs: Vec<Seq> = conn.fetch_all("SELECT seq FROM outbox_events", [], |row| row.get(0)).unwrap();
        seqs.into_iter().filter_map(|seq| Some((seq, record.of(conn, seq).unwrap()?.outcome))).collect()
    }

    fn pages(conn: &Connection) -> i64 {
        conn.fetch_one("SELECT count(*) FROM outboxd_meta", [], |row| row.get(0)).unwrap()
    }

    fn pass(tx: &Transaction<'_>, webhook: &str, seqs: RangeInclusive<Seq>, named: &[(Seq, Option<Entry>)]) {
        let changes = Changes { passed: Some((seqs, Entry::filtered(5))), named: named.iter().copied().collect() };
        changes.write(tx, webhook).unwrap();
    }

    #[test]
    fn record_spans_pages_and_gaps_and_can_be_replaced() {
        const FAR: Seq = 1 << 50;
        const NOW: Millis = 1_800_000_000_123;
        let mut conn = outbox(&[1, 2, 127, 128, 129, FAR, FAR + 1]);
        let tx = conn.transaction().unwrap();
        record_start(&tx, "crm", 1).unwrap();
        Changes { passed: None, named: [(129, Some(Entry::discarded(1)))].into() }.write(&tx, "crm").unwrap();
        pass(&tx, "crm", 2..=FAR, &[(127, Some(Entry::NONE)), (128, Some(Entry::delivered(NOW))), (129, None)]);
        let expected = [(1, NeverOwed), (2, Filtered), (128, Delivered), (129, Discarded), (FAR, Filtered)];
        assert_eq!(outcomes(&tx, "crm"), expected);
        assert_eq!(pages(&tx), 1 + 3);
        assert_eq!(outcomes(&tx, "cr"), []);
        assert_eq!(Outcomes::read(&tx, "crm").unwrap().of(&tx, 128).unwrap().unwrap().at, Some(NOW));
        Changes { passed: None, named: [(1, Some(Entry::delivered(9)))].into() }.write(&tx, "crm").unwrap();
        assert_eq!(outcomes(&tx, "crm")[..2], [(1, Delivered), (2, Filtered)]);
    }

    #[test]
    fn filtered_events_of_an_earlier_release_are_still_known() {
        let mut conn = outbox(&[4_096, 4_105, 4_106]);
        let tx = conn.transaction().unwrap();
        tx.execute("INSERT INTO outboxd_meta VALUES ('webhook_skipped:crm:0000000000000004096', x'0002')", []).unwrap();
        assert_eq!(outcomes(&tx, "crm"), [(4_105, Filtered)]);
        tx.execute("DELETE FROM outbox_events", []).unwrap();
        prune(&tx, 4_096, 4_106).unwrap();
        assert_eq!(pages(&tx), 0);
    }

    #[test]
    fn pages_are_deleted_after_their_events_and_with_their_webhook() {
        let mut conn = outbox(&[1, 500, 1_000, 1_500, 1_501]);
        let tx = conn.transaction().unwrap();
        pass(&tx, "crm", 1..=1_501, &[]);
        // An operator has discarded 500, and an old event keeps only its own page.
        tx.execute("DELETE FROM outbox_events WHERE seq IN (500, 1000, 1500)", []).unwrap();
        prune(&tx, 1_000, 1_500).unwrap();
        assert_eq!(outcomes(&tx, "crm"), [(1, Filtered), (1_501, Filtered)]);
        assert_eq!(pages(&tx), 2);
        pass(&tx, "crm2", 1..=1, &[]);
        record_start(&tx, "crm", 0).unwrap();
        delete(&tx, "crm").unwrap();
        assert_eq!(outcomes(&tx, "crm2"), [(1, Filtered)]);
        assert_eq!(pages(&tx), 1);
    }
}
