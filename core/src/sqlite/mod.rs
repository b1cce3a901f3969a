//! SQLite itself: how a file is opened, who holds its locks, how large its log is, what an error means.
//!
//! Nothing else in a process may open the database, its -wal or its -shm: whoever closes one of them by other means than
//! SQLite drops the locks that SQLite holds in the whole process, and another program writes into an open transaction.

pub mod access;
pub mod connection;
pub mod direct;
pub mod error;
pub mod holders;
pub(crate) mod integrity;
pub mod math;
pub mod outlook;
pub mod span;
pub mod sql_text;
pub mod statements;
pub mod wal;
pub mod writes;
