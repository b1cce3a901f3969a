//! Validates a row of the emit table, and builds the same envelope as the view `outboxd_emit` of the inline setup.
//! Pure.

use std::borrow::Cow;

use rusqlite::types::ValueRef;
use serde_json::value::RawValue;

use crate::external::log::emit_table::EmitRow;
use crate::external::log::row;
use outboxd_event::envelope::{self, Envelope, NewEvent, json};
use outboxd_event::{Millis, time};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::values::as_text;

/// Whole numbers below 2^53 are exact as reals.
const EXACT_REALS: f64 = 9_007_199_254_740_992.0;

/// A valid row of the emit table: an event that has no version yet. The errors of its methods say what is wrong with
/// the row, and never quote the row's data.
#[derive(Debug)]
pub(super) struct CustomEvent<'a> {
    pub(crate) event_id: &'a str,
    pub(crate) aggregate_type: &'a str,
    pub(crate) aggregate_id: Cow<'a, str>,
    pub(crate) event_type: &'a str,
    schema_version: i64,
    pub(super) occurred_at: Millis,
    /// Without whitespace between its tokens.
    pub(crate) data: Box<RawValue>,
    pub(crate) headers_json: Option<&'a str>,
}

impl<'a> CustomEvent<'a> {
    pub(crate) fn of(row: &'a EmitRow) -> Result<Self, String> {
        let aggregate_id = aggregate_id(&row.aggregate_id)?;
        let schema_version = match row.schema_version {
            OwnedValue::Null => 1,
            OwnedValue::Integer(number) => number,
            _ => return Err("schema_version must be an integer".into()),
        };
        let occurred_at = time::parse(&as_text(row.created_at.as_value()));
        let headers_json = match &row.headers_json {
            OwnedValue::Null => None,
            // ORMs store an empty string or `null` for a field that is not set.
            other => Some(json_text("headers_json", other)?).filter(|text| !["", "null"].contains(text)),
        };
        Ok(Self {
            event_id: text("event_id", &row.event_id)?,
            aggregate_type: text("aggregate_type", &row.aggregate_type)?,
            aggregate_id,
            event_type: text("event_type", &row.event_type)?,
            schema_version,
            occurred_at: occurred_at.ok_or_else(|| format!("created_at must be {}", time::FORMS))?,
            data: minify(json_text("data", &row.data)?).map_err(|error| format!("data is not JSON: {error}"))?,
            headers_json,
        })
    }

    /// Returns a hash that distinguishes a repeat of an event from a different event with the same id. The hash omits
    /// the time, which may differ in a repeat. It also omits the optional columns, because a migration that adds such a
    /// column gives old rows the column's default.
    pub(super) fn content(&self) -> i64 {
        let texts = [self.aggregate_type, &self.aggregate_id, self.event_type, self.data.get()];
        let chain = |seed, text: &str| row::digest(seed, text.as_bytes());
        texts.into_iter().fold(0, chain).cast_signed()
    }

    pub(super) fn envelope(&self, version: i64) -> Result<NewEvent, String> {
        let envelope = Envelope {
            event_id: self.event_id,
            event_type: self.event_type,
            schema_version: self.schema_version,
            aggregate_type: self.aggregate_type,
            aggregate_id: &self.aggregate_id,
            aggregate_version: version,
            occurred_at: &time::rfc3339(self.occurred_at),
            data: &*self.data,
        };
        let bytes = serde_json::to_vec(&envelope).map_err(|error| error.to_string())?;
        envelope::parse_event_of_any_size(&bytes.into()).map_err(|error| error.to_string())
    }
}

fn text<'a>(column: &str, value: &'a OwnedValue) -> Result<&'a str, String> {
    value.as_value().as_str().map_err(|_| format!("{column} must be text in UTF-8"))
}

/// Converts a value to an aggregate id. A whole real loses its fraction, so 3.0 becomes the id `3`.
fn aggregate_id(value: &OwnedValue) -> Result<Cow<'_, str>, String> {
    match value.as_value() {
        ValueRef::Real(number) if number.abs() >= EXACT_REALS => {
            Err("aggregate_id is a real number that is too large to be exact; write it as text".into())
        }
        number @ (ValueRef::Integer(_) | ValueRef::Real(_)) => Ok(as_text(number)),
        _ => text("aggregate_id", value).map(Cow::Borrowed),
    }
}

/// Returns the JSON in a column. A blob is accepted too, because some drivers bind the output of their JSON encoder as
/// a blob.
fn json_text<'a>(column: &str, value: &'a OwnedValue) -> Result<&'a str, String> {
    match value.as_value() {
        ValueRef::Blob(bytes) => str::from_utf8(bytes).map_err(|_| format!("{column} must be JSON text in UTF-8")),
        _ => text(column, value),
    }
}

fn minify(data: &str) -> serde_json::Result<Box<RawValue>> {
    // The envelope would reject a lone surrogate, and the row would block its aggregate.
    let data = json::replace_lone_surrogates(data);
    let valid: &RawValue = serde_json::from_str(&data)?;
    RawValue::from_string(json::minify(valid.get()).into_owned())
}
