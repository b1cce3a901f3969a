//! The arguments of `outboxd db`.

use std::path::PathBuf;

use clap::{Subcommand, ValueHint};

use crate::cli::args::JsonFlag;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum DbCommand {
    /// Create outboxd's tables, and the database file if it does not exist
    Init {
        /// Database file [default: database.path]
        #[arg(value_hint = ValueHint::FilePath)]
        file: Option<PathBuf>,
        /// Also create the example table `assets`
        #[arg(long)]
        example: bool,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Upgrade outboxd's tables, or take over an existing (classic) outbox table
    Migrate {
        /// Database file [default: database.path]
        #[arg(value_hint = ValueHint::FilePath)]
        file: Option<PathBuf>,
        /// Show the plan, dependent objects, unusual rows and estimated lock time without changing anything
        #[arg(long)]
        dry_run: bool,
        /// With `hold`, existing failed rows block the later events of their aggregate; by default they do not
        #[arg(long, value_name = "RULE", value_parser = ["hold"])]
        failed: Option<String>,
        /// With `debezium`, add a view `outbox` that accepts inserts in Debezium's layout
        #[arg(long, value_name = "LAYOUT", value_parser = ["debezium"])]
        compat: Option<String>,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Print the schema as SQL, for use in your own migrations
    Schema {
        /// Print SQL that can run inside a migration's transaction, and is safe to run more than once
        #[arg(long)]
        for_migration: bool,
        /// Print only the table outboxd_emit, into which the application inserts custom events in the external setup
        #[arg(long, conflicts_with = "for_migration")]
        emit_table: bool,
    },
    /// Check the database's integrity, tables, triggers and indexes; exit with 1 on failure
    Check {
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Back up the database while it is in use
    Backup {
        /// Backup file to create; an existing file is never overwritten
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Restore the database from a backup, and advance aggregate versions past those already published
    Restore {
        /// A file from `db backup`, or any other consistent copy of the database
        #[arg(value_hint = ValueHint::FilePath)]
        copy: PathBuf,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Give a tenant a new source, if its file does not publish because it was copied from another tenant's file
    NewSource {
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Remove old rows now, according to the [retention] settings
    Prune {
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Count outboxd's tables, triggers and files, and remove them with --yes
    Uninstall {
        /// Remove outboxd's tables, triggers and files; without this flag, nothing is changed
        #[arg(long)]
        yes: bool,
        /// Uninstall even if there are undelivered events
        #[arg(long, requires = "yes")]
        force: bool,
        #[command(flatten)]
        json: JsonFlag,
    },
}
