//! Builds the statements that write the rows of one shape: one table, key and list of columns.
//!
//! The statements contain only names from the receiver's schema. A name from an event is only ever compared with those.

use rusqlite::{Connection, ffi, params_from_iter};

use super::affinity::convert;
use super::change::Row;
use super::target::{TargetColumn, TargetTable, UniqueColumns};
use outboxd_inbox::handlers::HandlerError;
use outboxd_store::sqlite::affinity::Affinity;
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::sql_value::{OwnedValue, SqlValue};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;
use rusqlite::types::ValueRef;

/// The result of writing a row.
#[derive(Debug)]
pub(super) enum Written {
    Stored,
    /// Another row has one of its unique values, as the message says. Nothing was changed.
    Conflict(String),
}

/// How to write the rows of one shape.
#[derive(Debug)]
pub(super) struct WritePlan {
    pub(super) table: TargetTable,
    /// The position in the table of each column of the row.
    targets: Vec<Option<usize>>,
    /// The positions in the row of the key columns, in the order of the table.
    key: Vec<usize>,
    /// The position in the table of the source column, and the unique constraint that finds a row by its key.
    source_column: Option<usize>,
    index: UniqueColumns,
    /// The condition for the row with exactly this key.
    condition: String,
    /// FROM and WHERE for that row.
    source: String,
    delete: String,
    /// The statement, or why the table cannot take such rows. They can be deleted all the same.
    upsert: Result<Upsert, String>,
}

#[derive(Debug)]
struct Upsert {
    sql: String,
    /// The columns that it writes.
    columns: String,
    /// The position in the row of each parameter.
    parameters: Vec<usize>,
    /// The conflict target may match a row with another key, which the statement then leaves alone.
    is_guarded: bool,
}

impl WritePlan {
    /// Plans for rows like this one. If there is a `source_column`, the row must contain it.
    pub(super) fn new(conn: &Connection, row: &Row<'_>, source_column: Option<&str>) -> Result<Self, HandlerError> {
        let table = find_table(conn, row, source_column)?;
        let key = key_columns(&table, row, source_column)?;
        let index = key_index(&table, &key, source_column)?;
        let targets: Vec<Option<usize>> = row.columns.iter().map(|(name, _)| table.position(name)).collect();
        // The source column comes last, so a column of that name in the event cannot take its place.
        let in_row = |column: &usize| {
            targets.iter().rposition(|target| *target == Some(*column)).ok_or_else(|| {
                HandlerError::Failed(format!("the event lacks the key column {}", table.list([*column])))
            })
        };
        let positions = key.iter().map(in_row).collect::<Result<_, _>>()?;
        let condition = key_condition(&table, &key, index);
        let source = format!("FROM main.{} WHERE {condition}", quote(&table.name));
        let upsert =
            check_columns(&table, row, &targets, source_column).map(|()| upsert(&table, &targets, &key, index));
        Ok(Self {
            source_column: source_column.and_then(|name| table.position(name)),
            index: index.clone(),
            delete: format!("DELETE {source}"),
            condition,
            source,
            upsert,
            key: positions,
            targets,
            table,
        })
    }

    /// Returns whether the table can take rows of this shape, and not only delete them.
    pub(super) fn can_write(&self) -> bool {
        self.upsert.is_ok()
    }

    /// Returns the values of a row's key without the source column, each with the affinity of its column.
    pub(super) fn own_key<'a>(&self, row: &'a Row<'_>) -> impl Iterator<Item = (Affinity, &'a SqlValue<'a>)> {
        let own = self
            .key
            .iter()
            .filter_map(|at| Some((*at, self.targets[*at].filter(|to| Some(*to) != self.source_column)?)));
        own.map(|(at, target)| (self.table.columns[target].affinity, &row.columns[at].1))
    }

    /// Returns the condition that the source column is `?1`, if there is such a column.
    pub(super) fn source_condition(&self) -> Option<String> {
        self.source_column.map(|column| key_condition(&self.table, &[column], &self.index))
    }

    /// Returns the columns by which the key's index orders the rows of one source, each with its COLLATE clause.
    pub(super) fn index_order(&self) -> Vec<(String, String)> {
        let orders = |(at, _): &&(usize, Option<String>)| Some(*at) != self.source_column || self.index.len() == 1;
        let term = |(at, collation): &(usize, Option<String>)| {
            let collate = collation.as_deref().map(|name| format!(" COLLATE {}", quote(name)));
            (quote(&self.table.columns[*at].name), collate.unwrap_or_default())
        };
        self.index.iter().filter(orders).map(term).collect()
    }

    /// Returns a column that would store another value than the row has.
    pub(super) fn converted_column(&self, conn: &Connection, row: &Row<'_>) -> rusqlite::Result<Option<&str>> {
        for ((_, value), target) in row.columns.iter().zip(&self.targets) {
            let Some(column) = target.filter(|at| Some(*at) != self.source_column).map(|at| &self.table.columns[at])
            else {
                continue;
            };
            if !column.is_generated && convert(column.affinity, conn, value)?.is_some() {
                return Ok(Some(&column.name));
            }
        }
        Ok(None)
    }

    /// Returns a generated column that has another value than in the row, although all other columns are equal.
    pub(super) fn miscomputed_column(&self, conn: &Connection, row: &Row<'_>) -> Result<Option<&str>, HandlerError> {
        for ((_, value), target) in row.columns.iter().zip(&self.targets) {
            let Some(column) = target.map(|at| &self.table.columns[at]).filter(|column| column.is_generated) else {
                continue;
            };
            let sql = format!("SELECT {} {}", quote(&column.name), self.source);
            let key = params_from_iter(self.key(row).map(|(_, value)| value));
            let differs = conn
                .fetch_optional(&sql, key, |stored| Ok(!is_same_result(stored.get_ref_unwrap(0), value.as_value())))?;
            if differs == Some(true) && self.holds(conn, row)? {
                return Ok(Some(&column.name));
            }
        }
        Ok(None)
    }

    /// Returns whether the table has the row already, with the same values.
    pub(super) fn holds(&self, conn: &Connection, row: &Row<'_>) -> Result<bool, HandlerError> {
        let Ok(Upsert { columns, parameters, .. }) = &self.upsert else { return Ok(false) };
        let is_equal = |stored: &rusqlite::Row<'_>| {
            Ok(parameters
                .iter()
                .enumerate()
                .all(|(index, at)| stored.get_ref_unwrap(index) == row.columns[*at].1.as_value()))
        };
        let key = params_from_iter(self.key(row).map(|(_, value)| value));
        Ok(conn.fetch_optional(&format!("SELECT {columns} {}", self.source), key, is_equal)? == Some(true))
    }

    /// Returns the value of a column in the table's row with the same key, if there is such a row.
    pub(super) fn stored_value(
        &self,
        conn: &Connection,
        row: &Row<'_>,
        column: &TargetColumn,
    ) -> rusqlite::Result<Option<OwnedValue>> {
        let key = params_from_iter(self.key(row).map(|(_, value)| value));
        conn.fetch_optional(&format!("SELECT {} {}", quote(&column.name), self.source), key, |stored| stored.get(0))
    }

    /// Gives a row another value in the source column. Returns false if a unique constraint does not allow that.
    pub(super) fn relabel(&self, conn: &Connection, row: &Row<'_>, label: &str) -> Result<bool, HandlerError> {
        let Some(column) = self.source_column.map(|at| quote(&self.table.columns[at].name)) else { return Ok(false) };
        let table = quote(&self.table.name);
        let number = self.key.len() + 1;
        let sql = format!("UPDATE OR IGNORE main.{table} SET {column} = ?{number} WHERE {}", self.condition);
        let values = self.key(row).map(|(_, value)| value.clone()).chain([SqlValue::Text(label.into())]);
        Ok(conn.execute_cached(&sql, params_from_iter(values))? > 0)
    }

    /// Returns the names and values of a row's key.
    pub(super) fn key<'a>(&self, row: &'a Row<'_>) -> impl Iterator<Item = (&'a str, &'a SqlValue<'a>)> {
        self.key.iter().map(|at| (&*row.columns[*at].0, &row.columns[*at].1))
    }

    /// Returns whether the table has no columns to write other than the key.
    pub(super) fn has_only_key(&self) -> bool {
        let is_key = |column: usize| self.key.iter().any(|at| self.targets[*at] == Some(column));
        self.table.columns.iter().enumerate().all(|(at, column)| column.is_generated || is_key(at))
    }

    /// Converts the strings of an event without type information according to the declared types. SQLite's affinity
    /// does the same for large integers.
    pub(super) fn guess_types(&self, row: &mut Row<'_>) {
        for ((_, value), target) in row.columns.iter_mut().zip(&self.targets) {
            let (SqlValue::Text(text), Some(target)) = (&*value, target) else { continue };
            let declared =
                |words: &[&str]| words.iter().any(|word| self.table.columns[*target].declared.contains(word));
            let guess = if declared(&["BLOB"]) {
                SqlValue::of_class(text, "blob")
            } else if declared(&["REAL", "FLOA", "DOUB"]) {
                SqlValue::of_class(text, "real")
            } else {
                None
            };
            if let Some(guess) = guess {
                *value = guess;
            }
        }
    }

    /// Inserts the row, or updates the one with its key.
    pub(super) fn write(&self, conn: &Connection, row: &Row<'_>) -> Result<Written, HandlerError> {
        const CONFLICTS: [i32; 3] =
            [ffi::SQLITE_CONSTRAINT_UNIQUE, ffi::SQLITE_CONSTRAINT_PRIMARYKEY, ffi::SQLITE_CONSTRAINT_ROWID];
        let upsert = self.upsert.as_ref().map_err(|reason| HandlerError::Blocked(reason.clone()))?;
        let values = upsert.parameters.iter().map(|at| &row.columns[*at].1);
        let constraint = match conn.execute_cached(&upsert.sql, params_from_iter(values)) {
            Ok(0) if upsert.is_guarded => "the keys are equal under the table's key constraint".to_owned(),
            Ok(_) => return Ok(Written::Stored),
            Err(error) if error.sqlite_extended_error_code().is_some_and(|code| CONFLICTS.contains(&code)) => {
                error.to_string()
            }
            Err(error) => return Err(error.into()),
        };
        Ok(Written::Conflict(format!(
            "another row of {:?} has one of this row's unique values ({constraint}); the row is written once the \
             other row changes. If the source no longer has that constraint, run `{}` and then a resync",
            self.table.name,
            suggest!(CopyInit, "SOURCE", "COPY", "--alter")
        )))
    }

    pub(super) fn delete(&self, conn: &Connection, row: &Row<'_>) -> Result<(), HandlerError> {
        conn.execute_cached(&self.delete, params_from_iter(self.key(row).map(|(_, value)| value)))?;
        Ok(())
    }

    /// Returns the stored values of the columns that the row lacks, if the table has a row with its key. The rowid is
    /// left out, because SQLite may give it to another row.
    pub(super) fn other_columns(
        &self,
        conn: &Connection,
        row: &Row<'_>,
    ) -> Result<Vec<(String, OwnedValue)>, HandlerError> {
        let is_other = |at: usize| !self.targets.contains(&Some(at)) && self.table.rowid != Some(at);
        let others = self.table.columns.iter().enumerate().filter(|(at, column)| !column.is_generated && is_other(*at));
        let names: Vec<&String> = others.map(|(_, column)| &column.name).collect();
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let list: Vec<String> = names.iter().map(|name| quote(name)).collect();
        let read = |stored: &rusqlite::Row<'_>| {
            names.iter().enumerate().map(|(at, name)| Ok(((*name).clone(), stored.get_ref(at)?.into()))).collect()
        };
        let key = params_from_iter(self.key(row).map(|(_, value)| value));
        Ok(conn.fetch_optional(&format!("SELECT {} {}", list.join(", "), self.source), key, read)?.unwrap_or_default())
    }
}

fn find_table(conn: &Connection, row: &Row<'_>, source_column: Option<&str>) -> Result<TargetTable, HandlerError> {
    if let Some(table) = TargetTable::read(conn, &row.table)? {
        return Ok(table);
    }
    match row.fallback.map(|name| TargetTable::read(conn, name)) {
        Some(Ok(Some(table))) => Ok(table),
        Some(Err(error @ HandlerError::Store(_))) => Err(error),
        _ => Err(HandlerError::Blocked(format!(
            "no such table: {}; create it with the statements that `{}` prints, or name another table with `table` in \
             the handler",
            row.table,
            suggest!(CopySchema, "SOURCE").args(source_column.iter().flat_map(|name| ["--source-column", name]))
        ))),
    }
}

fn missing_column(table: &TargetTable, column: &str) -> String {
    format!(
        "table {} has no column named {column}; add it with `{init}`, repeating the copy's --table options. If the \
         source is on another machine, run `{alter}` on the copy or set add_columns in its handler, and then run \
         `{resync}` at the source. If the source no longer has the column, either outboxd command is enough",
        table.name,
        alter = table.add_column_statement(column),
        init = suggest!(CopyInit, "SOURCE", "COPY"),
        resync = suggest!(CopyResync).render(&Target::default())
    )
}

/// Returns the positions in the table of the columns that identify a row, in ascending order.
fn key_columns(table: &TargetTable, row: &Row<'_>, source_column: Option<&str>) -> Result<Vec<usize>, HandlerError> {
    let position = |name: &str| table.position(name).ok_or_else(|| HandlerError::Blocked(missing_column(table, name)));
    let mut key: Vec<usize> = row.key.iter().map(|name| position(name)).collect::<Result<_, _>>()?;
    if key.is_empty() {
        key.extend((0..table.columns.len()).filter(|at| table.columns[*at].is_primary));
    }
    if key.is_empty() {
        return Err(HandlerError::Blocked(format!(
            "the event does not name its key, and table {} has no primary key; add a primary key to the table",
            table.name
        )));
    }
    if let Some(name) = source_column {
        key.push(table.position(name).ok_or_else(|| {
            HandlerError::Blocked(format!(
                "table {} has no column named {name}, the handler's source_column; recreate it with the statements \
                 that `{schema}` prints",
                table.name,
                schema = suggest!(CopySchema, "SOURCE", "--source-column", name)
            ))
        })?);
    }
    key.sort_unstable();
    key.dedup();
    Ok(key)
}

/// Returns the unique constraint that finds a row by its key. As for a capture, it may cover only a part of the key.
fn key_index<'a>(
    table: &'a TargetTable,
    key: &[usize],
    source_column: Option<&str>,
) -> Result<&'a UniqueColumns, HandlerError> {
    let source = source_column.and_then(|name| table.position(name));
    let fits = |index: &&UniqueColumns| {
        index.iter().all(|(at, _)| key.contains(at))
            && source.is_none_or(|source| index.iter().any(|(at, _)| *at == source))
    };
    table.uniques.iter().filter(fits).max_by_key(|index| index.len()).ok_or_else(|| {
        HandlerError::Blocked(format!(
            "table {} has no primary key or unique index on ({}), the columns that identify a copied row; create one, \
             or run `{}`",
            table.name,
            table.list(key.iter().copied()),
            suggest!(CopyInit, "SOURCE", "COPY", "--alter")
        ))
    })
}

/// Returns a condition for the row whose key is in the parameters. Keys that differ only in case are different rows,
/// whose events can arrive in any order.
fn key_condition(table: &TargetTable, key: &[usize], index: &UniqueColumns) -> String {
    let equal = |(column, number): (&usize, usize)| {
        let equal =
            |collation: &str| format!("{} = ?{number} COLLATE {collation}", quote(&table.columns[*column].name));
        // Only a comparison with the collation of the index can use it.
        match index.iter().find(|(at, _)| at == column) {
            Some((_, Some(collation))) if !is_binary(collation) => {
                format!("{} AND {}", equal(&quote(collation)), equal("BINARY"))
            }
            _ => equal("BINARY"),
        }
    };
    key.iter().zip(1..).map(equal).collect::<Vec<_>>().join(" AND ")
}

fn is_binary(collation: &str) -> bool {
    collation.eq_ignore_ascii_case("BINARY")
}

/// Checks that the table has every column of the row, and needs no other.
fn check_columns(
    table: &TargetTable,
    row: &Row<'_>,
    targets: &[Option<usize>],
    source_column: Option<&str>,
) -> Result<(), String> {
    let mut is_given = vec![false; table.columns.len()];
    for ((name, _), target) in row.columns.iter().zip(targets) {
        let target = target.ok_or_else(|| missing_column(table, name))?;
        if std::mem::replace(&mut is_given[target], true) {
            return Err(if source_column.is_some_and(|source| source.eq_ignore_ascii_case(name)) {
                format!(
                    "the source's table has a column named {name}, which is also the handler's source_column; choose \
                     another source_column"
                )
            } else {
                format!("the event has two values for the column {name}; discard the event")
            });
        }
    }
    let is_lacking = |at: &usize| {
        let column = &table.columns[*at];
        !is_given[*at] && column.is_required && !column.is_generated && table.rowid != Some(*at)
    };
    match (0..table.columns.len()).find(is_lacking) {
        Some(at) => Err(format!(
            "the column {} of table {} is NOT NULL, but the event has no value for it; give the column a default or \
             drop the column",
            table.columns[at].name, table.name
        )),
        None => Ok(()),
    }
}

fn upsert(table: &TargetTable, targets: &[Option<usize>], key: &[usize], index: &UniqueColumns) -> Upsert {
    let name = |at: usize| quote(&table.columns[at].name);
    let given = targets.iter().enumerate().filter_map(|(position, target)| Some((position, (*target)?)));
    let (parameters, columns): (Vec<usize>, Vec<usize>) =
        given.filter(|(_, at)| !table.columns[*at].is_generated).unzip();
    // Assigning a key column would rewrite its indexes, so that is done only if there is no other column.
    let has_others = columns.iter().any(|at| !key.contains(at));
    let assigned = columns.iter().filter(|at| !has_others || !key.contains(at));
    let assignments: Vec<String> = assigned.map(|at| format!("{0} = excluded.{0}", name(*at))).collect();
    let term = |(at, collation): &(usize, Option<String>)| match collation {
        Some(collation) => format!("{} COLLATE {}", name(*at), quote(collation)),
        None => name(*at),
    };
    let is_exact =
        |at: &usize| index.iter().any(|(column, with)| column == at && with.as_deref().is_none_or(is_binary));
    let guards =
        key.iter().filter(|at| !is_exact(at)).map(|at| format!("x.{0} = excluded.{0} COLLATE BINARY", name(*at)));
    let guard = guards.collect::<Vec<_>>().join(" AND ");
    let names = columns.iter().map(|at| name(*at)).collect::<Vec<_>>().join(", ");
    // A constraint's own ON CONFLICT clause would remove another row or drop this one. OR ABORT overrides it, but also
    // the clauses of statements in triggers, so it is used only where it is needed.
    let sql = format!(
        "INSERT {}INTO main.{} AS x ({names}) VALUES ({}) ON CONFLICT ({}) DO UPDATE SET {}{}{guard}",
        if table.has_conflict_clause { "OR ABORT " } else { "" },
        quote(&table.name),
        vec!["?"; columns.len()].join(", "),
        index.iter().map(term).collect::<Vec<_>>().join(", "),
        assignments.join(", "),
        if guard.is_empty() { "" } else { " WHERE " },
    );
    Upsert { sql, columns: names, parameters, is_guarded: !guard.is_empty() }
}

/// Two builds of SQLite may round a computed real differently.
fn is_same_result(one: ValueRef<'_>, other: ValueRef<'_>) -> bool {
    match (one, other) {
        (ValueRef::Real(one), ValueRef::Real(other)) => one == other || (one - other).abs() <= one.abs() * 1e-12,
        _ => one == other,
    }
}
