//! Renders stored rows as their triggers would, so that they can be compared with events.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use rusqlite::{Connection, Row};
use serde_json::value::RawValue;

use crate::common::metadata::row_types;
use crate::common::plan::{Image, TriggerPlan};
use crate::inline::reconcile::Observer;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::values::text;

/// Rows between two calls of [`Observer::check`].
pub(super) const CHECK_INTERVAL: u64 = 1_024;

/// The members of a JSON object, unparsed, so that no number is rounded.
type Object<'a> = BTreeMap<String, &'a RawValue>;

fn object<'a>(parent: &Object<'a>, name: &str) -> Option<Object<'a>> {
    serde_json::from_str(parent.get(name)?.get()).ok()
}

/// The columns of a row in an event.
#[derive(Debug)]
pub(super) struct Members<'a> {
    values: Object<'a>,
    types: Object<'a>,
}

impl<'a> Members<'a> {
    /// Returns the row in the payload of an event that is not a deletion.
    pub(super) fn of_event(payload: &'a str, image: Image) -> Option<Self> {
        let envelope: Object<'a> = serde_json::from_str(payload).ok()?;
        let data = object(&envelope, "data")?;
        let values = if image == Image::Both { object(&data, "after")? } else { data };
        let types = object(&envelope, "capture").and_then(|capture| object(&capture, "types"));
        Some(Self { values, types: types.unwrap_or_default() })
    }

    /// Returns the hash of the row. The hash ignores the order of the columns, and the columns that are NULL. Adding an
    /// empty column therefore changes no hash.
    ///
    /// Another build of outboxd may hash differently. If that build finishes the comparison, it writes redundant events
    /// but misses no change.
    pub(super) fn hash(&self) -> i64 {
        let mut hasher = DefaultHasher::new();
        for (name, value) in self.values.iter().chain(&self.types).filter(|(_, value)| value.get() != "null") {
            (name, value.get()).hash(&mut hasher);
        }
        hasher.finish().cast_signed()
    }

    /// Returns a JSON object with the columns `names`, followed by a line feed and their entries in `types`. Returns
    /// `None` if one of the columns is missing.
    pub(super) fn select(&self, names: &[String]) -> Option<String> {
        let member = |of: &Object<'_>, name: &str| Some(format!("{}:{}", serde_json::Value::from(name), of.get(name)?));
        let values: Vec<String> = names.iter().map(|name| member(&self.values, name)).collect::<Option<_>>()?;
        let types: Vec<String> = names.iter().filter_map(|name| member(&self.types, name)).collect();
        Some(format!("{{{}}}\n{}", values.join(","), types.join(",")))
    }
}

/// Calls `visit` for each row of a table, with its published columns. The query's columns are the aggregate id, the
/// JSON text and then the key.
pub(super) fn scan(
    conn: &Connection,
    plan: &TriggerPlan,
    observer: &dyn Observer,
    mut visit: impl FnMut(&Row<'_>, &Members<'_>) -> Result<()>,
) -> Result<()> {
    const STEP: &str = "read the rows of a captured table";
    let data = plan.json(&plan.columns.iter().collect::<Vec<_>>(), "x", &plan.metadata("}", &row_types()));
    let json = format!("'{{\"data\":' || {data} || '}}'");
    let id = plan.id("x");
    let key = plan.key_of("x").join(", ");
    let table = quote(&plan.table);
    let sql = format!("SELECT {id}, {json}, {key} FROM {table} AS x WHERE {id} IS NOT NULL");
    let mut statement = conn.prepare(&sql).step(STEP)?;
    let mut rows = statement.query([]).step(STEP)?;
    let mut count = 0_u64;
    while let Some(row) = rows.next().step(STEP)? {
        if count.is_multiple_of(CHECK_INTERVAL) {
            observer.check()?;
        }
        count += 1;
        let json = text(row, 1).step(STEP)?;
        let invalid = || StoreError::UnsupportedTable(format!("a row of {} cannot be written as JSON", plan.table));
        visit(row, &Members::of_event(&json, Image::After).ok_or_else(invalid)?)?;
    }
    Ok(())
}
