//! Capture from another file: short triggers log raw changes in the application's database, and the daemon turns them
//! into events in its own. A read-only capture has neither triggers nor a log, and finds all changes by comparison.
//!
//! | Module | Purpose |
//! |---|---|
//! | `layout`, `triggers` | What a table's triggers log, and their SQL |
//! | `log`, `changes` | The log table in the application's file, and the changes that its rows describe |
//! | `row`, `event`, `bulk_insert` | The id, hash and JSON of a row, its event, and the insert of many events |
//! | `screen` | Keep the secrets of a row out of its event |
//! | `store` | The captures, the position and a hash of each row, in outboxd's file |
//! | `plan`, `install` | Decide how to follow the declarations and the schema, and change the triggers |
//! | `newcomers` | Recognize a captured table under a new name, or hold it back |
//! | `renames` | Keep a hidden column hidden if no trigger has tracked its name |
//! | `comparison`, `compare`, `stored_hashes` | Why a table is compared, and the queries that find the rows that differ from their hashes |
//! | `verified` | When each table was last compared, and what that has found |
//! | `emit` | Custom events from the application's table `outboxd_emit` |
//! | `query` | The documents of captured queries |
//! | `job` | The transactions on outboxd's file |
//! | `application` | How commands read and write the application's file |
//! | `prune`, `erase` | Prune the log for a command, and find the log rows of aggregates that are erased |
//! | `read_only` | What a read-only capture cannot deal with, and the removal of earlier triggers |
//! | `restored` | Make a restored outbox send the rows that have had later events |
//! | `report` | What commands show, and what they request |
//! | `inspection` | The integrity of the application's file, for `doctor` |
//! | `reader` | Decide when each of these runs |
//!
//! # Invariants
//!
//! - L1: Events, hashes and the position commit together, and only on the revision that they were derived from.
//! - L2: What a batch has read is on disk in the application's file before the batch commits.
//! - L3: The log is pruned only up to a position that is on disk, and never inside a statement that is partly
//!   unread.
//! - L4: Before triggers or the log are replaced, the comparison that makes up for the gap is on disk.
//! - L5: A comparison sees the table in the same snapshot as the end of the log.
//! - L6: A column that is not published is not logged.
//! - L7: The application's file keeps its journal mode.
//! - L8: Every write to the application's file is followed by a comparison of all tables, unless that is switched off.
//! - L9: Nothing that a discarded snapshot has shown has an effect.
//! - L10: A read-only capture neither writes nor locks the application's file, except to remove its former triggers on
//!   request.

pub mod application;
mod bulk_insert;
pub(crate) mod changes;
pub(crate) mod compare;
mod comparison;
pub mod emit;
#[cfg(feature = "daemon")]
pub mod erase;
mod event;
mod event_kind;
#[cfg(feature = "daemon")]
pub mod inspection;
pub(crate) mod install;
#[cfg(feature = "daemon")]
pub mod job;
#[cfg(feature = "daemon")]
mod keyless;
mod layout;
pub(crate) mod log;
mod newcomers;
mod notice;
pub(crate) mod plan;
pub mod prune;
pub mod query;
pub mod read_only;
#[cfg(feature = "daemon")]
pub mod reader;
mod renames;
pub mod report;
pub mod restored;
pub(crate) mod returned;
mod row;
mod screen;
pub(crate) mod store;
mod stored_hashes;
#[cfg(feature = "daemon")]
pub(crate) mod succession;
mod triggers;
mod verified;

pub use comparison::Findings;
pub use log::TABLE as LOG_TABLE;
pub use notice::Notice;
pub(crate) use triggers::PREFIX as LOG_TRIGGER_PREFIX;
