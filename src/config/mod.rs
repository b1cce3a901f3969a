//! Loading, validating and reloading the configuration.
//!
//! The table in [`keys`] defines every key, and the parser, the environment variables, the JSON Schema and the default
//! file derive from it. A [`Config`] returned by [`load()`] is valid: every value and every relation between keys has
//! been checked.

mod check;
mod coerce;
mod connection_string;
mod convert;
mod document;
pub mod keys;
mod load;
mod paths;
mod problem;
mod read;
mod relations;
mod reload;
mod spelling;
pub mod value;

pub use document::{default_file, schema};
pub use keys::{Config, Http, Inbox, Nats, Stream};
pub use load::{EffectiveValue, LoadOptions, LoadedConfig, MAX_FILE_BYTES, load, load_lenient, parse};
pub use outboxd_core::sqlite::connection::Synchronous;
pub use problem::{Location, MAX_PROBLEMS, Problem, Problems};
pub use reload::{KeyChange, ReloadPlan, diff, plan};
pub use value::{Apply, Checkpoint, Deliver, Handler, LogFormat, Manage, OnFailed, Ordering};
