//! Loading, validating and reloading the configuration.
//!
//! The table in [`keys`] defines every key, and the parser, the environment variables, the JSON Schema and the default
//! file derive from it. A [`Config`] returned by [`load()`] is valid: every value and every relation between keys has
//! been checked.

mod coerce;
mod connection_string;
mod convert;
mod discovered;
pub(crate) mod endpoint_url;
mod files;
mod generate;
mod inherited;
pub mod keys;
mod load;
mod normalize;
mod outline;
mod overrides;
mod parser;
mod paths;
mod problem;
pub mod rate;
mod relations;
mod reload;
pub mod tables;
mod tenants;
pub(crate) mod text_file;
mod validate;
pub mod value;

pub(crate) use discovered::PACKAGED;
pub use discovered::check_discovered_file;
pub(crate) use files::EndpointFiles;
pub use generate::{default_file, schema};
pub use inherited::{FileLocator, Inherited, LocatedFile};
pub use keys::{Config, Handler, Http, Inbox, Nats, Stream, Webhook};
pub(crate) use load::{EffectiveValue, is_same_file, preview};
pub use load::{LoadOptions, LoadedConfig, PrivateBroker, load, load_lenient, parse};
pub use outboxd_store::sqlite::connection::Synchronous;
pub(crate) use overrides::{DEFAULT_WEBHOOK, is_known_variable};
pub use problem::{Location, MAX_PROBLEMS, Problem, Problems};
pub(crate) use reload::KeyChange;
pub use reload::{ReloadPlan, diff, plan};
pub use text_file::MAX_FILE_BYTES;
pub use value::{Apply, Deliver, Manage, Ordering};
pub(crate) use value::{Checkpoint, LogFormat, OnFailed, Watch};

/// The prefix of an `http.listen` value that names a Unix socket.
pub(crate) const UNIX_PREFIX: &str = "unix:";
