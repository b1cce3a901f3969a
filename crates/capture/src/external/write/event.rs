//! Writes the event of a change to the outbox, with the same envelope as the triggers of an inline capture write.

use std::io::Write as _;

use rusqlite::Transaction;
use rusqlite::types::ValueRef;

use super::bulk_insert::{BulkInsert, NewEvent};
use super::screen::Screen;
use crate::common::plan::Image;
use crate::external::log::layout::Layout;
use crate::external::log::row::{ABSENT, Row, digest, is_absent, push_hex, text};
use crate::external::store::event_kind::EventKind;
use outboxd_event::{Millis, time};
use outboxd_store::outbox::versions::Allocator;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::OwnedValue;

/// The largest integer that every JSON parser reads exactly.
const MAX_EXACT: i64 = (1 << 53) - 1;

/// An event without its version.
pub(super) struct Draft<'a> {
    pub(super) layout: &'a Layout,
    /// The columns of the layout that the event omits.
    pub(super) hidden: &'a [String],
    pub(super) kind: EventKind,
    pub(super) row: &'a Row,
    /// The row before an update, if it is known.
    pub(super) before: Option<&'a [OwnedValue]>,
    pub(super) at: Millis,
    /// The event id is derived from this number, `at` and the row's id, so a change that is read again gets the same
    /// event id.
    pub(super) origin: u64,
    /// The value of `headers_json`.
    pub(super) headers: Option<&'a str>,
}

/// Writes the events of one transaction. The last events reach the outbox only with [`Self::flush`].
pub(super) struct EventWriter<'a> {
    versions: Allocator<'a>,
    insert: BulkInsert<'a>,
    pub(super) screen: Screen<'a>,
    payload: Vec<u8>,
    /// Part of every event id. The salt changes when a restored outbox is reconciled with the stream. Reconciliation
    /// raises the versions, so the stream would refuse a change that is read again if the change kept its first event
    /// id.
    salt: u64,
}

impl<'a> EventWriter<'a> {
    pub(super) fn new(tx: &'a Transaction<'_>) -> Result<Self> {
        let reconciled = meta::RECONCILED_UP_TO.get(tx)?;
        Ok(Self {
            salt: reconciled.map_or(0, |position| digest(0, position.as_bytes())),
            versions: Allocator::new(tx)?,
            insert: BulkInsert::new(tx),
            screen: Screen::new(tx),
            payload: Vec::new(),
        })
    }

    /// Writes an event without the secrets of its row.
    pub(super) fn write(&mut self, event: &Draft<'_>) -> Result<()> {
        const STEP: &str = "write the event of a change";
        let omitted = self.screen.omitted_columns(event)?;
        if omitted.is_empty() {
            return self.push(event, &[]).step(STEP);
        }
        let hidden = [&omitted.everywhere, event.hidden].concat();
        let mut before = event.before.map(<[_]>::to_vec);
        for (value, label) in before.iter_mut().flatten().zip(event.layout.labels()) {
            if omitted.before.contains(label) {
                *value = ABSENT.into();
            }
        }
        self.push(&Draft { hidden: &hidden, before: before.as_deref(), ..*event }, &omitted.labels()).step(STEP)
    }

    fn push(&mut self, event: &Draft<'_>, omitted: &[String]) -> rusqlite::Result<()> {
        let aggregate_type = event.layout.aggregate_type();
        let version = self.versions.next(aggregate_type, &text(&event.row.id))?;
        let event_id = event.id(self.salt);
        let event_type = [aggregate_type, ".", event.kind.as_str()].concat();
        self.payload.clear();
        event.write_envelope(&event_id, &event_type, version, omitted, &mut self.payload);
        self.insert.push(&NewEvent {
            event_id: &event_id,
            aggregate_type,
            aggregate_id: &event.row.id,
            version,
            event_type: &event_type,
            payload: &self.payload,
            headers: event.headers,
            created_at: &time::format_stored(event.at),
        })
    }

    pub(super) fn flush(&mut self) -> rusqlite::Result<()> {
        self.insert.flush()
    }
}

impl Draft<'_> {
    /// Returns a UUID of version 7.
    fn id(&self, salt: u64) -> String {
        // One statement can delete a row and create another row with the same id, as with the keys `x'ab'` and `'ab'`.
        // The two events need different ids.
        let seed = self.origin ^ salt ^ self.layout.id.cast_unsigned() ^ u64::from(self.kind == EventKind::Deleted);
        let [high, low] = [seed, !seed].map(|seed| u128::from(digest(seed, &self.row.id)));
        let mut random = [0; 10];
        random.copy_from_slice(&(high << 64 | low).to_le_bytes()[3..13]);
        uuid::Builder::from_unix_timestamp_millis(self.at.unsigned_abs(), &random).into_uuid().to_string()
    }

    fn write_envelope(&self, event_id: &str, event_type: &str, version: i64, omitted: &[String], out: &mut Vec<u8>) {
        let Self { layout, row, .. } = *self;
        // Writing to a vector cannot fail.
        let _ = write!(out, "{{\"event_id\":\"{event_id}\",\"event_type\":");
        push_string(event_type.as_bytes(), out);
        out.extend(b",\"schema_version\":1,\"aggregate_type\":");
        push_string(layout.aggregate_type().as_bytes(), out);
        out.extend(b",\"aggregate_id\":");
        push_string(&row.id, out);
        let _ =
            write!(out, ",\"aggregate_version\":{version},\"occurred_at\":\"{}\",\"data\":", time::rfc3339(self.at));
        self.write_data(out);
        out.extend(b",\"capture\":");
        self.write_metadata(omitted, out);
        out.push(b'}');
    }

    fn write_data(&self, out: &mut Vec<u8>) {
        let push_member = |index, value: ValueRef<'_>, out: &mut Vec<u8>| match value {
            ValueRef::Text(json) if self.layout.is_nested(index) => out.extend(json),
            _ => push_value(value, out),
        };
        let push_row = |values: Option<&[OwnedValue]>, out: &mut Vec<u8>| match values {
            Some(values) => self.push_object(self.columns(values, false), push_member, out),
            None => out.extend(b"null"),
        };
        let row = Some(&self.row.values[..]);
        if self.layout.image() != Image::Both {
            return push_row(row, out);
        }
        let is_deletion = self.kind == EventKind::Deleted;
        let before = if is_deletion { row } else { self.before };
        let after = if is_deletion { None } else { row };
        out.extend(b"{\"before\":");
        push_row(before, out);
        out.extend(b",\"after\":");
        push_row(after, out);
        out.push(b'}');
    }

    /// Writes the value of the [`capture` member](crate::common::metadata).
    fn write_metadata(&self, omitted: &[String], out: &mut Vec<u8>) {
        let Self { layout, kind, row, .. } = *self;
        out.extend(if layout.is_query() { b"{\"query\":" } else { b"{\"table\":" });
        push_string(layout.table().as_bytes(), out);
        let image = match layout.image() {
            Image::After => "",
            Image::Both => ",\"image\":\"both\"",
            Image::Key => ",\"image\":\"key\"",
        };
        let _ = write!(out, ",\"key\":[{}]{image}", layout.members[..layout.key_len()].join(","));
        let mut typed =
            self.columns(&row.values, kind == EventKind::Deleted).filter(|(_, value)| needs_type(*value)).peekable();
        if typed.peek().is_some() {
            out.extend(b",\"types\":");
            self.push_object(typed, |_, value, out| push_type(value, out), out);
        }
        if !omitted.is_empty() {
            let _ = write!(out, ",\"omitted\":{}", serde_json::Value::from(omitted));
        }
        out.push(b'}');
    }

    /// Returns the index and the value of each column that the event has, in the order of the event's members.
    fn columns<'a>(
        &'a self,
        values: &'a [OwnedValue],
        is_key_only: bool,
    ) -> impl Iterator<Item = (usize, ValueRef<'a>)> {
        let is_key_only = is_key_only || self.layout.image() == Image::Key;
        // Exactly one of these two lists of indexes is used, and the other is empty.
        let key = if is_key_only { 0..self.layout.key_len() } else { 0..0 };
        let all = if is_key_only { &[][..] } else { self.layout.order() };
        let columns = key.chain(all.iter().copied()).filter_map(|index| Some((index, values.get(index)?.as_value())));
        columns.filter(|(index, value)| !is_absent(*value) && !self.hidden.contains(self.layout.label(*index)))
    }

    fn push_object<'a>(
        &self,
        columns: impl Iterator<Item = (usize, ValueRef<'a>)>,
        push: impl Fn(usize, ValueRef<'a>, &mut Vec<u8>),
        out: &mut Vec<u8>,
    ) {
        out.push(b'{');
        for (count, (index, value)) in columns.enumerate() {
            if count > 0 {
                out.push(b',');
            }
            out.extend(self.layout.members[index].as_bytes());
            out.push(b':');
            push(index, value, out);
        }
        out.push(b'}');
    }
}

/// Returns whether the JSON of a value does not show its storage class.
fn needs_type(value: ValueRef<'_>) -> bool {
    match value {
        ValueRef::Null | ValueRef::Text(_) => false,
        ValueRef::Integer(number) => !(-MAX_EXACT..=MAX_EXACT).contains(&number),
        ValueRef::Real(number) => number.abs() > MAX_EXACT as f64,
        ValueRef::Blob(_) => true,
    }
}

fn push_type(value: ValueRef<'_>, out: &mut Vec<u8>) {
    push_string(value.data_type().to_string().to_lowercase().as_bytes(), out);
}

fn push_value(value: ValueRef<'_>, out: &mut Vec<u8>) {
    match value {
        ValueRef::Null => out.extend(b"null"),
        ValueRef::Integer(number) if needs_type(value) => {
            push_string(itoa::Buffer::new().format(number).as_bytes(), out)
        }
        ValueRef::Integer(number) => out.extend(itoa::Buffer::new().format(number).as_bytes()),
        ValueRef::Real(f64::INFINITY) => out.extend(b"\"Infinity\""),
        ValueRef::Real(f64::NEG_INFINITY) => out.extend(b"\"-Infinity\""),
        ValueRef::Real(number) => drop(serde_json::to_writer(out, &(number + 0.0))),
        ValueRef::Text(bytes) => push_string(bytes, out),
        ValueRef::Blob(bytes) => {
            out.push(b'"');
            push_hex(bytes, out);
            out.push(b'"');
        }
    }
}

/// Appends a JSON string. Bytes that are not UTF-8 are kept, as SQLite keeps them. The event then fails because of the
/// invalid bytes, instead of being altered silently.
fn push_string(bytes: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for chunk in bytes.utf8_chunks() {
        let start = out.len();
        let _ = serde_json::to_writer(&mut *out, chunk.valid());
        out.pop();
        out.remove(start);
        out.extend(chunk.invalid());
    }
    out.push(b'"');
}
