//! The SQLite database: connections, locks, outboxd's tables and the SQL of the outbox.
//!
//! Start with [`schema::ddl`], which defines the tables, and [`outbox::status`], which lists how an event changes its status.
//! [`sqlite`] knows none of those tables, and is the only code that opens a database.
//!
//! This crate is internal to outboxd, and may change in any release.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]

pub mod outbox;
pub mod platform;
pub mod schema;
pub mod sqlite;
pub mod suggestion;
pub mod test_support;
