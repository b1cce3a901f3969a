//! Helpers for updating many rows with few statements.
//!
//! Rows with nearby `seq` values form a span, which one statement updates. Their stream sequences are bound as a single
//! blob ([`encode_table`]), which the statement queries with `outboxd_place(table, seq)`.
//!
//! A join with `json_each` costs about 50% more, because SQLite parses text for each row and materializes the join
//! before it updates the first row (docs/design.md).

use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;
use rusqlite::types::ValueRef;

use crate::sqlite::error::{Result, Step};
use outboxd_event::Seq;

/// The largest gap within a span. Beyond it, another statement is cheaper than skipping the rows in between.
const MAX_GAP: Seq = 16;

/// The maximum number of rows in a span. A statement journals each page that it changes. A small journal stays in the
/// CPU cache, and the next statement reuses its memory.
const MAX_ROWS: usize = 64;

/// Splits ascending rows into spans. Returns the first `seq`, the last `seq` and the rows of each.
pub(crate) fn spans<T>(rows: &[T], seq: impl Fn(&T) -> Seq) -> Vec<(Seq, Seq, &[T])> {
    let spans = rows.chunk_by(|one, next| seq(next) - seq(one) <= MAX_GAP).flat_map(|near| near.chunks(MAX_ROWS));
    spans.filter_map(|span| Some((seq(span.first()?), seq(span.last()?), span))).collect()
}

/// Returns the first and the last `seq` of each span without a gap. `seqs` is sorted.
pub(crate) fn runs(seqs: &[Seq]) -> impl Iterator<Item = [Seq; 2]> {
    let runs = seqs.chunk_by(|one, next| one + 1 == *next).flat_map(|run| run.chunks(MAX_ROWS));
    runs.filter_map(|run| Some([*run.first()?, *run.last()?]))
}

/// The size of a table entry: `seq` and stream sequence, eight bytes each.
const ENTRY_SIZE: usize = 16;

/// Encodes pairs of `seq` and stream sequence, which must be sorted by `seq`.
pub(crate) fn encode_table(entries: &[(Seq, i64)]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(entries.len() * ENTRY_SIZE);
    for (seq, stream_seq) in entries {
        bytes.extend_from_slice(&seq.to_le_bytes());
        bytes.extend_from_slice(&stream_seq.to_le_bytes());
    }
    bytes
}

/// Looks up the stream sequence of a row in an encoded table.
fn lookup(table: &[u8], seq: Seq) -> Option<i64> {
    let (entries, _) = table.as_chunks::<ENTRY_SIZE>();
    let number =
        |entry: &[u8; ENTRY_SIZE], at: usize| entry[at..].first_chunk().map_or(0, |bytes| i64::from_le_bytes(*bytes));
    let found = entries.binary_search_by_key(&seq, |entry| number(entry, 0)).ok()?;
    Some(number(&entries[found], 8))
}

/// Registers `outboxd_place`, which returns NULL for a row that is not in the table.
pub(crate) fn register(conn: &Connection) -> Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_DIRECTONLY;
    conn.create_scalar_function("outboxd_place", 2, flags, |ctx| {
        Ok(match (ctx.get_raw(0), ctx.get_raw(1)) {
            (ValueRef::Blob(table), ValueRef::Integer(seq)) => lookup(table, seq),
            _ => None,
        })
    })
    .step("register an SQL function")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_split_at_gaps_and_at_the_row_limit() {
        let split = |seqs: &[Seq]| {
            spans(seqs, |s| *s).into_iter().map(|(first, last, rows)| (first, last, rows.len())).collect::<Vec<_>>()
        };
        assert_eq!(split(&[]), []);
        assert_eq!(split(&[7]), [(7, 7, 1)]);
        assert_eq!(split(&[1, 2, 9, 25]), [(1, 25, 4)]);
        assert_eq!(split(&[1, 2, 19, 20, 5_000]), [(1, 2, 2), (19, 20, 2), (5_000, 5_000, 1)]);
        assert_eq!(split(&Vec::from_iter(1..=100)), [(1, 64, 64), (65, 100, 36)]);
    }

    #[test]
    fn lookup_finds_exactly_the_encoded_rows() {
        let entries: Vec<(Seq, i64)> = (1..500).map(|n| (n * 3, i64::MAX - n)).collect();
        let table = encode_table(&entries);
        for (seq, expected) in &entries {
            assert_eq!(lookup(&table, *seq), Some(*expected));
            assert_eq!(lookup(&table, seq + 1), None);
        }
        assert_eq!(lookup(&table, 0), None);
        assert_eq!(lookup(&[], 1), None);
    }
}
