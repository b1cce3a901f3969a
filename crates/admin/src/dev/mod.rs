//! The database side of `outboxd dev`: what it checks before it changes anything, and a record of what it added.
//!
//! `directory` has its lock and files, and [`feed`] the events that it prints.

mod directory;
pub mod feed;

use std::collections::BTreeSet;
use std::path::Path;

use rusqlite::Connection;
use serde::{Deserialize, Serialize};

pub use directory::DevDirectory;
use outboxd_capture::{self as capture, CaptureOptions};
use outboxd_relay::webhook::store;
use outboxd_setup::{direct, upgrade};
use outboxd_store::outbox::private_stream;
use outboxd_store::outbox::stream_history::published_stream;
use outboxd_store::schema::meta::{self, Cache, Key};
use outboxd_store::schema::{self, SchemaLayout, emit_table};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::orphaned_wal;

/// Where a database has published so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StreamUse {
    #[default]
    None,
    /// Only to the private stream of `dev`.
    Private,
    /// To the stream with this name on another server.
    Other(String),
}

/// The state of a database before `dev` changes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    pub stream: StreamUse,
    /// Whether the last relay had only webhooks.
    pub is_without_stream: bool,
    /// The requested tables that are not captured yet.
    pub uncaptured: Vec<String>,
    /// The webhooks that the database knows.
    pub webhooks: Vec<String>,
}

/// Inspects a database, and tries to capture `tables` in a transaction that is rolled back.
///
/// # Errors
/// Fails if the file is missing, has tables that outboxd cannot use, or one of `tables` cannot be captured.
pub fn survey(path: &Path, tables: &[String]) -> Result<Survey> {
    orphaned_wal::ensure_safe_to_write(path)?;
    let mut conn = connection::open_without_conversion(path, Access::Write, &ConnectionSettings::default())?;
    let mut survey = Survey::default();
    let mut captured = Vec::new();
    let is_empty = schema::inspect(&conn)? == SchemaLayout::Empty;
    if is_empty && emit_table::exists(&conn)? {
        schema::require_current(&conn, path)?;
    }
    if is_empty {
        outboxd_setup::try_init(path, "", false, |_| Ok::<_, StoreError>(()))?;
    }
    // Tables that need a repair or an upgrade first cannot be tried out.
    let can_try = if is_empty { !schema::was_initialized(&conn)? } else { upgrade::outdated(&conn, path)?.is_none() };
    if !is_empty {
        let reader = direct::open(path)?;
        survey.stream = stream_use(&reader)?;
        survey.is_without_stream = store::is_summarizing(&reader)?;
        survey.webhooks = store::list(&reader)?.into_iter().map(|webhook| webhook.name).collect();
        captured = capture::list(&reader)?.into_iter().map(|capture| capture.table).collect();
    }
    for table in tables {
        if !captured.iter().chain(&survey.uncaptured).any(|known| known.eq_ignore_ascii_case(table)) {
            survey.uncaptured.push(table.clone());
        }
    }
    if can_try && !survey.uncaptured.is_empty() {
        let tx = connection::begin(&mut conn, path)?;
        if is_empty {
            schema::create(&tx, "")?;
        }
        for table in &survey.uncaptured {
            capture::inline::add(
                &tx,
                "dev",
                &CaptureOptions { table: table.clone(), ..CaptureOptions::default() },
                false,
            )?;
        }
        tx.rollback().step("roll back the trial")?;
    }
    Ok(survey)
}

fn stream_use(conn: &Connection) -> Result<StreamUse> {
    Ok(match published_stream(conn)? {
        None => StreamUse::None,
        Some(_) if private_stream::is_only_stream(conn)? => StreamUse::Private,
        Some(name) => StreamUse::Other(name),
    })
}

/// What `dev` has added to a database, over all of its starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Additions {
    /// Whether it created outboxd's tables.
    pub tables: bool,
    /// Whether it switched the file to WAL mode.
    pub wal_mode: bool,
    pub captures: BTreeSet<String>,
    pub webhooks: BTreeSet<String>,
}

/// The record is forgotten when the tables are removed.
pub const ADDITIONS: Key<Cache<Additions>> = meta::DEV_ADDITIONS.typed();

/// Records what this start adds and whether it uses the private stream. Returns the additions of all starts.
pub fn record_start(path: &Path, new: Additions, has_stream: bool) -> Result<Additions> {
    direct::write(path, |tx| {
        let mut all = ADDITIONS.get(tx)?.unwrap_or_default();
        let captures = capture::list(tx)?;
        let webhooks = store::list(tx)?;
        all.captures.retain(|table| captures.iter().any(|capture| capture.table.eq_ignore_ascii_case(table)));
        all.webhooks.retain(|name| webhooks.iter().any(|webhook| webhook.name == *name));
        all.tables |= new.tables;
        all.wal_mode |= new.wal_mode;
        all.captures.extend(new.captures);
        all.webhooks.extend(new.webhooks);
        ADDITIONS.set(tx, &all)?;
        if has_stream {
            private_stream::claim(tx)?;
        }
        Ok(all)
    })
}

/// Returns the directory of the private nats-server, if the database has published to it and has moved on since.
pub fn abandoned_store(conn: &Connection) -> Result<Option<std::path::PathBuf>> {
    let has_moved_on = private_stream::used_until(conn)?.is_some();
    if !has_moved_on {
        return Ok(None);
    }
    let directory = conn.path().map(|database| DevDirectory::of(database.as_ref()));
    Ok(directory.filter(DevDirectory::has_store).map(|directory| directory.path().to_owned()))
}
