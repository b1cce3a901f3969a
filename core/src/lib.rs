//! The transactional outbox for SQLite: an event in your own transaction.
//!
//! An application changes its rows and inserts an event in **one SQLite transaction**. The daemon `outboxd` publishes every
//! committed event to NATS JetStream, in order per aggregate. This crate is what a program needs that only writes events:
//! no runtime, no network.
//!
//! ```
//! use outboxd_core::Event;
//! use outboxd_core::rusqlite::{Connection, TransactionBehavior::Immediate};
//! use serde_json::json;
//!
//! # let dir = tempfile::tempdir()?;
//! # let path = dir.path().join("app.db");
//! outboxd_core::init(&path)?; // once; the same as `outboxd db init`
//! let mut db = Connection::open(&path)?;
//! let tx = db.transaction_with_behavior(Immediate)?;
//! Event::new("order", "4711", "order.placed").data(&json!({"cents": 1250})).enqueue(&tx)?;
//! tx.commit()?; // with the change of your rows, or not at all
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # With another driver
//!
//! A program can link SQLite only once. One that has it from `sqlx`, or from another version of `rusqlite`, takes this crate
//! with `default-features = false`, lets `outboxd db init` make the tables, and runs what [`Event::statement`] answers.
//!
//! # What is covered by semantic versioning
//!
//! What this page shows, and nothing else. The other modules are the rules and the SQL of the daemon, public for it and for
//! the tests. Here nothing waits, nothing is sent, and no rule reads a clock:
//!
//! | module | subject |
//! |---|---|
//! | `event`, `envelope`, `headers`, `subject`, `message` | an event, as a row and as a message |
//! | `relay` | which event may go next, and what an answer of the server means for it |
//! | `outbox` | the SQL of the relay and of operators |
//! | `inbox` | what an inbound message is, and its effect |
//! | `capture` | triggers that make events of a business table |
//! | `maintenance` | the locks and the database work of `outboxd maintenance` |
//! | `schema`, `sqlite` | our tables; files, locks and errors of SQLite |
//! | `example` | the assets of the worked example |

#![warn(missing_docs)]

mod enqueue;

#[doc(hidden)]
pub mod backoff;
#[cfg(feature = "rusqlite")]
#[doc(hidden)]
pub mod capture;
#[doc(hidden)]
pub mod envelope;
#[doc(hidden)]
pub mod event;
#[cfg(feature = "rusqlite")]
#[doc(hidden)]
pub mod example;
#[doc(hidden)]
pub mod head;
#[doc(hidden)]
pub mod headers;
#[cfg(feature = "rusqlite")]
#[doc(hidden)]
pub mod inbox;
#[doc(hidden)]
pub mod limits;
#[cfg(feature = "rusqlite")]
#[doc(hidden)]
pub mod maintenance;
#[doc(hidden)]
pub mod message;
#[cfg(feature = "rusqlite")]
#[doc(hidden)]
pub mod outbox;
#[cfg(feature = "rusqlite")]
#[doc(hidden)]
pub mod relay;
#[cfg(feature = "rusqlite")]
#[doc(hidden)]
pub mod schema;
#[cfg(feature = "rusqlite")]
#[doc(hidden)]
pub mod sqlite;
#[doc(hidden)]
pub mod subject;
#[doc(hidden)]
pub mod text;
#[doc(hidden)]
pub mod time;

pub use enqueue::{EnqueueError, Event, Receipt, Statement, Value};
#[cfg(feature = "rusqlite")]
pub use rusqlite;

/// Why a database did not get its tables: what is wrong with which file, and what to do.
#[cfg(feature = "rusqlite")]
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct InitError(String);

/// Makes the tables of outboxd in a database, and the file where there is none; the same as `outboxd db init`. Where they
/// are there already nothing changes.
///
/// # Errors
/// The file cannot be used, or has tables of the same names that have to be taken over first.
#[cfg(feature = "rusqlite")]
pub fn init(database: impl AsRef<std::path::Path>) -> Result<(), InitError> {
    let made = schema::init(database.as_ref(), "", false);
    made.map(drop).map_err(|error| InitError(sqlite::error::chain(&error)))
}
