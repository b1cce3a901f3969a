//! Reads the row change that a captured event describes. Pure.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::Deserialize;

use outboxd_capture::Image;
use outboxd_capture::spec::contains;
use outboxd_event::envelope::json;
use outboxd_event::inbound::identity::{EventBody, InboundEvent};
use outboxd_event::{Millis, time};
use outboxd_inbox::handlers::HandlerError;
use outboxd_store::sqlite::sql_value::SqlValue;

/// A row and the table that it belongs to. All names are untrusted.
#[derive(Debug, Default)]
pub(super) struct Row<'a> {
    pub(super) table: Cow<'a, str>,
    /// The table to use if the receiver has none with the first name.
    pub(super) fallback: Option<&'a str>,
    /// The names of the key columns. If there are none, the receiver's primary key identifies the row.
    pub(super) key: Vec<String>,
    pub(super) columns: Vec<(Cow<'a, str>, SqlValue<'a>)>,
    /// The columns that the source's table has, but whose values the event omits as secrets.
    pub(super) omitted: Vec<String>,
}

impl<'a> Row<'a> {
    /// Returns the position of a column. Like SQLite, this ignores ASCII case.
    pub(super) fn position(&self, column: &str) -> Option<usize> {
        self.columns.iter().position(|(name, _)| name.eq_ignore_ascii_case(column))
    }

    /// Replaces the value of a column, or adds the column.
    pub(super) fn set(&mut self, column: &str, value: SqlValue<'a>) {
        match self.position(column) {
            Some(at) => self.columns[at].1 = value,
            None => self.columns.push((column.to_owned().into(), value)),
        }
    }

    /// Returns whether the source did not publish a column at the time of the event.
    pub(super) fn lacks(&self, column: &str) -> bool {
        self.position(column).is_none() && !contains(&self.omitted, column)
    }
}

/// What an event says about one row.
#[derive(Debug)]
pub(super) struct RowChange<'a> {
    pub(super) is_deletion: bool,
    /// `None` if the event has no `capture` member, and so says nothing about its key and storage classes.
    pub(super) image: Option<Image>,
    pub(super) row: Row<'a>,
}

/// The `capture` member of an envelope.
#[derive(Deserialize)]
struct Metadata<'a> {
    #[serde(borrow)]
    table: Cow<'a, str>,
    key: Vec<String>,
    #[serde(default)]
    image: Image,
    #[serde(default)]
    types: BTreeMap<String, String>,
    #[serde(default)]
    omitted: Vec<String>,
}

impl<'a> Metadata<'a> {
    fn read(envelope: &'a str) -> Option<Self> {
        #[derive(Deserialize)]
        struct Envelope<'a> {
            #[serde(borrow)]
            capture: Metadata<'a>,
        }
        // The triggers write the member last, which saves a pass over the data.
        let last = envelope
            .rsplit_once(",\"capture\":")
            .and_then(|(_, rest)| serde_json::from_str(rest.strip_suffix('}')?).ok());
        last.or_else(|| serde_json::from_str(envelope).ok().map(|Envelope { capture }| capture))
    }
}

/// Returns whether the envelope has a `capture` member.
pub(super) fn has_metadata(event: &InboundEvent<'_>) -> bool {
    event.body.is_captured_change()
        || matches!(&event.body, EventBody::Json { event, .. } if Metadata::read(event).is_some())
}

/// Returns the name of the source's table, if the envelope has it.
pub(super) fn captured_table<'a>(event: &'a InboundEvent<'_>) -> Option<Cow<'a, str>> {
    let EventBody::Json { event, .. } = &event.body else { return None };
    Metadata::read(event).map(|metadata| metadata.table)
}

/// Returns the time in the envelope.
pub(super) fn occurred_at(event: &InboundEvent<'_>) -> Option<Millis> {
    #[derive(Deserialize)]
    struct Envelope {
        occurred_at: String,
    }
    let EventBody::Json { event, .. } = &event.body else { return None };
    // A capture writes the member before any nested object, which saves a pass over the data.
    let flat = event.split_once(",\"occurred_at\":\"").filter(|(before, _)| before.rfind('{') == Some(0));
    match flat.and_then(|(_, rest)| rest.split_once('"')) {
        Some((text, _)) => time::parse(text),
        None => time::parse(&serde_json::from_str::<Envelope>(event).ok()?.occurred_at),
    }
}

/// Returns the part of the event type after the aggregate type, if it is one that a capture writes.
pub(super) fn verb<'a>(event: &'a InboundEvent<'_>) -> Option<&'a str> {
    let verb = event.event_type.strip_prefix(event.aggregate_type.as_deref()?)?.strip_prefix('.')?;
    matches!(verb, "created" | "updated" | "snapshot" | "deleted").then_some(verb)
}

impl<'a> RowChange<'a> {
    /// Returns whether the row has all columns that the source publishes.
    pub(super) fn is_complete(&self) -> bool {
        !self.is_deletion && matches!(self.image, Some(Image::After | Image::Both))
    }

    pub(super) fn read(event: &'a InboundEvent<'_>) -> Result<Self, HandlerError> {
        let lacks = |what: &str| HandlerError::Failed(format!("the table handler needs {what}"));
        let (Some(verb), Some(aggregate_type)) = (verb(event), event.aggregate_type.as_deref()) else {
            return Err(lacks("a created, updated, snapshot or deleted event of a captured table"));
        };
        let (envelope, data) = match &event.body {
            EventBody::Opaque(reason) => return Err(lacks(&format!("an envelope in the body ({reason})"))),
            EventBody::Json { event, data } => (event, data.as_deref().unwrap_or("null")),
        };
        let members = |object: &'a str| {
            let mut members = Vec::with_capacity(16);
            let parsed = json::members(object, |name, raw| members.push((name, raw)));
            parsed.map(|()| members).map_err(|_| lacks("a row in data, as a JSON object"))
        };
        let is_deletion = verb == "deleted";
        let metadata = Metadata::read(envelope);
        let mut row = members(data)?;
        let image = metadata.as_ref().map(|metadata| metadata.image);
        if image.map_or_else(|| is_pair(&row), |image| image == Image::Both) {
            let side = if is_deletion { "before" } else { "after" };
            row = members(row.iter().find(|(name, _)| name == side).map_or("null", |(_, raw)| raw))?;
        }
        let (table, key, types, omitted) = match metadata {
            Some(Metadata { table, key, types, omitted, .. }) => (table, key, types, omitted),
            None => (aggregate_type.into(), Vec::new(), BTreeMap::new(), Vec::new()),
        };
        let mut columns = Vec::with_capacity(row.len() + 1);
        for (name, raw) in row {
            let class = types.get(&*name).map(String::as_str);
            let value = SqlValue::decode(raw, class).ok_or_else(|| {
                HandlerError::Failed(format!("the value of {name:?} is not a valid {}", class.unwrap_or("text")))
            })?;
            columns.push((name, value));
        }
        Ok(Self { is_deletion, image, row: Row { table, fallback: Some(aggregate_type), key, columns, omitted } })
    }
}

/// Returns whether data has the form of `--image both`. No column's value is an object.
fn is_pair(data: &[(Cow<'_, str>, &str)]) -> bool {
    matches!(data, [(first, before), (second, after)]
        if first == "before" && second == "after" && (before.starts_with('{') || after.starts_with('{')))
}
