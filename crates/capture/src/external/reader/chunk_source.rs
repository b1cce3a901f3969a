//! Reads the chunks of a comparison, for a table and for a query alike.

use rusqlite::Connection;

use super::context::Context;
use crate::external::changes::Changes;
use crate::external::changes::compare::{Chunk, ChunkSize, Scanner};
use crate::external::changes::documents::DocumentReader;
use crate::external::query::evaluate::Evaluator;
use crate::external::store::Record;
use crate::external::store::comparison::Comparison;
use outboxd_store::sqlite::error::Result;

#[derive(Debug)]
pub(super) enum ChunkSource {
    Table(Scanner),
    Query(Evaluator),
}

impl ChunkSource {
    /// Prepares the statements for a captured table or query. `record` must [be current](Record::is_current) in this
    /// snapshot.
    pub(super) fn of(snapshot: &Connection, record: &Record) -> Result<Self> {
        match &record.query {
            Some(query) => Evaluator::of(snapshot, query).map(Self::Query),
            None => Scanner::of(snapshot, record).map(Self::Table),
        }
    }

    /// See [`Scanner::read`].
    pub(super) fn read(
        &self,
        snapshot: &Connection,
        Context { own, state, .. }: Context<'_>,
        (capture, comparison): (i64, &Comparison),
        changes: &Changes,
        size: ChunkSize,
    ) -> Result<Chunk> {
        match self {
            Self::Table(scanner) => scanner.read(snapshot, own, state, (capture, comparison), changes, size),
            Self::Query(evaluator) => {
                let reader = DocumentReader::new(evaluator, snapshot, own, state, capture, size.rows)?;
                reader.compare(comparison, size.rows_of_table_scan)
            }
        }
    }
}
