//! Loading, validating and reloading the configuration.
//!
//! The table in [`keys`] defines every key, and the parser, the environment variables, the JSON Schema and the default
//! file derive from it. A [`Config`] returned by [`load()`] is valid: every value and every relation between keys has
//! been checked.

mod coerce;
mod connection_string;
mod convert;
mod generate;
pub mod keys;
mod load;
mod normalize;
mod parser;
mod paths;
mod problem;
mod relations;
mod reload;
mod validate;
pub mod value;

pub use generate::{default_file, schema};
pub use keys::{Config, Http, Inbox, Nats, Stream};
pub use load::{EffectiveValue, LoadOptions, LoadedConfig, MAX_FILE_BYTES, load, load_lenient, parse};
pub use outboxd_core::sqlite::connection::Synchronous;
pub use problem::{Location, MAX_PROBLEMS, Problem, Problems};
pub use reload::{KeyChange, ReloadPlan, diff, plan};
pub use value::{Apply, Checkpoint, Deliver, Handler, LogFormat, Manage, OnFailed, Ordering};

/// The prefix of an `http.listen` value that names a Unix socket.
pub const UNIX_PREFIX: &str = "unix:";
