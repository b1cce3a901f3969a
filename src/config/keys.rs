//! The table of keys: path, type, kind, default, what a reload does with it, and the reason for the default.
//!
//! Everything else derives from it: [`Config`] and its defaults, the strict parse, environment variables, `config schema`,
//! `config show`, the shipped `config.toml` and its documentation.
//!
//! In a [`Config`] paths are absolute: relative ones were resolved when it was loaded.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::config::coerce::initial;
use crate::config::value::{Checkpoint, Deliver, Field, Handler, LogFormat, Manage, OnFailed, OnGap, Ordering, names};
use crate::config::{check, spelling};
use outboxd_core::backoff::Jitter;
use outboxd_core::inbox::progress::{OwnEvents, Unmatched};
use outboxd_core::message::Format;
use outboxd_core::sqlite::connection::Synchronous;

/// What a reload does when the key changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Class {
    /// Taken over by the running parts.
    Hot,
    /// Taken over by a new connection to NATS, which is made before the old one is given up.
    Reconnect,
    /// Only a restart of the daemon can change it: the reload is refused by name.
    Restart,
}

impl Class {
    pub fn as_str(self) -> &'static str {
        match self {
            Class::Hot => "hot",
            Class::Reconnect => "reconnect",
            Class::Restart => "restart",
        }
    }
}

/// What a key's value may be.
#[derive(Clone, Copy)]
pub enum Kind {
    /// A string; `what` says in words which. It is normalized before it is checked.
    Text { what: &'static str, normalize: fn(&str) -> String, check: fn(&str) -> Result<(), String> },
    /// A path; the empty string is "none" where it is not required.
    Path { required: bool },
    /// `true` or `false`.
    Bool,
    /// A whole number.
    Count { min: u64, max: u64 },
    /// Bytes: a whole number or a string such as "4MiB".
    Size { min: u64 },
    /// A string in humantime's form.
    Duration { zero: bool },
    /// A finite number of at least 1.
    Factor,
    /// One of some names.
    Choice(fn() -> Vec<&'static str>),
    /// A list of strings, each checked, at least so many.
    Texts { least: usize, what: &'static str, normalize: fn(&str) -> String, check: fn(&str) -> Result<(), String> },
    /// `[[inbox.handler]]`.
    Handlers,
}

impl Kind {
    /// What is allowed, in words, after "must be".
    pub fn allowed(&self) -> String {
        match self {
            Kind::Text { what, .. } => format!("a string: {what}"),
            Kind::Path { required: true } => "a string: the path of a file".into(),
            Kind::Path { required: false } => "a string: the path of a file, or \"\" for none".into(),
            Kind::Bool => "true or false".into(),
            Kind::Count { min, max } => format!("a whole number from {min} to {max}"),
            Kind::Size { min } => format!("a size of at least {min} bytes, such as 4194304 or \"4MiB\""),
            Kind::Duration { zero: false } => "a duration greater than zero, such as \"30s\" or \"5m\"".into(),
            Kind::Duration { zero: true } => "a duration such as \"30s\" or \"7d\", or \"0s\"".into(),
            Kind::Factor => "a number of at least 1".into(),
            Kind::Choice(names) => {
                let quoted: Vec<String> = names().iter().map(|n| format!("\"{n}\"")).collect();
                format!("one of {}", quoted.join(", "))
            }
            Kind::Texts { least: 0, what, .. } => format!("a list of strings: {what}"),
            Kind::Texts { what, .. } => format!("a list of strings, at least one: {what}"),
            Kind::Handlers => "tables written as [[inbox.handler]] with event_type, apply and, for \"sql\", sql; for \"http\", url and secret_file"
                .into(),
        }
    }
}

/// One key.
pub struct Key {
    /// With dots, such as `relay.batch`.
    pub path: &'static str,
    pub kind: Kind,
    /// As it stands in the file.
    pub default: &'static str,
    pub class: Class,
    /// Its value is not shown.
    pub secret: bool,
    /// What it is and why the default is what it is.
    pub doc: &'static str,
    /// Its field.
    pub field: fn(&mut Config) -> &mut dyn Field,
}

impl Key {
    /// The table it stands in, empty for the top level, and its name there.
    pub fn split(&self) -> (&'static str, &'static str) {
        self.path.rsplit_once('.').unwrap_or(("", self.path))
    }

    /// The environment variable that overrides it.
    pub fn variable(&self) -> String {
        format!("{PREFIX}{}", self.path.replace('.', "_").to_uppercase())
    }
}

/// What all environment variables of ours begin with.
pub const PREFIX: &str = "OUTBOXD_";

/// Variables with that prefix that are no keys.
pub const RESERVED: [&str; 2] = ["OUTBOXD_CONFIG", "OUTBOXD_NATS_SERVER"];

/// The key with this path.
pub fn find(path: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.path == path)
}

/// The tables in the order of the file, the top level (empty) first.
pub fn tables() -> Vec<&'static str> {
    let mut tables: Vec<&'static str> = KEYS.iter().map(|key| key.split().0).collect();
    tables.dedup();
    tables
}

/// One line of [`KEYS`]: the path of a key, and its field, are the same tokens.
macro_rules! key {
    ([$($table:ident).*] $name:ident, $($what:ident: $value:expr),*) => {
        Key {
            path: concat!($(stringify!($table), ".",)* stringify!($name)),
            field: |config| &mut config.$($table.)*$name,
            $($what: $value),*
        }
    };
}

/// Declares the tables of the file, each as a struct. A line is a key and its field:
///
/// `name: type, kind, default as in the file, class, what it is and why this default;`
///
/// See [`Kind`] and [`Class`]. The value of a `name(secret)` is not shown. A table in a table is a line `+ name: Struct;`.
macro_rules! keys {
    ($($at:tt $Table:ident {
        $($name:ident $(($secret:ident))?: $type:ty, $kind:expr, $default:literal, $class:ident, $doc:literal;)*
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
                        $($name: initial::<$type>(&$kind, $default),)*
                        $($inner: <$Inner>::default(),)*
                    }
                }
            }
        )*

        /// Every key, in the order of the file.
        pub const KEYS: &[Key] = &[$($(key!(
            $at $name,
            kind: $kind,
            default: $default,
            class: Class::$class,
            secret: !concat!($(stringify!($secret))?).is_empty(),
            doc: $doc
        ),)*)*];
    };
}

use Kind::{Bool, Choice, Count, Factor, Handlers, Path, Size, Text, Texts};

const FILE: Kind = Path { required: false };
const POSITIVE: Kind = Kind::Duration { zero: false };
const OR_ZERO: Kind = Kind::Duration { zero: true };
const NAME: Kind = Text {
    what: "a JetStream name, without blanks, dots, wildcards and slashes",
    normalize: spelling::trim,
    check: check::name,
};
const DOMAIN: Kind =
    Text { what: "a JetStream domain, or \"\" for none", normalize: spelling::trim, check: check::domain };
const FILTERS: Kind =
    Texts { least: 1, what: "subjects such as \"events.>\"", normalize: spelling::trim, check: check::filter };
const ATTEMPTS: Kind = Count { min: 1, max: 1_000_000 };

keys! {
    // the whole configuration; one that was loaded is valid, every relation between keys included
    [] Config {
        source: String,
            Text { what: "an identity of at most 256 bytes", normalize: spelling::trim, check: check::source },
            "\"\"", Restart,
            "identity in ce-source and Nats-Msg-Id; empty: the id made at `db init`, kept in the database, so that a \
             copied configuration cannot make two databases look like one";
        + database: Database;
        + nats: Nats;
        + stream: Stream;
        + relay: Relay;
        // [inbox], or the first table of [[inbox]]
        + inbox: Inbox;
        // the tables of [[inbox]] after the first
        + more_inboxes: Vec<Inbox>;
        + capture: Capture;
        + retention: Retention;
        + http: Http;
        + admin: Admin;
        + log: Log;
    }

    [database] Database {
        path: PathBuf, Path { required: true }, "\"outboxd.db\"", Restart,
            "the application's SQLite file, which holds the outbox beside its own tables";
        synchronous: Synchronous, Choice(names::<Synchronous>), "\"full\"", Hot,
            "full: each settle is on disk when it is done; normal: a power cut may undo settles, which costs repeats \
             within the duplicate window; leases, inbox, ingest and assets are always full";
        busy_timeout: Duration, POSITIVE, "\"5s\"", Restart,
            "how long one statement waits for the write lock of another process before the daemon reports it and goes \
             on waiting; nothing is counted against any event";
        readers: usize, Count { min: 1, max: 64 }, "2", Restart,
            "connections that read; two keep status and metrics apart from the relay";
        checkpoint: Checkpoint, Choice(names::<Checkpoint>), "\"passive\"", Restart,
            "passive cuts a large -wal file down where nobody has to wait longer than 5 ms for it; truncate waits for \
             readers up to 50 ms; off leaves it to litestream";
    }

    [nats] Nats {
        urls: Vec<String>,
            Texts {
                least: 1,
                what: "servers such as \"nats://127.0.0.1:4222\" or \"tls://nats.example:4222\", without credentials",
                normalize: spelling::lowercase,
                check: check::url,
            },
            "[\"nats://127.0.0.1:4222\"]", Reconnect,
            "servers of one cluster, tried in turn; credentials in a URL are refused, because URLs are logged";
        user(secret): String,
            Text { what: "a user name, or \"\" for none", normalize: spelling::trim, check: |_| Ok(()) },
            "\"\"", Reconnect,
            "user name, with password_file";
        password_file: Option<PathBuf>, FILE, "\"\"", Reconnect,
            "file with the password of `user`; read again at each connect";
        token_file: Option<PathBuf>, FILE, "\"\"", Reconnect,
            "file with a token; read again at each connect";
        nkey_seed_file: Option<PathBuf>, FILE, "\"\"", Reconnect,
            "file with an nkey seed (SU...); read again at each connect";
        credentials_file: Option<PathBuf>, FILE, "\"\"", Reconnect,
            "credentials file of `nsc` (JWT and seed); read again at each connect";
        inbox_prefix: String,
            Text {
                what: "a subject without wildcards, such as \"_INBOX.plant-a\"",
                normalize: spelling::trim,
                check: check::prefix,
            },
            "\"_INBOX\"", Reconnect,
            "begins the subjects on which answers come; one of its own for each node keeps the others from reading and \
             forging them (docs/security.md)";
        ping_interval: Duration, POSITIVE, "\"5s\"", Reconnect,
            "a server that answers no two pings is given up; the client's own default of a minute would see a frozen \
             one after minutes";
        + tls: Tls;
    }

    [nats.tls] Tls {
        ca_file: Option<PathBuf>, FILE, "\"\"", Reconnect,
            "PEM file of the authority that signed the server's certificate; none: the system's";
        cert_file: Option<PathBuf>, FILE, "\"\"", Reconnect,
            "PEM file of our own certificate, for mutual TLS, with key_file";
        key_file: Option<PathBuf>, FILE, "\"\"", Reconnect,
            "PEM file of the key of our own certificate";
        first: bool, Bool, "false", Reconnect,
            "TLS handshake before the server says anything (handshake_first of the server)";
    }

    [stream] Stream {
        name: String, NAME, "\"EVENTS\"", Reconnect,
            "the stream that must acknowledge every event";
        subjects: Vec<String>, FILTERS, "[\"events.>\"]", Reconnect,
            "its subjects if outboxd creates it; they must cover relay.subject, else no event is acknowledged";
        domain: String, DOMAIN, "\"\"", Reconnect,
            "JetStream domain of the stream, for leaf nodes; an acknowledgement of another domain does not count";
        manage: Manage, Choice(names::<Manage>), "\"create\"", Reconnect,
            "create: make the stream if it is missing; check: only look at it; off: no opinion on its settings; a \
             stream that exists is never altered or shrunk";
        replicas: usize, Count { min: 1, max: 5 }, "1", Reconnect,
            "copies of the stream if outboxd creates it; 3 in a cluster";
        max_age: Duration, OR_ZERO, "\"0s\"", Reconnect,
            "age limit where it is made here; 0s: none, because only you know how long consumers may be away (`doctor` \
             warns of a stream without any limit)";
        max_bytes: u64, Size { min: 0 }, "0", Reconnect,
            "size limit if outboxd creates it; 0: none";
        duplicate_window: Duration, POSITIVE, "\"2m\"", Reconnect,
            "how long the server remembers ids; should exceed relay.lease + 2 x relay.ack_wait, so that a repeat after \
             a crash is recognised without a look";
    }

    [relay] Relay {
        enabled: bool, Bool, "true", Restart,
            "false: this node only consumes";
        publishers: usize, Count { min: 1, max: 64 }, "1", Restart,
            "number of publishers, the same on any machine; each aggregate belongs to one of them; more than one cost \
             CPU and latency and gain little, because the server limits a stream's throughput";
        batch: usize, Count { min: 1, max: 10_000 }, "512", Hot,
            "most events in one batch; two batches make the 1,024 in flight at which JetStream stops getting faster";
        batch_bytes: u64, Size { min: 1 }, "\"4MiB\"", Hot,
            "most bytes of one lease; a larger event is leased alone";
        linger: Duration, OR_ZERO, "\"0s\"", Hot,
            "how long new events wait for others, to be sent together; 100ms saves a battery most of the work of a \
             trickle (docs/sizing.md)";
        lease: Duration, POSITIVE, "\"30s\"", Reconnect,
            "how long a batch belongs to its publisher; a frozen daemon is replaced after this time, a dead one at \
             once";
        ack_wait: Duration, POSITIVE, "\"5s\"", Reconnect,
            "how long to wait for the next acknowledgement before the outcome of what is on its way counts as unknown; \
             shorter than the lease";
        subject: String,
            Text {
                what: "a subject template that begins with a literal token",
                normalize: spelling::trim,
                check: check::template,
            },
            "\"events.{aggregate_type}.{aggregate_id}.{event}\"", Reconnect,
            "placeholders: {aggregate_type} {aggregate_id} {event} (the type without its leading aggregate type) \
             {event_type} {event_id} {schema_version} {source} (keeps sites behind leaf nodes apart); what is not \
             legal in a token is escaped as %XX";
        format: Format, Choice(names::<Format>), "\"envelope\"", Hot,
            "envelope: the bytes of payload_json unchanged; cloudevents: a structured CloudEvent around them";
        ordering: Ordering, Choice(names::<Ordering>), "\"aggregate\"", Restart,
            "aggregate: events of one aggregate enter the stream in commit order, whatever happens; none: without this \
             promise";
        on_failed: OnFailed, Choice(names::<OnFailed>), "\"hold\"", Hot,
            "hold: a failed event keeps later ones of its aggregate until someone retries or discards it; skip: they \
             pass";
        max_attempts: u32, ATTEMPTS, "10", Hot,
            "an event fails for good only after this many attempts of its own fault AND min_failing_for; outages never \
             count";
        min_failing_for: Duration, POSITIVE, "\"5m\"", Hot,
            "see max_attempts: a minute of trouble must not use up ten quick attempts";
        barrier: bool, Bool, "true", Hot,
            "publish nothing that a power cut could still take back from the application's file; false waits for no \
             disk: after a power cut an event that went out may be gone from the file, or go out again";
        + backoff: Backoff;
        + max_rate: MaxRate;
    }

    [relay.backoff] Backoff {
        initial: Duration, POSITIVE, "\"200ms\"", Hot,
            "first wait of an event that is tried again, or of an aggregate that was refused or not answered";
        factor: f64, Factor, "2.0", Hot,
            "growth of the wait from attempt to attempt";
        cap: Duration, POSITIVE, "\"1m\"", Hot,
            "longest wait; at least `initial`";
        jitter: Jitter, Choice(names::<Jitter>), "\"full\"", Hot,
            "full: a random wait below the computed one, so that aggregates do not come back in step; none: the \
             computed one";
    }

    [relay.max_rate] MaxRate {
        events: u32, Count { min: 0, max: 1_000_000 }, "0", Hot,
            "most events a second; 0: no limit; if relay.publishers is more than 1, each publisher gets an equal share";
        bytes: u64, Size { min: 0 }, "0", Hot,
            "most bytes a second, for a metered or a slow line: subjects, headers and payloads count; 0: no limit";
    }

    [inbox] Inbox {
        enabled: bool, Bool, "false", Restart,
            "consume events into this database; needs at least one handler. Written as [[inbox]], the table can stand \
             there several times, each with a durable of its own; environment variables are for the first";
        stream: String, NAME, "\"EVENTS\"", Restart,
            "the stream to consume from";
        domain: String, DOMAIN, "\"\"", Restart,
            "its JetStream domain";
        durable: String, NAME, "\"outboxd\"", Restart,
            "name of the durable consumer; each database needs one of its own";
        name: String, DOMAIN, "\"\"", Restart,
            "name under which the second and later inboxes keep what they have processed; empty: the durable's. Set it \
             to the old durable when such an inbox gets another one, or it repeats every effect";
        filter_subjects: Vec<String>, FILTERS, "[\"events.>\"]", Restart,
            "subjects to consume; a durable keeps its filter, so another filter needs another durable";
        deliver: Deliver, Choice(names::<Deliver>), "\"all\"", Restart,
            "where a new durable starts: all messages, or only new ones";
        batch: usize, Count { min: 1, max: 10_000 }, "256", Hot,
            "most messages of one transaction: many enough to share its fsync, few enough to hold the lock for \
             milliseconds";
        ack_wait: Duration, POSITIVE, "\"30s\"", Reconnect,
            "a message that is not acknowledged within this time is delivered again";
        max_deliver: u32, ATTEMPTS, "10", Hot,
            "failures of a message's own handler, counted in the database, before it becomes a dead row; the JetStream \
             consumer itself has no limit, because the server would drop the message in silence";
        own_events: OwnEvents, Choice(names::<OwnEvents>), "\"skip\"", Hot,
            "events with our own source: skip them, or apply them too";
        unmatched: Unmatched, Choice(names::<Unmatched>), "\"skip\"", Hot,
            "events without a handler: skip, store, or dead; without identity or type always dead";
        on_failed: OnFailed, Choice(names::<OnFailed>), "\"skip\"", Hot,
            "after a dead row: skip lets later events of its aggregate pass, hold keeps them until someone retries or \
             discards it";
        on_gap: OnGap, Choice(names::<OnGap>), "\"apply\"", Hot,
            "no effect, accepted for older files: the order of the stream decides, not the versions";
        gap_wait: Duration, POSITIVE, "\"1m\"", Hot,
            "no effect, as on_gap";
        handler: Vec<Handler>, Handlers, "[]", Hot,
            "what to do with each event: the handler of its exact type, else that of the longest prefix, else \"*\"; \
             none by default";
    }

    [capture] Capture {
        restore: bool, Bool, "true", Restart,
            "update the triggers of a capture when a migration has changed or rebuilt its table; \
             false: only report the difference";
    }

    [retention] Retention {
        published: Duration, OR_ZERO, "\"7d\"", Hot,
            "only rows with a stream_seq, so that `verify` and `replay` reach back a week; 0s: keep for ever";
        processed: Duration, OR_ZERO, "\"30d\"", Hot,
            "the dedupe horizon for events that come again under another sequence";
        inbox: Duration, OR_ZERO, "\"30d\"", Hot,
            "done rows of the inbox; dead ones stay until someone decides";
        audit: Duration, OR_ZERO, "\"365d\"", Hot,
            "who changed what, when";
    }

    [http] Http {
        listen: String,
            Text {
                what: "an address such as \"127.0.0.1:8787\", \":0\" for a free port, \"unix:/run/outboxd/http.sock\", \"\" for off",
                normalize: spelling::listen_address,
                check: |text| check::address(text).map(|_| ()),
            },
            "\"127.0.0.1:8787\"", Hot,
            "\"\" is off, \":0\" a free port (shown in status), \"unix:/PATH\" a socket for a proxy; what cannot be \
             bound is an error in status and tried again, the relay runs";
        token_file: Option<PathBuf>, FILE, "\"\"", Hot,
            "file with one bearer token for everything; `tokens` has a name and a role for each program";
        tokens: Option<PathBuf>, FILE, "\"\"", Hot,
            "file with named tokens, which `outboxd token NAME ROLE` writes; writing needs a token, and so does \
             everything but health where `listen` is not a loopback address";
        produce_without_token: bool, Bool, "false", Hot,
            "accept events and asset changes without a token while http.listen is a loopback address; any local \
             process can then insert events";
        hosts: Vec<String>,
            Texts {
                least: 0,
                what: "names such as \"outboxd\" or \"events.example.com\", without a port",
                normalize: spelling::lowercase,
                check: check::host_name,
            },
            "[]", Hot,
            "further names by which others call the listener: the service in a container network, the one of a proxy; \
             a name that is not known could be a web page's, which has it point here";
        ready_without_nats: bool, Bool, "true", Hot,
            "events are kept while NATS is unreachable, so `/readyz` stays green; false for servers behind a balancer \
             that should ask another one then";
    }

    [admin] Admin {
        socket: Option<PathBuf>, FILE, "\"\"", Restart,
            "unix socket of the command line; empty: beside the database, or a short path under the run-time folder \
             where that is too long (107 bytes)";
    }

    [log] Log {
        level: String,
            Text {
                what: "trace, debug, info, warn, error or off, or directives such as \"info,outboxd::relay=debug\"",
                normalize: spelling::log_filter,
                check: check::level,
            },
            "\"info\"", Hot,
            "info tells the life cycle, debug each batch, trace each message";
        format: LogFormat, Choice(names::<LogFormat>), "\"auto\"", Restart,
            "auto: journald where standard error goes to the journal, else text; or text, json, journald";
        otlp: String,
            Text {
                what: "a collector such as \"http://127.0.0.1:4318\", or \"\" for none",
                normalize: spelling::http_url,
                check: check::collector,
            },
            "\"\"", Restart,
            "where the relay's traces go, by OpenTelemetry's protocol over HTTP; only in a build with the cargo \
             feature `otel`";
    }
}

impl Config {
    /// Every inbox, enabled or not, in file order.
    pub fn inboxes(&self) -> impl Iterator<Item = &Inbox> {
        std::iter::once(&self.inbox).chain(&self.more_inboxes)
    }

    /// A copy of the configuration for each inbox, which stands there in the place of the first.
    pub(super) fn of_each_inbox(&self) -> impl Iterator<Item = Config> {
        let shared = Config { more_inboxes: Vec::new(), ..self.clone() };
        self.inboxes().map(move |inbox| Config { inbox: inbox.clone(), ..shared.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_variables_are_unique_and_none_is_reserved() {
        let mut variables: Vec<String> = KEYS.iter().map(Key::variable).collect();
        assert!(RESERVED.iter().all(|reserved| !variables.iter().any(|v| v == reserved)));
        variables.sort();
        let all = variables.len();
        variables.dedup();
        assert_eq!(variables.len(), all);
    }

    #[test]
    fn a_path_is_its_field() {
        assert_eq!(find("relay.backoff.cap").unwrap().variable(), "OUTBOXD_RELAY_BACKOFF_CAP");
        let mut config = Config::default();
        let key = find("relay.batch").unwrap();
        (key.field)(&mut config).put(crate::config::value::Value::Count(7));
        assert_eq!(config.relay.batch, 7);
    }

    #[test]
    fn only_the_named_keys_are_secret() {
        let secret: Vec<&str> = KEYS.iter().filter(|key| key.secret).map(|key| key.path).collect();
        assert_eq!(secret, ["nats.user"]);
    }
}
