//! Finds the columns whose names are harmless by themselves, but which have a matching salt column or refer to a secret
//! key.
//!
//! Values are not followed from one table to another.

use rusqlite::Connection;

use super::names::{may_be_secret, words};
use super::{SecretRules, harmless};
use crate::common::derived;
use crate::common::spec::CaptureSpec;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::table_info::{self, ColumnInfo};

const STEP: &str = "look for columns that refer to secrets";

/// The last word of a column that holds a password hash if the table also has a salt.
const HASH_WORDS: &[&str] = &["digest", "hash", "hashed", "verifier"];

/// Column names that suggest a secret key only in certain tables, such as `id` in `sessions`.
const KEY_NAMES: &[&str] = &["code", "digest", "hash", "id", "key", "sid"];

/// The maximum number of foreign keys that are followed from a column. A limit is needed because foreign keys can form
/// a cycle.
const MAX_DEPTH: usize = 4;

/// Returns the columns of a table that may hold a secret because of another column.
pub(crate) fn secret_columns(conn: &Connection, table: &str, rules: SecretRules) -> Result<Vec<String>> {
    let columns = table_info::columns(conn, table).step(STEP)?;
    let names = Vec::from_iter(columns.iter().map(|column| column.name.clone()));
    let mut found = Vec::new();
    for column in columns.iter().filter(|column| !is_integer(column)) {
        if has_salt(&column.name, &names) || refers_to_secret(conn, table, column, rules, MAX_DEPTH).step(STEP)? {
            found.push(column.name.clone());
        }
    }
    Ok(found)
}

/// Like [`secret_columns`], but also returns the new columns that have the values of a hidden column. Reads nothing
/// unless the capture has to decide about one of the `current` columns.
pub(crate) fn after_migration(
    conn: &Connection,
    table: &str,
    spec: &CaptureSpec,
    current: &[String],
    rules: SecretRules,
) -> Result<Vec<String>> {
    if spec.columns == current && spec.pending.is_empty() {
        return Ok(Vec::new());
    }
    let mut suspects = secret_columns(conn, table, rules)?;
    suspects.extend(derived::copies_of_hidden(conn, table, spec, current));
    Ok(suspects)
}

pub(super) fn is_integer(column: &ColumnInfo) -> bool {
    column.declared.to_ascii_uppercase().contains("INT")
}

/// Returns whether `column` is a hash for which the table has a salt, such as `hash` and `salt`, or `user_hash` and
/// `user_salt`.
pub(crate) fn has_salt(column: &str, all: &[String]) -> bool {
    let mut salt = words(column);
    if !salt.pop().is_some_and(|last| HASH_WORDS.contains(&last.as_str())) {
        return false;
    }
    salt.push("salt".into());
    all.iter().any(|other| words(other) == salt)
}

fn refers_to_secret(
    conn: &Connection,
    table: &str,
    column: &ColumnInfo,
    rules: SecretRules,
    depth: usize,
) -> rusqlite::Result<bool> {
    let parents = parent_columns(conn, table, &column.name)?;
    if parents.is_empty() {
        return is_named_after_secret(conn, table, column, rules);
    }
    for (parent, key) in parents.iter().filter(|(_, key)| !is_integer(key)) {
        if is_secret_key(parent, key, rules) || depth > 1 && refers_to_secret(conn, parent, key, rules, depth - 1)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the table and the column that each foreign key of a column refers to.
pub(super) fn parent_columns(
    conn: &Connection,
    table: &str,
    column: &str,
) -> rusqlite::Result<Vec<(String, ColumnInfo)>> {
    const SQL: &str =
        "SELECT \"table\", \"to\", seq FROM pragma_foreign_key_list(?1) WHERE \"from\" = ?2 COLLATE NOCASE";
    let references: Vec<(String, Option<String>, i64)> = conn.fetch_all(SQL, [table, column], |row| row.try_into())?;
    let mut parents = Vec::new();
    for (parent, name, position) in references {
        let is_referenced = |key: &ColumnInfo| match &name {
            Some(name) => key.name.eq_ignore_ascii_case(name),
            None => key.pk == position + 1,
        };
        // SQLite accepts any name as the parent table, even the name of a view that no longer compiles.
        let columns = table_info::columns(conn, &parent).unwrap_or_default();
        parents.extend(columns.into_iter().find(is_referenced).map(|key| (parent, key)));
    }
    Ok(parents)
}

/// Returns whether a column without a foreign key is named like a reference to a secret key.
fn is_named_after_secret(
    conn: &Connection,
    table: &str,
    column: &ColumnInfo,
    rules: SecretRules,
) -> rusqlite::Result<bool> {
    const TABLES: &str = "SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage > 0
        AND name <> ?1 COLLATE NOCASE AND replace(name, '_', '') LIKE '%' || ?2 || '%'";
    let mut prefix = words(&column.name);
    let Some(key_name) = prefix.pop().filter(|last| KEY_NAMES.contains(&last.as_str())) else { return Ok(false) };
    let prefix = prefix.concat();
    if prefix.is_empty() && key_name == "id" {
        return Ok(false);
    }
    // `chat_sessions.session_id` is the table's own key, even if the database also has a table `sessions`.
    if rules == SecretRules::Current && harmless::is_harmless(table, column) {
        return Ok(false);
    }
    let candidates: Vec<String> = conn.fetch_all(TABLES, [table, &prefix], |row| row.get(0))?;
    for parent in candidates {
        let is_reference = if prefix.is_empty() {
            // For example, `api_key_uses.key` refers to `api_keys.key`, and `visits.sid` refers to `session.sid`.
            singular(table).starts_with(&singular(&parent)) || key_name == "sid" && !is_own_key(conn, table, column)?
        } else {
            // For example, `access_token_id` refers to `oauth_access_tokens.id`.
            singular(&parent).ends_with(&prefix)
        };
        if is_reference && has_secret_column(conn, &parent, &key_name, rules)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns `apikey` for `ApiKeys`.
fn singular(table: &str) -> String {
    words(table).concat().trim_end_matches('s').into()
}

fn is_own_key(conn: &Connection, table: &str, column: &ColumnInfo) -> rusqlite::Result<bool> {
    Ok(column.pk == 1 && table_info::columns(conn, table)?.iter().all(|other| other.pk <= 1))
}

fn has_secret_column(conn: &Connection, table: &str, name: &str, rules: SecretRules) -> rusqlite::Result<bool> {
    if !may_be_secret(table, name) {
        return Ok(false);
    }
    let columns = table_info::columns(conn, table)?;
    let column = columns.iter().find(|column| column.name.eq_ignore_ascii_case(name));
    Ok(column.is_some_and(|column| !is_integer(column) && is_secret_key(table, column, rules)))
}

fn is_secret_key(table: &str, key: &ColumnInfo, rules: SecretRules) -> bool {
    let is_exception = rules == SecretRules::Current && harmless::is_harmless(table, key);
    may_be_secret(table, &key.name) && !is_exception
}
