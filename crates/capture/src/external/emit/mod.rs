//! Custom events from the application's [emit table](outboxd_store::schema::emit_table).
//!
//! A lost change of a captured table can be found by comparison, but a lost custom event cannot. The reader therefore
//! reads the emit table itself, in the order of its rowids, and a row stays in the table until its event is finished.
//! The table's trigger logs only where a row belongs among the changes of the captured tables.
//!
//! The *mark* is the last row that has been read. Each row that has been read has an *entry* in outboxd's file, which
//! records the row's hash and whether the row got an event. An event is *finished* once every destination has it, or
//! once it is gone from the outbox.
//!
//! | Module | Purpose |
//! |---|---|
//! | `scan` | Read the rows after the mark, and place them among the changes |
//! | `event` | Check a row, and build its envelope |
//! | `intake` | Write the events of those rows, or record why a row has no event |
//! | `store` | The rows that have been read and the ids of their events, in outboxd's file |
//! | `removal` | Delete the rows whose events are finished |
//! | `report` | What `status` and `doctor` show |
//!
//! The table's definition and trigger are in [`log::emit_table`](super::log::emit_table).
//!
//! # Invariants
//!
//! - E1: Every row up to the mark has an entry in `outboxd_emit_rows`. A mark is trusted only while the marked row is
//!   in the table and unchanged. Reading the table from its start again is always safe.
//! - E2: An `event_id` that is remembered gets no second event.
//! - E3: A row gets no event while an earlier row of its aggregate has none.
//! - E4: A row is deleted only if it is unchanged since it was read. Its event must be finished, and outboxd's file
//!   must have that fact on disk.

mod event;
pub(super) mod intake;
pub(crate) mod removal;
pub mod report;
pub(super) mod scan;
pub mod store;
