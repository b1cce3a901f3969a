//! Finds the captured rows that refer to erased ones, by the application's foreign keys and the data of their events.
//!
//! A deletion usually takes such rows with it, so the tables no longer have their ids.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::Connection;
use serde_json::Value;

use super::FIND;
use outboxd_capture::published::PublishedTable;
use outboxd_capture::{self as capture, Captures};
use outboxd_event::AggregateKey;
use outboxd_store::outbox::{rows, versions};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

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
    /// The referring columns, and their names in events.
    columns: Vec<String>,
    members: Vec<String>,
    values: BTreeSet<Vec<String>>,
    /// A row that still exists is not related. Either the table refers to itself, as an employee does to a manager, or
    /// another row has taken the values since.
    needs_deletion: bool,
    is_to_own_table: bool,
}

/// What refers to some rows.
#[derive(Clone, Debug, Default)]
pub struct References {
    references: Vec<Reference>,
    /// The referring tables whose events do not show which rows they refer to.
    pub unsearchable: BTreeSet<String>,
    /// The tables that have events but no capture any more, so that their foreign keys are unknown.
    pub former_tables: Vec<String>,
}

/// A row that refers to an erased one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RelatedRow {
    pub table: String,
    /// The number of its events that say so.
    pub events: u64,
    /// The version of its deletion, if that is one of them. The rows that refer to it then belong to the erased one too.
    pub deletion: Option<i64>,
    /// The version of its last event after which it still referred to the erased row.
    pub last_reference: i64,
    /// A later event has no such reference, so the row or its id may have passed to somebody else.
    pub is_passed_on: bool,
}

/// The result of a search among events.
#[derive(Clone, Debug, Default)]
pub struct RelatedRows {
    rows: BTreeMap<AggregateKey, RelatedRow>,
    /// The deletions that show no reference because they have only the key, as in a read-only capture, with their versions.
    bare_deletions: BTreeSet<(AggregateKey, i64)>,
    /// The tables with an event that lacks the columns of a foreign key, as one from before a rename does.
    pub unclear: BTreeSet<String>,
}

impl RelatedRows {
    /// Adds the result of a search in another place.
    pub fn merge(&mut self, other: Self) {
        for (aggregate, other) in other.rows {
            let row = self.rows.entry(aggregate).or_insert_with(|| other.clone());
            row.deletion = row.deletion.max(other.deletion);
            row.last_reference = row.last_reference.max(other.last_reference);
        }
        self.bare_deletions.extend(other.bare_deletions);
        self.unclear.extend(other.unclear);
    }

    /// Returns the rows, once every place has been searched.
    pub fn finish(mut self, outbox: &Connection) -> Result<BTreeMap<AggregateKey, RelatedRow>> {
        for (aggregate, row) in &mut self.rows {
            let next = row.last_reference.saturating_add(1);
            if self.bare_deletions.contains(&(aggregate.clone(), next)) {
                row.deletion = Some(next);
                row.last_reference = next;
            }
            row.is_passed_on = has_event_after(outbox, aggregate, Some(row.last_reference))?;
        }
        Ok(self.rows)
    }
}

/// The rows whose references are searched for, each with the version of its deletion if it was found by that.
pub type Parents = BTreeMap<AggregateKey, Option<i64>>;

impl References {
    pub fn read(outbox: &Connection, parents: &Parents) -> Result<Self> {
        read_source(outbox, |source| Self::read_from(source, outbox, parents))
    }

    /// `source` is the database that has the captured tables.
    fn read_from(source: &Connection, outbox: &Connection, parents: &Parents) -> Result<Self> {
        let tables = Captures::read(outbox)?.published(source, &[])?.tables;
        let is_parent = |table: &PublishedTable| parents.keys().any(|parent| *parent.kind == table.aggregate_type);
        let mut found = Self::default();
        if tables.iter().any(is_parent) {
            found.former_tables = former_tables(outbox, &tables)?;
        }
        for child in &tables {
            for key in ForeignKey::all_of(source, &child.name)? {
                let parent = find(&tables, &key.parent);
                if parent.is_none() && nearest_captured(source, &tables, &key.parent)?.into_iter().any(is_parent) {
                    found.unsearchable.insert(child.name.clone());
                }
                found.add(outbox, child, &key, parent, parents)?;
            }
        }
        found.unsearchable.extend(unsearchable_queries(source, outbox, &tables, parents)?);
        Ok(found)
    }

    fn add(
        &mut self,
        outbox: &Connection,
        child: &PublishedTable,
        key: &ForeignKey,
        parent: Option<&PublishedTable>,
        parents: &Parents,
    ) -> Result<()> {
        // Custom events may name a table that is not captured.
        let parent_type = parent.map_or(&key.parent, |parent| &parent.aggregate_type);
        let members = labels(child, &key.from);
        let is_to_own_table = child.aggregate_type == *parent_type;
        let mut groups: BTreeMap<bool, BTreeSet<Vec<String>>> = BTreeMap::new();
        for (aggregate, deletion) in parents.iter().filter(|(aggregate, _)| *aggregate.kind == *parent_type) {
            let values = referenced_values(outbox, aggregate, key, parent)?;
            if values.is_empty() || members.is_none() {
                self.unsearchable.insert(child.name.clone());
                continue;
            }
            let needs_deletion = is_to_own_table || has_event_after(outbox, aggregate, *deletion)?;
            groups.entry(needs_deletion).or_default().extend(values);
        }
        self.references.extend(groups.into_iter().map(|(needs_deletion, values)| Reference {
            table: child.name.clone(),
            aggregate_type: child.aggregate_type.clone(),
            columns: key.from.clone(),
            members: members.clone().unwrap_or_default(),
            values,
            needs_deletion,
            is_to_own_table,
        }));
        Ok(())
    }

    /// Adds the references to other rows.
    pub fn merge(&mut self, other: Self) {
        self.references.extend(other.references);
    }

    /// Returns the foreign keys of a type's table, each with the values that make an existing row a related one.
    pub(super) fn of_existing_rows(
        &self,
        aggregate_type: &str,
    ) -> impl Iterator<Item = (&[String], &BTreeSet<Vec<String>>)> {
        let references = self.of_type(aggregate_type).filter(|reference| !reference.needs_deletion);
        references.map(|reference| (&reference.columns[..], &reference.values))
    }

    fn of_type(&self, aggregate_type: &str) -> impl Iterator<Item = &Reference> {
        self.references.iter().filter(move |reference| reference.aggregate_type == aggregate_type)
    }

    /// Returns whether an event has a foreign key of a type's table, but refers to none of the rows.
    pub(super) fn refers_only_to_others(&self, aggregate_type: &str, envelope: &str) -> bool {
        let envelope: Value = serde_json::from_str(envelope).unwrap_or_default();
        let mut has_foreign_key = false;
        for reference in self.of_type(aggregate_type).filter(|reference| !reference.is_to_own_table) {
            for values in values_in(&envelope, &reference.members) {
                if reference.values.contains(&values) {
                    return false;
                }
                has_foreign_key = true;
            }
        }
        has_foreign_key
    }

    /// Returns the tables that can be searched.
    pub fn tables(&self) -> BTreeSet<String> {
        self.references.iter().map(|reference| reference.table.clone()).collect()
    }

    /// Returns the aggregate types whose events can refer to the rows.
    pub fn aggregate_types(&self) -> BTreeSet<&str> {
        self.references.iter().map(|reference| reference.aggregate_type.as_str()).collect()
    }

    /// Returns whether events of this aggregate type can refer to the rows.
    pub fn concerns(&self, aggregate_type: &str) -> bool {
        self.references.iter().any(|reference| reference.aggregate_type == aggregate_type)
    }

    pub fn examine(&self, aggregate: &AggregateKey, envelope: &str, found: &mut RelatedRows) {
        let envelope: Value = serde_json::from_str(envelope).unwrap_or_default();
        let is_deletion = envelope["event_type"].as_str().is_some_and(|event_type| event_type.ends_with(".deleted"));
        let references = self.references.iter().filter(|reference| reference.aggregate_type == *aggregate.kind);
        if let Some(reference) = references.clone().find(|reference| has_data_without(&envelope, &reference.members)) {
            found.unclear.insert(reference.table.clone());
        }
        let refers = |reference: &&Reference| {
            values_in(&envelope, &reference.members).any(|values| reference.values.contains(&values))
        };
        let version = envelope["aggregate_version"].as_i64();
        let image = last_image(&envelope);
        if is_deletion && is_only_key(&envelope, image) {
            found.bare_deletions.extend(version.map(|version| (aggregate.clone(), version)));
        }
        let mut references = references.filter(|reference| is_deletion || !reference.needs_deletion);
        let Some(reference) = references.clone().find(refers) else { return };
        let row = found.rows.entry(aggregate.clone()).or_default();
        row.table.clone_from(&reference.table);
        row.events += 1;
        if is_deletion {
            row.deletion = row.deletion.max(version);
        }
        let still_refers = |reference: &Reference| {
            values_of(image, &reference.members).is_some_and(|values| reference.values.contains(&values))
        };
        if references.any(still_refers) {
            row.last_reference = row.last_reference.max(version.unwrap_or(0));
        }
    }

    pub fn search_outbox(&self, conn: &Connection) -> Result<RelatedRows> {
        const SQL: &str =
            "SELECT aggregate_type, aggregate_id, payload_json FROM outbox_events WHERE aggregate_type = ?1";
        let mut found = RelatedRows::default();
        let mut statement = conn.prepare(SQL).step(FIND)?;
        for aggregate_type in self.aggregate_types() {
            let mut events = statement.query([aggregate_type]).step(FIND)?;
            while let Some(event) = events.next().step(FIND)? {
                self.examine(&rows::key(event, 0).step(FIND)?, &text(event, 2).step(FIND)?, &mut found);
            }
        }
        Ok(found)
    }
}

/// Returns the queries that read an uncaptured table with a foreign key to one of the parents, but not the parent's table.
/// Neither events nor read sets show which of their documents are related.
fn unsearchable_queries(
    source: &Connection,
    outbox: &Connection,
    captured: &[PublishedTable],
    parents: &Parents,
) -> Result<Vec<String>> {
    if capture::application_path(outbox)?.is_none() {
        return Ok(Vec::new());
    }
    let is_parent = |table: &String| {
        let aggregate_type = find(captured, table).map_or(table, |table| &table.aggregate_type);
        parents.keys().any(|parent| parent.kind.eq_ignore_ascii_case(aggregate_type))
    };
    let mut types = Vec::new();
    for capture in capture::list(outbox)? {
        let Some(query) = capture.query else { continue };
        let is_read = |table: &str| query.tables.iter().any(|read| read.eq_ignore_ascii_case(table));
        for table in query.tables.iter().filter(|table| find(captured, table).is_none()) {
            if ForeignKey::all_of(source, table)?.iter().any(|key| is_parent(&key.parent) && !is_read(&key.parent)) {
                types.push(capture.table.clone());
            }
        }
    }
    Ok(types)
}

/// Runs `job` on the database that has the captured tables. The job may be repeated.
pub(super) fn read_source<T>(outbox: &Connection, job: impl Fn(&Connection) -> Result<T>) -> Result<T> {
    match Captures::read(outbox)? {
        Captures::External(report) if report.application_path().exists() => {
            report.read_application(|source| job(source))
        }
        Captures::External(_) | Captures::Inline => job(outbox),
    }
}

fn find<'a>(tables: &'a [PublishedTable], name: &str) -> Option<&'a PublishedTable> {
    tables.iter().find(|table| table.name.eq_ignore_ascii_case(name))
}

/// Returns the captured tables that an uncaptured one refers to, directly or through other uncaptured ones.
fn nearest_captured<'a>(
    conn: &Connection,
    captured: &'a [PublishedTable],
    table: &str,
) -> Result<Vec<&'a PublishedTable>> {
    let mut nearest = Vec::new();
    let mut seen = BTreeSet::new();
    let mut remaining = vec![table.to_owned()];
    while let Some(table) = remaining.pop() {
        if let Some(captured) = find(captured, &table) {
            nearest.push(captured);
        } else if seen.insert(table.to_ascii_lowercase()) {
            remaining.extend(ForeignKey::all_of(conn, &table)?.into_iter().map(|key| key.parent));
        }
    }
    Ok(nearest)
}

fn former_tables(outbox: &Connection, captured: &[PublishedTable]) -> Result<Vec<String>> {
    let mut former = Vec::new();
    for known in capture::list(outbox)?.into_iter().filter(|known| known.query.is_none()) {
        if find(captured, &known.table).is_none() && versions::exist(outbox, &known.aggregate_type)? {
            former.push(known.table);
        }
    }
    Ok(former)
}

/// Returns whether an aggregate has had an event after this version, as when another row has taken its id.
fn has_event_after(outbox: &Connection, aggregate: &AggregateKey, version: Option<i64>) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_versions WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND version > ?3";
    outbox.exists(SQL, (&*aggregate.kind, &*aggregate.id, version)).step(FIND)
}

/// Returns whether an event has more of a row than its key, but not all of these members.
fn has_data_without(envelope: &Value, members: &[String]) -> bool {
    let Some(key) = envelope["capture"]["key"].as_array() else { return false };
    let data = &envelope["data"];
    let images =
        if envelope["capture"]["image"] == "both" { vec![&data["before"], &data["after"]] } else { vec![data] };
    let mut images = images.into_iter().filter_map(Value::as_object);
    images.any(|image| image.len() > key.len() && !members.iter().all(|member| image.contains_key(member)))
}

/// Returns the row after an event, or before its deletion.
fn last_image(envelope: &Value) -> &Value {
    let data = &envelope["data"];
    if envelope["capture"]["image"] != "both" {
        return data;
    }
    if data["after"].is_null() { &data["before"] } else { &data["after"] }
}

fn is_only_key(envelope: &Value, image: &Value) -> bool {
    let Some(key) = envelope["capture"]["key"].as_array() else { return false };
    image.as_object().is_some_and(|image| image.len() == key.len())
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
    let images = [data, &data["before"], &data["after"]];
    images.into_iter().filter_map(move |image| values_of(image, members))
}

fn values_of(image: &Value, members: &[String]) -> Option<Vec<String>> {
    let value = |member: &String| match &image[member] {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    };
    members.iter().map(value).collect()
}
