//! The transactional outbox for SQLite: write events in your own transactions.
//!
//! An application changes its rows and inserts an event in **one SQLite transaction**. The `outboxd` daemon then
//! delivers every committed event to webhooks, to NATS JetStream or to both, in order per aggregate.
//!
//! This crate is all that a program needs to write events. It has no async runtime and no network code. To run the
//! daemon inside your process, use the `outboxd` crate instead.
//!
//! # Examples
//!
//! ```
//! use outboxd_core::Event;
//! use outboxd_core::rusqlite::{Connection, TransactionBehavior::Immediate};
//! use serde_json::json;
//!
//! # let dir = tempfile::tempdir()?;
//! # let path = dir.path().join("app.db");
//! outboxd_core::init(&path)?; // Equivalent to `outboxd db init`.
//! let mut db = Connection::open(&path)?;
//! let tx = db.transaction_with_behavior(Immediate)?;
//! Event::new("order", "4711", "order.placed").data(&json!({"cents": 1250})).enqueue(&tx)?;
//! tx.commit()?; // The event commits together with your changes.
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Using another SQLite driver
//!
//! A program can link only one copy of SQLite. If yours gets it from `sqlx` or from another version of `rusqlite`,
//! depend on this crate with `default-features = false`, create the tables with `outboxd db init`, and execute the
//! statement returned by [`Event::statement`].
//!
//! # Feature flags
//!
//! - `rusqlite` (default): enables `init` and `Event::enqueue`, and re-exports `rusqlite`.
//!
//! # Stability
//!
//! Semantic versioning covers only the items documented here. The `outboxd-*` crates on which this one depends
//! may change in any release. `ARCHITECTURE.md` in the repository describes them.

#![warn(missing_docs)]
#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]

mod enqueue;

pub use enqueue::{EnqueueError, Event, Receipt, Statement, Value};
#[cfg(feature = "rusqlite")]
pub use rusqlite;

/// An error returned by [`init`]. The message names the file, the problem and the remedy.
#[cfg(feature = "rusqlite")]
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct InitError(String);

/// Creates the outboxd tables, and the database file if it does not exist.
///
/// This is equivalent to `outboxd db init`. It does nothing if the tables already exist, so it is safe to call on every
/// start.
///
/// # Errors
///
/// Returns an error if the file cannot be used, or if it has tables with the same names that must be migrated first.
#[cfg(feature = "rusqlite")]
pub fn init(database: impl AsRef<std::path::Path>) -> Result<(), InitError> {
    let result = outboxd_setup::init(database.as_ref(), "", false);
    result.map(drop).map_err(|error| InitError(outboxd_store::sqlite::error::chain(&error)))
}
