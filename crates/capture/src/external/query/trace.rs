//! What the evaluation of one document has read, and what that has cost. Pure.

use std::collections::BTreeMap;

use super::read_set::Read;

/// The most entries that a document stores for the lookups in one table that all documents share. A longer list is
/// recorded as a scan of the table. A scan makes every change to the table affect every document, so a few rows, such
/// as a setting, keep their own entries.
const MAX_SHARED_READS: usize = 32;

/// Passing one row to the query takes about as long as this many steps of SQLite's virtual machine.
const STEPS_PER_ROW: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct Trace {
    pub(crate) reads: Vec<Read>,
    /// The entries of the shared lookups, by the search that scans their table.
    shared: BTreeMap<u32, Vec<Read>>,
    /// A lookup counts as a row too.
    pub(super) rows: usize,
    pub(crate) bytes: usize,
    /// The steps of the query itself, without those of its lookups.
    pub(super) query_steps: usize,
    /// The steps of the lookups that have ended.
    pub(super) lookup_steps: usize,
    /// By the number of the lookup.
    pub(super) lookups: BTreeMap<usize, Cost>,
    /// The document has failed because of what it costs.
    pub(super) exceeds_limit: bool,
}

/// The work that SQLite has done in the application's file.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    pub(super) rows: usize,
    pub(super) steps: usize,
}

impl Cost {
    /// Returns the cost in rows, of which a chunk may have a limited number.
    pub(crate) fn in_rows(self) -> usize {
        self.rows.max(self.steps / STEPS_PER_ROW).max(1)
    }
}

impl Trace {
    /// Adds an entry to the read set. For a shared lookup, `scan` is the search of its whole table.
    pub(super) fn add(&mut self, read: Read, scan: Option<u32>) {
        let Some(scan) = scan else { return self.reads.push(read) };
        let reads = self.shared.entry(scan).or_default();
        if reads.len() <= MAX_SHARED_READS && !reads.contains(&read) {
            reads.push(read);
        }
    }

    /// Completes `reads`.
    pub(super) fn finish(&mut self) {
        for (scan, reads) in std::mem::take(&mut self.shared) {
            if reads.len() > MAX_SHARED_READS {
                self.reads.push(Read::new(scan, []));
            } else {
                self.reads.extend(reads);
            }
        }
    }

    pub(crate) fn cost(&self) -> Cost {
        Cost { rows: self.rows, steps: self.query_steps + self.lookup_steps }
    }
}
