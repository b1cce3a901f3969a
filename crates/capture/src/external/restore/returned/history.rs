//! Uses the events in the outbox to compute the hashes of a row's earlier states.

use std::collections::{BTreeMap, BTreeSet};

use data_encoding::HEXLOWER;
use rusqlite::Connection;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::common::plan::Image;
use crate::external::log::row;
use crate::external::store::READ;
use outboxd_event::{AggregateKey, limits};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

/// The states of one row that the outbox still has.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) hashes: Vec<i64>,
    /// The events go back to the row's first event, and carry the row's values.
    pub(super) is_complete: bool,
    /// For each event that omits secrets, the columns that its hashes therefore lack.
    pub(super) omissions: BTreeSet<Vec<String>>,
}

impl History {
    /// Reads the events up to `version`.
    pub(super) fn read(conn: &Connection, aggregate: &AggregateKey, version: i64) -> Result<Self> {
        const SQL: &str = "SELECT payload_json FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2
            AND aggregate_version <= ?3 ORDER BY aggregate_version DESC LIMIT ?4";
        let read = |row: &rusqlite::Row<'_>| Ok(Self::of_event(&text(row, 0)?));
        let events =
            conn.fetch_all(SQL, (&*aggregate.kind, &*aggregate.id, version, limits::ERASE_HASHED_EVENTS), read);
        let mut history = Self::default();
        for event in events.step(READ)?.into_iter().flatten() {
            history.hashes.extend(event.hashes);
            history.is_complete |= event.is_complete;
            history.omissions.extend(event.omissions);
        }
        history.is_complete &= history.omissions.is_empty();
        Ok(history)
    }

    /// Returns `None` unless the event is a captured change with the values of its row.
    fn of_event(payload: &str) -> Option<Self> {
        let event: CapturedEvent<'_> = serde_json::from_str(payload).ok()?;
        let images: Vec<Members<'_>> = match event.capture.image {
            Image::Key => return None,
            Image::After => vec![event.data],
            Image::Both => event.data.into_values().filter_map(|json| serde_json::from_str(json.get()).ok()).collect(),
        };
        let is_first_snapshot = event.aggregate_version == 1 && event.event_type.ends_with(".snapshot");
        Some(Self {
            hashes: images.iter().filter_map(|image| event.capture.hash(image)).collect(),
            is_complete: is_first_snapshot || event.event_type.ends_with(".created"),
            omissions: [event.capture.omitted].into_iter().filter(|columns| !columns.is_empty()).collect(),
        })
    }
}

/// The members of a JSON object, unparsed, so that no number is rounded.
type Members<'a> = BTreeMap<String, &'a RawValue>;

#[derive(Deserialize)]
struct CapturedEvent<'a> {
    event_type: String,
    aggregate_version: i64,
    #[serde(borrow)]
    data: Members<'a>,
    capture: CaptureMember,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CaptureMember {
    key: Vec<String>,
    image: Image,
    types: BTreeMap<String, String>,
    omitted: Vec<String>,
}

impl CaptureMember {
    /// Returns the hash of a row's image. Returns `None` if the image has only the key, because any new row with the
    /// same id would match it.
    fn hash(&self, image: &Members<'_>) -> Option<i64> {
        let mut values = Vec::new();
        for (label, json) in image.iter().filter(|(_, json)| json.get() != "null") {
            values.push((row::digest(0, label.as_bytes()), self.value(label, json.get())?));
        }
        if values.len() <= self.key.len() {
            return None;
        }
        Some(row::hash(values.iter().map(|(seed, value)| (*seed, value.as_value()))))
    }

    fn value(&self, label: &str, json: &str) -> Option<OwnedValue> {
        if json.starts_with(['[', '{']) {
            // The nested member of a document.
            return Some(OwnedValue::text(json.as_bytes()));
        }
        let Ok(string) = serde_json::from_str::<String>(json) else { return number(json) };
        match self.types.get(label).map(String::as_str) {
            None => Some(OwnedValue::Text(string.into())),
            Some("blob") => HEXLOWER.decode(string.as_bytes()).ok().map(OwnedValue::Blob),
            Some(_) => number(&string),
        }
    }
}

fn number(text: &str) -> Option<OwnedValue> {
    match text.parse() {
        Ok(integer) => Some(OwnedValue::Integer(integer)),
        Err(_) => text.parse().ok().map(OwnedValue::Real),
    }
}
