//! `outboxd copy`: creates, checks and repairs the tables that `apply = "table"` keeps up to date.
//!
//! `resync` runs at the source. The others access the copy directly, and never write to the source.

mod compare;
mod init;
mod resync;
mod source;
mod sources;
mod tenants;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::builder::NonEmptyStringValueParser;
use clap::{Subcommand, ValueHint};

use crate::cli::args::{ChangeFlags, JsonFlag};
use crate::cli::context::Context;
use crate::cli::tenants::{FileUse, Scope};
use crate::cli::{CliError, Exit};
use crate::config::LoadOptions;
use outboxd_copy::CopyOptions;
use outboxd_store::sqlite::connection::FileIdentity;
use outboxd_store::suggest;
use outboxd_store::suggestion::{Target, Tenants};
use source::Sources;

#[derive(Debug, Subcommand)]
pub(super) enum CopyCommand {
    /// Create a database for a copy of the captured tables, or add missing tables, columns and indexes to a copy
    Init {
        #[command(flatten)]
        files: CopyFiles,
        #[command(flatten)]
        selection: CopySelection,
        /// Also rebuild the copy's tables whose columns, key or unique indexes differ from those in SOURCE, and make
        /// SOURCE their only source database
        #[arg(long)]
        alter: bool,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Print the SQL that creates the tables of a copy
    Schema {
        /// Database with the captured tables [default: database.path]
        #[arg(value_hint = ValueHint::FilePath)]
        source: Option<PathBuf>,
        #[command(flatten)]
        selection: CopySelection,
    },
    /// Compare the values and storage types in a copy with the source database; exit with 3 if they differ
    Compare {
        #[command(flatten)]
        files: CopyFiles,
        #[command(flatten)]
        selection: CopySelection,
        /// In a merged copy, the value that the source column has in the rows from SOURCE [default: the tenant or
        /// source that is stored in SOURCE]
        #[arg(long, value_name = "NAME")]
        source_name: Option<String>,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Run on the source database: send all rows again, and make every copy remove its extra rows
    Resync {
        /// Captured tables [default: all]
        #[arg(value_name = "TABLE")]
        tables: Vec<String>,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Run on the copy: remove the rows of a source or tenant, and the state that the copy keeps about it
    Remove {
        /// Value of the source column, or ID of the source
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
        #[command(flatten)]
        change: ChangeFlags,
    },
    /// Run on the copy: move the rows of a renamed tenant to its new name
    Move {
        /// Former value of the source column, or ID of the source
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        from: String,
        /// New value of the source column
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        to: String,
        #[command(flatten)]
        change: ChangeFlags,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct CopyFiles {
    /// Database with the captured tables, or a pattern such as 'tenants/{tenant}.db'; it is only read
    #[arg(value_hint = ValueHint::FilePath)]
    source: PathBuf,
    /// Database with the copy [default: database.path]
    #[arg(value_hint = ValueHint::FilePath)]
    pub(super) copy: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(super) struct CopySelection {
    /// Only this captured table; may be repeated
    #[arg(long = "table", value_name = "TABLE")]
    tables: Vec<String>,
    /// Column that names the source of each row, in a copy that merges several sources
    #[arg(long, value_name = "COL", value_parser = NonEmptyStringValueParser::new())]
    source_column: Option<String>,
}

impl CopySelection {
    /// Returns the options for the copy that `context` configures, if there is one.
    fn options(self, context: Option<&Context>) -> CopyOptions {
        let inboxes = context.map(|context| context.config().inbox_settings("")).unwrap_or_default();
        CopyOptions { tables: self.tables, source_column: self.source_column, inboxes }
    }
}

pub(super) fn dispatch(load: LoadOptions, command: CopyCommand) -> Result<Exit, CliError> {
    let context = |file: Option<PathBuf>| {
        let load = LoadOptions { database: file.or(load.database.clone()), ..load.clone() };
        Context::load(&load).and_then(Context::available)
    };
    match command {
        CopyCommand::Init { files, selection, alter, json } => {
            json.print(&init::init(&files.source, &context(files.copy)?, selection, alter)?)
        }
        CopyCommand::Schema { source, selection } => init::print_schema(context(source)?.database(), selection),
        CopyCommand::Compare { files, selection, source_name, json } => {
            let context = context(files.copy)?;
            let sources = Sources::new(&files.source)?;
            // The commands that the report suggests are about this copy.
            LoadOptions { database: Some(context.database().into()), ..load.clone() }.target(Tenants::None).install();
            let advice = Advice::new(&files.source, &context, &selection);
            let options = selection.options(Some(&context));
            require_two_files(&files.source, context.database(), &options)?;
            let init = suggest!(CopyInit, files.source.display(), context.database().display());
            let receiver = source::open(context.database(), &format!("create the copy with `{init}`"))?;
            let comparer =
                compare::Comparer { receiver: &receiver, options: &options, advice: &advice, is_json: json.json };
            match (&sources.pattern, source_name) {
                (None, name) => json.print(&compare::compare(&sources, &context, &comparer, name)?),
                (Some(_), None) => json.print(&tenants::compare(&sources, &context, &comparer)?),
                (Some(_), Some(_)) => Err(CliError::usage("--source-name cannot be used with a pattern")
                    .fix("leave out --source-name, or pass the file of one tenant")),
            }
        }
        CopyCommand::Resync { tables, json } => {
            Scope::available(Context::load_any(&load)?)?
                .run("resync", FileUse::Write, json, |context| resync::resync(context, &tables))
        }
        CopyCommand::Remove { name, change: ChangeFlags { dry_run, json } } => {
            json.print(&sources::change(&context(None)?, &name, None, dry_run)?)
        }
        CopyCommand::Move { from, to, change: ChangeFlags { dry_run, json } } => {
            json.print(&sources::change(&context(None)?, &from, Some(&to), dry_run)?)
        }
    }
}

/// The commands that repair the copy that a report is about.
#[derive(Clone, Debug)]
struct Advice {
    alter: String,
    resync: String,
    /// The target of the commands that concern the source.
    at_source: Arc<Target>,
}

impl Advice {
    fn new(source: &Path, context: &Context, selection: &CopySelection) -> Self {
        let tables = selection.tables.iter().flat_map(|table| ["--table", table]);
        let column = selection.source_column.iter().flat_map(|column| ["--source-column", column]);
        let config = Target::current().config.clone();
        let alter =
            suggest!(CopyInit, source.display(), context.database().display(), "--alter").args(tables.chain(column));
        let outbox = source::outbox_path(source);
        let at_source = if source::is_backup(&outbox) { Arc::default() } else { source::target(&outbox) };
        Self {
            alter: alter.args(config.iter().flat_map(|path| ["--config", path])).into(),
            resync: suggest!(CopyResync).args(&selection.tables).render(&at_source),
            at_source,
        }
    }
}

/// A file that is compared with itself is equal, which would hide the mistake.
fn require_two_files(source: &Path, copy: &Path, options: &CopyOptions) -> Result<(), CliError> {
    let is_same = FileIdentity::from_path(source).is_some_and(|file| Some(file) == FileIdentity::from_path(copy));
    // With a handler, a database can copy its own tables to others.
    if !is_same || !options.inboxes.is_empty() {
        return Ok(());
    }
    Err(CliError::usage(format!("{} is both the source and the copy", source.display()))
        .fix("pass the copy's file as the second argument"))
}
