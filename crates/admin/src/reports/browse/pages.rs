//! Reads a long list of events in pages.
//!
//! No snapshot is held between two pages, so the WAL can be reset while the caller waits for a pager or changes the events.

use rusqlite::Connection;

use super::filter::EventFilter;
use super::search;
use super::summary::EventSummary;
use outboxd_event::Seq;
use outboxd_store::outbox::generation::highest_seq;
use outboxd_store::sqlite::error::Result;

/// The most events in a page.
pub(super) const PAGE: usize = 5_000;

/// The rest of a list. It leaves out the events that were committed after it began.
#[derive(Debug)]
pub struct EventPages {
    filter: EventFilter,
    /// The most events that may follow.
    remaining: usize,
    last_seq: Seq,
    /// Set if no index has the order of the list. Sorting for each page would take quadratic time.
    candidates: Option<std::vec::IntoIter<Seq>>,
}

impl EventPages {
    /// Begins a list of at most `limit` events, in the order of [`find`](search::find).
    pub fn new(conn: &Connection, filter: EventFilter, limit: usize) -> Result<Self> {
        let last_seq = highest_seq(conn)?;
        let candidates = if limit > PAGE { search::sorted_candidates(conn, &filter)? } else { None };
        Ok(Self { filter, remaining: limit, last_seq, candidates: candidates.map(Vec::into_iter) })
    }

    /// Returns whether the list is known to have no further event.
    pub fn is_finished(&self) -> bool {
        self.remaining == 0
    }

    /// Returns the next page, which is empty only at the end of the list.
    pub fn read(&mut self, conn: &Connection) -> Result<Vec<EventSummary>> {
        let mut events = Vec::new();
        while events.is_empty() && !self.is_finished() {
            let has_more;
            (events, has_more) = self.search(conn)?;
            events.retain(|event| event.seq <= self.last_seq);
            events.truncate(self.remaining);
            self.remaining = if has_more { self.remaining - events.len() } else { 0 };
        }
        Ok(events)
    }

    /// Returns the next matches, and whether more may follow.
    fn search(&mut self, conn: &Connection) -> Result<(Vec<EventSummary>, bool)> {
        if let Some(candidates) = &mut self.candidates {
            let page = Vec::from_iter(candidates.take(PAGE));
            return Ok((search::find_among(conn, &self.filter, &page)?, candidates.len() > 0));
        }
        let size = self.remaining.min(PAGE) as u32;
        let (events, next) = search::search(conn, &self.filter, size, || false)?;
        self.filter.after = next.map(|cursor| cursor.seq);
        let is_at_end = |seq: Seq| self.filter.is_oldest_first() && seq >= self.last_seq;
        Ok((events, self.filter.after.is_some_and(|seq| !is_at_end(seq))))
    }
}
