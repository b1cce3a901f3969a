//! The external capture: short triggers log raw changes in the application's database, and the daemon turns the changes
//! into events in outboxd's own file. A read-only capture has neither triggers nor a log. It finds all changes by
//! comparison, which checks each row of a table against the stored hash of the row's last event.
//!
//! A module imports only from the rows above it:
//!
//! | Module | Purpose |
//! |---|---|
//! | `log` | What is installed in the application's file: the change log, its triggers and the format of its rows |
//! | `query` | Compile a captured query, and compute one of its documents |
//! | `store` | What outboxd's file holds: the captures, the position in the log, and a hash of each row |
//! | `application` | Open the application's file for a command |
//! | `emit` | Read custom events from the application's table `outboxd_emit` |
//! | `notice` | What the reader reports for the daemon's log |
//! | `changes` | Find what has changed: in the log, or by comparing a table or a query with the stored hashes |
//! | `restore` | Handle the restore of either file from a backup |
//! | `plan` | Decide which triggers the tables need, and which tables must be compared |
//! | `write` | Commit events, hashes and the position to outboxd's file |
//! | `admin` | Report, check and prune a capture, mostly for commands |
//! | `erase` | Find the rows and documents of erased aggregates |
//! | `reader` | The daemon's loop, which decides when each of these steps runs |
//!
//! # Invariants
//!
//! - L1: Events, row hashes and the position in the log commit together. They commit only if the stored state still has
//!   the revision (a counter of transactions) from which they were derived.
//! - L2: The changes that a batch has read are on disk in the application's file before the batch commits.
//! - L3: The log is pruned only up to a position that is on disk in outboxd's file. The log rows of a statement are not
//!   pruned while some of them are unread.
//! - L4: Changes may go unlogged while triggers or the log are replaced. The request for the comparison that finds
//!   those changes is on disk before the replacement begins.
//! - L5: A comparison sees the table in the same snapshot as the end of the log.
//! - L6: A column that is not published is not logged.
//! - L7: The application's file keeps its journal mode.
//! - L8: Every write to the application's file is followed by a comparison of all tables, unless these routine
//!   comparisons are switched off.
//! - L9: If a snapshot is discarded, nothing that was read from the snapshot has an effect.
//! - L10: A read-only capture neither writes nor locks the application's file, except to remove its former triggers on
//!   request.

pub mod admin;
pub mod application;
pub(crate) mod changes;
pub mod emit;
pub mod erase;
pub mod log;
mod notice;
pub(crate) mod plan;
mod query;
pub mod reader;
pub mod restore;
pub mod store;
pub mod write;

pub use log::TABLE as LOG_TABLE;
pub use notice::Notice;
pub use store::comparison::Findings;
