//! Runs SQL on a database as an application would, with a new connection for each call.

use std::path::{Path, PathBuf};

use outboxd_lab::application;
use outboxd_lab::node::Node;
use rusqlite::Connection;

/// The path of an existing database, or a node that has one.
pub trait Database {
    fn file(&self) -> PathBuf;

    /// Returns the log of the database's daemon, for the message of a failed test.
    fn daemon_log(&self) -> String {
        String::new()
    }
}

impl Database for Node {
    fn file(&self) -> PathBuf {
        self.database()
    }

    fn daemon_log(&self) -> String {
        self.log()
    }
}

impl Database for Path {
    fn file(&self) -> PathBuf {
        self.to_owned()
    }
}

impl Database for PathBuf {
    fn file(&self) -> PathBuf {
        self.clone()
    }
}

#[track_caller]
pub fn open(database: &(impl Database + ?Sized)) -> Connection {
    application::open(&database.file()).expect("open database")
}

#[track_caller]
pub fn execute(database: &(impl Database + ?Sized), script: &str) {
    open(database).execute_batch(script).expect(script);
}

#[track_caller]
pub fn query_i64(database: &(impl Database + ?Sized), query: &str) -> i64 {
    application::query_i64(&database.file(), query).expect(query)
}

#[track_caller]
pub fn query_string(database: &(impl Database + ?Sized), query: &str) -> String {
    application::query_string(&database.file(), query).expect(query)
}

/// Returns the first column of every row.
#[track_caller]
pub fn query_column(database: &(impl Database + ?Sized), query: &str) -> Vec<String> {
    let connection = open(database);
    let mut statement = connection.prepare(query).expect(query);
    statement.query_map([], |row| row.get(0)).and_then(Iterator::collect).expect(query)
}

/// Commits an event through `outboxd_emit`. The aggregate's type is the first part of `event_type`.
#[track_caller]
pub fn emit_event(database: &(impl Database + ?Sized), id: &str, aggregate_id: &str, event_type: &str, data: &str) {
    const EMIT: &str = "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data)
        VALUES (?1, ?2, ?3, ?4, ?5)";
    let aggregate_type = event_type.split('.').next().expect("a type");
    open(database).execute(EMIT, [id, aggregate_type, aggregate_id, event_type, data]).expect(id);
}
