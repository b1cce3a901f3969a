//! The transactional outbox for SQLite, delivered to webhooks or NATS JetStream.
//!
//! An application changes its rows and inserts an event in **one SQLite transaction**. outboxd delivers every
//! committed event to HTTP endpoints, to a stream or to both, in order per aggregate.
//!
//! No library is required for this: a program in any language can insert into the `outbox_events` table and leave the
//! rest to `outboxd run`. For Rust programs, this crate provides [`Event`] to write events and [`Daemon`] to run
//! outboxd in-process. A program that only writes events can depend on the smaller `outboxd-core` crate instead.
//!
//! # Writing events
//!
//! ```
//! use outboxd::Event;
//! use outboxd::rusqlite::{Connection, TransactionBehavior::Immediate};
//! use serde_json::json;
//!
//! # let dir = tempfile::tempdir()?;
//! # let path = dir.path().join("app.db");
//! outboxd::init(&path)?; // Equivalent to `outboxd db init`.
//! let mut db = Connection::open(&path)?;
//! db.pragma_update(None, "synchronous", "FULL")?;
//! db.execute_batch("CREATE TABLE orders (id TEXT PRIMARY KEY, cents INTEGER, version INTEGER)")?;
//!
//! let tx = db.transaction_with_behavior(Immediate)?;
//! tx.execute("INSERT INTO orders (id, cents, version) VALUES ('4711', 1250, 1)", [])?;
//! Event::new("order", "4711", "order.placed").version(1).data(&json!({"cents": 1250})).enqueue(&tx)?;
//! tx.commit()?; // The order and its event commit together.
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Embedding the daemon
//!
//! [`Daemon`] runs the same code as `outboxd run` inside your process. It publishes events, and it can apply each
//! inbound event exactly once through a handler registered with [`Builder::on`].
//!
//! # Linking SQLite
//!
//! Use the re-exported [`rusqlite`]. Connections from another version of that crate are not compatible.
//!
//! **Never link a second copy of SQLite**, such as a separate binding to the system library, into a program that embeds
//! the [`Daemon`]. Closing a database file in one copy releases the locks held by the other, which can corrupt the
//! database (<https://sqlite.org/howtocorrupt.html>, section 2.2.1).
//!
//! # Stability
//!
//! Semantic versioning covers only the items documented here. The hidden modules are public for the `outboxd` binary
//! and the tests, and may change in any release. A semver-incompatible upgrade of `rusqlite` is a breaking change of
//! this crate. `ARCHITECTURE.md` in the repository describes the hidden modules.

#![warn(missing_docs)]
#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]
// The documentation of hidden modules links to their private items.
#![allow(rustdoc::private_intra_doc_links)]

mod library;
mod platform;
mod status;
mod tls;

pub use library::{Builder, Daemon, Error, Inbound, Status, init};
pub use outboxd_core::{EnqueueError, Event, Receipt, rusqlite};

#[doc(hidden)]
pub mod cli;
#[doc(hidden)]
pub mod config;
#[doc(hidden)]
pub mod control;
#[doc(hidden)]
pub mod daemon;
#[doc(hidden)]
pub mod database;
#[doc(hidden)]
pub mod exit;
#[doc(hidden)]
pub mod http;
#[doc(hidden)]
pub mod http_client;
#[doc(hidden)]
pub mod inbox;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod nats;
#[doc(hidden)]
pub mod ports;
#[doc(hidden)]
pub mod relay;
#[doc(hidden)]
pub mod signals;
#[doc(hidden)]
pub mod telemetry;
