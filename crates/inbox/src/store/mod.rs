//! The inbox's stored records. `docs/design.md` says why each exists, who writes it and when it ends.

pub mod columns;
pub(crate) mod dedupe_records;
pub mod dedupe_table;
pub mod durables;
pub mod given_up;
pub(crate) mod given_up_index;
pub mod messages;
pub mod position;
pub(crate) mod quota;
pub(crate) mod record_summary;
pub(crate) mod rename;
pub mod replay;
pub mod skipped;
pub mod twin;
pub mod waiting;
