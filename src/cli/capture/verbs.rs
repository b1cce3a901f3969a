//! The arguments and help texts of `outboxd capture`.

use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde::de::DeserializeOwned;

use crate::cli::verbs::{Change, Json};
use outboxd_core::capture::backfill::Kind;
use outboxd_core::capture::{Definition, Image};

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum CaptureVerb {
    /// Make events of all changes of a table: TYPE.created, TYPE.updated, TYPE.deleted
    Add {
        /// The table to capture
        table: String,
        #[command(flatten)]
        options: AddOptions,
        #[command(flatten)]
        change: Change,
    },
    /// List the captured tables, and which of them have changed since
    List {
        #[command(flatten)]
        json: Json,
    },
    /// Re-create the triggers where a captured table has changed; all tables if none is named
    Refresh {
        tables: Vec<String>,
        #[command(flatten)]
        json: Json,
    },
    /// Make an event of every row of a captured table, for readers that missed changes or are new
    #[command(override_usage = "outboxd capture backfill [OPTIONS] <TABLE|--all|--missed>")]
    Backfill {
        /// The captured table
        #[arg(required_unless_present_any = ["all", "missed"])]
        table: Option<String>,
        /// All captured tables
        #[arg(long, conflicts_with_all = ["table", "missed"])]
        all: bool,
        /// The tables whose changes may have had no event, or an incomplete one, since their last backfill
        #[arg(long, conflicts_with = "table")]
        missed: bool,
        /// Type of the events: TYPE.snapshot, or TYPE.updated for readers that do not know snapshots
        #[arg(long = "as", value_name = "KIND", default_value = "snapshot")]
        #[arg(value_parser = PossibleValuesParser::new(["snapshot", "updated"]).try_map(named::<Kind>))]
        kind: Kind,
        #[command(flatten)]
        change: Change,
    },
    /// Stop capturing a table: drop the triggers, keep the counters of versions
    Remove {
        table: String,
        /// Remove the counters too. A later capture then begins at version 1, and readers may ignore its events as old
        #[arg(long)]
        forget_versions: bool,
        #[command(flatten)]
        change: Change,
    },
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AddOptions {
    /// Columns that identify a row; they need a unique constraint. Default: the primary key
    #[arg(long, value_name = "COL", value_delimiter = ',')]
    key: Option<Vec<String>>,
    /// Aggregate type, and the beginning of the event types. Default: the name of the table
    #[arg(long = "type", value_name = "NAME")]
    aggregate_type: Option<String>,
    /// What an event carries: the row after the change, the row before and after it, or its key. Default: after
    #[arg(long, value_name = "WHICH")]
    #[arg(value_parser = PossibleValuesParser::new(["after", "both", "key"]).try_map(named::<Image>))]
    image: Option<Image>,
    /// Columns that no event carries
    #[arg(long, value_name = "COL", value_delimiter = ',')]
    exclude: Option<Vec<String>>,
    /// Also capture what the inbox changes; by default it is not captured, so that two nodes do not echo each other
    #[arg(long, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL", require_equals = true)]
    inbound: Option<bool>,
    /// Change an existing capture; options that are not given stay as they are
    #[arg(long)]
    refresh: bool,
}

impl AddOptions {
    pub(super) fn definition(self, table: String) -> Definition {
        let Self { key, aggregate_type, image, exclude, inbound, refresh } = self;
        Definition { table, key, aggregate_type, image, exclude, inbound, refresh, ..Definition::default() }
    }
}

/// Parses a value by the name that it has in JSON.
fn named<T: DeserializeOwned>(name: String) -> Result<T, serde_json::Error> {
    serde_json::from_value(name.into())
}
