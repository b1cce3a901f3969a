//! Code that both inline and external captures use. No module here imports `inline` or `external`.
//!
//! Three terms recur. The *record* of a capture is its stored definition, a [`spec::CaptureSpec`]. A column is
//! *excluded* if the operator has left it out of the events. A column is *withheld* if outboxd leaves it out because it
//! may hold a secret.
//!
//! | Module | Purpose |
//! |---|---|
//! | `spec`, `declared` | The options of a capture, and the captures that the configuration declares |
//! | `survey` | Remember which tables were seen and skipped |
//! | `table`, `key`, `fallback_key`, `index_sql`, `plan` | Turn a table's definition into a trigger plan, or reject the table |
//! | `conflicts`, `row_json`, `metadata`, `cursor`, `row_lookup` | Generate SQL from a plan |
//! | `trigger_sql`, `sqlite_limits` | Create triggers, within the limits of older SQLite versions |
//! | `columns` | Decide what to publish after a schema change |
//! | `derived` | Find the columns whose values come from hidden columns |
//! | `secrets` | Guess which columns hold secrets |
//! | `identity` | Decide whether a new table may be a captured table under another name |
//! | `exclusion` | Record that a column must be removed from earlier events |
//! | `backfill`, `markers` | Describe a backfill, and write the events around the rows of a resync |
//! | `report`, `overview`, `published` | Describe captures for the commands, the dashboard and copies |
//! | `fault`, `warnings` | Say what is wrong with a capture |

pub mod backfill;
pub(crate) mod columns;
pub(crate) mod conflicts;
pub mod cursor;
pub mod declared;
pub(crate) mod derived;
pub mod exclusion;
pub(crate) mod fallback_key;
pub(crate) mod fault;
pub(crate) mod identity;
mod index_sql;
pub(crate) mod key;
pub mod markers;
pub(crate) mod metadata;
pub mod overview;
pub mod plan;
pub mod published;
pub(crate) mod report;
pub(crate) mod row_json;
pub mod row_lookup;
pub mod secrets;
pub mod spec;
pub(crate) mod sqlite_limits;
mod survey;
pub mod table;
pub(crate) mod trigger_sql;
pub mod warnings;
