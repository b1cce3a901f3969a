//! Many rows in few statements: numbers that stand close together are one span, and the sequence that the stream gave to
//! each row of it travels as one parameter, a [`table`], which the statement asks by `outboxd_place(table, seq)`.
//!
//! A join with `json_each` costs SQLite half as much again: it reads a text for each row and keeps the joined rows in a
//! table of its own before it changes the first (docs/adr/0005).

use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;
use rusqlite::types::ValueRef;

use crate::event::Seq;
use crate::sqlite::error::{Result, Step};

/// Rows that are not wanted but lie between two that are: beyond it another statement is cheaper than passing them.
const APART: Seq = 16;

/// Rows of one span. A statement keeps a copy of each page that it changes until it ends; few copies stay in the processor's
/// cache, and the next statement uses their memory again.
const LONGEST: usize = 64;

/// Ascending rows with the first and last number of each span, cut where the next row is far away.
pub(crate) fn spans<T>(rows: &[T], seq: impl Fn(&T) -> Seq) -> Vec<(Seq, Seq, &[T])> {
    let spans = rows.chunk_by(|one, next| seq(next) - seq(one) <= APART).flat_map(|near| near.chunks(LONGEST));
    spans.filter_map(|span| Some((seq(span.first()?), seq(span.last()?), span))).collect()
}

/// One row of a table: number and place, eight bytes each.
const ENTRY: usize = 16;

/// Numbers of rows, ascending, each with its place in the stream.
pub(crate) fn table(places: &[(Seq, i64)]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(places.len() * ENTRY);
    for (seq, place) in places {
        bytes.extend_from_slice(&seq.to_le_bytes());
        bytes.extend_from_slice(&place.to_le_bytes());
    }
    bytes
}

/// The place of a row in a [`table`].
fn place(table: &[u8], seq: Seq) -> Option<i64> {
    let (entries, _) = table.as_chunks::<ENTRY>();
    let number =
        |entry: &[u8; ENTRY], at: usize| entry[at..].first_chunk().map_or(0, |bytes| i64::from_le_bytes(*bytes));
    let found = entries.binary_search_by_key(&seq, |entry| number(entry, 0)).ok()?;
    Some(number(&entries[found], 8))
}

/// Registers `outboxd_place`; NULL for a row that the table does not name.
pub(crate) fn register(conn: &Connection) -> Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_DIRECTONLY;
    conn.create_scalar_function("outboxd_place", 2, flags, |ctx| {
        Ok(match (ctx.get_raw(0), ctx.get_raw(1)) {
            (ValueRef::Blob(table), ValueRef::Integer(seq)) => place(table, seq),
            _ => None,
        })
    })
    .step("register a function")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_cut_where_the_next_is_far_away() {
        let cut = |seqs: &[Seq]| {
            spans(seqs, |s| *s).into_iter().map(|(first, last, rows)| (first, last, rows.len())).collect::<Vec<_>>()
        };
        assert_eq!(cut(&[]), []);
        assert_eq!(cut(&[7]), [(7, 7, 1)]);
        assert_eq!(cut(&[1, 2, 9, 25]), [(1, 25, 4)]);
        assert_eq!(cut(&[1, 2, 19, 20, 5_000]), [(1, 2, 2), (19, 20, 2), (5_000, 5_000, 1)]);
        assert_eq!(cut(&Vec::from_iter(1..=100)), [(1, 64, 64), (65, 100, 36)]);
    }

    #[test]
    fn a_table_names_the_place_of_each_of_its_rows_and_of_no_other() {
        let places: Vec<(Seq, i64)> = (1..500).map(|n| (n * 3, i64::MAX - n)).collect();
        let table = table(&places);
        for (seq, wanted) in &places {
            assert_eq!(place(&table, *seq), Some(*wanted));
            assert_eq!(place(&table, seq + 1), None);
        }
        assert_eq!(place(&table, 0), None);
        assert_eq!(place(&[], 1), None);
    }
}
