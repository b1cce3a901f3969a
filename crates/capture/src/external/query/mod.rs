//! Captured queries. Each row of a SELECT is a *document*, which gets an event whenever it changes.
//!
//! The query runs for one key at a time, on virtual tables that record each *lookup*. A lookup is a search of one
//! table, such as `lines` with `order_id = 7`. The lookups of a document, and the keys of the rows that they returned,
//! are the document's *read set*.
//!
//! A document of a deterministic query changes only if the result of one of its lookups changes. The read sets
//! therefore show which documents a changed row affects, without foreign keys and without the row's old values.
//! Everything else works as for captured tables: the hashes, the comparisons and the events.
//!
//! | Module | Purpose |
//! |---|---|
//! | `text`, `syntax`, `nesting` | What the SQL text shows: its kind, unstable functions, and the columns that are JSON |
//! | `table`, `lookup`, `order`, `virtual_table` | Agree with SQLite's planner on the lookups, and on the order of their rows |
//! | `statement`, `fetch`, `trace` | Perform the lookups in the application's snapshot, and record them |
//! | `sandbox`, `explain`, `compile` | Build the in-memory database in which a query runs, and accept or refuse the query |
//! | `admission` | Refuse a query that reads a secret, or a large table without an index |
//! | `evaluate` | Compute one document |
//! | `cost` | Warn about a query whose documents are slow to compute |
//! | `record`, `read_set` | What outboxd's file holds about a query |
//! | `keys` | List the keys of all documents |
//!
//! [`changes`](super::changes) finds and compares the documents that may have changed, and
//! [`store::read_sets`](super::store::read_sets) stores the read sets.
//!
//! # Invariants
//!
//! - Q1: Every key that was evaluated has its read set, even if the key had no document or its evaluation failed.
//! - Q2: The stale documents commit with the position in the log whose changes have made them stale.
//! - Q3: A document is evaluated only in a snapshot whose log has been read to its end.
//! - Q4: A query is evaluated only while its tables and views are as they were when it was planned.
//! - Q5: A read set only grows while its query is declared, because an erasure needs the old entries.
//! - Q6: A lookup has a total order, unless it only serves EXISTS. A row that the query has not asked for therefore
//!   cannot affect the document until a row of the lookup changes. The columns of the order count as read.

pub(super) mod admission;
pub(super) mod compile;
pub(super) mod cost;
pub(super) mod evaluate;
mod explain;
mod fetch;
mod keys;
mod lookup;
mod nesting;
mod order;
pub(super) mod read_set;
pub(super) mod record;
mod sandbox;
mod statement;
mod syntax;
mod table;
pub(super) mod text;
mod trace;
mod virtual_table;

use rusqlite::{ErrorCode, Statement, StatementStatus};

pub(super) const STEP: &str = "run a captured query";

/// Returns whether an error would recur with the same rows, and leaves the other documents unaffected.
fn is_caused_by_values(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), None | Some(ErrorCode::Unknown | ErrorCode::TooBig | ErrorCode::TypeMismatch))
}

/// Returns the steps of SQLite's virtual machine that a statement has taken since the last call.
fn take_steps(statement: &Statement<'_>) -> usize {
    statement.reset_status(StatementStatus::VmStep).cast_unsigned() as usize
}
