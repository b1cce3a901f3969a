//! The verbs as clap knows them: names, arguments, the words of `--help`. What they do stands beside each verb's file, and
//! their examples stand in `examples.rs`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Subcommand, ValueEnum, ValueHint};

use crate::admin::http::Role;
use crate::cli::capture::CaptureVerb;
use crate::cli::render;
use crate::config::value::{months_warning, parse_any_duration};

/// Parses a duration as the configuration does, and warns on standard error if it uses `M`, which means months.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_any_duration(text)?;
    if let Some(warning) = months_warning(text) {
        render::complain(&format!("outboxd: warning: {warning}"));
    }
    Ok(duration)
}

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Run the daemon: publish what is committed, apply what arrives
    Run {
        /// Longest orderly stop after SIGTERM or SIGINT
        #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = parse_duration)]
        grace: Duration,
    },
    /// Show state, NATS, backlog, ages, failed and held events, sizes
    Status {
        #[command(flatten)]
        json: Json,
        /// Update every two seconds until Ctrl-C
        #[arg(long)]
        watch: bool,
        /// For probes: one line, and exit 69 where no daemon answers or one makes no progress
        #[arg(long, conflicts_with = "watch")]
        check: bool,
    },
    /// Create, upgrade, check, copy and restore the database
    #[command(subcommand)]
    Db(DbVerb),
    /// Look at events of the outbox; retry or discard failed ones
    #[command(subcommand)]
    Events(EventsVerb),
    /// Look at inbound dead letters; retry or discard them
    #[command(subcommand)]
    Inbox(InboxVerb),
    /// Put every change of a business table into the outbox, by triggers
    #[command(subcommand)]
    Capture(CaptureVerb),
    /// Run a migration with the database closed by all daemons, then catch readers up
    Maintenance(crate::cli::maintenance::Options),
    /// The example domain: a row and its event in one transaction
    #[command(subcommand)]
    Asset(AssetVerb),
    /// Stop publishing until `resume`, or for a given time; a restart does not end the pause
    Pause {
        /// For how long, such as 30m; without it until `resume`
        #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
        period: Option<Duration>,
    },
    /// Publish again
    Resume,
    /// Read the configuration again, as SIGHUP does, and print the result
    Reload {
        /// No effect: reload always waits for the result
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Print the address of the dashboard, with a key to retry, discard and pause from a browser
    Dashboard,
    /// Make a token with which a program may use HTTP, and print it
    Token {
        /// A name for the program; the audit shows it
        name: String,
        /// What it may do: produce events, read, or operate
        #[arg(value_parser = PossibleValuesParser::new(Role::NAMES).try_map(|n| Role::named(&n).ok_or("no role")))]
        role: Role,
    },
    /// Show which operator changed what, newest first
    Audit {
        /// Show no more rows than this
        #[arg(long, default_value_t = 100)]
        limit: u32,
        #[command(flatten)]
        json: Json,
    },
    /// Check that JetStream holds every published event; with --repair send what is missing
    Verify {
        /// Only events published since: a date, a time (UTC), or how long ago
        #[arg(long, value_name = "T")]
        since: Option<String>,
        /// Send missing events again, and correct rows with a wrong sequence
        #[arg(long)]
        repair: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Find what is wrong with configuration, database, NATS and daemon, and the fix
    Doctor {
        #[command(flatten)]
        json: Json,
    },
    /// Check, show and describe the configuration, without a daemon
    #[command(subcommand)]
    Config(ConfigVerb),
    /// Try everything on this machine, with crashes and outages, and prove that no event was lost
    Demo {
        /// With fewer events and shorter outages
        #[arg(long)]
        fast: bool,
        /// Keep the folder with databases, configurations and logs
        #[arg(long)]
        keep: bool,
    },
    /// Measure this machine: rates and latency beside the raw limits
    Bench(Bench),
    /// Say what an exit code or a JetStream code means, and what to do
    Explain {
        /// An exit code such as 78, a JetStream code such as 10077, `compatibility`, or `all`
        code: String,
    },
    /// Print the completion script of a shell
    Completions { shell: clap_complete::Shell },
    /// Write the manual pages into a folder
    Man {
        /// The folder; it is created if it does not exist
        #[arg(value_hint = ValueHint::DirPath)]
        dir: PathBuf,
    },
    /// Print versions of outboxd and of what it is built on
    Version,
}

/// Every list and every answer is also there for programs.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Json {
    /// JSON for programs (docs/json.md)
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct Bench {
    /// What to measure; everything if none is given
    pub(super) measures: Vec<Measure>,
    /// How the nats-servers keep what they ack
    #[arg(long, value_name = "SETTING", default_value = "default")]
    pub(super) server: Server,
    /// Number of events of a backlog
    #[arg(long, default_value_t = 50_000)]
    pub(super) events: usize,
    /// How often each measurement is repeated
    #[arg(long, default_value_t = 3)]
    pub(super) rounds: usize,
    /// Length of the latency, trickle, impact and idle measurements
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    pub(super) duration: Duration,
    /// Published rows before the backlog of `flatness`, and those that `retention` removes
    #[arg(long, value_name = "ROWS", default_value_t = 200_000)]
    pub(super) published: usize,
    /// Failed rows before the backlog of `flatness`, each of an aggregate of its own
    #[arg(long, value_name = "ROWS", default_value_t = 20_000)]
    pub(super) failed: usize,
    /// Rows before the backlog of `flatness` that wait for a retry, each of an aggregate of its own
    #[arg(long, value_name = "ROWS", default_value_t = 20_000)]
    pub(super) backoff: usize,
    /// Small pending rows of `memory`
    #[arg(long, value_name = "ROWS", default_value_t = 200_000)]
    pub(super) pending: usize,
    #[command(flatten)]
    pub(super) json: Json,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Server {
    /// One server that syncs every two minutes
    Default,
    /// One server with `sync_interval: always`
    Always,
    /// A cluster of three, each message on all of them
    R3,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Measure {
    /// A backlog of many aggregates
    Drain,
    /// A backlog of a single aggregate
    OneAggregate,
    /// From commit to stream, one event a transaction
    Latency,
    /// CPU of an event where there are few, beside the application's own commit
    Trickle,
    /// From the instant of scheduled events to the stream
    Scheduled,
    /// Drain and poll with a long history beside an empty one
    Flatness,
    /// Commits of an application beside the relay
    Impact,
    /// Old rows removed: how long the lock is held, and the commits of an application meanwhile
    Retention,
    /// Memory with large rows and with many
    Memory,
    /// CPU and memory with nothing to do
    Idle,
    /// Inbound messages applied
    Inbox,
    /// Events by HTTP, beside the same inserts
    Ingest,
}

#[derive(Debug, Subcommand)]
pub(super) enum DbVerb {
    /// Create the tables of outboxd in your database; create the file if it does not exist
    Init {
        /// The database; default: the one of the configuration
        #[arg(value_hint = ValueHint::FilePath)]
        file: Option<PathBuf>,
        /// Also create the table `assets`, an example to try things with
        #[arg(long)]
        example: bool,
    },
    /// Upgrade the tables of an older outboxd, or take over a classic outbox table, in one transaction
    Migrate {
        /// Change nothing; list what would be done, what depends on the table, odd rows, the lock time
        #[arg(long)]
        dry_run: bool,
        /// `hold`: old failed rows hold the later events of their aggregate; without it they hold nobody
        #[arg(long, value_name = "RULE", value_parser = ["hold"])]
        failed: Option<String>,
        /// `debezium`: add a view `outbox` that applications of Debezium's layout insert into
        #[arg(long, value_name = "LAYOUT", value_parser = ["debezium"])]
        compat: Option<String>,
        #[command(flatten)]
        json: Json,
    },
    /// Print the tables as SQL, for teams that write their own migrations
    Schema,
    /// Check the file, its tables, guards and indexes; exit 1 where something is wrong
    Check {
        #[command(flatten)]
        json: Json,
    },
    /// Copy the database into a new file, while the programs that use it go on
    Backup {
        /// The copy; a file that is there already is never overwritten
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
    /// Replace the database by a copy, so that versions go on above those that the stream has
    Restore {
        /// A database file: from `db backup`, or any other whole copy
        #[arg(value_hint = ValueHint::FilePath)]
        copy: PathBuf,
    },
    /// Remove old rows now, as [retention] of the configuration says
    Prune {
        #[command(flatten)]
        json: Json,
    },
    /// List what outboxd made in the file, and with --yes remove it
    Uninstall {
        /// Remove it
        #[arg(long)]
        yes: bool,
        /// Also if there are events that were not published yet
        #[arg(long, requires = "yes")]
        force: bool,
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum EventsVerb {
    /// List events: pending and failed ones oldest first, else newest first
    List {
        #[command(flatten)]
        options: ListOptions,
        #[command(flatten)]
        json: Json,
    },
    /// Show everything about one event
    Show {
        /// Its event_id
        id: String,
        #[command(flatten)]
        json: Json,
    },
    /// Show new events as they are committed, until it is interrupted
    Tail {
        /// One JSON object a line
        #[arg(long)]
        json: bool,
    },
    /// Send failed events again, with a new count of attempts
    Retry {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        change: Change,
    },
    /// Send published events once more; they come behind later events of their aggregate
    Replay(ReplayOptions),
    /// Remove failed or pending events; each payload is kept in the audit
    Discard {
        #[command(flatten)]
        which: Which,
        /// Why, for the audit; optional for failed events that are named by id
        #[arg(long)]
        reason: Option<String>,
        /// Also events that the stream holds, or may hold: frees an id or a version that somebody took
        #[arg(long)]
        even_if_stored: bool,
        #[command(flatten)]
        change: Change,
    },
}

/// Which events are listed.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct ListOptions {
    /// Only events of this status
    #[arg(long, value_parser = ["pending", "published", "failed"])]
    pub(super) status: Option<String>,
    /// Only events of this aggregate: TYPE/ID, such as asset/asset-042
    #[arg(long, value_name = "T/ID")]
    pub(super) aggregate: Option<String>,
    /// Only events of this type
    #[arg(long = "type", value_name = "T")]
    pub(super) event_type: Option<String>,
    /// Only events created longer ago than this, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) older_than: Option<Duration>,
    /// Show no more events than this
    #[arg(long, default_value_t = 100)]
    pub(super) limit: u32,
}

#[derive(Clone, Debug, clap::Args)]
pub(super) struct ReplayOptions {
    /// Created at or after: a time (UTC), how long ago, or a date, which means the start of that day (UTC)
    #[arg(long, value_name = "T")]
    pub(super) from: String,
    /// Created at or before: as for --from, but a date means the end of that day (UTC)
    #[arg(long, value_name = "T")]
    pub(super) to: Option<String>,
    /// Only events of these subjects, such as 'events.asset.>'
    #[arg(long, value_name = "PATTERN")]
    pub(super) subject: Option<String>,
    /// Under a new Nats-Msg-Id, which the stream's duplicate window does not know; ce-id stays
    #[arg(long)]
    pub(super) as_new_msg_id: bool,
    #[command(flatten)]
    pub(super) change: Change,
}

/// Which events: ids, or a filter over the failed ones.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct Which {
    /// Their event_id
    #[arg(required_unless_present_any = ["aggregate", "event_type", "older_than", "all"])]
    pub(super) ids: Vec<String>,
    /// Failed events of this aggregate: TYPE/ID
    #[arg(long, value_name = "T/ID", conflicts_with = "ids")]
    pub(super) aggregate: Option<String>,
    /// Failed events of this type
    #[arg(long = "type", value_name = "T", conflicts_with = "ids")]
    pub(super) event_type: Option<String>,
    /// Failed events created longer ago, such as 1h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "ids")]
    pub(super) older_than: Option<Duration>,
    /// All failed events
    #[arg(long, conflicts_with = "ids")]
    pub(super) all: bool,
}

/// Arguments of every bulk change.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Change {
    /// Change nothing, say what would be done
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    pub(super) json: Json,
}

#[derive(Debug, Subcommand)]
pub(super) enum InboxVerb {
    /// List inbound messages that are in the database, oldest first
    List {
        /// Only messages of this state
        #[arg(long, default_value = "dead", value_parser = crate::cli::inbox::STATES)]
        state: String,
        /// Show no more messages than this
        #[arg(long, default_value_t = 1_000)]
        limit: usize,
        #[command(flatten)]
        json: Json,
    },
    /// Show everything about one message
    Show {
        /// Its id in `inbox list`
        id: i64,
        #[command(flatten)]
        json: Json,
    },
    /// Apply dead letters again
    Retry {
        #[command(flatten)]
        which: Letters,
        #[command(flatten)]
        change: Change,
    },
    /// Remove dead letters; each is kept in the audit
    Discard {
        #[command(flatten)]
        which: Letters,
        /// Why, for the audit
        #[arg(long, default_value = "discarded by an operator")]
        reason: String,
        #[command(flatten)]
        change: Change,
    },
}

/// Which dead letters: ids, or a filter over them.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct Letters {
    /// Their id in `inbox list`
    #[arg(required_unless_present_any = ["event_type", "all"])]
    pub(super) ids: Vec<i64>,
    /// Dead letters of this event type
    #[arg(long = "type", value_name = "T", conflicts_with = "ids")]
    pub(super) event_type: Option<String>,
    /// All dead letters
    #[arg(long, conflicts_with = "ids")]
    pub(super) all: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum AssetVerb {
    /// Show an asset
    Get {
        id: String,
        #[command(flatten)]
        json: Json,
    },
    /// Create an asset and its event asset.created
    Create {
        id: String,
        #[arg(long)]
        name: String,
        #[arg(long)]
        material: String,
        #[command(flatten)]
        json: Json,
    },
    /// Change an asset if it still has the version that you know, and write its event asset.updated
    Update {
        id: String,
        /// The version that you know; if the asset has another one, nothing is written
        #[arg(long, value_name = "N")]
        expected_version: i64,
        #[arg(long)]
        name: String,
        #[arg(long)]
        material: String,
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum ConfigVerb {
    /// List all problems of the configuration file, one a line; exit 0 or 78
    Check,
    /// Print the values in force and where each comes from; secrets are masked
    Show {
        #[command(flatten)]
        json: Json,
    },
    /// Print the JSON Schema of the file
    Schema,
    /// Print a configuration file to start from, with every key, its default and its reason
    Default,
}
