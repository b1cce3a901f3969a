//! Renders stored rows as their triggers would, so that they can be compared with events.

use std::cell::OnceCell;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use rusqlite::{Connection, Row, params_from_iter};
use serde_json::Value;

use crate::common::cursor::{key_order, rows_with_key};
use crate::common::metadata::row_types;
use crate::common::plan::{Image, TriggerPlan, split_id};
use crate::common::row_lookup::RowLookup;
use crate::inline::payload::{CapturedChange, Metadata, Object, Text};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::table_info::{self, ColumnInfo};
use outboxd_store::sqlite::values::text;

const STEP: &str = "read the rows of a captured table";

/// The limits of one chunk of rows.
const CHUNK_ROWS: usize = 1_024;
const CHUNK_TIME: Duration = Duration::from_millis(20);

/// The columns of a row in an event.
#[derive(Debug)]
pub(super) struct Members<'a> {
    values: Object<'a>,
    metadata: Metadata<'a>,
}

impl<'a> Members<'a> {
    /// Returns the row in the payload of an event, or `None` if no capture has written the event.
    pub(super) fn of_event(payload: &'a str) -> Option<Self> {
        let CapturedChange { row, metadata, .. } = CapturedChange::parse(payload)?;
        Some(Self { values: row, metadata })
    }

    /// Returns whether the event has every published column.
    pub(super) fn is_whole(&self) -> bool {
        self.metadata.image != Image::Key && self.metadata.omitted.as_ref().is_none_or(Vec::is_empty)
    }

    /// Returns the hash of the row. The hash ignores the order of the columns, and the columns that are NULL. Adding an
    /// empty column therefore changes no hash.
    pub(super) fn hash(&self) -> i64 {
        self.hash_of(|_| true)
    }

    fn hash_of(&self, is_wanted: impl Fn(&str) -> bool) -> i64 {
        let members = self.values.iter().chain(&self.metadata.types).map(|(Text(name), value)| (&**name, value.get()));
        hash(members.filter(|(name, value)| *value != "null" && is_wanted(name)))
    }

    /// Returns a JSON object with the key's columns, followed by a line feed and their entries in `types`. Returns `None`
    /// if one of the columns is missing.
    pub(super) fn select(&self) -> Option<String> {
        let member = |of: &Object<'a>, name: &Text<'a>| Some(format!("{}:{}", Value::from(&*name.0), of.get(name)?));
        let Metadata { key, types, .. } = &self.metadata;
        let values: Vec<String> = key.iter().map(|name| member(&self.values, name)).collect::<Option<_>>()?;
        let types: Vec<String> = key.iter().filter_map(|name| member(types, name)).collect();
        Some(key_text(&values, &types))
    }
}

fn key_text(values: &[String], types: &[String]) -> String {
    format!("{{{}}}\n{}", values.join(","), types.join(","))
}

fn hash<'a>(members: impl Iterator<Item = (&'a str, &'a str)>) -> i64 {
    let mut hasher = DefaultHasher::new();
    members.for_each(|member| member.hash(&mut hasher));
    hasher.finish().cast_signed()
}

/// Identifies the hash function, which may differ in another build of outboxd.
pub(super) fn hash_function() -> i64 {
    hash([("id", "1")].into_iter())
}

/// Returns the names in events of the published columns.
pub(super) fn labels(plan: &TriggerPlan) -> Vec<String> {
    plan.columns.iter().map(|name| plan.labels.get(name).unwrap_or(name).clone()).collect()
}

/// Returns the SQL that renders all published columns of `row` for [`Members::of_event`].
pub(super) fn as_payload(plan: &TriggerPlan, row: &str) -> String {
    let whole = TriggerPlan { image: Image::After, ..plan.clone() };
    let data = whole.json(&whole.image_columns(), row, &whole.metadata("}", &row_types()));
    format!("'{{\"data\":' || {data} || '}}'")
}

/// What the baseline needs of a row that its table has.
#[derive(Debug)]
pub(super) struct StoredRow {
    pub(super) id: OwnedValue,
    /// See [`Members::select`].
    pub(super) key: Option<String>,
    pub(super) key_values: Vec<OwnedValue>,
    pub(super) hash: i64,
    /// The hash of the columns that the caller has asked for.
    pub(super) former_hash: Option<i64>,
}

/// Reads the rows of one table.
pub(super) struct RowReader<'a> {
    conn: &'a Connection,
    plan: &'a TriggerPlan,
    /// The aggregate id, the JSON text and then the key.
    output: String,
    columns: OnceCell<Vec<ColumnInfo>>,
}

impl<'a> RowReader<'a> {
    pub(super) fn new(conn: &'a Connection, plan: &'a TriggerPlan) -> Self {
        let output = format!("{}, {}, {}", plan.id("x"), as_payload(plan, "x"), plan.key_of("x").join(", "));
        Self { conn, plan, output, columns: OnceCell::new() }
    }

    fn decode(&self, row: &Row<'_>, former_columns: Option<&[String]>) -> rusqlite::Result<StoredRow> {
        let json = text(row, 1)?;
        let invalid = || {
            rusqlite::Error::InvalidColumnType(1, "a row that is not valid JSON".into(), rusqlite::types::Type::Text)
        };
        let members = Members::of_event(&json).ok_or_else(invalid)?;
        Ok(StoredRow {
            id: row.get(0)?,
            key: members.select(),
            key_values: (0..self.plan.key.len()).map(|index| row.get(2 + index)).collect::<rusqlite::Result<_>>()?,
            hash: members.hash(),
            former_hash: former_columns.map(|former| members.hash_of(|name| former.iter().any(|old| old == name))),
        })
    }

    /// Returns the rows after `cursor`, and advances it. Returns no row only at the end of the table.
    pub(super) fn next_chunk(
        &self,
        cursor: &mut Vec<OwnedValue>,
        former_columns: Option<&[String]>,
    ) -> Result<Vec<StoredRow>> {
        let order = key_order(self.plan);
        let output = format!("{}, {}", self.output, order.column_list());
        let first = 2 + self.plan.key.len();
        let started = Instant::now();
        let ranges = order.ranges(self.conn, rows_with_key(self.plan), cursor);
        let mut rows = Vec::new();
        let visit = |row: &Row<'_>| {
            rows.push(self.decode(row, former_columns)?);
            *cursor = (0..order.columns.len()).map(|index| row.get(first + index)).collect::<rusqlite::Result<_>>()?;
            Ok((rows.len() == CHUNK_ROWS || started.elapsed() >= CHUNK_TIME).then_some(()))
        };
        ranges.find_map(&output, Some(CHUNK_ROWS), visit).step(STEP)?;
        Ok(rows)
    }

    /// Returns the row with this aggregate id.
    pub(super) fn find(&self, id: &str) -> Result<Option<StoredRow>> {
        let Some(RowLookup { clause, parts }) = RowLookup::new(&self.plan.key, id) else { return Ok(None) };
        let sql = format!("SELECT {} FROM {} AS x {clause}", self.output, quote(&self.plan.table));
        self.conn.fetch_optional(&sql, params_from_iter(&parts), |row| self.decode(row, None)).step(STEP)
    }

    /// Returns the key of a row that the table may lack, as [`Members::select`] would. An id does not show the storage
    /// classes of its key, so the types of the columns decide.
    pub(super) fn key_of_id(&self, id: &str) -> Result<Option<String>> {
        const EXACT_INTEGERS: u64 = (1 << 53) - 1;
        let Some(parts) = split_id(id, self.plan.key.len()) else { return Ok(None) };
        let columns = match self.columns.get() {
            Some(columns) => columns,
            None => {
                let columns = table_info::columns(self.conn, &self.plan.table).step(STEP)?;
                self.columns.get_or_init(|| columns)
            }
        };
        let mut values = Vec::new();
        let mut types = Vec::new();
        for ((key, label), part) in self.plan.key.iter().zip(self.plan.key_labels()).zip(parts) {
            let column = columns.iter().find(|column| column.name == key.name);
            let declared = column.map(|column| column.declared.to_ascii_uppercase()).unwrap_or_default();
            let is_text = ["CHAR", "CLOB", "TEXT"].iter().any(|name| declared.contains(name));
            let (value, class) = match part.parse::<i64>() {
                _ if declared.contains("BLOB") => (Value::from(part), Some("blob")),
                Ok(number) if !is_text && number.unsigned_abs() <= EXACT_INTEGERS => (Value::from(number), None),
                Ok(_) if !is_text => (Value::from(part), Some("integer")),
                _ => (Value::from(part), None),
            };
            let label = Value::from(label.as_str());
            values.push(format!("{label}:{value}"));
            types.extend(class.map(|class| format!("{label}:\"{class}\"")));
        }
        Ok(Some(key_text(&values, &types)))
    }
}
