//! The SQLite layer: connections, errors, locks and the WAL.
//!
//! No other code in the process may open the database or its -wal and -shm files. Closing any descriptor of a file
//! drops all POSIX locks that the process holds on it, which would let another program write during an open
//! transaction.

pub mod accounts;
pub mod affinity;
pub mod claim;
pub mod closed_file;
pub mod connection;
pub mod definition;
pub(crate) mod descriptors;
pub mod disk_forecast;
pub mod disk_space;
pub mod error;
pub mod event_parameters;
pub mod guest;
pub mod integrity;
pub mod journal;
mod json_value;
pub mod key_order;
pub mod lock_file;
pub mod locks;
pub mod lost_locks;
pub mod math;
pub mod orphaned_wal;
pub mod permissions;
pub mod range_order;
mod readers;
pub mod secure_delete;
pub mod separate_wal;
pub(crate) mod span;
pub mod sql_text;
pub mod sql_value;
pub mod stamp;
pub mod statements;
pub mod table_info;
pub mod transfer;
pub mod triggers;
pub mod values;
pub mod wal;
pub mod writes;
