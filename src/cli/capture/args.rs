//! The arguments and help texts of `outboxd capture`.

use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde::de::DeserializeOwned;

use crate::cli::args::{ChangeFlags, JsonFlag};
use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::{CaptureOptions, Image};

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum CaptureCommand {
    /// Capture a table's changes as TYPE.created, TYPE.updated and TYPE.deleted events
    #[command(override_usage = "outboxd capture add [OPTIONS] <TABLE|--all>")]
    Add {
        /// Table to capture
        #[arg(required_unless_present = "all")]
        table: Option<String>,
        /// Capture all application tables, skipping and reporting those that cannot be captured
        #[arg(long, conflicts_with_all = ["table", "key", "aggregate_type", "exclude", "columns", "all_columns", "include"])]
        all: bool,
        /// Also emit events for the existing rows, unless a backfill has already done so
        #[arg(long, conflicts_with = "dry_run")]
        backfill: bool,
        #[command(flatten)]
        options: AddOptions,
        #[command(flatten)]
        change: ChangeFlags,
    },
    /// List the captured tables and whether their triggers are up to date
    List {
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Update the triggers of captured tables after a schema change
    Refresh {
        /// Tables to refresh [default: all that can be refreshed]
        tables: Vec<String>,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Emit an event for every row of a captured table, for consumers that are new or missed changes
    #[command(override_usage = "outboxd capture backfill [OPTIONS] <TABLE|--all|--missed>")]
    Backfill {
        /// Captured table to backfill
        #[arg(required_unless_present_any = ["all", "missed"])]
        table: Option<String>,
        /// Backfill all captured tables
        #[arg(long, conflicts_with_all = ["table", "missed"])]
        all: bool,
        /// Backfill the tables that may have had missing or incomplete events since their last backfill
        #[arg(long, conflicts_with = "table")]
        missed: bool,
        /// Type of the events: TYPE.snapshot, or TYPE.updated for consumers that do not handle snapshots
        #[arg(long = "as", value_name = "KIND", default_value = "snapshot")]
        #[arg(value_parser = PossibleValuesParser::new(["snapshot", "updated"]).try_map(parse_variant::<BackfillKind>))]
        kind: BackfillKind,
        #[command(flatten)]
        change: ChangeFlags,
    },
    /// Stop capturing a table; drop its triggers but keep its version counters
    Remove {
        /// Captured table
        table: String,
        /// Also remove the version counters; a later capture restarts at version 1, and consumers may ignore its events
        /// as stale
        #[arg(long)]
        forget_versions: bool,
        #[command(flatten)]
        change: ChangeFlags,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub(in crate::cli) struct AddOptions {
    /// Columns that identify a row; they need a unique constraint [default: the primary key]
    #[arg(long, value_name = "COL", value_delimiter = ',')]
    key: Option<Vec<String>>,
    /// Aggregate type, also used as the event type prefix [default: the table name]
    #[arg(long = "type", value_name = "NAME")]
    aggregate_type: Option<String>,
    /// Event contents: the row after the change, the row before and after, or only its key [default: after]
    #[arg(long, value_name = "WHICH")]
    #[arg(value_parser = PossibleValuesParser::new(["after", "both", "key"]).try_map(parse_variant::<Image>))]
    image: Option<Image>,
    /// Columns to omit from events; replaces the list of an existing capture
    #[arg(long, value_name = "COL", value_delimiter = ',')]
    exclude: Option<Vec<String>>,
    /// Publish only these columns and the key, even if columns are added later
    #[arg(long, value_name = "COL", value_delimiter = ',')]
    columns: Option<Vec<String>>,
    /// Remove the --columns restriction from an existing capture
    #[arg(long, conflicts_with = "columns")]
    all_columns: bool,
    /// Publish these columns even though they are withheld as likely secrets, excluded or not listed in --columns;
    /// implies --refresh
    #[arg(long, value_name = "COL", value_delimiter = ',')]
    include: Option<Vec<String>>,
    /// Automatically publish added columns (except likely secrets) and the new names of renamed columns (default)
    #[arg(long, overrides_with = "no_follow")]
    follow: bool,
    /// Publish added columns and new names only after `capture refresh`
    #[arg(long)]
    no_follow: bool,
    /// Emit no event for an UPDATE that changes no published column
    #[arg(long, overrides_with = "no_skip_unchanged")]
    skip_unchanged: bool,
    /// Emit an event for every updated row (default)
    #[arg(long)]
    no_skip_unchanged: bool,
    /// Look up columns by name, so that one migration can rename a column and then drop it; events omit a renamed
    /// column until the capture is refreshed (default for PocketBase databases)
    #[arg(long, overrides_with = "no_by_name")]
    by_name: bool,
    /// Keep reading a column after it is renamed (default for other databases)
    #[arg(long)]
    no_by_name: bool,
    /// Also capture changes made by the inbox; off by default, so that two nodes do not echo each other's events
    #[arg(long, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL", require_equals = true)]
    inbound: Option<bool>,
    /// Modify an existing capture; options that are not given keep their values
    #[arg(long)]
    refresh: bool,
}

impl AddOptions {
    pub(super) fn definition(self, table: String) -> CaptureOptions {
        let choice = |yes: bool, no: bool| (yes || no).then_some(yes);
        CaptureOptions {
            table,
            key: self.key,
            aggregate_type: self.aggregate_type,
            image: self.image,
            exclude: self.exclude,
            inbound: self.inbound,
            refresh: self.refresh,
            columns: self.columns.or(self.all_columns.then(Vec::new)),
            include: self.include,
            follow: choice(self.follow, self.no_follow),
            skip_unchanged: choice(self.skip_unchanged, self.no_skip_unchanged),
            by_name: choice(self.by_name, self.no_by_name),
        }
    }
}

/// Parses an enum variant from its serde name.
fn parse_variant<T: DeserializeOwned>(name: String) -> Result<T, serde_json::Error> {
    serde_json::from_value(name.into())
}
