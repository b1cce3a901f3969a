//! The table of configuration keys, with the type, default, reload class and description of each.
//!
//! [`Config`] and its defaults, the parser, the environment variables, `config schema`, `config show`, the default
//! `config.toml` and the reference page all derive from this table.
//!
//! Paths in a loaded [`Config`] are absolute.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::config::coerce::default_field;
use crate::config::rate::{self, Rate};
use crate::config::value::{
    Apply, Checkpoint, Deliver, Field, LogFormat, Manage, OnFailed, Ordering, Value, Watch, names,
};
use crate::config::{endpoint_url, normalize, tables, validate};
use crate::limits;
use outboxd_capture::Image;
use outboxd_capture::external::admin::query_check;
use outboxd_event::backoff::Jitter;
use outboxd_event::wire::body::BodyFormat;
use outboxd_inbox::types::{OnFailedPolicy, OwnEventsPolicy, UnmatchedPolicy};
use outboxd_relay::webhook::batch::BatchFormat;
use outboxd_relay::webhook::expression;
use outboxd_relay::webhook::settings::MethodStatuses;
use outboxd_relay::webhook::settings::UrlDigest;
use outboxd_store::sqlite::connection::Synchronous;
use outboxd_tenants::types::TenantName;

/// How a reload applies a change to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ReloadClass {
    /// Applied in place.
    Hot,
    /// Applied by opening a new NATS connection before closing the old one.
    Reconnect,
    /// Requires a restart. The reload is rejected with an error that names the key.
    Restart,
}

/// The values that a key accepts.
#[derive(Clone, Copy)]
pub enum ValueKind {
    /// A string, normalized before it is checked. `description` is shown in errors.
    Text { description: &'static str, normalize: fn(&str) -> String, check: fn(&str) -> Result<(), String> },
    /// A path. If it is not required, the empty string means none.
    Path { required: bool },
    /// `true` or `false`.
    Bool,
    /// An integer in an inclusive range.
    Count { min: u64, max: u64 },
    /// A size in bytes: an integer or a string such as "4MiB".
    Size { min: u64 },
    /// A duration in `humantime` syntax.
    Duration { allow_zero: bool },
    /// A list of at most `max_len` durations, which may be zero.
    DurationList { max_len: usize },
    /// A list of HTTP statuses from `min` to 599, other than those that ask a client to come back later.
    StatusList { min: u16 },
    /// Such a list from 200, or a table with one for each method.
    StatusesByMethod,
    /// A number per second, or a string such as "30/min".
    Rate,
    /// A finite number of at least 1.
    Factor,
    /// One of a fixed set of names.
    Choice(fn() -> Vec<&'static str>),
    /// A list of at least `min_len` strings, each normalized and checked.
    TextList {
        min_len: usize,
        description: &'static str,
        normalize: fn(&str) -> String,
        check: fn(&str) -> Result<(), String>,
    },
    /// `[[inbox.handler]]` tables, whose keys are [`HANDLER_KEYS`].
    Handlers,
}

impl ValueKind {
    /// Describes the accepted values as a phrase that follows "must be".
    pub fn describe(&self) -> String {
        match self {
            ValueKind::Text { description, .. } => format!("a string ({description})"),
            ValueKind::Path { required: true } => "a string (the path of a file)".into(),
            ValueKind::Path { required: false } => "a string (the path of a file, or \"\" for none)".into(),
            ValueKind::Bool => "true or false".into(),
            ValueKind::Count { min, max } => format!("an integer from {min} to {max}"),
            ValueKind::Size { min } => format!("a size of at least {min} bytes, such as 4194304 or \"4MiB\""),
            ValueKind::Duration { allow_zero: false } => {
                "a duration greater than zero, such as \"30s\" or \"5m\"".into()
            }
            ValueKind::Duration { allow_zero: true } => "a duration such as \"30s\" or \"7d\", or \"0s\"".into(),
            ValueKind::DurationList { max_len } => {
                format!("a list of at most {max_len} durations, such as [\"5s\", \"1m\"]")
            }
            ValueKind::StatusList { min } => format!("a list of HTTP statuses from {min} to 599, such as [404, 409]"),
            ValueKind::StatusesByMethod => {
                "a list of HTTP statuses from 200 to 599, such as [409], or one for each method, such as \
                 { DELETE = [404] }"
                    .into()
            }
            ValueKind::Rate => {
                format!("an integer from 0 to {}, or one with /s, /min or /h, such as \"30/min\"", rate::MAX_COUNT)
            }
            ValueKind::Factor => "a number of at least 1".into(),
            ValueKind::Choice(names) => {
                let quoted: Vec<String> = names().iter().map(|n| format!("\"{n}\"")).collect();
                format!("one of {}", quoted.join(", "))
            }
            ValueKind::TextList { min_len: 0, description, .. } => format!("a list of strings ({description})"),
            ValueKind::TextList { description, .. } => format!("a non-empty list of strings ({description})"),
            ValueKind::Handlers => {
                "[[inbox.handler]] tables with event_type and apply, plus sql for \"sql\" or url and secret_file for \
                 \"http\""
                    .into()
            }
        }
    }
}

/// Keys that generated files may contain. The parser skips them with a warning.
pub(super) const IGNORED_KEYS: [&str; 2] = ["inbox.on_gap", "inbox.gap_wait"];

/// What is special about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attribute {
    None,
    /// Each table must set the key, and its `default` is only an example.
    Required,
    /// The value is masked in output.
    Secret,
    /// Output shows only the scheme, host and port of the value.
    Url,
    /// The value may embed a token, so `config show` prints it, but a reload does not log it.
    Unlogged,
}

/// The definition of a configuration key, whose value is stored in a `T`.
pub struct Key<T = Config> {
    /// The dotted path, such as `relay.batch`.
    pub path: &'static str,
    pub kind: ValueKind,
    /// The default value as TOML.
    pub default: &'static str,
    pub class: ReloadClass,
    pub attribute: Attribute,
    /// The description shown in `config.toml`, the JSON Schema and the reference page.
    pub doc: &'static str,
    /// Returns the field that stores the value. The index selects one of the repeated tables, which must
    /// exist.
    pub field: fn(&mut T, usize) -> &mut dyn Field,
}

impl<T> Key<T> {
    /// Formats a value of this key as TOML, without its secrets.
    pub(crate) fn masked(&self, value: &Value) -> String {
        match (self.attribute, value) {
            (Attribute::Secret, Value::Text(text)) if !text.is_empty() => Value::Text("***".into()).to_string(),
            (Attribute::Url, Value::Text(text)) if !text.is_empty() => {
                Value::Text(endpoint_url::mask(text)).to_string()
            }
            (_, Value::Handlers(handlers)) => Handler::to_toml(handlers, Key::masked),
            _ => value.to_string(),
        }
    }

    /// Returns the key's table (empty for the top level) and its name in that table.
    pub fn split(&self) -> (&'static str, &'static str) {
        self.path.rsplit_once('.').unwrap_or(("", self.path))
    }

    /// Returns the name of the environment variable that overrides the key.
    pub fn env_var(&self) -> String {
        env_var(self.path)
    }
}

pub(crate) fn env_var(path: &str) -> String {
    format!("{ENV_PREFIX}{}", path.replace('.', "_").to_uppercase())
}

/// The prefix of outboxd's environment variables.
pub(crate) const ENV_PREFIX: &str = "OUTBOXD_";

/// Variables that have the prefix but do not correspond to a key.
pub(crate) const RESERVED_ENV_VARS: [&str; 2] = ["OUTBOXD_CONFIG", "OUTBOXD_NATS_SERVER"];

/// Returns the key with the given dotted path.
pub fn find(path: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.path == path)
}

/// Returns the table names in file order, starting with the top level (empty).
pub fn tables() -> Vec<&'static str> {
    let mut tables: Vec<&'static str> = KEYS.iter().map(|key| key.split().0).collect();
    tables.dedup();
    tables
}

/// Builds one [`Key`]. The path and the field come from the same tokens, so they cannot disagree.
macro_rules! key {
    ([$($table:ident).*] $name:ident, $($rest:tt)*) => {
        key!(@ [$($table)*] $name, field: |config, _| &mut config.$($table.)*$name, $($rest)*)
    };
    ([[$repeated:ident] $(.$table:ident)*] $name:ident, $($rest:tt)*) => {
        key!(
            @ [$repeated $($table)*] $name,
            field: |config, index| &mut tables::$repeated(config, index).$($table.)*$name,
            $($rest)*
        )
    };
    ([[$outer:ident . $repeated:ident]] $name:ident, $($rest:tt)*) => {
        key!(@ [$outer $repeated] $name, field: |config, index| &mut config.$outer.$repeated[index].$name, $($rest)*)
    };
    (($($table:ident).*) $name:ident, $($rest:tt)*) => {
        key!(@ [$($table)*] $name, field: |item, _| &mut item.$name, $($rest)*)
    };
    (@ [$($table:ident)*] r#type, $($what:ident: $value:expr),*) => {
        Key { path: concat!($(stringify!($table), ".",)* "type"), $($what: $value),* }
    };
    (@ [$($table:ident)*] $name:ident, $($what:ident: $value:expr),*) => {
        Key { path: concat!($(stringify!($table), ".",)* stringify!($name)), $($what: $value),* }
    };
}

/// Declares a struct for each TOML table, and a constant with a [`Key`] for each of their fields:
///
/// `name: type, kind, default as TOML, reload class, description;`
///
/// See [`ValueKind`] and [`ReloadClass`]. `name(Secret)` sets an [`Attribute`], and `+ name: Struct;` declares a field
/// that holds nested tables. A struct's header says where its table is:
///
/// - `[relay.backoff]` is a plain table.
/// - `[[webhook]]` is a [repeated table](tables), and `[[webhook].max_rate]` is nested in each of those.
/// - `(inbox.handler)` is an item of a list that is the value of a single key.
macro_rules! keys {
    ($(#[$meta:meta])* const $KEYS:ident: [$Key:ty]; $($at:tt $Table:ident {
        $($name:ident $(($attribute:ident))?: $type:ty, $kind:expr, $default:literal, $class:ident, $doc:literal;)*
        $(+ $inner:ident: $Inner:ty;)*
    })*) => {
        $(
            #[derive(Clone, Debug, PartialEq)]
            pub struct $Table {
                $(pub $name: $type,)*
                $(pub $inner: $Inner,)*
            }

            impl Default for $Table {
                fn default() -> Self {
                    Self {
                        $($name: default_field(&$kind, $default, [$(Attribute::$attribute,)? Attribute::None][0]),)*
                        $($inner: <$Inner>::default(),)*
                    }
                }
            }
        )*

        $(#[$meta])*
        pub const $KEYS: &[$Key] = &[$($(key!(
            $at $name,
            kind: $kind,
            default: $default,
            class: ReloadClass::$class,
            attribute: [$(Attribute::$attribute,)? Attribute::None][0],
            doc: $doc
        ),)*)*];
    };
}

use ValueKind::{Bool, Choice, Count, DurationList, Factor, Handlers, Path, Size, StatusList, Text, TextList};

const OPTIONAL_PATH: ValueKind = Path { required: false };
const POSITIVE_DURATION: ValueKind = ValueKind::Duration { allow_zero: false };
const DURATION_OR_ZERO: ValueKind = ValueKind::Duration { allow_zero: true };
const NAME: ValueKind = Text {
    description: "a JetStream name without spaces, dots, wildcards or slashes",
    normalize: normalize::trim,
    check: validate::name,
};
const DOMAIN: ValueKind =
    Text { description: "a JetStream domain, or \"\" for none", normalize: normalize::trim, check: validate::domain };
const INBOX_NAME: ValueKind = Text {
    description: "an inbox name without spaces, dots, wildcards or slashes, or \"\" to use inbox.durable",
    normalize: normalize::trim,
    check: validate::inbox_name,
};
const FILTERS: ValueKind = TextList {
    min_len: 1,
    description: "subjects such as \"events.>\"",
    normalize: normalize::trim,
    check: validate::filter,
};
const SQL_NAME: ValueKind =
    Text { description: "a name without SQL quotes, or \"\"", normalize: normalize::trim, check: |_| Ok(()) };
const TABLE_PATTERNS: ValueKind = TextList {
    min_len: 0,
    description: "table names or patterns such as \"order*\"",
    normalize: normalize::trim,
    check: validate::sql_name,
};
const COLUMNS: ValueKind =
    TextList { min_len: 0, description: "column names", normalize: normalize::trim, check: validate::sql_name };
const ATTEMPTS: ValueKind = Count { min: 1, max: 1_000_000 };
const ENDPOINT_URL: ValueKind = Text {
    description: "a URL such as \"https://example.com/events\"",
    normalize: normalize::http_url,
    check: validate::endpoint,
};
const PROXY_URL: ValueKind = Text {
    description: "a URL such as \"http://proxy.example:3128\", \"env\", or \"\" for none",
    normalize: normalize::proxy,
    check: validate::proxy,
};
const EXPRESSION: ValueKind =
    Text { description: "an SQL expression, or \"\" for none", normalize: normalize::sql, check: validate::expression };

keys! {
    /// All keys, in file order.
    const KEYS: [Key];

    // The root table. In a loaded configuration, every key and every relation between keys is valid.
    [] Config {
        source: String,
            Text { description: "an identifier of at most 256 bytes", normalize: normalize::trim, check: validate::source },
            "\"\"", Restart,
            "Identifies this database in ce-source and Nats-Msg-Id. If empty, the ID that outboxd created for the \
             database is used, so databases that share a configuration file still have distinct sources.";
        + database: Database;
        + tenants: Tenants;
        // Set only by `for_tenant`: the tenant, and the pattern that its `database.path` was made from.
        + tenant: Option<TenantName>;
        + pattern_path: Option<PathBuf>;
        + nats: Nats;
        + stream: Stream;
        + relay: Relay;
        + webhooks: Vec<Webhook>;
        // By webhook. Set only by the daemon, once its clients have read the URLs.
        + url_digests: BTreeMap<String, UrlDigest>;
        // By webhook. Set only by the daemon, whose reloads have renamed them.
        + former_names: BTreeMap<String, Vec<String>>;
        // `[inbox]`, or the first `[[inbox]]` table.
        + inbox: Inbox;
        // The remaining `[[inbox]]` tables.
        + more_inboxes: Vec<Inbox>;
        + capture: Capture;
        + retention: Retention;
        + http: Http;
        + admin: Admin;
        + log: Log;
    }

    [database] Database {
        path: PathBuf, Path { required: true }, "\"outboxd.db\"", Restart,
            "The SQLite database that contains the outbox. In the inline setup, this is the application's file. In \
             the external setup (capture.database is set), it is outboxd's own file. With {tenant} in a file or \
             directory name, as in \"tenants/{tenant}.db\", the daemon serves every matching file.";
        synchronous: Synchronous, Choice(names::<Synchronous>), "\"full\"", Hot,
            "Durability of recorded publish results. \"full\" syncs every commit. With \"normal\", a power failure \
             can lose results, and those events are republished within the duplicate window. Leases and inbox, \
             ingest and asset writes always use \"full\".";
        busy_timeout: Duration, POSITIVE_DURATION, "\"5s\"", Restart,
            "How long a statement waits for another process's write lock before the daemon reports the delay. The \
             daemon keeps waiting, and the wait does not count as a failed attempt for any event.";
        readers: usize, Count { min: 1, max: 64 }, "2", Restart,
            "Number of read connections. With two connections, status and metrics queries do not delay the relay.";
        checkpoint: Checkpoint, Choice(names::<Checkpoint>), "\"passive\"", Restart,
            "How a large WAL is truncated. \"passive\" truncates the WAL only if doing so blocks other connections \
             for at most 5 ms. \"truncate\" waits up to 50 ms for readers. \"off\" leaves checkpoints to Litestream. \
             With \"passive\" or \"truncate\", an idle database is also checkpointed within about two seconds.";
        watch: Watch, Choice(names::<Watch>), "\"auto\"", Restart,
            "How the daemon detects commits. \"auto\" uses inotify on Linux, and polls on macOS or if inotify is \
             unavailable. \"poll\" checks every 10 ms.";
    }

    [tenants] Tenants {
        max_active: usize, Count { min: 1, max: 4_096 }, "32", Restart,
            "Maximum number of tenants' files that are open at once, if database.path contains {tenant}. If more \
             files have pending work, they take turns. Idle files are closed.";
    }

    [nats] Nats {
        enabled: bool, Bool, "true", Restart,
            "Connect to NATS. If false, events go only to the webhooks, and [stream] and the rest of this table are \
             ignored.";
        urls: Vec<String>,
            TextList {
                min_len: 1,
                description: "URLs without credentials, such as \"nats://127.0.0.1:4222\" or \"tls://nats.example:4222\"",
                normalize: normalize::lowercase,
                check: validate::url,
            },
            "[\"nats://127.0.0.1:4222\"]", Reconnect,
            "Servers of one NATS cluster, tried in turn. URLs are logged, so they must not contain credentials.";
        user(Secret): String,
            Text { description: "a user name, or \"\" for none", normalize: normalize::trim, check: |_| Ok(()) },
            "\"\"", Reconnect,
            "User name. Requires password_file.";
        password_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Reconnect,
            "File that contains the user's password. Read on every connection attempt.";
        token_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Reconnect,
            "File that contains an authentication token. Read on every connection attempt.";
        nkey_seed_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Reconnect,
            "File that contains an NKey seed (SU...). Read on every connection attempt.";
        credentials_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Reconnect,
            "Credentials file created by `nsc` (JWT and seed). Read on every connection attempt.";
        inbox_prefix: String,
            Text {
                description: "a subject without wildcards, such as \"_INBOX.plant-a\"",
                normalize: normalize::trim,
                check: validate::prefix,
            },
            "\"_INBOX\"", Reconnect,
            "Prefix of reply subjects. Give each node its own prefix so that other nodes cannot read or forge its \
             replies (see docs/security.md).";
        ping_interval: Duration, POSITIVE_DURATION, "\"5s\"", Reconnect,
            "Interval between pings. The connection is closed after two unanswered pings, unless a large message is \
             crossing the link.";
        + tls: Tls;
    }

    [nats.tls] Tls {
        ca_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Reconnect,
            "PEM file of the CA that signed the server's certificate. If empty, the system's root certificates are \
             used.";
        cert_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Reconnect,
            "PEM file of the client certificate for mutual TLS. Requires key_file.";
        key_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Reconnect,
            "PEM file of the client certificate's private key.";
        first: bool, Bool, "false", Reconnect,
            "Perform the TLS handshake before the server sends INFO. Use this if the server sets handshake_first.";
    }

    [stream] Stream {
        name: String, NAME, "\"EVENTS\"", Reconnect,
            "The JetStream stream that must acknowledge every event.";
        subjects: Vec<String>, FILTERS, "[\"events.>\"]", Reconnect,
            "Subjects of the stream if outboxd creates it. They must cover relay.subject, or events are not \
             acknowledged.";
        domain: String, DOMAIN, "\"\"", Reconnect,
            "JetStream domain of the stream, for leaf nodes. Acknowledgements from other domains are ignored.";
        manage: Manage, Choice(names::<Manage>), "\"create\"", Reconnect,
            "\"create\" creates the stream if it is missing, \"check\" only checks its settings, and \"off\" skips \
             the check. An existing stream is never modified.";
        replicas: usize, Count { min: 1, max: 5 }, "1", Reconnect,
            "Number of replicas if outboxd creates the stream. Use 3 in a cluster.";
        max_age: Duration, DURATION_OR_ZERO, "\"0s\"", Reconnect,
            "Maximum message age if outboxd creates the stream, or \"0s\" for no limit. Choose an age that covers the \
             longest time for which a consumer may be offline. Without a limit, the server's disk and memory use grow \
             for ever.";
        max_bytes: u64, Size { min: 0 }, "0", Reconnect,
            "Maximum size if outboxd creates the stream, or 0 for no limit.";
        duplicate_window: Duration, POSITIVE_DURATION, "\"2m\"", Reconnect,
            "How long the server deduplicates by message ID. It should exceed relay.lease + 2 x relay.ack_wait. \
             Before the daemon sends an event again after a crash or a lost acknowledgement, it searches the stream \
             for the event. On a slow link, it skips a long search within the first half of this window.";
        refill: bool, Bool, "true", Reconnect,
            "Publish the retained events again if the stream has lost them, for example because it was deleted or the \
             server is new. If false, the daemon only reports the loss. A work queue or a stream with interest \
             retention is never refilled.";
    }

    [relay] Relay {
        enabled: bool, Bool, "true", Restart,
            "Publish the outbox. Set to false on a node that only consumes.";
        publishers: usize, Count { min: 1, max: 64 }, "1", Restart,
            "Number of publishers. Each aggregate is assigned to one of them. The default does not depend on the \
             machine: the server limits a stream's throughput, so more publishers cost CPU and latency for little \
             gain.";
        batch: usize, Count { min: 1, max: 10_000 }, "512", Hot,
            "Maximum number of events per batch. With the default, two batches put 1,024 messages in flight. More \
             messages in flight do not make JetStream faster.";
        batch_bytes: u64, Size { min: 1 }, "\"4MiB\"", Hot,
            "Maximum size of a batch. An event that exceeds this size forms a batch of its own.";
        linger: Duration, DURATION_OR_ZERO, "\"0s\"", Hot,
            "How long new events wait so that they can be published together. A wait of several times the \
             interval between events saves most of the writes, which helps on battery power (see docs/performance.md).";
        lease: Duration, POSITIVE_DURATION, "\"30s\"", Reconnect,
            "How long a publisher holds the lease on a batch, which reserves the batch's events for that publisher. If \
             the daemon freezes, a standby takes over after this time. If the daemon exits, a standby takes over \
             immediately.";
        ack_wait: Duration, POSITIVE_DURATION, "\"5s\"", Reconnect,
            "How long to wait for the next acknowledgement before the results of in-flight events count as unknown. \
             The upload of a large event does not count. Must be shorter than relay.lease.";
        subject: String,
            Text {
                description: "a subject template that starts with a literal token",
                normalize: normalize::trim,
                check: validate::template,
            },
            "\"events.{aggregate_type}.{aggregate_id}.{event}\"", Reconnect,
            "Subject template. The placeholders are {aggregate_type}, {aggregate_id}, {event_type}, {event} (the \
             event type without its aggregate type prefix), {event_id}, {schema_version} and {source} (to separate \
             sites behind leaf nodes). Characters that are not allowed in a subject token are escaped as %XX. If \
             database.path contains {tenant}, the subject can also contain {tenant}, and the default is \
             \"events.{tenant}.{aggregate_type}.{aggregate_id}.{event}\".";
        format: BodyFormat, Choice(names::<BodyFormat>), "\"envelope\"", Hot,
            "Message body. \"envelope\" publishes payload_json unchanged, and \"cloudevents\" wraps it in a \
             structured CloudEvent.";
        ordering: Ordering, Choice(names::<Ordering>), "\"aggregate\"", Restart,
            "\"aggregate\" guarantees that the events of each aggregate enter the stream in commit order, even after \
             failures. \"none\" gives no ordering guarantee.";
        on_failed: OnFailed, Choice(names::<OnFailed>), "\"hold\"", Hot,
            "\"hold\" blocks the later events of an aggregate until its failed event is retried or discarded. \
             \"skip\" publishes them anyway.";
        max_attempts: u32, ATTEMPTS, "10", Hot,
            "An event is marked failed once it has been rejected this many times and has been failing for \
             min_failing_for. Attempts during an outage do not count.";
        min_failing_for: Duration, POSITIVE_DURATION, "\"5m\"", Hot,
            "Minimum time an event must keep failing before it is marked failed, so that a brief problem cannot use \
             up max_attempts.";
        barrier: bool, Bool, "true", Hot,
            "Sync the application's commits to disk before publishing them. If false, a power failure can roll back \
             an event that was already published, or cause an event to be published again.";
        + backoff: Backoff;
        + max_rate: MaxRate;
    }

    [relay.backoff] Backoff {
        initial: Duration, POSITIVE_DURATION, "\"200ms\"", Hot,
            "Delay before the first retry of an event, or of an aggregate whose subject was rejected or unanswered.";
        factor: f64, Factor, "2.0", Hot,
            "Multiplier applied to the delay after each attempt.";
        cap: Duration, POSITIVE_DURATION, "\"1m\"", Hot,
            "Maximum delay. Must be at least `initial`.";
        jitter: Jitter, Choice(names::<Jitter>), "\"full\"", Hot,
            "\"full\" picks a random delay up to the computed delay, so that aggregates do not retry in lockstep. \
             \"none\" uses the computed delay.";
    }

    [relay.max_rate] MaxRate {
        events: u32, Count { min: 0, max: 1_000_000 }, "0", Hot,
            "Maximum events per second, or 0 for no limit. The limit is divided equally among the publishers.";
        bytes: u64, Size { min: 0 }, "0", Hot,
            "Maximum bytes per second, or 0 for no limit. Counts subjects, headers and payloads. Useful on metered \
             or slow links.";
    }

    [[webhook]] Webhook {
        name(Required): String,
            Text {
                description: "a name of at most 64 letters, digits, '-', '_' and '.' that starts with a letter or digit",
                normalize: normalize::trim,
                check: validate::webhook_name,
            },
            "\"billing\"", Hot,
            "Identifies the webhook in commands, logs and metrics. The database stores the webhook's progress under \
             this name. A webhook that is renamed and keeps its URL keeps its progress. For several webhooks, repeat \
             the table as [[webhook]].";
        url(Url): String, ENDPOINT_URL, "\"\"", Hot,
            "The HTTP or HTTPS endpoint to which events are posted. Set either url or url_file.";
        url_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Hot,
            "File that contains the URL, for endpoints whose URL is a secret.";
        secret_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Hot,
            "File with the secret for Standard Webhooks signatures, or with one secret per line during a rotation. \
             If empty, requests are not signed.";
        headers_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Hot,
            "File of additional request headers, such as Authorization, with one \"Name: value\" per line.";
        event_types: Vec<String>,
            TextList {
                min_len: 1,
                description: "event types or patterns such as \"order.*\"",
                normalize: normalize::trim,
                check: validate::event_type_pattern,
            },
            "[\"*\"]", Hot,
            "The event types to send. In a pattern, * matches any text, including dots.";
        filter: String, EXPRESSION, "\"\"", Hot,
            "An SQL expression that selects the events to send, such as json_extract(:data, '$.total') > 100. It can \
             use the same parameters as an inbox's SQL handler, such as :event_type and :data. It cannot read tables.";
        method: String,
            Text {
                description: "POST, PUT, PATCH, DELETE, or an SQL expression for one of them",
                normalize: normalize::sql,
                check: expression::check_method,
            },
            "\"POST\"", Hot,
            "The request method, or an SQL expression such as iif(:event_type LIKE '%.deleted', 'DELETE', 'PUT'). It \
             has the same parameters as filter.";
        path: String,
            Text { description: "an SQL expression, or \"\" for none", normalize: normalize::sql, check: validate::path },
            "\"\"", Hot,
            "An SQL expression that returns a JSON array of segments to append to the URL's path, such as \
             json_array('documents', :aggregate_id). Each segment is percent-encoded. The expression has the same \
             parameters as filter.";
        trailing_slash: bool, Bool, "false", Hot,
            "End the path with a slash, as Django REST framework expects.";
        body(Unlogged): String, EXPRESSION, "\"\"", Hot,
            "An SQL expression that returns the request body, such as json_object('text', 'Order ' || :aggregate_id \
             || ' paid'). It has the same parameters as filter. If this key is empty, format determines the body. A \
             result of NULL sends no body, which is allowed only for DELETE.";
        format: BodyFormat, Choice(names::<BodyFormat>), "\"envelope\"", Hot,
            "Request body. \"envelope\" sends payload_json unchanged, and \"cloudevents\" wraps it in a structured \
             CloudEvent.";
        batch: usize, Count { min: 0, max: limits::WEBHOOK_BATCH as u64 }, "0", Hot,
            "Maximum number of events in one request, or 0 to disable batches. The events of a batch belong to \
             different aggregates, and have the same method and path. The daemon never waits for a batch to fill.";
        batch_format: BatchFormat, Choice(names::<BatchFormat>), "\"array\"", Hot,
            "Body of a batch. \"array\" is a JSON array of the events' bodies, and \"ndjson\" has one body per line.";
        batch_body(Unlogged): String,
            Text {
                description: "an SQL expression, or \"\" for none",
                normalize: normalize::sql,
                check: validate::batch_body,
            },
            "\"\"", Hot,
            "An SQL expression that returns the body of a batch, such as json_object('records', json(:batch)). The \
             parameter :batch is the JSON array or the NDJSON text. The expression can also use :source and :tenant.";
        delivered_statuses: MethodStatuses, ValueKind::StatusesByMethod, "[]", Hot,
            "HTTP statuses that count as a successful delivery in addition to 2xx, such as { DELETE = [404] } for a \
             repeated DELETE. A plain list applies to every method. If a batch of several events gets one of these \
             statuses, the batch is split.";
        rejected_statuses: Vec<u16>, StatusList { min: 300 }, "[]", Hot,
            "HTTP statuses that reject an event in addition to 400, 413 and 422. A rejection counts as an attempt.";
        concurrency: usize, Count { min: 1, max: 256 }, "16", Hot,
            "Maximum number of requests in flight. Each aggregate has at most one request in flight. The daemon sends \
             fewer requests while the endpoint is overloaded.";
        timeout: Duration, POSITIVE_DURATION, "\"15s\"", Hot,
            "How long to wait for the response to a request.";
        retry_schedule: Vec<Duration>, DurationList { max_len: 100 },
            "[\"5s\", \"1m\", \"5m\", \"30m\", \"2h\", \"5h\", \"10h\"]", Hot,
            "The delays between the attempts to deliver a rejected event. After the last attempt, the event is marked \
             failed at this webhook. With [], the first rejection is final. Attempts during an outage do not count.";
        on_failed: OnFailed, Choice(names::<OnFailed>), "\"hold\"", Hot,
            "\"hold\" blocks the later events of an aggregate at this webhook until its failed event is retried or \
             discarded. \"skip\" sends them anyway.";
        ca_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Hot,
            "PEM file of the CA that signed the endpoint's certificate. If empty, the system's root certificates are \
             used.";
        cert_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Hot,
            "PEM file of the client certificate for mutual TLS. Requires key_file.";
        key_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Hot,
            "PEM file of the client certificate's private key.";
        proxy(Url): String, PROXY_URL, "\"\"", Hot,
            "HTTP proxy for the requests. The URL may contain a user name and a password. \"env\" uses HTTPS_PROXY, \
             HTTP_PROXY, ALL_PROXY and NO_PROXY, which are otherwise ignored.";
        + max_rate: WebhookMaxRate;
    }

    [[webhook].max_rate] WebhookMaxRate {
        events: Rate, ValueKind::Rate, "0", Hot,
            "Maximum requests per second, a rate such as \"30/min\", or 0 for no limit. max_rate = 10 is short for max_rate.events = 10.";
        bytes: u64, Size { min: 0 }, "0", Hot,
            "Maximum bytes of request bodies per second, or 0 for no limit.";
    }

    [[inbox]] Inbox {
        enabled: bool, Bool, "false", Restart,
            "Consume events into this database. Requires at least one handler. For several inboxes, repeat the table \
             as [[inbox]] with a different durable in each. Environment variables apply to the first inbox.";
        stream: String, NAME, "\"EVENTS\"", Restart,
            "The stream to consume from.";
        domain: String, DOMAIN, "\"\"", Restart,
            "JetStream domain of the stream to consume from.";
        durable: String, NAME, "\"outboxd\"", Restart,
            "Name of the durable consumer. Each database needs its own durable consumer.";
        name: String, INBOX_NAME, "\"\"", Restart,
            "Name under which the database stores this inbox's position and records. If empty, the value of durable is \
             used. To rename the durable, set this key to its old name. A new name together with a new durable starts \
             a new inbox, which applies every event again.";
        filter_subjects: Vec<String>, FILTERS, "[\"events.>\"]", Restart,
            "Subjects to consume. If you add subjects, the inbox continues at its position, without their earlier \
             events. To remove a subject, see docs/consuming/streams.md.";
        deliver: Deliver, Choice(names::<Deliver>), "\"all\"", Restart,
            "Where a new inbox starts: \"all\" reads every stored message, and \"new\" reads only the \
             messages that arrive later.";
        batch: usize, Count { min: 1, max: 10_000 }, "256", Hot,
            "Number of messages per transaction. The default amortizes the fsync while holding the write lock for \
             only milliseconds. During a backlog, a value of 256 or more is raised automatically up to 2048, as long \
             as a batch takes less than 20 ms.";
        ack_wait: Duration, POSITIVE_DURATION, "\"30s\"", Reconnect,
            "The server redelivers a message that is not acknowledged within this time.";
        max_deliver: u32, ATTEMPTS, "10", Hot,
            "Number of handler failures after which a message becomes a dead letter. Failures are counted in the \
             database. The JetStream consumer has no delivery limit, because the server would drop the message \
             silently.";
        own_events: OwnEventsPolicy, Choice(names::<OwnEventsPolicy>), "\"skip\"", Hot,
            "Whether to \"skip\" or \"apply\" events that have this database's own source.";
        unmatched: UnmatchedPolicy, Choice(names::<UnmatchedPolicy>), "\"skip\"", Hot,
            "What to do with events that match no handler: \"skip\" them, \"store\" them, or turn them into dead \
             letters (\"dead\"). Events without an ID or a type always become dead letters.";
        on_failed: OnFailedPolicy, Choice(names::<OnFailedPolicy>), "\"auto\"", Hot,
            "By default, a dead letter holds the later events of its aggregate until it is retried or discarded, unless \
             its event has a \"table\" handler or no handler. With \"hold\", those dead letters hold their aggregates \
             too. \"skip\" always applies the later events, so a retry applies the dead letter out of order.";
        handler: Vec<Handler>, Handlers, "[]", Hot,
            "Handlers for inbound events. An exact event type takes precedence, then the longest prefix, then \"*\". \
             There are none by default.";
    }

    [capture] Capture {
        database: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Restart,
            "The application's database, for the external setup. outboxd adds only a change log and short triggers to \
             this file. database.path is then outboxd's own file, which is created if it is missing. If this key is \
             empty, the setup is inline: the captured tables are in database.path.";
        read_only: bool, Bool, "false", Restart,
            "Find the changes in capture.database by comparing its tables after each write, without triggers. The \
             daemon neither writes nor locks the file. All changes to a row between two comparisons merge into one \
             event. Events have no old values, and custom events are not supported.";
        tables: Vec<String>, TABLE_PATTERNS, "[]", Hot,
            "The tables to capture, including matching tables that are created later. In a pattern, * matches any \
             text. Not every secret is detected, so name the tables and their columns for a receiver that must not see \
             everything. Taking a table out of the list removes its triggers. In the inline setup, an empty list removes \
             nothing, and captures made with `outboxd capture add` are left alone.";
        skip_tables: Vec<String>, TABLE_PATTERNS, "[]", Hot,
            "Tables that are not captured although `tables` matches them.";
        backfill: bool, Bool, "false", Hot,
            "Write a snapshot event for each existing row of a newly declared table or query. If a declared table is \
             created later, its rows always get events.";
        restore: bool, Bool, "true", Restart,
            "Update a capture's triggers when a migration changes or rebuilds its table. If false, the difference is \
             only reported. An external capture is always updated.";
        verify: bool, Bool, "true", Hot,
            "While the application writes, periodically compare the captured tables with their events, to find changes \
             that fired no trigger. If false, the tables are compared only after a migration, a restore \
             or `outboxd maintenance`.";
        + table: Vec<CaptureTable>;
        + query: Vec<CaptureQuery>;
    }

    [[capture.table]] CaptureTable {
        name(Required): String,
            Text { description: "a table name without SQL quotes", normalize: normalize::trim, check: validate::sql_name },
            "\"users\"", Hot,
            "A table to capture with the options below. For several tables, write one [[capture.table]] for each.";
        key: Vec<String>, COLUMNS, "[]", Hot,
            "The columns that identify a row. If empty, the primary key is used, or else a unique constraint on NOT \
             NULL columns. If the table has neither, an external capture uses a unique constraint whose columns \
             contain no NULL, or else [\"rowid\"].";
        r#type: String, SQL_NAME, "\"\"", Hot,
            "The aggregate type of the table's events, which is also the prefix of their event types. If empty, the \
             name of the table is used.";
        image: Image, Choice(names::<Image>), "\"after\"", Hot,
            "What an event's `data` contains. \"after\" is the row after the change, \"both\" is the row before and \
             after the change, and \"key\" is only the row's key.";
        exclude: Vec<String>, COLUMNS, "[]", Hot,
            "Columns to leave out of every event.";
        include: Vec<String>, COLUMNS, "[]", Hot,
            "Columns to publish although they look like secrets.";
        columns: Vec<String>, COLUMNS, "[]", Hot,
            "If not empty, only these columns and the key are published, even if columns are added later.";
        skip_unchanged: bool, Bool, "false", Hot,
            "Write no event for an UPDATE that changes no published column. In an external capture, this also applies \
             to a REPLACE that changes no published column.";
        follow: bool, Bool, "true", Hot,
            "Follow migrations: publish added columns, and publish renamed columns under their new names. If false, \
             an added column is left out and a renamed column keeps its old name, until you change another option of \
             this table.";
        by_name: bool, Bool, "false", Hot,
            "Let a migration rename a column and then drop it, as `capture add --by-name` does. An external capture \
             always allows such a migration.";
        inbound: bool, Bool, "false", Hot,
            "Also capture the changes that the inbox makes to database.path.";
    }

    [[capture.query]] CaptureQuery {
        r#type(Required): String,
            Text { description: "a name of at most 200 bytes", normalize: normalize::trim, check: validate::aggregate_type },
            "\"order\"", Hot,
            "The aggregate type of the query's documents. It must differ from the aggregate type of every captured \
             table. For several queries, write one [[capture.query]] for each.";
        sql(Required): String,
            Text { description: "one SELECT statement", normalize: normalize::trim, check: query_check::check_text },
            "\"SELECT o.id, c.name FROM orders o JOIN customers c ON c.id = o.customer_id\"", Hot,
            "The query to run on capture.database. Each row of the result is a document, which gets an event whenever \
             it changes.";
        key: Vec<String>, COLUMNS, "[]", Hot,
            "The result columns that identify a document. They must be plain columns of one table. If empty, the \
             first column is used.";
        include: Vec<String>,
            TextList { min_len: 0, description: "columns such as \"users.api_key\"", normalize: normalize::trim, check: validate::qualified_column },
            "[]", Hot,
            "Columns that the query may read although they are excluded or look like secrets.";
    }

    [retention] Retention {
        published: Duration, DURATION_OR_ZERO, "\"7d\"", Hot,
            "How long published events are kept, which is how far back `verify` and `events replay` reach. Rows that \
             another program published, or that a webhook still needs, are not removed. For every key in [retention], \
             \"0s\" keeps rows forever.";
        processed: Duration, DURATION_OR_ZERO, "\"30d\"", Hot,
            "How long deduplication records are kept. They detect events that arrive again with a different stream \
             sequence. The application's own rows in `processed_events` are not removed.";
        inbox: Duration, DURATION_OR_ZERO, "\"30d\"", Hot,
            "How long inbox messages in the state \"done\" are kept. Dead letters are kept until they are retried or \
             discarded.";
        audit: Duration, DURATION_OR_ZERO, "\"365d\"", Hot,
            "How long audit log entries are kept.";
    }

    [http] Http {
        listen: String,
            Text {
                description: "an address such as \"127.0.0.1:8787\", \":0\" or \"unix:/run/outboxd/http.sock\", or \"\" to \
                     disable HTTP",
                normalize: normalize::listen_address,
                check: |text| validate::address(text).map(|_| ()),
            },
            "\"127.0.0.1:8787\"", Hot,
            "Address of the HTTP listener. \"\" disables it, \":0\" picks a free port (shown by `outboxd status`), \
             and \"unix:/PATH\" listens on a Unix socket for a proxy. If binding fails, the daemon reports the error \
             in its status, retries, and keeps publishing.";
        token_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Hot,
            "File that contains a single bearer token with full access. Use `tokens` to give each client a name and \
             a role.";
        tokens: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Hot,
            "File of named tokens, written by `outboxd token NAME ROLE`. Every request for data requires a token or \
             a key from `outboxd dashboard`. Only `/metrics` on a loopback address does not.";
        produce_without_token: bool, Bool, "false", Hot,
            "Accept events and asset changes without a token if `listen` is a loopback address. Any local process \
             can then insert events.";
        hosts: Vec<String>,
            TextList {
                min_len: 0,
                description: "host names without a port, such as \"outboxd\" or \"events.example.com\"",
                normalize: normalize::lowercase,
                check: validate::host_name,
            },
            "[]", Hot,
            "Additional names to accept in the Host header, such as a container service name or the name of a proxy. \
             Unknown names are rejected to prevent DNS rebinding.";
        ready_without_nats: bool, Bool, "true", Hot,
            "Report ready on /readyz while NATS is unreachable, since events are kept in the outbox. Set to false if \
             a load balancer should route requests to another server instead.";
    }

    [admin] Admin {
        socket: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Restart,
            "Unix socket that the command line uses to reach the daemon. If empty, it is created next to the \
             database, or in the runtime directory if that path would exceed 107 bytes.";
    }

    [log] Log {
        level: String,
            Text {
                description: "trace, debug, info, warn, error or off, or directives such as \"info,outboxd::relay=debug\"",
                normalize: normalize::log_filter,
                check: validate::level,
            },
            "\"info\"", Hot,
            "Log level or filter directives. \"info\" logs lifecycle events, \"debug\" each batch, and \"trace\" \
             each message.";
        format: LogFormat, Choice(names::<LogFormat>), "\"auto\"", Restart,
            "\"text\", \"json\" or \"journald\". \"auto\" selects journald if standard error is connected to the \
             journal, and text otherwise.";
        otlp: String,
            Text {
                description: "a collector URL such as \"http://127.0.0.1:4318\", or \"\" for none",
                normalize: normalize::http_url,
                check: validate::collector_url,
            },
            "\"\"", Restart,
            "OpenTelemetry collector that receives the relay's traces over OTLP/HTTP. Requires a build with the \
             Cargo feature `otel`.";
    }
}

keys! {
    /// The keys of an `[[inbox.handler]]` table.
    const HANDLER_KEYS: [Key<Handler>];

    (inbox.handler) Handler {
        event_type(Required): String,
            Text {
                description: "an event type, a prefix followed by '*', or \"*\"",
                normalize: normalize::trim,
                check: validate::event_pattern,
            },
            "\"asset.*\"", Hot,
            "The events that this handler applies: an exact type, a prefix followed by *, or \"*\". Each handler of an \
             inbox needs a different value.";
        apply(Required): Apply, Choice(names::<Apply>), "\"assets\"", Hot,
            "\"assets\" updates the example table, \"store\" saves the event in inbox_events, \"sql\" runs \
             statements, \"table\" applies captured changes to a copy of their table, and \"http\" posts the event to \
             an application at least once.";
        sql: String, Text { description: "SQL statements", normalize: normalize::sql, check: |_| Ok(()) }, "\"\"", Hot,
            "For \"sql\": statements to run in the deduplication transaction. Parameters: :event_id, :event_type, \
             :aggregate_type, :aggregate_id, :aggregate_version, :source, :tenant, :event (JSON) and :data (JSON).";
        foreign_keys: bool, Bool, "true", Hot,
            "For \"sql\": check foreign keys and run their actions. Turn this off if a row's event can arrive before \
             the event of the row that it refers to.";
        table: String, SQL_NAME, "\"\"", Hot,
            "For \"table\": the table to write to. If empty, the name of the captured table is used.";
        source_column: String, SQL_NAME, "\"\"", Hot,
            "For \"table\": the column that tells the source databases apart when several are merged into one table. \
             The column receives each event's tenant, or the event's source if it has no tenant. The column must be \
             part of the table's key.";
        triggers: bool, Bool, "false", Hot,
            "For \"table\": fire all triggers of the table. If false, only two kinds of triggers fire: those of a \
             capture with --inbound, and those that maintain a virtual table.";
        add_columns: bool, Bool, "false", Hot,
            "For \"table\": add a column to the table when it first appears in an event. The column is not added if \
             another column has disappeared from the events at the same time. If false, events that have a new column \
             wait.";
        url(Url): String, ENDPOINT_URL, "\"\"", Hot,
            "For \"http\": the application's HTTP or HTTPS endpoint, such as \"http://127.0.0.1:3000/outbox\".";
        secret_file: PathBuf, OPTIONAL_PATH, "\"\"", Hot,
            "For \"http\": file with the signing secret. docs/receivers.md shows how to create one.";
        headers_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Hot,
            "For \"http\": file of additional request headers, with one \"Name: value\" per line.";
        ca_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Hot,
            "For \"http\": PEM file of the CA that signed the application's certificate. If empty, the system's root \
             certificates are used.";
        cert_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Hot,
            "For \"http\": PEM file of the client certificate for mutual TLS. Requires key_file.";
        key_file: Option<PathBuf>, OPTIONAL_PATH, "\"\"", Hot,
            "For \"http\": PEM file of the client certificate's private key.";
        proxy(Url): String, PROXY_URL, "\"\"", Hot,
            "For \"http\": HTTP proxy for the requests, as for a webhook.";
        timeout: Duration, POSITIVE_DURATION, "\"30s\"", Hot,
            "For \"http\": how long to wait for the response to a request. The event is then sent again.";
    }
}

impl Config {
    /// Returns all inboxes in file order, including disabled ones.
    pub fn inboxes(&self) -> impl Iterator<Item = &Inbox> {
        std::iter::once(&self.inbox).chain(&self.more_inboxes)
    }

    pub fn webhook(&self, name: &str) -> Option<&Webhook> {
        self.webhooks.iter().find(|webhook| webhook.name == name)
    }

    /// Returns whether the relay publishes to a JetStream stream.
    pub fn has_stream(&self) -> bool {
        self.relay.enabled && self.nats.enabled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_vars_are_unique_and_not_reserved() {
        let mut variables: Vec<String> = KEYS.iter().map(Key::env_var).collect();
        assert!(RESERVED_ENV_VARS.iter().all(|reserved| !variables.iter().any(|v| v == reserved)));
        variables.sort();
        let total = variables.len();
        variables.dedup();
        assert_eq!(variables.len(), total);
    }

    #[test]
    fn key_path_addresses_its_field() {
        assert_eq!(find("relay.backoff.cap").unwrap().env_var(), "OUTBOXD_RELAY_BACKOFF_CAP");
        let mut config = Config::default();
        let key = find("relay.batch").unwrap();
        (key.field)(&mut config, 0).set(Value::Count(7));
        assert_eq!(config.relay.batch, 7);
    }

    #[test]
    fn key_of_a_repeated_table_addresses_the_table_at_its_index() {
        let mut config = Config { webhooks: vec![Webhook::default(); 2], ..Config::default() };
        (find("webhook.max_rate.bytes").unwrap().field)(&mut config, 1).set(Value::Bytes(7));
        assert_eq!((config.webhooks[0].max_rate.bytes, config.webhooks[1].max_rate.bytes), (0, 7));
    }
}
