//! Keeps the public Rust API small, and pins what cargo-semver-checks does not compare before a release: the types of
//! parameters, results and fields, and the items that `outboxd` re-exports from `outboxd-core`.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use outboxd::rusqlite::{Connection, Transaction};
use outboxd::{Builder, Daemon, EnqueueError, Error, Event, Inbound, Receipt, Status};
use outboxd_core::{InitError, Statement, Value};

use crate::source::read;

type HandlerResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
type Handler = fn(&Transaction<'_>, &Inbound<'_>) -> HandlerResult<()>;

// Functions.
const _: () = {
    let _: fn(PathBuf) -> Result<(), Error> = outboxd::init;
    let _: fn(PathBuf) -> Result<(), InitError> = outboxd_core::init;

    let _: fn(&'static str, String, &'static str) -> Event = Event::new;
    let _: fn(Event, &'static str) -> Event = Event::data;
    let _: fn(Event, i64) -> Event = Event::version;
    let _: fn(Event, &'static str) -> Event = Event::id;
    let _: fn(Event, i64) -> Event = Event::schema_version;
    let _: fn(Event, SystemTime) -> Event = Event::occurred_at;
    let _: fn(Event, SystemTime) -> Event = Event::not_before;
    let _: fn(Event, &'static str, String) -> Event = Event::header;
    let _: fn(&Event, &Connection) -> Result<Receipt, EnqueueError> = Event::enqueue;
    let _: fn(&Event) -> Result<Statement, EnqueueError> = Event::statement;

    let _: fn() -> Builder = Daemon::builder;
    let _: fn(&Daemon) -> Result<Status, Error> = Daemon::status;
    let _: fn(Daemon) -> Result<(), Error> = Daemon::stop;
    let _: fn(Builder, &'static str) -> Builder = Builder::config;
    let _: fn(Builder, &'static str) -> Builder = Builder::config_file;
    let _: fn(Builder, &str, Handler) -> Builder = Builder::on;
    let _: fn(Builder, Duration) -> Builder = Builder::grace;
    let _: fn(Builder) -> Result<Daemon, Error> = Builder::start;
    let _: fn(&Inbound<'static>) -> HandlerResult<&'static str> = Inbound::data;
};

// Variants.
const _: () = {
    let _: fn(i64) -> Value = Value::Integer;
    let _: fn(String) -> Value = Value::Text;
    let _: [fn(String) -> EnqueueError; 2] = [EnqueueError::Invalid, EnqueueError::Conflict];
    let _: fn(std::sync::Arc<outboxd::rusqlite::Error>) -> EnqueueError = EnqueueError::Database;
    let _: [fn(String) -> Error; 3] = [Error::Config, Error::Database, Error::Ended];
};

// Fields.
const _: () = {
    let _: fn(Statement) -> (&'static str, Vec<Value>) = |statement| (statement.sql, statement.values);
    let _: fn(Receipt) -> (String, i64, bool) = |receipt| (receipt.event_id, receipt.aggregate_version, receipt.is_new);
    let _: fn(Status) -> [String; 2] = |status| [status.state, status.json];
    let _: fn(Status) -> [u64; 3] = |status| [status.pending, status.failed, status.published];
    let _: fn(Status) -> (bool, Duration) = |status| (status.is_connected, status.oldest_pending_age);
    let _: fn(Inbound<'_>) -> [&str; 3] = |event| [event.source, event.event_id, event.event_type];
    let _: fn(Inbound<'_>) -> [Option<&str>; 2] = |event| [event.aggregate_type, event.aggregate_id];
    let _: fn(Inbound<'_>) -> Option<i64> = |event| event.aggregate_version;
};

#[test]
fn modules_are_hidden_from_the_api() {
    for name in ["src/lib.rs", "core/src/lib.rs"] {
        let text = read(name);
        let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with("#[cfg(")).collect();
        for pair in lines.windows(2).filter(|pair| pair[1].starts_with("pub mod ")) {
            assert_eq!(pair[0], "#[doc(hidden)]", "{name}: {} must not be part of the API", pair[1]);
        }
    }
}
