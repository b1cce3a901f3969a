//! Change capture: an event for every change of an application's table.
//!
//! There are two kinds. [`inline`] triggers write events to the outbox in the same file. [`external`] triggers append
//! to a change log, which the daemon reads into a file of its own. [`Captures`] finds the kind that an outbox has. The
//! other modules are what both kinds share:
//!
//! | Module | Purpose |
//! |---|---|
//! | `spec`, `declared` | The options of a capture, and those that the configuration declares |
//! | `table`, `key`, `index_sql`, `plan` | Turn a table's definition into a trigger plan, or reject the table |
//! | `conflicts`, `row_json`, `metadata`, `cursor` | Generate SQL from a plan |
//! | `trigger_sql`, `sqlite_limits` | Create triggers, within the limits of older SQLite versions |
//! | `columns` | Decide what to publish after a schema change |
//! | `secrets` | Guess which columns hold secrets |
//! | `identity` | Decide whether a new table may be a captured one |
//! | `exclusion` | Record that earlier events must lose a column |
//! | `backfill`, `markers` | Describe a backfill, and write the events around the rows of a resync |
//! | `report`, `overview`, `published` | Describe captures for the commands, the dashboard and copies |
//! | `fault`, `warnings`, `connection_cost` | Say what is wrong with a capture, and what it costs |

pub mod backfill;
mod columns;
mod conflicts;
#[cfg(feature = "daemon")]
pub mod connection_cost;
pub(crate) mod cursor;
pub mod declared;
mod declared_exclusions;
pub mod exclusion;
pub mod external;
mod fault;
mod identity;
mod index_sql;
pub mod inline;
mod key;
mod kind;
pub(crate) mod markers;
mod metadata;
pub mod overview;
pub(crate) mod plan;
pub(crate) mod published;
mod report;
mod row_json;
pub(crate) mod secrets;
pub(crate) mod spec;
mod sqlite_limits;
pub mod table;
mod trigger_sql;
mod unsent_rows;
pub mod warnings;

pub use declared_exclusions::DeclaredExclusions;
pub use fault::CaptureFault;
pub(crate) use fault::Difference;
pub use kind::{Captures, application_path, list, overviews, require_inline};
pub use plan::Image;
pub use report::{CaptureInfo, CaptureResult, CaptureState, DriftState, QueryInfo};
pub use secrets::rows::Evidence;
pub use spec::CaptureOptions;
pub(crate) use spec::flags_of_record;
pub use table::{application_tables, belongs_to_tool};
pub(crate) use unsent_rows::count_if_some_have_no_event;
