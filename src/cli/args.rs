//! The clap definitions of the subcommands, including their help texts. Their examples are in `examples.rs`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Subcommand, ValueEnum, ValueHint};
use strum::VariantNames;

use crate::cli::capture::CaptureCommand;
use crate::cli::db::DbCommand;
use crate::cli::events::EventsCommand;
use crate::cli::inbox::InboxCommand;
use crate::cli::report::{self, Report};
use crate::cli::webhook::WebhookCommand;
use crate::cli::{CliError, Exit, render};
use crate::config::value::{months_warning, parse_any_duration};
use crate::http::Role;

/// Parses a duration as the configuration does, and warns on standard error if it uses `M`, which means months.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_any_duration(text)?;
    if let Some(warning) = months_warning(text) {
        render::stderr(&format!("outboxd: warning: {warning}"));
    }
    Ok(duration)
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Run the daemon, which delivers the outbox's events and fills the inbox
    Run(crate::cli::run::RunArgs),
    /// Deliver to a webhook or a private nats-server for development, and print each event
    Dev(crate::cli::dev::DevArgs),
    /// Install or remove the systemd service
    #[command(subcommand)]
    Service(crate::cli::service::ServiceCommand),
    /// Show the state of the daemon, its destinations, the outbox and the inbox
    Status {
        #[command(flatten)]
        json: JsonFlag,
        /// Refresh every two seconds until interrupted
        #[arg(long)]
        watch: bool,
        /// Print one line for health checks; exit with 69 if the daemon does not respond or is stuck
        #[arg(long, conflicts_with = "watch")]
        check: bool,
    },
    /// List the tenants with their state and backlog, worst first, or remove one
    Tenants {
        #[command(subcommand)]
        command: Option<TenantsCommand>,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Initialize, migrate, check, back up and restore the database
    #[command(subcommand)]
    Db(DbCommand),
    /// Inspect, retry, replay and discard outbox events
    #[command(subcommand)]
    Events(EventsCommand),
    /// List, test and remove webhooks, and show their requests
    #[command(subcommand)]
    Webhook(WebhookCommand),
    /// Inspect, retry and discard dead letters and waiting events, and replay the stream
    #[command(subcommand)]
    Inbox(InboxCommand),
    /// List and backfill captured tables, and manage inline captures
    #[command(subcommand)]
    Capture(CaptureCommand),
    /// Create and check copies of captured tables in another database
    #[command(subcommand)]
    Copy(crate::cli::copy::CopyCommand),
    /// Run a migration while daemons have the database closed, then emit its row changes
    Maintenance(crate::cli::maintenance::MaintenanceArgs),
    /// Write rows of the example table `assets` together with their events
    #[command(subcommand)]
    Asset(AssetCommand),
    /// Pause publishing; the pause survives restarts
    Pause(crate::cli::pause::PauseArgs),
    /// Resume publishing after a pause, or after the database was taken for a copy
    Resume(crate::cli::pause::ResumeArgs),
    /// Reload the daemon's configuration, like SIGHUP, and print the result
    Reload {
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Print the dashboard URL, with the key that the dashboard needs
    Dashboard {
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Create and print a token for the HTTP API
    Token {
        /// Name of the client, recorded in the audit log
        name: String,
        /// What the token allows
        #[arg(value_parser = PossibleValuesParser::new(Role::VARIANTS).try_map(|name| name.parse::<Role>()))]
        role: Role,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Show the audit log of operator actions, newest first
    Audit {
        /// Maximum number of entries to show
        #[arg(long, default_value_t = 100)]
        limit: u32,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Check that the NATS stream contains every published event
    Verify {
        /// Only check events published since TIME: a date, a UTC timestamp, or an age such as 24h
        #[arg(long, value_name = "TIME")]
        since: Option<String>,
        /// Republish missing events and correct rows with a wrong stream sequence
        #[arg(long)]
        repair: bool,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Remove the data of aggregates from the database and the stream
    Erase(crate::cli::erase::EraseArgs),
    /// Diagnose the configuration, database, destinations and daemon, and suggest fixes
    Doctor {
        /// Also list the checks that have passed
        #[arg(short, long)]
        verbose: bool,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Validate and inspect the configuration
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Run a local demo with crashes and outages, and verify that no event is lost
    Demo {
        /// Use fewer events and shorter outages
        #[arg(long)]
        fast: bool,
        /// Keep the directory with the databases, configuration files and logs
        #[arg(long)]
        keep: bool,
    },
    /// Benchmark throughput and latency on this machine against raw SQLite and NATS
    Bench(BenchArgs),
    /// Explain an exit code, a JetStream error code or an alert
    Explain {
        /// An exit code such as 78, a JetStream error code such as 10077, an alert name, `compatibility`, or `all`
        code: String,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Print a shell completion script
    Completions { shell: clap_complete::Shell },
    /// Write the manual pages to a directory
    Man {
        /// Output directory, created if it does not exist
        #[arg(value_hint = ValueHint::DirPath)]
        dir: PathBuf,
    },
    /// Print the versions of outboxd and SQLite, and the commit of a release build
    Version {
        #[command(flatten)]
        json: JsonFlag,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum TenantsCommand {
    /// List the tenants; this is the default subcommand
    List {
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Wait until a tenant's events are delivered, then delete its database and the files that belong to it
    Remove(crate::cli::tenants::remove::RemoveArgs),
}

/// The `--json` flag.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct JsonFlag {
    /// Print JSON (see docs/reference/json.md)
    #[arg(long)]
    pub(super) json: bool,
}

impl JsonFlag {
    /// Prints a report in the chosen format, and returns its exit code.
    pub(super) fn print(self, report: &impl Report) -> Result<Exit, CliError> {
        report::print(report, self.json)
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct BenchArgs {
    /// Benchmarks to run [default: all except link and operations]
    pub(super) measures: Vec<Benchmark>,
    /// Durability setting of the NATS servers
    #[arg(long, value_name = "SETTING", default_value = "default")]
    pub(super) server: ServerProfile,
    /// Number of events in the backlog
    #[arg(long, default_value_t = 50_000)]
    pub(super) events: usize,
    /// Number of aggregates in `operations` [default: one for every ten events]
    #[arg(long)]
    pub(super) aggregates: Option<usize>,
    /// Size of a payload in `operations`
    #[arg(long, value_name = "BYTES", default_value_t = 300)]
    pub(super) payload: usize,
    /// Number of times to repeat each benchmark
    #[arg(long, default_value_t = 3)]
    pub(super) rounds: usize,
    /// Duration of the latency, trickle, impact, idle, webhook, tenant, capture and link benchmarks
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    pub(super) duration: Duration,
    /// Published rows in the history of `flatness` and `erase`, and rows that `retention` removes
    #[arg(long, value_name = "ROWS", default_value_t = 200_000)]
    pub(super) published: usize,
    /// Failed rows in the history of `flatness`, each in its own aggregate
    #[arg(long, value_name = "ROWS", default_value_t = 20_000)]
    pub(super) failed: usize,
    /// Rows in backoff in the history of `flatness`, each in its own aggregate
    #[arg(long, value_name = "ROWS", default_value_t = 20_000)]
    pub(super) backoff: usize,
    /// Number of small pending rows in `memory`, `webhook` and `tenants`; also the number of rows that `capture`
    /// compares and that `inbox` resyncs
    #[arg(long, value_name = "ROWS", default_value_t = 200_000)]
    pub(super) pending: usize,
    /// Largest number of idle files in `tenants`, which needs about 200 KB of disk space for each
    #[arg(long, default_value_t = 10_000)]
    pub(super) files: usize,
    /// Number of times that `tenants` wakes an idle file
    #[arg(long, default_value_t = 5_000)]
    pub(super) wakes: usize,
    /// Links that `link` imitates, separated by commas [default: all]
    #[arg(long, value_name = "LINK", value_delimiter = ',')]
    pub(super) links: Vec<LinkProfile>,
    /// Backlogs that `link` measures, separated by commas [default: all]
    #[arg(long, value_name = "BACKLOG", value_delimiter = ',')]
    pub(super) backlogs: Vec<Backlog>,
    #[command(flatten)]
    pub(super) json: JsonFlag,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum ServerProfile {
    /// One server that syncs every two minutes
    Default,
    /// One server with `sync_interval: always`
    Always,
    /// A cluster of three servers with three replicas
    R3,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum LinkProfile {
    /// 20 Mbit/s, with a round trip of 80 ms
    Broadband,
    /// 1 Mbit/s, with a round trip of 150 ms
    #[value(name = "weak-4g")]
    Weak4g,
    /// 128 kbit/s, with a round trip of 600 ms
    LteM,
    /// 5 Mbit/s, with a round trip of 700 ms
    Satellite,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Backlog {
    /// A sender's events of many aggregates
    Sender,
    /// A sender's events of a single aggregate
    OneAggregate,
    /// A stream that an inbox has not read yet
    Inbox,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Benchmark {
    /// Throughput of a backlog with many aggregates
    Drain,
    /// Throughput of a backlog with a single aggregate
    OneAggregate,
    /// Latency from commit to stream, with one event per transaction
    Latency,
    /// CPU time per event at a low rate, compared with the application's own commit
    Trickle,
    /// Latency from the due time of a scheduled event to the stream
    Scheduled,
    /// Drain and poll performance with a long history, compared with an empty one
    Flatness,
    /// Effect of the daemon on the application's commits
    Impact,
    /// Write lock time and application commits while old rows are removed
    Retention,
    /// Time to erase one aggregate from a long history, and its write lock time
    Erase,
    /// Memory use with large rows and with many rows
    Memory,
    /// CPU and memory use while idle
    Idle,
    /// Throughput of inbound messages
    Inbox,
    /// Throughput of HTTP ingest, compared with direct inserts
    Ingest,
    /// Throughput, latency and memory of a webhook, compared with a bare HTTP client
    Webhook,
    /// Idle cost, latency and throughput with one file per tenant
    Tenants,
    /// Cost of capturing tables, compared with a handwritten trigger
    Capture,
    /// Share of four slow links that the backlog of a sender or an inbox uses
    Link,
    /// CPU time and memory of replays, refills, searches and other operations, at two sizes
    Operations,
}

/// Splits the value of `--aggregate` into the type and the id.
pub(super) fn parse_aggregate(text: &str) -> Result<(String, String), CliError> {
    let no_slash = || CliError::usage("an aggregate must be written as TYPE/ID").fix("--aggregate asset/asset-042");
    let (kind, id) = text.split_once('/').ok_or_else(no_slash)?;
    Ok((kind.to_owned(), id.to_owned()))
}

/// The flags shared by commands that modify the database.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct ChangeFlags {
    /// Show what would be done without changing anything
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    pub(super) json: JsonFlag,
}

#[derive(Debug, Subcommand)]
pub(super) enum AssetCommand {
    /// Show an asset
    Get {
        /// Asset ID
        id: String,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Create an asset and emit asset.created
    Create {
        /// Asset ID
        id: String,
        /// Name of the asset
        #[arg(long)]
        name: String,
        /// Material of the asset
        #[arg(long)]
        material: String,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Update an asset and emit asset.updated
    Update {
        /// Asset ID
        id: String,
        /// Fail without writing anything unless the asset is at this version
        #[arg(long, value_name = "N")]
        expected_version: i64,
        /// New name
        #[arg(long)]
        name: String,
        /// New material
        #[arg(long)]
        material: String,
        #[command(flatten)]
        json: JsonFlag,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum ConfigCommand {
    /// Validate the configuration and print each problem; exit with 78 if it is invalid
    Check {
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Print the effective values and their origins, with secrets masked
    Show {
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Print the JSON Schema of the configuration file
    Schema,
    /// Print a configuration file with every key, its default and its description
    Default,
}
