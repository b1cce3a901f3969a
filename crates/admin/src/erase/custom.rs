//! Finds the custom events about erased rows that have an aggregate type of their own, such as `order/42` for `orders/42`.
//!
//! Only the name links such a type to its table. An aggregate therefore counts as the row's if the name fits exactly one
//! table and nothing suggests another owner. Any other aggregate with the same id is only reported.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::Connection;

use super::related::{References, read_source};
use super::type_names::are_same_noun;
use super::{Aggregates, FIND};
use outboxd_capture::external::erase::emitted_rows;
use outboxd_capture::{self as capture, Captures};
use outboxd_event::AggregateKey;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

/// The aggregates of custom events that have the id of an erased row.
#[derive(Clone, Debug, Default)]
pub struct CustomAggregates {
    /// The aggregates that are about an erased row.
    pub related: Aggregates,
    /// The aggregates that may be somebody else's.
    pub uncertain: Aggregates,
}

impl CustomAggregates {
    /// `owned` are the `erased` rows that have not passed to another owner.
    pub fn find(outbox: &Connection, references: &References, erased: &Aggregates, owned: &Aggregates) -> Result<Self> {
        let tables = SourceTable::read_all(outbox)?;
        let is_django = tables.values().any(|table| table.name == "django_migrations");
        let is_row = |aggregate: &&AggregateKey| tables.contains_key(&*aggregate.kind);
        let ids = BTreeSet::from_iter(erased.iter().filter(is_row).map(|row| &*row.id));
        let mut found = Self { uncertain: with_real_ids(outbox, erased)?, ..Self::default() };
        if ids.is_empty() {
            return Ok(found);
        }
        for aggregate in with_ids(outbox, &ids)?.difference(erased) {
            let mut namesakes = tables.iter().filter(|(aggregate_type, table)| {
                // Django puts the application's label before the name of a model.
                let model = if is_django { table.name.rsplit('_').next() } else { None };
                let mut names = [aggregate_type.as_str(), &table.name].into_iter().chain(model);
                names.any(|name| are_same_noun(&aggregate.kind, name))
            });
            let (Some((aggregate_type, table)), None) = (namesakes.next(), namesakes.next()) else {
                found.uncertain.insert(aggregate.clone());
                continue;
            };
            let row = AggregateKey::new(aggregate_type, &aggregate.id);
            if !erased.contains(&row) {
                continue;
            }
            let is_owned = table.has_stable_ids && owned.contains(&row);
            if is_owned && !names_other_owner(outbox, references, aggregate, aggregate_type)? {
                found.related.insert(aggregate.clone());
            } else {
                found.uncertain.insert(aggregate.clone());
            }
        }
        Ok(found)
    }
}

/// A table of the application, captured or not.
struct SourceTable {
    name: String,
    /// False if the ids are rowids, which VACUUM can give to other rows.
    has_stable_ids: bool,
}

impl SourceTable {
    /// Returns the tables by their aggregate type. A table that is not captured has its name as the type.
    fn read_all(outbox: &Connection) -> Result<BTreeMap<String, Self>> {
        let specs = Captures::read(outbox)?.specs(outbox)?;
        let mut tables = BTreeMap::new();
        for name in read_source(outbox, capture::application_tables)? {
            if !specs.iter().any(|(captured, _)| captured.eq_ignore_ascii_case(&name)) {
                tables.insert(name.clone(), Self { name, has_stable_ids: true });
            }
        }
        for (name, spec) in specs {
            let has_stable_ids = spec.rowid_key().is_none();
            tables.insert(spec.aggregate_type, Self { name, has_stable_ids });
        }
        Ok(tables)
    }
}

/// Returns the aggregates such as `order/3.0`, which a text column has made of the JavaScript number in an erased id.
fn with_real_ids(outbox: &Connection, erased: &Aggregates) -> Result<Aggregates> {
    let numbers = erased.iter().filter(|aggregate| aggregate.id.parse::<i64>().is_ok());
    let ids = Vec::from_iter(numbers.map(|aggregate| format!("{}.0", &*aggregate.id)));
    if ids.is_empty() {
        return Ok(Aggregates::new());
    }
    let found = with_ids(outbox, &ids.iter().map(String::as_str).collect())?;
    Ok(&found - erased)
}

/// Returns the aggregates that have one of the ids, and a type that no capture has.
fn with_ids(outbox: &Connection, ids: &BTreeSet<&str>) -> Result<Aggregates> {
    let captured = BTreeSet::from_iter(capture::list(outbox)?.into_iter().map(|capture| capture.aggregate_type));
    let is_wanted = |aggregate: &AggregateKey| ids.contains(&*aggregate.id) && !captured.contains(&*aggregate.kind);
    let mut found = emitted_rows::aggregates(outbox, is_wanted)?;
    // A counter outlasts its events, but an application that assigns versions itself has no counters.
    for table in ["outboxd_versions", "outbox_events"] {
        let sql = format!("SELECT 1 FROM {table} WHERE aggregate_type = ?1 AND aggregate_id = ?2");
        for aggregate_type in aggregate_types(outbox, table)?.difference(&captured) {
            for id in ids {
                if outbox.exists(&sql, (aggregate_type, id)).step(FIND)? {
                    found.insert(AggregateKey::new(aggregate_type, id));
                }
            }
        }
    }
    Ok(found)
}

/// Lists the types in a table, with one search of its index for each type.
fn aggregate_types(outbox: &Connection, table: &str) -> Result<BTreeSet<String>> {
    let sql = format!(
        "WITH RECURSIVE types (name) AS (SELECT min(aggregate_type) FROM {table} UNION ALL
            SELECT (SELECT min(aggregate_type) FROM {table} WHERE aggregate_type > types.name) FROM types
            WHERE name IS NOT NULL)
        SELECT name FROM types WHERE name IS NOT NULL"
    );
    let types = outbox.fetch_all(&sql, [], |row| Ok(text(row, 0)?.into_owned())).step(FIND)?;
    Ok(types.into_iter().collect())
}

/// Returns whether an event in the outbox repeats a foreign key of the row's table with the value of another row.
fn names_other_owner(
    outbox: &Connection,
    references: &References,
    aggregate: &AggregateKey,
    row_type: &str,
) -> Result<bool> {
    const SQL: &str = "SELECT payload_json FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2";
    let read = |row: &rusqlite::Row<'_>| Ok(references.refers_only_to_others(row_type, &text(row, 0)?));
    Ok(outbox.fetch_all(SQL, [&*aggregate.kind, &*aggregate.id], read).step(FIND)?.contains(&true))
}
