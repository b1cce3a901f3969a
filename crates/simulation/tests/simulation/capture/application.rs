//! The application's file, and the statements and migrations that change it.
//!
//! Every write stores a new stamp in the column `n`, so an event shows which write it reports.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use rusqlite::config::DbConfig;
use rusqlite::types::ValueRef;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};
use serde_json::Value;

use super::super::database;
use super::super::rng::Rng;
use super::disk::FileCopy;
use super::queries::{Query, Results};

/// Each captured table with the type of its key.
pub(super) const TABLES: [(&str, &str); 2] = [("a", "INTEGER"), ("b", "TEXT")];

/// The table that only queries read. A seed without queries does not have it.
pub(super) const UNCAPTURED: &str = "c";

/// The column that the captures exclude, and its value in every row.
pub(super) const HIDDEN: &str = "hidden";

/// The name of a table or query and an aggregate id, such as `a 7`.
pub(super) type RowId = String;

/// The published values of each row, without those that are NULL.
pub(super) type Rows = BTreeMap<RowId, Value>;

pub(super) struct Application {
    pub(super) path: PathBuf,
    pub(super) journal_mode: &'static str,
    pub(super) queries: Vec<Query>,
    conn: Connection,
    stamp: i64,
}

fn connect(path: &Path, journal_mode: &str) -> Connection {
    let conn = database::open_file(path);
    // It syncs nothing, so its commits are on disk only if the reader has seen to that.
    conn.execute_batch("PRAGMA synchronous = OFF; PRAGMA wal_autocheckpoint = 0").unwrap();
    conn.execute_batch(&format!("PRAGMA journal_mode = {journal_mode}")).unwrap();
    conn
}

impl Application {
    /// The file does not exist until it is [replaced](Self::replace).
    pub(super) fn new(path: PathBuf, journal_mode: &'static str, queries: Vec<Query>) -> Self {
        Self { path, journal_mode, queries, conn: Connection::open_in_memory().unwrap(), stamp: 0 }
    }

    /// Returns each table with the type of its key.
    pub(super) fn tables(&self) -> Vec<(&'static str, &'static str)> {
        let mut tables = TABLES.to_vec();
        if !self.queries.is_empty() {
            tables.push((UNCAPTURED, "INTEGER"));
        }
        tables
    }

    pub(super) fn replace(&mut self, copy: &FileCopy) {
        self.conn = Connection::open_in_memory().unwrap();
        // Without a WAL, a backup can also be copied over the file, which then keeps its inode.
        if self.journal_mode != "wal" && self.stamp % 2 == 0 {
            copy.overwrite(&self.path);
        } else {
            copy.restore(&self.path);
        }
        self.conn = connect(&self.path, self.journal_mode);
    }

    /// Runs statements, and rolls back if one of them fails.
    pub(super) fn run(&self, sql: &str) -> rusqlite::Result<()> {
        // A connection that has seen the log missing must read something before it can write again.
        self.has_log();
        let result = self.conn.execute_batch(sql);
        if !self.conn.is_autocommit() {
            self.conn.execute_batch("ROLLBACK").unwrap();
        }
        result
    }

    pub(super) fn enable_triggers(&self, is_enabled: bool) {
        self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, is_enabled).unwrap();
    }

    /// Sets the file's modification time without opening it, which would drop SQLite's locks.
    pub(super) fn touch(&self, seconds: i64) {
        let time = Timespec { tv_sec: seconds, tv_nsec: 0 };
        let times = Timestamps { last_access: time, last_modification: time };
        rustix::fs::utimensat(CWD, &self.path, &times, AtFlags::empty()).unwrap();
    }

    fn texts(&self, sql: &str) -> Vec<String> {
        self.conn.prepare_cached(sql).unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    }

    /// Returns nothing if the query's table does not exist.
    pub(super) fn numbers(&self, sql: &str) -> Vec<i64> {
        let Ok(mut select) = self.conn.prepare_cached(sql) else { return Vec::new() };
        select.query_map([], |row| row.get(0)).unwrap().map_while(Result::ok).collect()
    }

    fn has_extra_column(&self, table: &str) -> bool {
        !self.texts(&format!("SELECT name FROM pragma_table_info('{table}') WHERE name = 'extra'")).is_empty()
    }

    pub(super) fn rows(&self) -> Rows {
        let mut rows = Rows::new();
        for (table, _) in TABLES {
            let extra = if self.has_extra_column(table) { ", 'extra', extra" } else { "" };
            rows.extend(self.select(table, &format!("'id', id, 'code', code, 'n', n{extra}"), table));
        }
        rows
    }

    pub(super) fn results(&self) -> Results {
        let mut results = Results::new();
        for Query { name, sql, members } in &self.queries {
            let compiles = !sql.contains("c.extra") || self.has_extra_column(UNCAPTURED);
            if compiles {
                results.insert(name, self.select(name, members, &format!("({sql})")));
            }
        }
        results
    }

    /// Returns the rows of a table or subquery. `members` are the arguments of `json_object`.
    fn select(&self, aggregate_type: &str, members: &str, source: &str) -> Rows {
        let mut rows = Rows::new();
        // A merge patch leaves out the members that are null.
        for json in self.texts(&format!("SELECT json_patch('{{}}', json_object({members})) FROM {source}")) {
            let row: Value = serde_json::from_str(&json).unwrap();
            rows.insert(format!("{aggregate_type} {}", row["id"].to_string().trim_matches('"')), row);
        }
        rows
    }

    pub(super) fn has_log(&self) -> bool {
        !self.texts("SELECT name FROM sqlite_master WHERE name = 'outboxd_changes'").is_empty()
    }

    /// Returns whether triggers write to a log that does not exist.
    pub(super) fn is_blocked(&self) -> bool {
        !self.has_log() && !self.texts("SELECT name FROM sqlite_master WHERE type = 'trigger'").is_empty()
    }

    /// Returns for each row of the log whether it has the hidden value.
    pub(super) fn log(&self) -> Vec<bool> {
        let Ok(mut select) = self.conn.prepare_cached("SELECT * FROM outboxd_changes") else { return Vec::new() };
        let has_hidden = |row: &rusqlite::Row<'_>| {
            Ok((0..row.as_ref().column_count()).any(|index| row.get_ref_unwrap(index) == ValueRef::from(HIDDEN)))
        };
        // The statement is prepared again if the table was dropped, and fails then.
        select.query_map([], has_hidden).unwrap().map_while(Result::ok).collect()
    }

    fn next_stamp(&mut self) -> i64 {
        self.stamp += 1;
        self.stamp
    }

    /// Returns the statements that create the tables with some rows.
    pub(super) fn creation(&mut self) -> String {
        let n = self.next_stamp();
        let rows = [1, 2, 3, 5, 8].map(|id| format!("({id}, {id}, {n}, '{HIDDEN}')")).join(", ");
        let create = |(table, key): (&str, &str)| {
            format!(
                "CREATE TABLE {table} (id {key} PRIMARY KEY, code UNIQUE, n, {HIDDEN}); INSERT INTO {table} VALUES {rows};"
            )
        };
        let mut sql = String::from_iter(self.tables().into_iter().map(create));
        if !self.queries.is_empty() {
            sql += &format!("ALTER TABLE {UNCAPTURED} ADD COLUMN extra DEFAULT {n};");
        }
        sql
    }

    /// Returns one statement, which changes each row at most once.
    pub(super) fn write(&mut self, table: &str, rng: &mut Rng) -> String {
        let [id, other] = [(); 2].map(|()| rng.between(1, 9));
        let n = self.next_stamp();
        let insert = format!("INTO {table} (id, code, n, {HIDDEN}) VALUES ({id}, {other}, {n}, '{HIDDEN}')");
        match rng.between(0, 7) {
            0 | 1 => format!("INSERT OR IGNORE {insert}"),
            2 | 3 => format!("REPLACE {insert}"),
            4 => format!("UPDATE {table} SET n = {n} WHERE id >= {id}"),
            5 => format!("UPDATE OR REPLACE {table} SET code = {other}, n = {n} WHERE id = {id}"),
            6 => format!("UPDATE OR REPLACE {table} SET id = {other}, n = {n} WHERE id = {id}"),
            _ => format!("DELETE FROM {table} WHERE id IN ({id}, {other})"),
        }
    }

    pub(super) fn migration(&mut self, table: &str) -> String {
        if self.has_extra_column(table) {
            return format!("ALTER TABLE {table} DROP COLUMN extra");
        }
        format!("ALTER TABLE {table} ADD COLUMN extra DEFAULT {}", self.next_stamp())
    }

    /// Returns a transaction that rebuilds a table, and then runs `rest`.
    pub(super) fn rebuild(&mut self, (table, key): (&str, &str), rest: &str) -> String {
        let extra = if self.has_extra_column(table) { ", extra" } else { "" };
        let default = self.next_stamp();
        format!(
            "BEGIN; CREATE TABLE copy (id {key} PRIMARY KEY, code UNIQUE, n DEFAULT {default}, {HIDDEN}{extra}); \
             INSERT INTO copy SELECT * FROM {table}; DROP TABLE {table}; ALTER TABLE copy RENAME TO {table}; {rest}; COMMIT"
        )
    }

    /// Returns the statements that create the table's triggers as they are.
    pub(super) fn triggers(&self, table: &str) -> String {
        self.texts(&format!(
            "SELECT sql FROM sqlite_master WHERE type = 'trigger' AND tbl_name = '{table}' ORDER BY rowid"
        ))
        .join(";\n")
    }

    /// Returns the statements that drop some of the table's triggers, or all.
    pub(super) fn trigger_drops(&self, table: &str, rng: &mut Rng) -> String {
        let names =
            self.texts(&format!("SELECT name FROM sqlite_master WHERE type = 'trigger' AND tbl_name = '{table}'"));
        let rarity = rng.pick(&[1, 1, 3]);
        names.iter().filter(|_| rng.one_in(rarity)).map(|name| format!("DROP TRIGGER {name}; ")).collect()
    }
}
