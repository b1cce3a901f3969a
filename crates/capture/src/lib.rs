//! Change capture: an event for every change of an application's table.
//!
//! There are two kinds of capture. The triggers of an *inline* capture write events to the outbox in the application's
//! file. The triggers of an *external* capture append to a change log, which the daemon reads into a file of its own.
//!
//! A directory imports only from the rows above it:
//!
//! | Directory | Purpose |
//! |---|---|
//! | `common` | What both kinds use: options, keys, secrets, and the plan from which triggers are generated |
//! | [`inline`], [`external`] | The two kinds, which do not import each other |
//! | `combined` | What reads both kinds, such as [`Captures`] |
//!
//! Start with [`inline`], the simpler kind. `docs/internals/capture-code.md` has the full map.
//!
//! This crate is internal to outboxd, and may change in any release.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]

mod combined;
mod common;
pub mod external;
pub mod inline;

pub use combined::connection_cost;
pub use combined::declared_exclusions::DeclaredExclusions;
pub use combined::hidden_columns::{HiddenColumns, hidden_columns};
pub use combined::kind::{Captures, application_path, list, overviews, require_inline};
pub use combined::unsent_rows::count_if_some_have_no_event;
pub use common::fault::CaptureFault;
pub use common::fault::Difference;
pub use common::plan::Image;
pub use common::report::{CaptureInfo, CaptureResult, CaptureState, DriftState, QueryInfo};
pub use common::secrets::rows::Evidence;
pub use common::spec::CaptureOptions;
pub use common::spec::flags_of_record;
pub use common::table::{application_tables, belongs_to_tool};
pub use common::{backfill, declared, exclusion, overview, table, warnings};
pub use common::{cursor, markers, plan, published, row_lookup, secrets, spec};
