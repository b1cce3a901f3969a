//! The rules for the daemon's folders. What `outboxd-core` may not do, its manifest says: it has no runtime and no network.

/// Which folders of `src/` a folder may import, beside the crate of the rules. `daemon` composes them all.
#[rustfmt::skip]
pub(crate) const MAY_IMPORT: &[(&str, &[&str])] = &[
    ("limits", &[]),
    ("signals", &[]),
    ("ports", &["limits"]),
    ("config", &["limits"]),
    ("telemetry", &["limits"]),
    ("database", &["limits", "ports", "telemetry"]),
    ("relay", &["database", "limits", "ports", "telemetry"]),
    ("inbox", &["database", "limits", "ports", "telemetry"]),
    // the shapes of `nats`, `stream` and `inbox` are what it reads of the configuration
    ("nats", &["config", "limits", "ports", "telemetry"]),
    ("admin", &["config", "database", "limits", "ports", "relay", "telemetry"]),
    ("cli", &["admin", "config", "daemon", "database", "limits", "nats", "ports", "signals", "telemetry"]),
    ("daemon", &["admin", "cli", "config", "database", "inbox", "limits", "nats", "ports", "relay", "signals", "telemetry"]),
    ("library", &["config", "daemon"]),
    ("lib", &["library"]),
    ("main", &["cli"]),
];

/// Crates that have one home: a folder or a file.
pub(crate) const HOMES: &[(&str, &[&str])] = &[
    ("async_nats", &["src/nats"]),
    ("axum", &["src/http"]),
    ("clap", &["src/cli"]),
    ("deadpool_sqlite", &["src/database/pool.rs"]),
    ("outboxd_lab", &["src/cli/lab.rs"]),
    ("ractor", &["src/daemon", "src/database", "src/inbox", "src/relay"]),
    // chance comes from the composition root
    ("rand", &["src/daemon"]),
];

/// Where the relay's rules meet the database: what they ask of it.
pub(crate) const JOBS: &str = "core/src/publisher/jobs.rs";

/// Modules of the rules that decide by values alone: time and chance are arguments.
pub(crate) const PURE: &[&str] = &[
    "core/src/backoff.rs",
    "core/src/envelope",
    "core/src/event/envelope.rs",
    "core/src/event/mod.rs",
    "core/src/jetstream/head.rs",
    "core/src/event/headers.rs",
    "core/src/inbox/endpoint.rs",
    "core/src/inbox/deliveries.rs",
    "core/src/inbox/identity",
    "core/src/inbox/identity.rs",
    "core/src/inbox/types.rs",
    "core/src/inbox/raw_headers.rs",
    "core/src/jetstream/message.rs",
    "core/src/relay",
    "core/src/jetstream/subject.rs",
    "core/src/event/time.rs",
];

/// The only SQL in `src/`, below `src/database`: the frame of transactions, the look for commits of others and the size of a
/// page. It names no table.
pub(crate) const FRAME: &[&str] = &[
    "BEGIN",
    "BEGIN IMMEDIATE; ROLLBACK",
    "PRAGMA data_version",
    "PRAGMA page_size",
    "RELEASE job",
    "ROLLBACK",
    "ROLLBACK TO job",
    "SAVEPOINT job",
];

/// Where the daemon may touch files, and which: never the database or its -shm.
pub(crate) const MAY_TOUCH_FILES: &[(&str, &str)] = &[
    ("src/config/load.rs", "the configuration file"),
    ("src/control/socket.rs", "the unix socket: it is bound under another name, then renamed"),
    ("src/http", "the files with tokens"),
    ("src/control/server.rs", "the mode of the database, by stat"),
    ("src/daemon/privileges.rs", "secrets that only root can read, before it is root no more"),
    ("src/inbox/http_client.rs", "the secret that signs what is posted"),
    ("src/database/pool.rs", "the -wal, which it syncs: SQLite holds no locks on it"),
    ("src/nats", "credentials, keys and certificates"),
    ("src/cli/maintenance/child.rs", "the mask of ignored signals in /proc"),
    ("src/cli/shell.rs", "the manual pages that it writes"),
    ("src/cli/doctor", "modes and owners by stat, credentials"),
    ("src/telemetry", "cgroup and proc files of this process"),
];
