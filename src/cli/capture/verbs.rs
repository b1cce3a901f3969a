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
    #[command(override_usage = "outboxd capture add [OPTIONS] <TABLE|--all>")]
    Add {
        /// The table to capture
        #[arg(required_unless_present = "all")]
        table: Option<String>,
        /// All tables of the application; one that cannot be captured is skipped, with the reason
        #[arg(long, conflicts_with_all = ["table", "key", "aggregate_type", "exclude", "columns", "all_columns", "include"])]
        all: bool,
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
    /// Update the captures of tables that have changed; without a name, all that can be updated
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
    /// Columns that no event carries; replaces the list of an existing capture
    #[arg(long, value_name = "COL", value_delimiter = ',')]
    exclude: Option<Vec<String>>,
    /// Publish only these columns and the key, also after the table gets new ones
    #[arg(long, value_name = "COL", value_delimiter = ',')]
    columns: Option<Vec<String>>,
    /// Remove the list of --columns from an existing capture
    #[arg(long, conflicts_with = "columns")]
    all_columns: bool,
    /// Publish columns that are withheld, excluded or not in the list of --columns; implies --refresh
    #[arg(long, value_name = "COL", value_delimiter = ',')]
    include: Option<Vec<String>>,
    /// Let the daemon publish added columns, unless they may be secrets, and the new names of renamed ones (default)
    #[arg(long, overrides_with = "no_follow")]
    follow: bool,
    /// Publish added columns and new names only after `capture refresh`
    #[arg(long)]
    no_follow: bool,
    /// Make no event for an UPDATE that changes no published column
    #[arg(long, overrides_with = "no_skip_unchanged")]
    skip_unchanged: bool,
    /// Make an event for every updated row (default)
    #[arg(long)]
    no_skip_unchanged: bool,
    /// Let the triggers find columns by name, so that one migration can rename a column and then drop it; events lack a renamed
    /// column until the capture is updated (default in a PocketBase database)
    #[arg(long, overrides_with = "no_by_name")]
    by_name: bool,
    /// Let the triggers keep reading a column after it is renamed (default elsewhere)
    #[arg(long)]
    no_by_name: bool,
    /// Also capture what the inbox changes; by default it is not captured, so that two nodes do not echo each other
    #[arg(long, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL", require_equals = true)]
    inbound: Option<bool>,
    /// Change an existing capture; options that are not given stay as they are
    #[arg(long)]
    refresh: bool,
}

impl AddOptions {
    pub(super) fn definition(self, table: String) -> Definition {
        let choice = |yes: bool, no: bool| (yes || no).then_some(yes);
        Definition {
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

/// Parses a value by the name that it has in JSON.
fn named<T: DeserializeOwned>(name: String) -> Result<T, serde_json::Error> {
    serde_json::from_value(name.into())
}
