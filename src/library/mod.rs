//! The public API of the crate, re-exported by `lib.rs` and covered by semantic versioning.
//!
//! It must not expose types from other modules. `tests/architecture/public_api.rs` lists the public items.

mod daemon;
mod inbound;

use std::path::Path;

pub use daemon::{Builder, Daemon, Error, Status};
pub use inbound::Inbound;

/// Creates the outboxd tables, and the database file if it does not exist.
///
/// This is equivalent to `outboxd db init`. It does nothing if the tables already exist, so it is safe to call on every
/// start.
///
/// # Errors
///
/// Returns [`Error::Database`] if the file cannot be used, or if it has tables with the same names that must be
/// migrated first.
pub fn init(database: impl AsRef<Path>) -> Result<(), Error> {
    outboxd_core::init(database).map_err(|error| Error::Database(error.to_string()))
}
