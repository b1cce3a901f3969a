//! Compares documents with their stored hashes: the stale documents after a change, and all documents in a comparison.
//!
//! The result is a [`Chunk`], as for a table. The first pass of a comparison evaluates every key in the table that
//! supplies the documents' keys. The second pass finds the hashes whose keys are gone.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use rusqlite::Connection;

use super::compare::{Chunk, ChunkEnd};
use super::range_source::{Listing, RangeComparer};
use super::stale::StaleDocuments;
use crate::external::log::row::{self, Row};
use crate::external::log::{BATCH_BYTES, BATCH_ROWS};
use crate::external::query::evaluate::{Evaluation, Evaluator};
use crate::external::query::read_set::{DocumentKey, Read};
use crate::external::store::comparison::{Comparison, Pass, Priority};
use crate::external::store::read_sets::{self, Stale};
use crate::external::store::segments::Reader;
use crate::external::store::{READ, State};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

/// In each step, the backlog may use a chunk's row limit divided by this number. A new change therefore waits for at
/// most that many rows of the backlog.
const BACKLOG_DIVISOR: usize = 5;

/// An urgent comparison multiplies a chunk's row limit by this factor, so that more read sets share each written page.
const URGENT_FACTOR: usize = 4;

/// A segment of the read sets takes this many entries for each row of a full chunk. Each chunk rewrites most of its
/// segment, so the factor limits how often a first comparison writes an entry.
const SEGMENT_FACTOR: usize = 6;

const SHARED_ID: &str = "two keys of different types, such as 1 and '1', give this id; store all keys with one type";

/// The hash of a document's last event.
struct Hashed {
    key: DocumentKey,
    hash: i64,
    layout: i64,
}

impl Hashed {
    /// Reads the columns `id, key, hash, layout`.
    fn read(row: &rusqlite::Row<'_>) -> rusqlite::Result<Self> {
        let key = row::decode_key(row.get_ref(0)?.as_bytes()?, row.get_ref(1)?.as_bytes()?);
        Ok(Self { key: DocumentKey(key.unwrap_or_default()), hash: row.get(2)?, layout: row.get(3)? })
    }
}

/// Fills one chunk.
pub(crate) struct DocumentReader<'a> {
    evaluator: &'a Evaluator,
    application: &'a Connection,
    own: &'a Connection,
    state: &'a State,
    chunk: Chunk,
    /// The rows and the bytes that the chunk may still read, and the events that it may still have.
    rows_left: usize,
    bytes_left: usize,
    events_left: usize,
    comparison: Option<&'a Comparison>,
    has_faults: bool,
    evaluated: HashSet<(Vec<u8>, Vec<u8>)>,
    /// The hash of each document in the chunk, by its id.
    nominated: HashMap<Vec<u8>, i64>,
    /// The documents of the current range, in a round of a read-only capture.
    listing: Option<Listing>,
}

impl<'a> DocumentReader<'a> {
    /// The chunk ends with the document that brings the number of rows read to `rows`. Rows that SQLite examines
    /// in vain count too, so that an expensive query takes no longer per chunk.
    pub(crate) fn new(
        evaluator: &'a Evaluator,
        application: &'a Connection,
        own: &'a Connection,
        state: &'a State,
        capture: i64,
        rows: usize,
    ) -> Result<Self> {
        Ok(Self {
            evaluator,
            application,
            own,
            state,
            chunk: Chunk::new(capture, evaluator.layout.clone(), state.file.is_read_only()),
            rows_left: rows,
            bytes_left: BATCH_BYTES,
            events_left: BATCH_ROWS,
            comparison: None,
            has_faults: read_sets::has_faults(own, capture)?,
            evaluated: HashSet::new(),
            nominated: HashMap::new(),
            listing: None,
        })
    }

    /// Prepares the reader for ranges. `full_rows` is the row limit of a chunk that has not been shortened.
    pub(super) fn for_ranges(mut self, full_rows: usize) -> Self {
        self.chunk.evaluations.segment_capacity = SEGMENT_FACTOR * full_rows;
        Self { rows_left: usize::MAX, listing: Some(Listing::default()), ..self }
    }

    /// Evaluates the first documents of `stale`, and removes them from `stale`. Then evaluates the oldest part of the
    /// backlog.
    pub(crate) fn read_stale(mut self, stale: Option<&mut StaleDocuments>) -> Result<Chunk> {
        let _snapshot = self.own.unchecked_transaction().step(READ)?;
        let for_backlog = self.rows_left.div_ceil(BACKLOG_DIVISOR);
        let mut done = 0;
        for key in stale.iter().flat_map(|stale| &stale.documents) {
            done += 1;
            if self.add(key)?.is_break() {
                break;
            }
        }
        self.rows_left = for_backlog;
        self.read_backlog()?;
        if let Some(stale) = stale {
            stale.documents.drain(..done);
        }
        Ok(self.finish(ChunkEnd::Finished))
    }

    fn read_backlog(&mut self) -> Result<()> {
        let capture = self.chunk.capture;
        while let Some((id, stale)) =
            read_sets::next_stale(self.own, capture, self.chunk.evaluations.done.unwrap_or(0))?
        {
            let flow = match stale {
                Stale::Document(key) => self.add(&key)?,
                Stale::Readers(read, after) => {
                    if let Some(last) = self.add_readers(read, after.as_ref())? {
                        self.chunk.evaluations.begun = Some((id, last));
                        return Ok(());
                    }
                    self.spend(1)
                }
            };
            self.chunk.evaluations.done = Some(id);
            if flow.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Evaluates the documents that have `read` in their read sets. If the chunk becomes full, returns the last
    /// document that was evaluated.
    fn add_readers(&mut self, read: Read, after: Option<&Reader>) -> Result<Option<Reader>> {
        // Each document costs at least one row, so the chunk cannot take more than `rows_left` documents.
        for reader in read_sets::readers(self.own, self.chunk.capture, read, after, self.rows_left)? {
            if self.add(&reader.key)?.is_break() {
                return Ok(Some(reader));
            }
        }
        Ok(None)
    }

    /// Reads the next chunk of a comparison. `full_rows` is the row limit of a chunk that has not been shortened.
    pub(crate) fn compare(mut self, comparison: &'a Comparison, full_rows: usize) -> Result<Chunk> {
        let _snapshot = self.own.unchecked_transaction().step(READ)?;
        self.comparison = Some(comparison);
        self.chunk.evaluations.segment_capacity = SEGMENT_FACTOR * full_rows;
        if comparison.priority == Priority::Urgent {
            self.rows_left *= URGENT_FACTOR;
        }
        let next = match &comparison.pass {
            Pass::FormerKeys(after) => Some(self.read_hashes(after)?.map_or(Pass::Table(Vec::new()), Pass::FormerKeys)),
            Pass::Table(after) => Some(self.read_keys(after)?.map_or(Pass::Hashes(Vec::new()), Pass::Table)),
            Pass::Hashes(after) => self.read_hashes(after)?.map(Pass::Hashes),
        };
        if next.is_none() {
            self.end_faults_of_deleted_keys()?;
        }
        Ok(self.finish(next.map_or(ChunkEnd::Finished, ChunkEnd::Next)))
    }

    fn read_keys(&mut self, after: &[OwnedValue]) -> Result<Option<Vec<OwnedValue>>> {
        self.chunk.evaluations.begins_comparison = after.is_empty();
        let keys = &self.evaluator.keys;
        keys.scan(self.application, after, |key| self.add(key))
    }

    /// Returns the last id of the chunk, or `None` after the last hash.
    fn read_hashes(&mut self, after: &[u8]) -> Result<Option<Vec<u8>>> {
        const SQL: &str =
            "SELECT id, key, hash, layout FROM outboxd_log_rows WHERE capture = ?1 AND id > ?2 ORDER BY id";
        let mut statement = self.own.prepare_cached(SQL).step(READ)?;
        for hashed in statement.query_map((self.chunk.capture, row::text(after)), Hashed::read).step(READ)? {
            let hashed = hashed.step(READ)?;
            let id = hashed.key.id();
            let (exists, cost) = self.evaluator.keys.contains(self.application, &hashed.key)?;
            if !exists {
                self.add_deletion(hashed);
            }
            self.chunk.examined += 1;
            if self.spend(cost.in_rows()).is_break() {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    fn end_faults_of_deleted_keys(&mut self) -> Result<()> {
        for key in read_sets::faulty_documents(self.own, self.chunk.capture)? {
            let (exists, _) = self.evaluator.keys.contains(self.application, &key)?;
            if !exists {
                self.chunk.evaluations.faults.push((key, None));
            }
        }
        Ok(())
    }

    /// Evaluates the document with this key, and adds it to the chunk if it differs from its hash. Breaks if the chunk
    /// is then full.
    fn add(&mut self, key: &DocumentKey) -> Result<ControlFlow<()>> {
        const HASHED: &str = "SELECT id, key, hash, layout FROM outboxd_log_rows WHERE capture = ?1 AND id = ?2";
        if !self.evaluated.insert(key.identity()) {
            return Ok(self.spend(1));
        }
        let id = key.id();
        let hashed = self.own.fetch_optional(HASHED, (self.chunk.capture, row::text(&id)), Hashed::read).step(READ)?;
        let (outcome, trace) = self.evaluator.evaluate(self.application, key)?;
        let outcome = self.resolve_shared_id(key, outcome, hashed.as_ref())?;
        let rival = self.record_fault(key, &outcome)?;
        self.chunk.examined += usize::from(matches!(outcome, Evaluation::Document(_)));
        self.list(key, &id, &outcome, hashed.as_ref());
        let is_nominated = match (outcome, hashed) {
            (Evaluation::Document(document), hashed) => self.nominate(document, hashed.map(|hashed| hashed.hash)),
            (Evaluation::Absent, Some(hashed)) => {
                self.add_deletion(hashed);
                false
            }
            (Evaluation::Absent, None) | (Evaluation::Failed(_), _) => false,
        };
        // A read-only capture needs read sets only to erase the documents that it has sent.
        if is_nominated || !self.chunk.is_read_only {
            let evaluations = &mut self.chunk.evaluations;
            evaluations.reads.extend(trace.reads.iter().map(|read| (*read, evaluations.documents.len())));
            evaluations.documents.push(key.clone());
        }
        self.bytes_left = self.bytes_left.saturating_sub(trace.bytes);
        let flow = self.spend(trace.cost().in_rows());
        rival.map_or(Ok(flow), |rival| self.add(&rival))
    }

    /// Adds a document that has a hash or a fault to the listing of its range.
    fn list(&mut self, key: &DocumentKey, id: &[u8], outcome: &Evaluation, hashed: Option<&Hashed>) {
        let Some(listing) = &mut self.listing else { return };
        let has_hash = match (outcome, hashed) {
            (Evaluation::Absent, _) => return,
            (_, Some(hashed)) => hashed.key == *key,
            (Evaluation::Document(_), None) => true,
            (Evaluation::Failed(_), None) => false,
        };
        listing.ids.push(id);
        listing.counts.hashed += u32::from(has_hash);
        listing.counts.has_shared_id |= matches!(outcome, Evaluation::Failed(reason) if reason == SHARED_ID);
    }

    /// In a column without a type, `1` and `'1'` are two keys with one id. The key that has had an event keeps the id.
    fn resolve_shared_id(&self, key: &DocumentKey, outcome: Evaluation, hashed: Option<&Hashed>) -> Result<Evaluation> {
        let owner = match hashed {
            Some(hashed) if hashed.key != *key => self.evaluator.evaluate(self.application, &hashed.key)?.0,
            _ => Evaluation::Absent,
        };
        let document = match outcome {
            Evaluation::Document(document) => document,
            Evaluation::Absent => return Ok(owner),
            Evaluation::Failed(_) => return Ok(outcome),
        };
        let other =
            if let Evaluation::Document(other) = &owner { Some(&other.hash) } else { self.nominated.get(&document.id) };
        if other.is_some_and(|hash| *hash != document.hash) {
            return Ok(Evaluation::Failed(SHARED_ID.into()));
        }
        Ok(Evaluation::Document(document))
    }

    /// If the fault of this id belongs to another key, returns that key. Its document may have been waiting for the id,
    /// which no read set shows.
    fn record_fault(&mut self, key: &DocumentKey, outcome: &Evaluation) -> Result<Option<DocumentKey>> {
        let known = if self.has_faults { read_sets::fault(self.own, self.chunk.capture, &key.id())? } else { None };
        let (known_key, known_reason) = known.unzip();
        let rival = known_key.filter(|known| known != key);
        let reason = if let Evaluation::Failed(reason) = outcome { Some(reason.clone()) } else { None };
        if reason.is_none() && rival.is_some() {
            return Ok(rival);
        }
        if reason != known_reason {
            self.chunk.evaluations.faults.push((key.clone(), reason));
        }
        Ok(None)
    }

    /// Adds a document to the chunk if it needs an event or a hash. Returns whether the document was added.
    fn nominate(&mut self, document: Row, stored: Option<i64>) -> bool {
        let is_always_sent = self.comparison.is_some_and(Comparison::sends_every_row);
        if stored == Some(document.hash) && !is_always_sent {
            return false;
        }
        if self.nominated.insert(document.id.clone(), document.hash).is_some() {
            return false;
        }
        let is_silent = self.comparison.is_some_and(|comparison| comparison.kind_if_new.is_none());
        if is_always_sent || stored.is_some() || !is_silent {
            self.events_left = self.events_left.saturating_sub(1);
        }
        let bytes = document.values.iter().map(|value| row::size(value.as_value())).sum();
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.chunk.rows.push(document);
        true
    }

    fn add_deletion(&mut self, Hashed { key, layout, .. }: Hashed) {
        let layout = self.state.layouts.get(&layout).unwrap_or(&self.chunk.layout).clone();
        self.chunk.gone.push((layout, Row::with_hash(key.id(), 0, key.0)));
        self.events_left = self.events_left.saturating_sub(1);
    }

    fn spend(&mut self, rows: usize) -> ControlFlow<()> {
        self.rows_left = self.rows_left.saturating_sub(rows);
        if self.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn finish(mut self, end: ChunkEnd) -> Chunk {
        self.chunk.evaluations.reads.sort_unstable();
        self.chunk.evaluations.reads.dedup();
        Chunk { end, ..self.chunk }
    }
}

impl RangeComparer for DocumentReader<'_> {
    fn compare(&mut self, row: &rusqlite::Row<'_>) -> Result<usize> {
        let Some(key) = self.evaluator.keys.read_key(row) else { return Ok(1) };
        let rows_left = self.rows_left;
        // The caller asks whether the chunk is full.
        let _ = self.add(&key)?;
        Ok(rows_left - self.rows_left)
    }

    fn end_range(&mut self) -> Listing {
        // The next range must read its own pages, even for a document that this range has evaluated.
        self.evaluated.clear();
        self.listing.replace(Listing::default()).unwrap_or_default()
    }

    fn is_full(&self) -> bool {
        self.rows_left == 0 || self.bytes_left == 0 || self.events_left == 0
    }

    fn findings(&self) -> usize {
        self.chunk.rows.len() + self.chunk.gone.len()
    }

    fn into_chunk(self: Box<Self>) -> Chunk {
        self.finish(ChunkEnd::Finished)
    }
}
