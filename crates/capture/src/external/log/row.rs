//! The values of a row, with the aggregate id that identifies the row and the hash that identifies its contents.
//!
//! The log and the comparison both use these functions, so a row has the same hash wherever it was read.

use data_encoding::HEXLOWER;
use rusqlite::Connection;
use rusqlite::types::{ToSqlOutput, ValueRef};
use twox_hash::XxHash64;

use super::layout::Layout;
use crate::common::plan::{EMPTY_KEY, split_id};
use crate::common::secrets::name_lookup::NameLookup;
use crate::common::secrets::rows::UnsentName;
use outboxd_store::sqlite::sql_value::OwnedValue;

/// The bytes of [`DROPPED`](crate::common::row_json::DROPPED).
const PLACEHOLDER: &[u8] = b"\xffoutboxd dropped";

/// The placeholder for a column that a row does not have. Hashes ignore this value.
pub(crate) const ABSENT: ValueRef<'static> = ValueRef::Blob(PLACEHOLDER);

/// Returns a hash of `bytes`. The result is stored, so it must be the same in every build.
#[inline]
pub(crate) fn digest(seed: u64, bytes: &[u8]) -> u64 {
    XxHash64::oneshot(seed, bytes)
}

/// Returns the bytes as an SQL parameter of type TEXT.
pub(crate) fn text(bytes: &[u8]) -> ToSqlOutput<'_> {
    ToSqlOutput::Borrowed(ValueRef::Text(bytes))
}

/// Returns whether the value is the placeholder of a column that was dropped or renamed.
pub(crate) fn is_absent(value: ValueRef<'_>) -> bool {
    value == ABSENT
}

/// Returns the approximate memory that a value takes.
pub(crate) fn size(value: ValueRef<'_>) -> usize {
    size_of::<OwnedValue>() + length(value)
}

/// Returns the length of a text or a blob, and zero for any other value.
pub(crate) fn length(value: ValueRef<'_>) -> usize {
    match value {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes.len(),
        ValueRef::Null | ValueRef::Integer(_) | ValueRef::Real(_) => 0,
    }
}

/// Hashes values, each with the seed of its column. Neither the order of the values nor NULL values affect the result,
/// so adding an empty column to a table changes no row's hash.
pub(crate) fn hash<'a>(values: impl IntoIterator<Item = (u64, ValueRef<'a>)>) -> i64 {
    let hash = |(seed, value): (u64, ValueRef<'_>)| match value {
        ValueRef::Null | ValueRef::Blob(PLACEHOLDER) => 0,
        ValueRef::Integer(number) => digest(seed, &number.to_le_bytes()),
        // SQLite does not always keep the sign of a negative zero. Adding zero makes every zero positive.
        ValueRef::Real(number) => digest(seed ^ 1, &(number + 0.0).to_le_bytes()),
        ValueRef::Text(bytes) => digest(seed ^ 2, bytes),
        ValueRef::Blob(bytes) => digest(seed ^ 3, bytes),
    };
    values.into_iter().map(hash).fold(0, u64::wrapping_add).cast_signed()
}

/// Hashes values, each with its position as the seed.
pub(crate) fn hash_in_order<'a>(values: impl Iterator<Item = ValueRef<'a>>) -> i64 {
    hash((0u64..).map(|position| digest(0, &position.to_le_bytes())).zip(values))
}

pub(crate) fn push_hex(bytes: &[u8], out: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    out.extend(bytes.iter().flat_map(|byte| [DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]]));
}

/// Replaces `id` with the aggregate id of a key. Returns false if a part of the key is NULL.
pub(crate) fn write_id<'a>(key: impl ExactSizeIterator<Item = ValueRef<'a>>, id: &mut Vec<u8>) -> bool {
    let is_composite = key.len() > 1;
    id.clear();
    for (index, part) in key.enumerate() {
        if index > 0 {
            id.push(b'/');
        }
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

/// Returns a key of `length` parts that has this aggregate id. An id does not show the storage class of a part, so each
/// part gets the storage class of the same part in the `sample` key where possible.
pub(crate) fn key_of_id(id: &str, length: usize, sample: &[OwnedValue]) -> Option<Vec<OwnedValue>> {
    let parts = split_id(id, length)?;
    let typed = |(index, part): (usize, &String)| {
        let value = match sample.get(index) {
            None | Some(OwnedValue::Integer(_)) => part.parse().ok().map(OwnedValue::Integer),
            Some(OwnedValue::Real(_)) => part.parse().ok().map(OwnedValue::Real),
            Some(OwnedValue::Blob(_)) => HEXLOWER.decode(part.as_bytes()).ok().map(OwnedValue::Blob),
            Some(_) => None,
        };
        let has_same_id = |value: &OwnedValue| {
            let mut id = Vec::new();
            write_id([value.as_value()].into_iter(), &mut id) && id == part.as_bytes()
        };
        value.filter(has_same_id).unwrap_or_else(|| OwnedValue::text(part.as_bytes()))
    };
    Some(parts.iter().enumerate().map(typed).collect())
}

/// A row with its aggregate id.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) id: Vec<u8>,
    pub(crate) hash: i64,
    /// The values in the order of the layout. Holds only the key if the other values are unknown or not needed.
    pub(crate) values: Vec<OwnedValue>,
    pub(crate) unsent_name: UnsentName,
}

impl Row {
    /// Returns `None` if a part of the key is NULL.
    pub(crate) fn new(layout: &Layout, values: Vec<OwnedValue>) -> Option<Self> {
        let mut id = Vec::new();
        let has_id = write_id(values.get(..layout.key_len())?.iter().map(OwnedValue::as_value), &mut id);
        let hash = layout.hash(values.iter().map(OwnedValue::as_value));
        has_id.then(|| Self::with_hash(id, hash, values))
    }

    pub(crate) fn with_hash(id: Vec<u8>, hash: i64, values: Vec<OwnedValue>) -> Self {
        Self { id, hash, values, unsent_name: UnsentName::default() }
    }

    /// Looks up the row's name in its table, if `values` lacks the name.
    pub(crate) fn look_up_name(&mut self, application: &Connection, layout: &Layout, lookup: &NameLookup) {
        self.unsent_name = lookup.find(application, layout.labelled(&self.values));
    }

    /// Returns whether one of the row's values is a REAL, or a text that may contain a decimal number.
    pub(crate) fn has_real(&self) -> bool {
        let is_decimal = |part: &[u8]| part[0].is_ascii_digit() && part[1] == b'.' && part[2].is_ascii_digit();
        self.values.iter().any(|value| match value.as_value() {
            ValueRef::Real(_) => true,
            ValueRef::Text(text) => text.windows(3).any(is_decimal),
            ValueRef::Null | ValueRef::Integer(_) | ValueRef::Blob(_) => false,
        })
    }
}

/// Encodes a key for [`decode_key`]. A key of one integer or one text equals the aggregate id, so the encoding does not
/// repeat the value.
pub(crate) fn encode_key(key: &[OwnedValue]) -> Vec<u8> {
    match key {
        [OwnedValue::Integer(_)] => return Vec::new(),
        [OwnedValue::Text(text)] if !text.is_empty() => return vec![b'='],
        [OwnedValue::RawText(_)] => return vec![b'='],
        _ => {}
    }
    let mut encoded = Vec::new();
    let mut push = |tag: u8, bytes: &[u8]| {
        encoded.push(tag);
        encoded.extend((bytes.len() as u32).to_le_bytes());
        encoded.extend(bytes);
    };
    for part in key {
        match part.as_value() {
            ValueRef::Null => push(b'n', &[]),
            ValueRef::Integer(number) => push(b'i', &number.to_le_bytes()),
            ValueRef::Real(number) => push(b'r', &number.to_le_bytes()),
            ValueRef::Text(bytes) => push(b't', bytes),
            ValueRef::Blob(bytes) => push(b'b', bytes),
        }
    }
    encoded
}

/// Returns `None` if the encoding is damaged.
pub(crate) fn decode_key(id: &[u8], mut encoded: &[u8]) -> Option<Vec<OwnedValue>> {
    match encoded {
        [] => return Some(vec![OwnedValue::Integer(str::from_utf8(id).ok()?.parse().ok()?)]),
        [b'='] => return Some(vec![OwnedValue::text(id)]),
        _ => {}
    }
    let mut key = Vec::new();
    while let Some((tag, rest)) = encoded.split_first() {
        let (length, rest) = rest.split_first_chunk()?;
        let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        key.push(match tag {
            b'i' => OwnedValue::Integer(i64::from_le_bytes(bytes.try_into().ok()?)),
            b'r' => OwnedValue::Real(f64::from_le_bytes(bytes.try_into().ok()?)),
            b't' => OwnedValue::text(bytes),
            b'b' => OwnedValue::Blob(bytes.into()),
            _ => OwnedValue::Null,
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
        assert_eq!(format!("x'{}'", String::from_utf8(hex).unwrap()), crate::common::row_json::DROPPED);
    }

    #[test]
    fn stored_hash_is_the_same_in_every_build() {
        assert_eq!(digest(0, b""), 0xef46_db37_51d8_e999);
        let row = [(7, ValueRef::Text(b"")), (9, ValueRef::Null)];
        assert_eq!(hash(row), digest(5, b"").cast_signed());
    }

    #[test]
    fn every_key_survives_its_encoding() {
        let text = |bytes: &[u8]| OwnedValue::text(bytes);
        for (key, expected) in [
            (vec![OwnedValue::Integer(-7)], &b"-7"[..]),
            (vec![text(b"a/\xff")], b"a/\xff"),
            (vec![text(b"")], b"(empty)"),
            (
                vec![OwnedValue::Real(0.1), text(b"a/~"), OwnedValue::Blob([0xab].into()), OwnedValue::Integer(1)],
                b"0.1/a~1~0/ab/1",
            ),
        ] {
            let mut id = Vec::new();
            assert!(write_id(key.iter().map(OwnedValue::as_value), &mut id));
            assert_eq!(id, expected);
            if let Ok(id) = str::from_utf8(&id) {
                assert_eq!(key_of_id(id, key.len(), &key).as_ref(), Some(&key));
            }
            assert_eq!(decode_key(&id, &encode_key(&key)), Some(key));
        }
    }
}
