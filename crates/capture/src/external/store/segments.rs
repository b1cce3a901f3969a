//! Divides the stored read sets of a query into segments.
//!
//! Neighbouring documents read rows that are scattered over other tables. If all read sets shared one index order, each
//! chunk of a query's first comparison would rewrite most pages of the index. Neighbouring documents therefore share a
//! segment, and a search visits every segment.
//!
//! No function of a key alone divides every format of keys evenly. A comparison that has filled a segment with new
//! entries therefore stores a *boundary*, which moves the keys after it to the next segment. A document that was
//! computed before then keeps its earlier entries where they are, and a search finds both.

use rusqlite::types::{FromSql, FromSqlResult, ToSqlOutput, ValueRef};
use rusqlite::{Connection, ToSql, Transaction};

use crate::external::log::row;
use crate::external::query::read_set::DocumentKey;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

const SEGMENTS: i64 = 64;

/// The boundaries of one query, in the order of their keys. Each has the shift of the segments of the keys after it.
///
/// They are stored among the read sets, with the segment -1.
pub(super) struct Segments(Vec<(DocumentKey, i64)>);

impl Segments {
    pub(super) fn read(own: &Connection, capture: i64) -> rusqlite::Result<Self> {
        const SQL: &str = "SELECT document, value FROM outboxd_query_reads WHERE capture = ?1 AND segment = -1";
        let mut boundaries: Vec<(DocumentKey, i64)> = own.fetch_all(SQL, [capture], |row| row.try_into())?;
        boundaries.sort_by(|(a, _), (b, _)| sort_key(a).cmp(sort_key(b)));
        Ok(Self(boundaries))
    }

    pub(super) fn add_boundary(tx: &Transaction<'_>, capture: i64, key: &DocumentKey) -> rusqlite::Result<()> {
        const SQL: &str = "INSERT INTO outboxd_query_reads (capture, segment, search, value, document)
            SELECT ?1, -1, 0, count(*) + 1, ?2 FROM outboxd_query_reads WHERE capture = ?1 AND segment = -1";
        tx.execute_cached(SQL, (capture, key)).map(drop)
    }

    /// Returns the segment for the new entries of a document.
    pub(super) fn of(&self, key: &DocumentKey) -> i64 {
        let passed = self.0.partition_point(|(boundary, _)| sort_key(boundary).lt(sort_key(key)));
        let shift = self.0[..passed].last().map_or(0, |(_, shift)| *shift);
        (base_segment(key) + shift) % SEGMENTS
    }
}

/// Returns the segment of a key in a query without boundaries. The result must be the same in every release.
fn base_segment(key: &DocumentKey) -> i64 {
    const KEYS_PER_SEGMENT: i64 = 32_768;
    let range = match key.parts().next() {
        // Larger numbers are rarely consecutive.
        Some(ValueRef::Integer(number @ 0..=0xffff_ffff)) => number / KEYS_PER_SEGMENT,
        Some(ValueRef::Text([first, ..])) => i64::from(*first),
        Some(ValueRef::Blob([first, ..])) => i64::from(first >> 4),
        _ => 0,
    };
    range % SEGMENTS
}

/// Sorts keys about as SQLite does. A difference only spreads neighbours over more segments.
fn sort_key(key: &DocumentKey) -> impl Iterator<Item = (i64, &[u8])> {
    key.parts().map(|part| match part {
        ValueRef::Null => (i64::MIN, &[][..]),
        ValueRef::Integer(number) => (number, &[][..]),
        ValueRef::Real(number) => (number as i64, &[][..]),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => (i64::MAX, bytes),
    })
}

/// A document that a search has found in a segment. The search can continue after it.
///
/// It is stored as the key alone if the key implies the segment. Otherwise NULL and the segment precede the key's parts.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Reader {
    pub(super) segment: i64,
    pub(crate) key: DocumentKey,
}

impl ToSql for Reader {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        if self.segment == base_segment(&self.key) {
            return self.key.to_sql();
        }
        let parts = [&[OwnedValue::Null, OwnedValue::Integer(self.segment)], &self.key.0[..]].concat();
        Ok(row::encode_key(&parts).into())
    }
}

impl FromSql for Reader {
    fn column_result(value: ValueRef<'_>) -> FromSqlResult<Self> {
        let key = DocumentKey::column_result(value)?;
        Ok(match &key.0[..] {
            [OwnedValue::Null, OwnedValue::Integer(segment), parts @ ..] => {
                Self { segment: *segment, key: DocumentKey(parts.to_vec()) }
            }
            _ => Self { segment: base_segment(&key), key },
        })
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::types::ValueRef::{Blob, Integer, Text};

    use super::*;

    fn key(value: ValueRef<'_>) -> DocumentKey {
        DocumentKey(vec![value.into()])
    }

    #[test]
    fn query_without_boundaries_keeps_its_segments() {
        let keys =
            [Integer(1), Integer(32_767), Integer(32_768), Integer(-40_000), Text(b"a1"), Text(b"a9"), Blob(&[0xf1])];
        assert_eq!(keys.map(|value| Segments(Vec::new()).of(&key(value))), [0, 0, 1, 0, 33, 33, 15]);
    }

    #[test]
    fn boundary_moves_the_keys_after_it() {
        let segments = Segments(vec![(key(Text(b"a3")), 1), (key(Text(b"a6")), 40)]);
        assert_eq!([b"a1", b"a3", b"a4", b"a7"].map(|text| segments.of(&key(Text(text)))), [33, 33, 34, 9]);
    }

    #[test]
    fn stored_position_keeps_its_segment_and_a_plain_key_implies_one() {
        let conn = Connection::open_in_memory().unwrap();
        let read = |value: &dyn ToSql| conn.query_row("SELECT ?1", [value], |row| row.get::<_, Reader>(0)).unwrap();
        let moved = Reader { segment: 5, key: key(Text(b"a1")) };
        assert_eq!(read(&moved), moved);
        assert_eq!(read(&"a1"), Reader { segment: 33, ..moved });
    }
}
