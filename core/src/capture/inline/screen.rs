//! Checks the events of declared captures for secrets that only the values of a row reveal.
//!
//! A trigger cannot apply the [rules](crate::capture::common::secrets::rows). The relay therefore checks each event
//! that it has read, and has [the secrets removed](crate::erase::secrets) before it sends the event.

use std::borrow::Cow;
use std::collections::BTreeMap;

use foldhash::HashMap;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Transaction};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use smol_str::SmolStr;

use super::drift::{Drift, Initiator};
use super::install;
use super::record::{self, Record};
use crate::capture::common::exclusion;
use crate::capture::common::plan::{Image, TriggerPlan};
use crate::capture::common::secrets::rows::{self, RowRules, Secret};
use crate::capture::common::spec::CaptureSpec;
use crate::capture::common::table::{self, split_rejection};
use crate::event::PendingEvent;
use crate::schema;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::text::from_hex;

const STEP: &str = "look for secrets in captured events";

/// Checks the events that the relay has fetched in one read of the outbox.
pub(crate) struct Screen<'a> {
    conn: &'a Connection,
    /// The rules for each aggregate type. The value is `None` for a type whose events are not checked.
    rules: HashMap<SmolStr, Option<RowRules>>,
}

impl<'a> Screen<'a> {
    pub(crate) fn new(conn: &'a Connection) -> Self {
        Self { conn, rules: HashMap::default() }
    }

    pub(crate) fn judge(&mut self, event: &PendingEvent) -> Result<Vec<Secret>> {
        let aggregate_type = event.key.kind.as_str();
        let verb = event.event_type.strip_prefix(aggregate_type);
        if !matches!(verb, Some(".created" | ".updated" | ".deleted" | ".snapshot")) {
            return Ok(Vec::new());
        }
        if !self.rules.contains_key(aggregate_type) {
            let rules = find_record(self.conn, aggregate_type)?.and_then(|(table, spec)| RowRules::of(&table, &spec));
            self.rules.insert(aggregate_type.into(), rules);
        }
        let Some(rules) = &self.rules[aggregate_type] else { return Ok(Vec::new()) };
        // The application can write events of the same type, which have no `capture` member.
        Ok(judge_payload(rules, &event.payload).unwrap_or_default())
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

/// A JSON string, which is copied only if it has escapes.
#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct JsonText<'a>(#[serde(borrow)] Cow<'a, str>);

type JsonObject<'a> = BTreeMap<JsonText<'a>, &'a RawValue>;

#[derive(Deserialize)]
struct CapturedPayload<'a> {
    #[serde(borrow)]
    data: JsonObject<'a>,
    capture: CaptureMember,
}

#[derive(Deserialize)]
struct CaptureMember {
    #[serde(default)]
    image: Image,
}

/// The value of a column, as far as the rules distinguish values.
enum ColumnValue<'a> {
    Text(Cow<'a, str>),
    Blob(Vec<u8>),
    Real(f64),
    Other,
}

impl<'a> ColumnValue<'a> {
    /// An event does not say which values of the row before an update were blobs, so any hexadecimal string counts as a
    /// blob.
    fn parse(json: &'a str) -> serde_json::Result<Self> {
        if json.starts_with('"') {
            let JsonText(text) = serde_json::from_str(json)?;
            return Ok(from_hex(&text).map_or(Self::Text(text), Self::Blob));
        }
        Ok(if json.contains('.') { json.parse().map_or(Self::Other, Self::Real) } else { Self::Other })
    }

    fn as_value(&self) -> ValueRef<'_> {
        match self {
            Self::Text(text) => ValueRef::Text(text.as_bytes()),
            Self::Blob(bytes) => ValueRef::Blob(bytes),
            Self::Real(number) => ValueRef::Real(*number),
            Self::Other => ValueRef::Null,
        }
    }
}

fn judge_payload(rules: &RowRules, payload: &[u8]) -> serde_json::Result<Vec<Secret>> {
    let CapturedPayload { data, capture } = serde_json::from_slice(payload)?;
    if capture.image != Image::Both {
        return judge_row(rules, &data);
    }
    let mut secrets = Vec::new();
    for member in ["before", "after"] {
        let Some(json) = data.get(&JsonText(member.into())) else { continue };
        let row: Option<JsonObject<'_>> = serde_json::from_str(json.get())?;
        let found = judge_row(rules, &row.unwrap_or_default())?;
        secrets.extend(found.into_iter().map(|secret| Secret { is_former: member == "before", ..secret }));
    }
    Ok(secrets)
}

fn judge_row(rules: &RowRules, row: &JsonObject<'_>) -> serde_json::Result<Vec<Secret>> {
    let values: Vec<_> = row.values().map(|json| ColumnValue::parse(json.get())).collect::<Result<_, _>>()?;
    let labels = row.keys().map(|JsonText(label)| &**label);
    Ok(rules.judge(labels.zip(values.iter().map(ColumnValue::as_value))))
}

/// The columns of a table in which the first secret has been found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretColumns {
    pub table: String,
    pub columns: Vec<String>,
}

/// Notes secrets in the record of a capture, and withholds their columns if the rules say so.
pub(crate) fn record_secrets(
    tx: &Transaction<'_>,
    aggregate_type: &str,
    secrets: &[Secret],
) -> Result<Option<SecretColumns>> {
    let Some((table, recorded)) = find_record(tx, aggregate_type)? else { return Ok(None) };
    let mut spec = recorded.clone();
    let mut columns = Vec::new();
    for secret in secrets {
        if rows::note(&mut spec, secret) {
            columns.push(secret.label.clone());
        }
    }
    rows::withhold_columns(tx, &table, &mut spec);
    if spec != recorded {
        record::save(tx, Some(&table), &table, &spec)?;
        exclusion::begin(tx, &recorded, &spec)?;
        // A refusal is ignored here. The health check of the captures reports a table on which the triggers cannot be
        // installed.
        let _ = split_rejection(replace_triggers(tx, &table, recorded, &spec))?;
    }
    Ok((!columns.is_empty()).then_some(SecretColumns { table, columns }))
}

/// Installs the triggers for `spec`, unless a migration has changed the table. In that case, the daemon replaces the
/// triggers when the migration has ended.
fn replace_triggers(tx: &Transaction<'_>, name: &str, recorded: CaptureSpec, spec: &CaptureSpec) -> Result<()> {
    let drift = Drift::detect(tx, name.into(), recorded, Initiator::Daemon)?;
    let (followed, plan) = drift.plan(tx)?;
    if drift.needs_update(&followed, &plan) {
        return Ok(());
    }
    install::install(tx, Some(&drift), spec, &table::trigger_plan(tx, name, spec, TriggerPlan::triggers)?)
}
