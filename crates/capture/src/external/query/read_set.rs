//! The entries of read sets, and the keys of documents, as they are stored. Pure.

use rusqlite::ToSql;
use rusqlite::types::{FromSql, FromSqlError, FromSqlResult, ToSqlOutput, ValueRef};

use crate::external::log::row::{self, digest};
use outboxd_store::sqlite::sql_value::OwnedValue;

/// One entry of a read set: a search that a document has made, such as `lines` with `order_id = 7`. A row that the
/// document has read is recorded as a search for the row's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Read {
    /// The index in the query's [`searches`](super::record::QueryRecord).
    pub(crate) search: u32,
    /// The [`fingerprint`] of the values.
    pub(crate) value: i64,
}

impl Read {
    pub(crate) fn new<'a>(search: u32, values: impl IntoIterator<Item = ValueRef<'a>>) -> Self {
        Self { search, value: fingerprint(values) }
    }
}

/// Returns the same number for all values that SQLite may consider equal, under any affinity or built-in collation. A
/// collision only causes a needless evaluation. A single integer is its own fingerprint, so that the entries of
/// neighbouring rows share a page.
pub(super) fn fingerprint<'a>(values: impl IntoIterator<Item = ValueRef<'a>>) -> i64 {
    let combine = |earlier: i64, part: i64| shorten(digest(earlier.cast_unsigned(), &part.to_le_bytes()));
    values.into_iter().map(of_value).reduce(combine).unwrap_or(0)
}

/// Shortens a hash to 48 bits, which SQLite stores in six bytes.
fn shorten(hash: u64) -> i64 {
    hash.cast_signed() >> 16
}

fn of_value(value: ValueRef<'_>) -> i64 {
    match value {
        ValueRef::Null => i64::MIN,
        ValueRef::Integer(number) => number,
        ValueRef::Real(number) => of_real(number),
        ValueRef::Text(bytes) => of_text(bytes),
        // An erasure knows a key only by its aggregate id, in which a blob is hexadecimal.
        ValueRef::Blob(bytes) => {
            let mut hex = Vec::new();
            row::push_hex(bytes, &mut hex);
            of_text(&hex)
        }
    }
}

fn of_real(number: f64) -> i64 {
    let is_integer = number.fract() == 0.0 && number.abs() <= i64::MAX as f64;
    if is_integer { number as i64 } else { shorten(digest(1, &number.to_le_bytes())) }
}

fn of_text(bytes: &[u8]) -> i64 {
    let bytes = bytes.trim_ascii();
    let text = str::from_utf8(bytes).unwrap_or_default();
    if let Ok(number) = text.parse() {
        return number;
    }
    match text.parse::<f64>() {
        Ok(number) if number.is_finite() => of_real(number),
        _ => shorten(digest(0, &bytes.to_ascii_lowercase())),
    }
}

/// The key of a document. No part is NULL.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DocumentKey(pub(crate) Vec<OwnedValue>);

impl DocumentKey {
    /// Returns `None` if a part is NULL.
    pub(crate) fn new<'a>(parts: impl Iterator<Item = ValueRef<'a>>) -> Option<Self> {
        let parts = Vec::from_iter(parts.map(OwnedValue::from));
        if parts.contains(&OwnedValue::Null) { None } else { Some(Self(parts)) }
    }

    pub(crate) fn parts(&self) -> impl ExactSizeIterator<Item = ValueRef<'_>> {
        self.0.iter().map(OwnedValue::as_value)
    }

    /// Returns the aggregate id.
    pub(crate) fn id(&self) -> Vec<u8> {
        let mut id = Vec::new();
        row::write_id(self.parts(), &mut id);
        id
    }

    /// Returns a value that only equal keys share. The aggregate id is not enough, because different keys such as `1`
    /// and `'1'` have the same id.
    pub(crate) fn identity(&self) -> (Vec<u8>, Vec<u8>) {
        (self.id(), row::encode_key(&self.0))
    }
}

impl ToSql for DocumentKey {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        match &self.0[..] {
            [only @ (OwnedValue::Integer(_) | OwnedValue::Text(_) | OwnedValue::RawText(_))] => only.to_sql(),
            parts => Ok(row::encode_key(parts).into()),
        }
    }
}

impl FromSql for DocumentKey {
    fn column_result(value: ValueRef<'_>) -> FromSqlResult<Self> {
        match value {
            ValueRef::Blob(encoded) => row::decode_key(&[], encoded).map(Self).ok_or(FromSqlError::InvalidType),
            only => Ok(Self(vec![only.into()])),
        }
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::types::ValueRef::{Blob, Integer, Real, Text};

    use super::*;

    #[test]
    fn values_that_sqlite_may_find_equal_have_one_fingerprint() {
        for value in [Integer(10), Real(10.0), Text(b"010"), Text(b" 1e1 "), Text(b"+10.0")] {
            assert_eq!(fingerprint([value]), 10, "{value:?}");
        }
        assert_eq!(fingerprint([Text(b"Ab "), Text(b"0.50")]), fingerprint([Blob(&[0xab]), Real(0.5)]));
        assert_ne!(fingerprint([Integer(1), Integer(2)]), fingerprint([Integer(2), Integer(1)]));
    }

    #[test]
    fn stored_fingerprint_is_the_same_in_every_build() {
        assert_eq!(fingerprint([Text(b"")]), 0xffff_ef46_db37_51d8_u64.cast_signed());
    }
}
