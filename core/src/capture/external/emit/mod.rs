//! Custom events from the application's [emit table](crate::schema::emit_table).
//!
//! No hash can rebuild a custom event, so the table is read itself, in the order of its rowids, and a row stays there
//! until its event is finished. A trigger logs only where a row belongs among the changes of the captured tables.
//!
//! | Module | Purpose |
//! |---|---|
//! | `scan` | Read the rows after the mark, and place them among the changes |
//! | `event` | Check a row, and build its envelope |
//! | `intake` | Write the events of those rows, or record why they have none |
//! | `store` | The rows that have been read and the ids of their events, in outboxd's file |
//! | `removal` | Delete the rows whose events are finished |
//! | `report` | What `status` and `doctor` show |
//!
//! The table's definition and trigger are in [`log::emit_table`](super::log::emit_table).
//!
//! # Invariants
//!
//! - E1: Every row up to the mark has an entry in `outboxd_emit_rows`. A mark is trusted only while the table has its
//!   row unchanged, and reading the table from its start again is always safe.
//! - E2: An `event_id` that is remembered gets no second event.
//! - E3: A row gets no event while an earlier row of its aggregate has none.
//! - E4: A row is deleted only as it was read, and only after its event is finished and that is on disk.

mod event;
#[cfg(feature = "daemon")]
pub(super) mod intake;
pub(crate) mod removal;
pub mod report;
pub(super) mod scan;
pub(crate) mod store;
