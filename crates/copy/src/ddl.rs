//! Generates the definition of a table that receives a copy, and creates what an existing copy lacks.
//!
//! The capture's key becomes the primary key. Types, collations, defaults, generated columns and indexes are kept.
//! NOT NULL, CHECK and foreign keys are not: the source has enforced them, and after a migration of the source they
//! would reject valid rows.

use rusqlite::{Connection, Transaction};

use super::SetupNote;
use super::TableCopy;
use super::differences::{self, SchemaDifference};
use crate::handler::registry::KnownColumns;
use outboxd_store::schema;
use outboxd_store::sqlite::definition::{ColumnDefinition, IndexDefinition, TableDefinition};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::math;
use outboxd_store::sqlite::sql_text::{mentions, quote, tokens};
use outboxd_store::sqlite::statements::message_of;
use outboxd_store::sqlite::table_info::is_builtin_collation;

const STEP: &str = "create the table of a copy";

/// The statements that create the copy of one table. They do nothing if their object exists.
#[derive(Clone, Debug)]
pub struct TableDdl {
    pub(super) table: String,
    source_column: Option<String>,
    columns: Vec<ColumnDdl>,
    create_table: String,
    /// Name and statement.
    indexes: Vec<(String, String)>,
    /// What the copy does differently from the source, and why.
    pub notes: Vec<String>,
}

#[derive(Clone, Debug)]
struct ColumnDdl {
    name: String,
    /// The name, type and collation.
    plain: String,
    /// The default or the expression, or empty.
    value: String,
    /// The rows that the copy already has must not get the default, because events bring every other value than NULL.
    starts_empty: bool,
}

impl ColumnDdl {
    fn sql(&self) -> String {
        format!("{}{}", self.plain, self.value)
    }

    fn add_to(&self, tx: &Transaction<'_>, table: &str) -> Result<()> {
        let alter = |sql: &str| tx.execute_batch(&format!("ALTER TABLE {} ADD COLUMN {sql}", quote(table)));
        if self.starts_empty {
            return alter(&self.plain).step("add a column to a copy");
        }
        // SQLite cannot add a stored column or a non-constant default to a table that has rows.
        alter(&self.sql()).or_else(|_| alter(&self.plain)).step("add a column to a copy")
    }
}

impl TableDdl {
    /// Derives the statements from the source's table.
    pub(crate) fn generate(source: &Connection, copy: &TableCopy) -> Result<Self> {
        let definition = copy.source_definition(source)?;
        let mut generator = Generator { copy, definition: &definition, notes: Vec::new() };
        let columns = generator.columns()?;
        let create_table = generator.create_table(&columns);
        let indexes = generator.indexes(&create_table)?;
        let table = copy.target.clone();
        let source_column = copy.source_column.clone();
        Ok(Self { table, source_column, columns, create_table, indexes, notes: generator.notes })
    }

    /// Returns the statements as a script.
    pub fn script(&self) -> String {
        let statements = std::iter::once(&self.create_table).chain(self.indexes.iter().map(|(_, sql)| sql));
        statements.map(|sql| format!("{sql};\n")).collect()
    }

    /// Creates the table, or adds the columns and indexes that it lacks. Returns a description of each change.
    ///
    /// # Errors
    /// Returns [`StoreError::UnsupportedTable`] if an existing table cannot be merged into, or an index cannot be
    /// created.
    pub fn apply(&self, tx: &Transaction<'_>) -> Result<Vec<SetupNote>> {
        let table = &self.table;
        let existing = TableDefinition::read(tx, table)?;
        let mut changes = match &existing {
            Some(existing) => self.add_columns(tx, existing)?.into_iter().map(SetupNote::Other).collect(),
            None => {
                tx.execute_batch(&self.create_table).step(STEP)?;
                vec![SetupNote::TableCreated(table.clone())]
            }
        };
        for (name, sql) in &self.indexes {
            let before = schema::cookie(tx)?;
            tx.execute_batch(sql).step("create an index of a copy").map_err(|error| match error {
                StoreError::Constraint(cause) | StoreError::Sqlite(cause) => StoreError::UnsupportedTable(format!(
                    "cannot create the index {name} on {table}: {cause}; if the copy is behind, try again when it has \
                     caught up; otherwise run the command with --alter"
                )),
                other => other,
            })?;
            if existing.is_some() && schema::cookie(tx)? != before {
                changes.push(SetupNote::Other(format!("{table}: index {name} created")));
            }
        }
        Ok(changes)
    }

    /// Returns how an existing table differs from this one.
    pub(super) fn differences(
        &self,
        existing: &TableDefinition,
        known: &KnownColumns,
    ) -> Result<Vec<SchemaDifference>> {
        let scratch = scratch()?;
        scratch.execute_batch(&self.script()).step(STEP)?;
        let wanted = TableDefinition::read(&scratch, &self.table)?;
        Ok(wanted.map(|wanted| differences::find(&wanted, existing, known)).unwrap_or_default())
    }

    pub(super) fn has_index(&self, name: &str) -> bool {
        self.indexes.iter().any(|(own, _)| own.eq_ignore_ascii_case(name))
    }

    /// Adds a column that only the copy has.
    pub(super) fn add_own_column(&self, tx: &Transaction<'_>, column: &ColumnDefinition) -> Result<()> {
        let collation = column.collation.as_deref().filter(|name| is_builtin_collation(name));
        let collate = collation.map(|name| format!(" COLLATE {name}")).unwrap_or_default();
        let generated = column.expression.as_ref().map(|expression| format!(" AS {expression}"));
        let value = generated.unwrap_or_else(|| default_clause(column.default.as_deref()));
        let plain = format!("{} {}{collate}", quote(&column.name), column.declared);
        ColumnDdl { name: column.name.clone(), plain, value, starts_empty: false }.add_to(tx, &self.table)
    }

    pub(super) fn check_source_column(&self, existing: &TableDefinition) -> Result<()> {
        match self.source_column.as_ref().filter(|name| existing.column(name).is_none()) {
            None => Ok(()),
            Some(name) => Err(StoreError::UnsupportedTable(format!(
                "the copy's table {} has no column {name}, and a source column cannot be added to its key afterwards; \
                 drop the table or use a new file",
                self.table
            ))),
        }
    }

    fn add_columns(&self, tx: &Transaction<'_>, existing: &TableDefinition) -> Result<Vec<String>> {
        self.check_source_column(existing)?;
        let table = &self.table;
        let add =
            |column: &ColumnDdl| column.add_to(tx, table).map(|()| format!("{table}: column {} added", column.name));
        self.columns.iter().filter(|column| existing.column(&column.name).is_none()).map(add).collect()
    }
}

struct Generator<'a> {
    copy: &'a TableCopy,
    definition: &'a TableDefinition,
    notes: Vec<String>,
}

impl Generator<'_> {
    fn columns(&mut self) -> Result<Vec<ColumnDdl>> {
        let copy = self.copy;
        let mut columns = Vec::new();
        for column in &self.definition.columns {
            let Some(label) = copy.source.label(&column.name) else { continue };
            let key = copy.source.key.iter().find(|key| key.name == column.name);
            let declared = match key {
                // As the only key column, an INTEGER would become the rowid, which holds nothing but integers.
                Some(key) if !key.is_rowid && self.key().len() == 1 && is_integer(column) => "INT",
                _ => &column.declared,
            };
            let collation = match column.collation.as_deref() {
                Some(name) if is_builtin_collation(name) => format!(" COLLATE {}", name.to_ascii_uppercase()),
                Some(name) => {
                    self.note(format!("the column {label} lacks the application's collation {name}"));
                    String::new()
                }
                None => String::new(),
            };
            let plain = format!("{}{collation}", format!("{} {declared}", quote(label)).trim_end());
            let value = match (&column.expression, &column.default) {
                (Some(expression), _) => self.generated(column, expression, key.is_some())?,
                (None, default) => default_clause(default.as_deref()),
            };
            let starts_empty = copy.sends_new_values && column.expression.is_none();
            columns.push(ColumnDdl { name: label.into(), plain, value, starts_empty });
        }
        Ok(columns)
    }

    /// Returns the clause of a generated column, or nothing if the copy must take its values from the events.
    fn generated(&mut self, column: &ColumnDefinition, expression: &str, is_key: bool) -> Result<String> {
        let names: Vec<String> =
            self.definition.columns.iter().map(|c| format!("NULL AS {}", quote(&c.name))).collect();
        let obstacle = match self.unavailable_column(expression) {
            _ if is_key => Some("the column is part of the key".into()),
            Some(reason) => Some(reason),
            None => compile_error(&scratch()?, &format!("SELECT {expression} FROM (SELECT {})", names.join(", "))),
        };
        let Some(reason) = obstacle else {
            return Ok(format!(" GENERATED ALWAYS AS {expression}{}", if column.is_stored { " STORED" } else { "" }));
        };
        self.note(format!("the generated column {} is an ordinary column in the copy; {reason}", column.name));
        Ok(String::new())
    }

    /// Returns the key's columns, by their names in the source, and their collations.
    fn key(&self) -> Vec<(String, String)> {
        let source = self.copy.source_column.iter().map(|name| (name.clone(), "BINARY".into()));
        source.chain(self.copy.source.key.iter().map(|key| (key.name.clone(), key.collation.clone()))).collect()
    }

    fn create_table(&self, columns: &[ColumnDdl]) -> String {
        let source = self.copy.source_column.iter().map(|name| format!("{} TEXT NOT NULL", quote(name)));
        let mut lines: Vec<String> = source.chain(columns.iter().map(ColumnDdl::sql)).collect();
        let key: Vec<String> = self.key().iter().filter_map(|term| self.term(term)).collect();
        lines.push(format!("PRIMARY KEY ({})", key.join(", ")));
        for index in self.definition.indexes.iter().filter(|index| index.terms.is_none()) {
            let terms: Option<Vec<String>> = index.columns.iter().flatten().map(|term| self.term(term)).collect();
            let terms = terms.map(|terms| format!("{}{}", self.source_term(index), terms.join(", ")));
            lines.extend(terms.filter(|terms| *terms != key.join(", ")).map(|terms| format!("UNIQUE ({terms})")));
        }
        let options = [(self.definition.is_strict, " STRICT"), (self.definition.is_without_rowid, " WITHOUT ROWID")];
        let options: Vec<&str> = options.into_iter().filter_map(|(is_set, option)| is_set.then_some(option)).collect();
        let table = quote(&self.copy.target);
        let lines = lines.join(",\n    ");
        format!("CREATE TABLE IF NOT EXISTS {table} (\n    {lines}\n){}", options.join(","))
    }

    /// Returns a column of a constraint, or `None` if the copy does not have it.
    fn term(&self, (name, collation): &(String, String)) -> Option<String> {
        if self.copy.source_column.as_ref() == Some(name) {
            return Some(quote(name));
        }
        let label = quote(self.copy.source.label(name)?);
        let own = self.definition.column(name)?.collation.as_deref();
        let [own, wanted] =
            [own, Some(collation)].map(|name| name.filter(|name| is_builtin_collation(name)).unwrap_or("BINARY"));
        Some(if own.eq_ignore_ascii_case(wanted) { label } else { format!("{label} COLLATE {wanted}") })
    }

    /// Returns the start of an index's terms. In a merged table, values are unique only within one source.
    fn source_term(&self, index: &IndexDefinition) -> String {
        match &self.copy.source_column {
            Some(name) if index.is_unique => format!("{}, ", quote(name)),
            _ => String::new(),
        }
    }

    /// Returns the indexes that work on the table that `create_table` defines.
    fn indexes(&mut self, create_table: &str) -> Result<Vec<(String, String)>> {
        let scratch = scratch()?;
        let table = &self.copy.target;
        if let Some(reason) = compile_error(&scratch, create_table) {
            return Err(StoreError::UnsupportedTable(format!("cannot define the table {table} of the copy: {reason}")));
        }
        let mut indexes = Vec::new();
        for index in &self.definition.indexes {
            let Some(terms) = &index.terms else { continue };
            let sql = format!(
                "CREATE {}INDEX IF NOT EXISTS {} ON {} ({}{terms}",
                if index.is_unique { "UNIQUE " } else { "" },
                quote(&index.name),
                quote(table),
                self.source_term(index)
            );
            match self.unavailable_column(terms).or_else(|| compile_error(&scratch, &sql)) {
                Some(reason) => self.note(format!("the index {} is left out of the copy; {reason}", index.name)),
                None => indexes.push((index.name.clone(), sql)),
            }
        }
        Ok(indexes)
    }

    /// Names a column that `sql` uses and the copy does not have under that name. Compiling the SQL would not find it,
    /// because SQLite takes an unknown name in double quotes for a string.
    fn unavailable_column(&self, sql: &str) -> Option<String> {
        let mut names = self.definition.columns.iter().map(|column| column.name.as_str());
        let name = names.find(|name| self.copy.source.label(name) != Some(name) && mentions(sql, name))?;
        Some(format!("it uses the column {name}, which the events do not contain under that name"))
    }

    fn note(&mut self, text: String) {
        self.notes.push(format!("{}: {text}", self.copy.target));
    }
}

fn is_integer(column: &ColumnDefinition) -> bool {
    matches!(&tokens(&column.declared)[..], [word] if word.text.to_ascii_lowercase().contains("integer"))
}

fn default_clause(default: Option<&str>) -> String {
    match default {
        Some(default) if is_literal(default) => format!(" DEFAULT {default}"),
        Some(default) => format!(" DEFAULT ({})", without_trailing_comment(default)),
        None => String::new(),
    }
}

/// Returns whether a default needs no parentheses. A name must not have them, because it stands for a string.
fn is_literal(default: &str) -> bool {
    default.parse::<f64>().is_ok() || matches!(&tokens(default)[..], [token] if token.text == default)
}

/// A line comment at the end of an expression would swallow the closing parenthesis.
fn without_trailing_comment(expression: &str) -> &str {
    &expression[..tokens(expression).last().map_or(0, |token| token.end)]
}

/// Returns an empty database that has the functions of the inbox's connection.
fn scratch() -> Result<Connection> {
    Connection::open_in_memory().and_then(|conn| math::register(&conn).map(|()| conn)).step(STEP)
}

/// Runs a statement on a scratch database, and returns SQLite's message if it fails.
fn compile_error(scratch: &Connection, sql: &str) -> Option<String> {
    let run = || scratch.prepare(sql)?.query([])?.next().map(drop);
    run().err().map(|error| message_of(&error))
}
