//! Checks the events of captures for secrets that only the values of a row reveal.
//!
//! A trigger cannot apply the [rules](crate::common::secrets::rows). The relay therefore checks each event
//! that it has read, and has the secrets removed by `erase::secrets` before it sends the event.

use data_encoding::HEXLOWER;
use foldhash::HashMap;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Transaction};
use serde_json::Value;
use serde_json::value::RawValue;
use smol_str::SmolStr;

use super::payload::{CapturedChange, Metadata, Object, Text};
use super::record::{self, Record};
use crate::common::secrets::SecretRules;
use crate::common::secrets::name_lookup::NameLookup;
use crate::common::secrets::rows::{self, Omitted, RowRules, UnsentName};
use crate::common::spec::CaptureSpec;
use outboxd_event::PendingEvent;
use outboxd_store::schema;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::SqlValue;
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "look for secrets in captured events";

/// Checks the events that the relay has fetched in one read of the outbox.
pub struct Screen<'a> {
    conn: &'a Connection,
    /// The rules for each aggregate type. The value is `None` for a type whose events are not checked.
    rules: HashMap<SmolStr, Option<EventRules>>,
}

struct EventRules {
    rows: RowRules,
    lookup: Option<NameLookup>,
}

impl<'a> Screen<'a> {
    pub fn new(conn: &'a Connection) -> Self {
        Self { conn, rules: HashMap::default() }
    }

    /// Returns the values to omit, or `None` if the event may be sent as it is.
    ///
    /// The result of a [`NameLookup`] changes with the table, but all destinations must get the same payload. Such an
    /// event is therefore edited even if it omits nothing, and its empty `capture.omitted` prevents a second lookup.
    pub fn judge(&mut self, event: &PendingEvent) -> Result<Option<Omitted>> {
        let aggregate_type = event.key.kind.as_str();
        let verb = event.event_type.strip_prefix(aggregate_type);
        if !matches!(verb, Some(".created" | ".updated" | ".deleted" | ".snapshot")) {
            return Ok(None);
        }
        if !self.rules.contains_key(aggregate_type) {
            let rules = find_record(self.conn, aggregate_type)?.and_then(|(table, spec)| EventRules::of(&table, &spec));
            self.rules.insert(aggregate_type.into(), rules);
        }
        let Some(rules) = &self.rules[aggregate_type] else { return Ok(None) };
        let change = str::from_utf8(&event.payload).ok().and_then(CapturedChange::parse);
        Ok(change.and_then(|change| rules.judge(self.conn, change)))
    }
}

/// Returns the record of the capture with this aggregate type. An unreadable record and a missing `outboxd_captures`
/// are not errors here, because the health check of the captures reports both.
fn find_record(conn: &Connection, aggregate_type: &str) -> Result<Option<Record>> {
    const SQL: &str = "SELECT table_name, spec FROM outboxd_captures WHERE instr(spec, ?1)";
    let quoted = Value::from(aggregate_type).to_string();
    let candidates: Vec<(String, String)> = match conn.fetch_all(SQL, [quoted], |row| row.try_into()) {
        Err(_) if schema::columns(conn, "outboxd_captures").step(STEP)?.is_empty() => return Ok(None),
        candidates => candidates.step(STEP)?,
    };
    let parse = |(table, json): (String, String)| Some((table, serde_json::from_str::<CaptureSpec>(&json).ok()?));
    Ok(candidates.into_iter().filter_map(parse).find(|(_, spec)| spec.aggregate_type == aggregate_type))
}

/// The label and the value of each column in one image of a row.
struct RowImage<'a>(Vec<(&'a str, SqlValue<'a>)>);

impl<'a> RowImage<'a> {
    /// `metadata` has the storage classes of `row`, if the event states them.
    fn decode(row: &'a Object<'a>, metadata: Option<&Metadata<'_>>) -> Self {
        let column = |(Text(label), json): (&'a Text<'a>, &'a &RawValue)| {
            let class = metadata.and_then(|metadata| metadata.storage_class(label));
            Some((&**label, SqlValue::decode(json.get(), class)?))
        };
        Self(row.iter().filter_map(column).collect())
    }

    fn columns(&self) -> impl Iterator<Item = (&str, ValueRef<'_>)> + Clone {
        self.0.iter().map(|(label, value)| (*label, value.as_value()))
    }

    /// An event does not say which values of a former row were blobs, so any hexadecimal string counts as a blob.
    fn guess_blobs(&mut self) {
        for (_, value) in &mut self.0 {
            if let SqlValue::Text(text) = value
                && let Ok(bytes) = HEXLOWER.decode(text.as_bytes())
            {
                *value = SqlValue::Blob(bytes);
            }
        }
    }
}

impl EventRules {
    fn of(table: &str, spec: &CaptureSpec) -> Option<Self> {
        Some(Self { rows: RowRules::of(table, spec, SecretRules::Current)?, lookup: NameLookup::of(table, spec) })
    }

    fn judge(&self, conn: &Connection, change: CapturedChange<'_>) -> Option<Omitted> {
        let CapturedChange { row, before, metadata } = change;
        let mut row = RowImage::decode(&row, Some(&metadata));
        let mut before = RowImage::decode(&before, None);
        let name = match &self.lookup {
            Some(lookup) if metadata.omitted.is_none() => lookup.find(conn, row.columns()),
            _ => UnsentName::None,
        };
        row.guess_blobs();
        before.guess_blobs();
        let mut omitted = self.rows.judge_change(row.columns(), before.columns(), name);
        if omitted.is_empty() && name == UnsentName::None {
            return None;
        }
        // These values were removed under earlier options, and stay listed.
        omitted.before.extend(metadata.omitted.unwrap_or_default());
        Some(omitted)
    }
}

/// The columns of a table in which the first secret has been found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretColumns {
    pub table: String,
    pub columns: Vec<String>,
}

/// Notes in the record of a capture that events have omitted values of these columns.
pub fn record_secrets(
    tx: &Transaction<'_>,
    aggregate_type: &str,
    mut columns: Vec<String>,
) -> Result<Option<SecretColumns>> {
    let Some((table, mut spec)) = find_record(tx, aggregate_type)? else { return Ok(None) };
    columns.retain(|label| rows::note(&mut spec, label));
    if columns.is_empty() {
        return Ok(None);
    }
    record::save(tx, Some(&table), &table, &spec)?;
    Ok(Some(SecretColumns { table, columns }))
}
