//! Renders stored rows as their triggers would, so that they can be compared with events.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row};
use serde_json::value::RawValue;

use crate::capture::Image;
use crate::capture::reconcile::Observer;
use crate::capture::triggers::{TriggerPlan, column};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::sql_text::quote;

/// Rows between two calls of [`Observer::check`].
pub(super) const CHECK_INTERVAL: u64 = 1_024;

/// The members of a JSON object, unparsed, so that no number is rounded.
#[derive(Debug)]
pub(super) struct Members<'a>(BTreeMap<String, &'a RawValue>);

impl<'a> Members<'a> {
    fn parse(json: &'a str) -> Option<Self> {
        serde_json::from_str(json).ok().map(Self)
    }

    fn object(&self, name: &str) -> Option<Self> {
        Self::parse(self.0.get(name)?.get())
    }

    /// Returns the row in the payload of an event that is not a deletion.
    pub(super) fn of_event(payload: &'a str, image: Image) -> Option<Self> {
        let data = Self::parse(payload)?.object("data")?;
        if image == Image::Both { data.object("after") } else { Some(data) }
    }

    /// Ignores the order of the columns and those that are NULL, so adding an empty column changes no row.
    ///
    /// Another build may hash differently. If it finishes the comparison, it writes redundant events but misses none.
    pub(super) fn hash(&self) -> i64 {
        let mut hasher = DefaultHasher::new();
        for (name, value) in self.0.iter().filter(|(_, value)| value.get() != "null") {
            (name, value.get()).hash(&mut hasher);
        }
        hasher.finish().cast_signed()
    }

    /// Returns a JSON object with these members, or `None` if one is missing.
    pub(super) fn select(&self, names: &[String]) -> Option<String> {
        let member = |name: &String| Some(format!("{}:{}", serde_json::Value::from(name.as_str()), self.0.get(name)?));
        Some(format!("{{{}}}", names.iter().map(member).collect::<Option<Vec<_>>>()?.join(",")))
    }
}

pub(super) fn text(value: ValueRef<'_>) -> Cow<'_, str> {
    String::from_utf8_lossy(value.as_bytes().unwrap_or_default())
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
    let json = plan.json(&plan.columns.iter().collect::<Vec<_>>(), |name| column("x", name));
    let (id, key, table) = (plan.id("x"), plan.key_of("x").join(", "), quote(&plan.table));
    let sql = format!("SELECT {id}, {json}, {key} FROM {table} AS x WHERE {id} IS NOT NULL");
    let mut statement = conn.prepare(&sql).step(STEP)?;
    let (mut rows, mut count) = (statement.query([]).step(STEP)?, 0_u64);
    while let Some(row) = rows.next().step(STEP)? {
        if count.is_multiple_of(CHECK_INTERVAL) {
            observer.check()?;
        }
        count += 1;
        let json = text(row.get_ref(1).step(STEP)?);
        let invalid = || StoreError::Refused(format!("a row of {} cannot be written as JSON", plan.table));
        visit(row, &Members::parse(&json).ok_or_else(invalid)?)?;
    }
    Ok(())
}
