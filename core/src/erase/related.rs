//! Finds the captured rows that refer to erased ones, by the application's foreign keys and the data of their events.
//!
//! A deletion usually takes such rows with it, so the tables no longer have their ids.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::Connection;
use serde_json::Value;

use super::{Aggregates, FIND};
use crate::capture::external::report::open_application;
use crate::capture::published::PublishedTable;
use crate::capture::{self, Captures};
use crate::event::AggregateKey;
use crate::outbox::rows;
use crate::sqlite::connection::Access;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::text;

/// A foreign key of a captured table.
struct ForeignKey {
    parent: String,
    /// The referring columns, and those that they refer to.
    from: Vec<String>,
    to: Vec<String>,
}

impl ForeignKey {
    fn all_of(conn: &Connection, table: &str) -> Result<Vec<Self>> {
        const SQL: &str = r#"SELECT id, "table", "from",
                coalesce("to", (SELECT name FROM pragma_table_info(f."table") WHERE pk = f.seq + 1), '')
            FROM pragma_foreign_key_list(?1) AS f ORDER BY id, seq"#;
        let columns: Vec<(i64, String, String, String)> =
            conn.fetch_all(SQL, [table], |row| row.try_into()).step(FIND)?;
        let keys = columns.chunk_by(|one, next| one.0 == next.0).map(|columns| Self {
            parent: columns[0].1.clone(),
            from: columns.iter().map(|column| column.2.clone()).collect(),
            to: columns.iter().map(|column| column.3.clone()).collect(),
        });
        Ok(keys.collect())
    }
}

/// The values by which the events of one table refer to some rows.
#[derive(Clone, Debug)]
struct Reference {
    table: String,
    aggregate_type: String,
    members: Vec<String>,
    values: BTreeSet<Vec<String>>,
    /// The table refers to itself, as an employee does to a manager.
    is_recursive: bool,
}

/// What refers to some rows.
#[derive(Clone, Debug, Default)]
pub struct References {
    references: Vec<Reference>,
    /// The referring tables whose events do not show which rows they refer to.
    pub unsearchable: BTreeSet<String>,
}

/// A row that refers to an erased one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RelatedRow {
    pub table: String,
    /// The number of its events that say so.
    pub events: u64,
    /// One of them is its deletion, so the rows that refer to it belong to the erased one too.
    pub is_deleted: bool,
}

pub type RelatedRows = BTreeMap<AggregateKey, RelatedRow>;

impl References {
    pub fn read(outbox: &Connection, parents: &Aggregates) -> Result<Self> {
        let application = capture::application_path(outbox)?.filter(|path| path.exists());
        let application = application.map(|path| open_application(&path, Access::Read)).transpose()?;
        let source = application.as_ref().unwrap_or(outbox);
        let tables = Captures::read(outbox)?.published(source, &[])?.tables;
        let mut found = Self::default();
        for child in &tables {
            for key in ForeignKey::all_of(source, &child.name)? {
                let parent = tables.iter().find(|table| table.name.eq_ignore_ascii_case(&key.parent));
                found.add(outbox, child, &key, parent, parents)?;
            }
        }
        Ok(found)
    }

    fn add(
        &mut self,
        outbox: &Connection,
        child: &PublishedTable,
        key: &ForeignKey,
        parent: Option<&PublishedTable>,
        parents: &Aggregates,
    ) -> Result<()> {
        // Custom events may name a table that is not captured.
        let parent_type = parent.map_or(&key.parent, |parent| &parent.aggregate_type);
        let mut values = BTreeSet::new();
        let mut is_complete = true;
        for aggregate in parents.iter().filter(|aggregate| *aggregate.kind == *parent_type) {
            let own = referenced_values(outbox, aggregate, key, parent)?;
            is_complete &= !own.is_empty();
            values.extend(own);
        }
        let members = labels(child, &key.from);
        if !is_complete || members.is_none() && !values.is_empty() {
            self.unsearchable.insert(child.name.clone());
        }
        if let Some(members) = members.filter(|_| !values.is_empty()) {
            let aggregate_type = child.aggregate_type.clone();
            let is_recursive = aggregate_type == *parent_type;
            self.references.push(Reference {
                table: child.name.clone(),
                aggregate_type,
                members,
                values,
                is_recursive,
            });
        }
        Ok(())
    }

    /// Returns the tables that can be searched.
    pub fn tables(&self) -> BTreeSet<String> {
        self.references.iter().map(|reference| reference.table.clone()).collect()
    }

    /// Returns whether events of this aggregate type can refer to the rows.
    pub fn concerns(&self, aggregate_type: &str) -> bool {
        self.references.iter().any(|reference| reference.aggregate_type == aggregate_type)
    }

    /// Adds an event's row to `found` if the event refers to one of the rows.
    pub fn examine(&self, aggregate: &AggregateKey, envelope: &str, found: &mut RelatedRows) {
        let envelope: Value = serde_json::from_str(envelope).unwrap_or_default();
        let is_deletion = envelope["event_type"].as_str().is_some_and(|event_type| event_type.ends_with(".deleted"));
        let refers = |reference: &&Reference| {
            let applies = reference.aggregate_type == *aggregate.kind && (is_deletion || !reference.is_recursive);
            applies && values_in(&envelope, &reference.members).any(|values| reference.values.contains(&values))
        };
        if let Some(reference) = self.references.iter().find(refers) {
            let row = found.entry(aggregate.clone()).or_default();
            row.table.clone_from(&reference.table);
            row.events += 1;
            row.is_deleted |= is_deletion;
        }
    }

    pub fn search_outbox(&self, conn: &Connection) -> Result<RelatedRows> {
        const SQL: &str =
            "SELECT aggregate_type, aggregate_id, payload_json FROM outbox_events WHERE aggregate_type = ?1";
        let mut found = RelatedRows::new();
        let mut statement = conn.prepare(SQL).step(FIND)?;
        for aggregate_type in BTreeSet::from_iter(self.references.iter().map(|reference| &reference.aggregate_type)) {
            let mut events = statement.query([aggregate_type]).step(FIND)?;
            while let Some(event) = events.next().step(FIND)? {
                self.examine(&rows::key(event, 0).step(FIND)?, &text(event, 2).step(FIND)?, &mut found);
            }
        }
        Ok(found)
    }
}

/// Returns the names that events use for columns, if they have them all.
fn labels(table: &PublishedTable, columns: &[String]) -> Option<Vec<String>> {
    let label = |column: &String| table.columns.iter().find(|(name, _)| name.eq_ignore_ascii_case(column));
    columns.iter().map(|column| label(column).map(|(_, label)| label.clone())).collect()
}

/// Returns the values that a row has had in the columns which a foreign key refers to.
fn referenced_values(
    outbox: &Connection,
    aggregate: &AggregateKey,
    key: &ForeignKey,
    parent: Option<&PublishedTable>,
) -> Result<BTreeSet<Vec<String>>> {
    const SQL: &str = "SELECT payload_json FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2";
    let is_id = |parent: &PublishedTable| matches!((&parent.key[..], &key.to[..]), ([own], [to]) if own.name.eq_ignore_ascii_case(to));
    let Some(parent) = parent.filter(|parent| !is_id(parent)) else {
        return Ok([vec![aggregate.id.to_string()]].into());
    };
    let Some(members) = labels(parent, &key.to) else { return Ok(BTreeSet::new()) };
    let read = |row: &rusqlite::Row<'_>| Ok(serde_json::from_str::<Value>(&text(row, 0)?).unwrap_or_default());
    let envelopes = outbox.fetch_all(SQL, [&*aggregate.kind, &*aggregate.id], read).step(FIND)?;
    Ok(envelopes.iter().flat_map(|envelope| values_in(envelope, &members)).collect())
}

/// Returns the values of some members in each image of an event's row that has them all.
fn values_in<'a>(envelope: &'a Value, members: &'a [String]) -> impl Iterator<Item = Vec<String>> + 'a {
    let data = &envelope["data"];
    let value = |image: &Value, member: &String| match &image[member] {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    };
    let images = [data, &data["before"], &data["after"]];
    images.into_iter().filter_map(move |image| members.iter().map(|member| value(image, member)).collect())
}
