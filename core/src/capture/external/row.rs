//! The values of a row, and what identifies the row and its contents.
//!
//! The log and the comparison both use these functions, so a row has the same hash wherever it was read.

use rusqlite::types::{ToSql, ToSqlOutput, ValueRef};
use twox_hash::XxHash64;

use super::layout::Layout;
use crate::capture::inline::triggers::EMPTY_KEY;

/// The bytes of [`DROPPED`](crate::capture::row_json::DROPPED).
const PLACEHOLDER: &[u8] = b"\xffoutboxd dropped";

/// A hash that is the same in every build, because it is stored.
pub(super) fn digest(seed: u64, bytes: &[u8]) -> u64 {
    XxHash64::oneshot(seed, bytes)
}

/// An owned value. Unlike that of rusqlite, its text may be invalid UTF-8.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Null,
    Integer(i64),
    Real(f64),
    Text(Box<[u8]>),
    Blob(Box<[u8]>),
}

impl From<ValueRef<'_>> for Value {
    fn from(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => Self::Null,
            ValueRef::Integer(number) => Self::Integer(number),
            ValueRef::Real(number) => Self::Real(number),
            ValueRef::Text(bytes) => Self::Text(bytes.into()),
            ValueRef::Blob(bytes) => Self::Blob(bytes.into()),
        }
    }
}

impl Value {
    pub(super) fn get(&self) -> ValueRef<'_> {
        match self {
            Self::Null => ValueRef::Null,
            Self::Integer(number) => ValueRef::Integer(*number),
            Self::Real(number) => ValueRef::Real(*number),
            Self::Text(bytes) => ValueRef::Text(bytes),
            Self::Blob(bytes) => ValueRef::Blob(bytes),
        }
    }
}

impl ToSql for Value {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(self.get()))
    }
}

/// Returns a parameter of type text.
pub(super) fn text(bytes: &[u8]) -> ToSqlOutput<'_> {
    ToSqlOutput::Borrowed(ValueRef::Text(bytes))
}

/// Returns whether the value is the placeholder of a column that was dropped or renamed.
pub(super) fn is_absent(value: ValueRef<'_>) -> bool {
    value == ValueRef::Blob(PLACEHOLDER)
}

/// Returns the approximate memory that a value takes.
pub(super) fn size(value: ValueRef<'_>) -> usize {
    size_of::<Value>() + value.as_bytes().map_or(0, <[u8]>::len)
}

/// Hashes values, each with the seed of its column. Their order and the columns that are NULL make no difference, so
/// adding an empty column changes no row.
pub(super) fn hash<'a>(values: impl IntoIterator<Item = (u64, ValueRef<'a>)>) -> i64 {
    let hash = |(seed, value): (u64, ValueRef<'_>)| match value {
        ValueRef::Null | ValueRef::Blob(PLACEHOLDER) => 0,
        ValueRef::Integer(number) => digest(seed, &number.to_le_bytes()),
        // Adding zero turns a negative zero, which SQLite does not always keep, into a positive one.
        ValueRef::Real(number) => digest(seed ^ 1, &(number + 0.0).to_le_bytes()),
        ValueRef::Text(bytes) => digest(seed ^ 2, bytes),
        ValueRef::Blob(bytes) => digest(seed ^ 3, bytes),
    };
    values.into_iter().map(hash).fold(0, u64::wrapping_add).cast_signed()
}

pub(super) fn push_hex(bytes: &[u8], out: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    out.extend(bytes.iter().flat_map(|byte| [DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]]));
}

/// Replaces `id` with the aggregate id of a key. Returns false if a part of the key is NULL.
pub(super) fn write_id<'a>(key: impl ExactSizeIterator<Item = ValueRef<'a>>, id: &mut Vec<u8>) -> bool {
    let is_composite = key.len() > 1;
    id.clear();
    for (index, part) in key.enumerate() {
        id.extend((index > 0).then_some(b'/'));
        match part {
            ValueRef::Null => return false,
            ValueRef::Integer(number) => id.extend(itoa::Buffer::new().format(number).as_bytes()),
            ValueRef::Real(number) => id.extend(format!("{:?}", number + 0.0).as_bytes()),
            ValueRef::Blob(bytes) => push_hex(bytes, id),
            ValueRef::Text(bytes) if !is_composite => id.extend(bytes),
            ValueRef::Text(bytes) => bytes.iter().for_each(|byte| match byte {
                b'~' => id.extend(b"~0"),
                b'/' => id.extend(b"~1"),
                other => id.push(*other),
            }),
        }
    }
    if id.is_empty() {
        id.extend(EMPTY_KEY.as_bytes());
    }
    true
}

/// A row with its aggregate id.
#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) id: Vec<u8>,
    pub(super) hash: i64,
    /// In the order of the layout. Only the key, if the rest is unknown or not needed.
    pub(super) values: Vec<Value>,
}

impl Row {
    /// Returns `None` if a part of the key is NULL.
    pub(super) fn new(layout: &Layout, values: Vec<Value>) -> Option<Self> {
        let mut id = Vec::new();
        let has_id = write_id(values.get(..layout.key_len())?.iter().map(Value::get), &mut id);
        let hash = hash(layout.seeds.iter().copied().zip(values.iter().map(Value::get)));
        has_id.then_some(Self { id, hash, values })
    }
}

/// Encodes a key for [`decode_key`]. An integer or a text that is the aggregate id itself takes no space.
pub(super) fn encode_key(key: &[Value]) -> Vec<u8> {
    match key {
        [Value::Integer(_)] => return Vec::new(),
        [Value::Text(bytes)] if !bytes.is_empty() => return vec![b'='],
        _ => {}
    }
    let mut encoded = Vec::new();
    let mut push = |tag: u8, bytes: &[u8]| {
        encoded.push(tag);
        encoded.extend((bytes.len() as u32).to_le_bytes());
        encoded.extend(bytes);
    };
    for part in key {
        match part {
            Value::Null => push(b'n', &[]),
            Value::Integer(number) => push(b'i', &number.to_le_bytes()),
            Value::Real(number) => push(b'r', &number.to_le_bytes()),
            Value::Text(bytes) => push(b't', bytes),
            Value::Blob(bytes) => push(b'b', bytes),
        }
    }
    encoded
}

/// Returns `None` if the encoding is damaged.
pub(super) fn decode_key(id: &[u8], mut encoded: &[u8]) -> Option<Vec<Value>> {
    match encoded {
        [] => return Some(vec![Value::Integer(str::from_utf8(id).ok()?.parse().ok()?)]),
        [b'='] => return Some(vec![Value::Text(id.into())]),
        _ => {}
    }
    let mut key = Vec::new();
    while let Some((tag, rest)) = encoded.split_first() {
        let (length, rest) = rest.split_first_chunk()?;
        let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        key.push(match tag {
            b'i' => Value::Integer(i64::from_le_bytes(bytes.try_into().ok()?)),
            b'r' => Value::Real(f64::from_le_bytes(bytes.try_into().ok()?)),
            b't' => Value::Text(bytes.into()),
            b'b' => Value::Blob(bytes.into()),
            _ => Value::Null,
        });
        encoded = rest;
    }
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholder_is_that_of_the_triggers() {
        let mut hex = Vec::new();
        push_hex(PLACEHOLDER, &mut hex);
        assert_eq!(format!("x'{}'", String::from_utf8(hex).unwrap()), crate::capture::row_json::DROPPED);
    }

    #[test]
    fn stored_hash_is_the_same_in_every_build() {
        assert_eq!(digest(0, b""), 0xef46_db37_51d8_e999);
        let row = [(7, ValueRef::Text(b"")), (9, ValueRef::Null)];
        assert_eq!(hash(row), digest(5, b"").cast_signed());
    }

    #[test]
    fn every_key_survives_its_encoding() {
        let text = |bytes: &[u8]| Value::Text(bytes.into());
        for (key, expected) in [
            (vec![Value::Integer(-7)], &b"-7"[..]),
            (vec![text(b"a/\xff")], b"a/\xff"),
            (vec![text(b"")], b"(empty)"),
            (vec![Value::Real(0.1), text(b"a/~"), Value::Blob([0xab].into()), Value::Integer(1)], b"0.1/a~1~0/ab/1"),
        ] {
            let mut id = Vec::new();
            assert!(write_id(key.iter().map(Value::get), &mut id));
            assert_eq!(id, expected);
            assert_eq!(decode_key(&id, &encode_key(&key)), Some(key));
        }
    }
}
