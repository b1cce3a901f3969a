//! Makes our schema fit for ORMs: [`migration_script`] creates it in one of their migrations, and our table definitions
//! are kept parseable for those that read every table in the database, not only their own.
//!
//! - xorm, which Gitea uses, splits `CREATE TABLE` with a regular expression that cannot match nested parentheses. It
//!   panics if a piece ends with `DEFAULT`, so a comment separates that keyword from such an expression.
//! - Doctrine DBAL rejects a column without a declared type. `BLOB` has the same affinity as no type.
//!
//! Neither rule affects stored rows, so existing tables are updated by editing `sqlite_master`, which takes the same
//! time for any number of rows. See "Making Other Kinds Of Table Schema Changes" in
//! <https://sqlite.org/lang_altertable.html>.

mod migration;

use rusqlite::Transaction;

use crate::schema::{self, ddl};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::sql_text::{normalize, tokens};
pub use migration::{STATEMENT_SEPARATOR, migration_script};

const SEPARATOR: &str = " /* expr */";

/// Inserts a comment after each `DEFAULT` that is directly followed by nested parentheses.
pub fn separate_defaults(sql: &str) -> String {
    let mut edited = sql.to_owned();
    // In reverse, so that an insertion does not move the remaining offsets.
    for keyword in tokens(sql).iter().rev().filter(|token| token.text.eq_ignore_ascii_case("default")) {
        let expression = sql[keyword.end..].trim_start().strip_prefix('(');
        // Like xorm, this counts parentheses inside string literals too.
        if expression.is_some_and(|rest| rest.matches(['(', ')']).next() == Some("(")) {
            edited.insert_str(keyword.end, SEPARATOR);
        }
    }
    edited
}

/// Returns the text that should replace a table's `stored` definition, or `None` if it is fine. Columns that the
/// application has added are kept.
pub(crate) fn definition(object: &ddl::SchemaObject, stored: &str) -> Option<String> {
    // `processed_events` may be the application's own table.
    if object.kind != "table" || object.name == ddl::PROCESSED.name {
        return None;
    }
    let lacks_types = !object.matches(stored) && normalize(stored) == normalize(&object.sql.replace(" BLOB", ""));
    let expected = if lacks_types { object.sql.to_owned() } else { separate_defaults(stored) };
    (expected != stored).then_some(expected)
}

/// Updates outdated table definitions in place. Returns a message for each table.
pub fn update_tables(tx: &Transaction<'_>) -> Result<Vec<String>> {
    const STEP: &str = "update the table definitions";
    const UPDATE: &str = "UPDATE sqlite_master SET sql = ?2 WHERE type = 'table' AND lower(name) = ?1";
    let mut changes = Vec::new();
    for object in ddl::objects().filter(|object| object.kind == "table") {
        let stored = schema::stored_sql(tx, object.name)?;
        changes.extend(stored.and_then(|(_, sql)| definition(object, &sql)).map(|sql| (object.name, sql)));
    }
    if changes.is_empty() {
        return Ok(Vec::new());
    }
    // The new schema version makes other connections reload the schema.
    let version = schema::cookie(tx)? + 1;
    tx.execute_batch("PRAGMA writable_schema = ON").step(STEP)?;
    let updated = changes.iter().try_for_each(|(table, sql)| tx.execute(UPDATE, (table, sql)).map(drop));
    let updated = updated.and_then(|()| tx.pragma_update(None, "schema_version", version));
    tx.execute_batch("PRAGMA writable_schema = RESET").and(updated).step(STEP)?;
    // This parses the whole schema again, so a malformed definition is never committed.
    schema::columns(tx, ddl::OUTBOX.name).step(STEP)?;
    Ok(changes.iter().map(|(table, _)| format!("the definition of the table {table} was updated")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::webhooks;
    use crate::sqlite::statements::CachedStatements;

    #[test]
    fn only_defaults_with_nested_parentheses_get_a_comment() {
        let sql = "CREATE TABLE t (a DEFAULT (f(1)), b default\n(g()), c DEFAULT('('), d DEFAULT (1), e DEFAULT 'DEFAULT (f(1))')";
        let expected = "CREATE TABLE t (a DEFAULT /* expr */ (f(1)), b default /* expr */\n(g()), c DEFAULT /* expr */('('), \
            d DEFAULT (1), e DEFAULT 'DEFAULT (f(1))')";
        assert_eq!(separate_defaults(sql), expected);
        assert_eq!(separate_defaults(expected), expected);
    }

    #[test]
    fn every_table_follows_the_rules() {
        const UNTYPED: &str = "SELECT name FROM pragma_table_xinfo(?1) WHERE type = ''";
        let conn = rusqlite::Connection::open_in_memory().unwrap();
        let optional = [&ddl::ASSETS, &ddl::ASSET_VERSIONS, &ddl::IDEMPOTENCY];
        for table in ddl::objects().chain(optional).chain(webhooks::OBJECTS).filter(|object| object.kind == "table") {
            assert_eq!(separate_defaults(table.sql), table.sql);
            conn.execute_batch(table.sql).unwrap();
            let untyped: Vec<String> = conn.fetch_all(UNTYPED, [table.name], |row| row.get(0)).unwrap();
            assert_eq!(untyped, [""; 0], "{}", table.name);
        }
    }

    /// xorm takes the text up to the first closing parenthesis as a list of column names, and fails on an unknown name.
    #[test]
    fn indexes_list_plain_columns() {
        for index in ddl::INDEXES.iter().chain(webhooks::OBJECTS).filter(|object| object.kind == "index") {
            let (columns, _) = index.sql.split_once('(').and_then(|(_, rest)| rest.split_once(')')).unwrap();
            assert!(columns.split(", ").all(|name| tokens(name).len() == 1), "{}", index.sql);
        }
    }
}
