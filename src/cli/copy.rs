//! `outboxd copy`: creates and checks the tables that `apply = "table"` keeps up to date.
//!
//! These commands access both databases directly. They never write to the source.

mod report;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::builder::NonEmptyStringValueParser;
use clap::{Subcommand, ValueHint};
use rusqlite::Connection;

use crate::cli::args::JsonFlag;
use crate::cli::context::Context;
use crate::cli::maintenance::reject_during_maintenance;
use crate::cli::progress::Progress;
use crate::cli::render::{self, escape_control};
use crate::cli::{CliError, Exit};
use crate::config::LoadOptions;
use outboxd_core::capture::external::report as external;
use outboxd_core::maintenance::copy::{CopyBacklog, CopyOptions, CopyPlan, TableComparison, TableDdl};
use outboxd_core::maintenance::{self, direct, lock};
use outboxd_core::sqlite::connection::{Access, FileIdentity};
use outboxd_core::sqlite::error::StoreError;
use outboxd_core::suggest;
use outboxd_core::suggestion::Target;
use outboxd_core::tenants::identity;
use report::{CompareReport, CopyInitialized};

#[derive(Debug, Subcommand)]
pub(super) enum CopyCommand {
    /// Create a database for a copy of the captured tables, or add the tables, columns and indexes that it lacks
    Init {
        #[command(flatten)]
        files: CopyFiles,
        #[command(flatten)]
        selection: CopySelection,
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
    /// Compare a copy with its source, in value and storage type; exit with 3 if they differ
    Compare {
        #[command(flatten)]
        files: CopyFiles,
        #[command(flatten)]
        selection: CopySelection,
        /// Value of the source column for this source [default: the tenant or source that is stored in SOURCE]
        #[arg(long, value_name = "NAME")]
        source_name: Option<String>,
        #[command(flatten)]
        json: JsonFlag,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct CopyFiles {
    /// Database with the captured tables; it is only read
    #[arg(value_hint = ValueHint::FilePath)]
    source: PathBuf,
    /// Database with the copy [default: database.path]
    #[arg(value_hint = ValueHint::FilePath)]
    copy: Option<PathBuf>,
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
        Context::load(&load).and_then(reject_during_maintenance)
    };
    match command {
        CopyCommand::Init { files, selection, json } => {
            json.print(&init(&files.source, &context(files.copy)?, selection)?)
        }
        CopyCommand::Schema { source, selection } => print_schema(context(source)?.database(), selection),
        CopyCommand::Compare { files, selection, source_name, json } => {
            json.print(&compare(&files.source, &context(files.copy)?, selection, source_name)?)
        }
    }
}

/// Opens a database read-only. If it does not exist, `fix` replaces the usual advice to create it with `db init`.
fn open(path: &Path, fix: &str) -> Result<Connection, CliError> {
    direct::open(path).map_err(|error| match error {
        StoreError::NoFile { .. } => {
            CliError::unavailable(format!("there is no database at {}", path.display())).fix(fix)
        }
        other => other.into(),
    })
}

/// Returns the target of commands about the source. The configuration and the tenant are those of the copy.
fn source_target(source: &Path) -> Arc<Target> {
    Arc::new(Target { database: Some(source.to_string_lossy().into_owned()), ..Target::default() })
}

/// The captured tables and their outbox, which may be in different files.
struct SourceFiles {
    outbox: Connection,
    application: Option<Connection>,
}

impl SourceFiles {
    fn tables(&self) -> &Connection {
        self.application.as_ref().unwrap_or(&self.outbox)
    }

    fn plan(&self, receiver: Option<&Connection>, options: &CopyOptions) -> Result<CopyPlan, StoreError> {
        CopyPlan::read_with_outbox(self.tables(), &self.outbox, receiver, options)
    }
}

/// Opens the source. For a capture from another file, `path` may be either of the two.
fn open_source(path: &Path) -> Result<SourceFiles, CliError> {
    lock::check(path)?;
    let of_log = external::open_application(path, Access::Read).and_then(|conn| external::outbox_path(&conn));
    let path = of_log.ok().flatten().unwrap_or_else(|| path.into());
    if matches!(direct::open(&path), Err(StoreError::NoTables { .. })) {
        let capture = suggest!(Run, "--capture-from", path.display(), "--capture", "TABLE");
        return Err(CliError::unavailable(format!("no table of {} is captured yet", path.display())).fix(format!(
            "start `{}`, and try again once it runs",
            Arc::new(Target::default()).enter(|| capture.to_string())
        )));
    }
    let outbox = open(&path, "pass the file that has the captured tables, or their outbox, as SOURCE")?;
    let application = external::application_path(&outbox)?.map(|path| external::open_application(&path, Access::Read));
    Ok(SourceFiles { outbox, application: application.transpose()? })
}

/// Pairs the tables of two databases, and prints those that are left out.
fn plan(source: &SourceFiles, receiver: Option<&Connection>, options: &CopyOptions) -> Result<CopyPlan, CliError> {
    let plan = source.plan(receiver, options)?;
    plan.skipped.iter().for_each(|line| render::stderr(&escape_control(line)));
    Ok(plan)
}

/// A file that is compared with itself is equal, which would hide the mistake.
fn require_two_files(source: &Path, copy: &Path, options: &CopyOptions) -> Result<(), CliError> {
    // With a handler, a database can copy its own tables to others.
    if FileIdentity::from_path(source) != FileIdentity::from_path(copy) || !options.inboxes.is_empty() {
        return Ok(());
    }
    Err(CliError::usage(format!("{} is both the source and the copy", source.display()))
        .fix("pass the copy's file as the second argument"))
}

fn generate(source: &SourceFiles, plan: &CopyPlan) -> Result<Vec<TableDdl>, StoreError> {
    plan.tables.iter().map(|table| TableDdl::generate(source.tables(), table)).collect()
}

fn print_schema(source: &Path, selection: CopySelection) -> Result<Exit, CliError> {
    let source = open_source(source)?;
    let script = |table: TableDdl| {
        let comments: String = table.notes.iter().map(|note| format!("-- {}\n", escape_control(note))).collect();
        comments + &table.script()
    };
    let tables = generate(&source, &plan(&source, None, &selection.options(None))?)?;
    render::text(&tables.into_iter().map(script).collect::<Vec<_>>().join("\n"))
}

fn init(source_path: &Path, context: &Context, selection: CopySelection) -> Result<CopyInitialized, CliError> {
    let (path, options, at_source) = (context.database(), selection.options(Some(context)), source_target(source_path));
    let source = at_source.enter(|| open_source(source_path))?;
    require_two_files(source_path, path, &options)?;
    // A request that the source refuses must not leave a new file behind.
    at_source.enter(|| generate(&source, &source.plan(None, &options)?))?;
    let mut lines = maintenance::init(path, &context.config().source, false)?.all_notes();
    let receiver = direct::open(path)?;
    let tables = generate(&source, &at_source.enter(|| plan(&source, Some(&receiver), &options))?)?;
    drop(receiver);
    direct::write(path, |tx| {
        for table in &tables {
            let changes = table.apply(tx)?;
            let notes = if changes.is_empty() { &[] } else { &table.notes[..] };
            lines.extend(changes.iter().chain(notes).cloned());
        }
        Ok(())
    })?;
    Ok(CopyInitialized { path: path.display().to_string(), tables: tables.len() as u64, notes: lines })
}

fn compare(
    source_path: &Path,
    context: &Context,
    selection: CopySelection,
    source_name: Option<String>,
) -> Result<CompareReport, CliError> {
    let (options, at_source) = (selection.options(Some(context)), source_target(source_path));
    let source = at_source.enter(|| open_source(source_path))?;
    require_two_files(source_path, context.database(), &options)?;
    let init = suggest!(CopyInit, source_path.display(), context.database().display());
    let receiver = open(context.database(), &format!("create the copy with `{init}`"))?;
    let plan = at_source.enter(|| plan(&source, Some(&receiver), &options))?;
    let name = source_name.or(identity::tenant(&source.outbox)?).unwrap_or(identity::source(&source.outbox)?);
    let before = CopyBacklog::read(&source.outbox, &receiver)?;
    let progress = Progress::bar(context, "compare", plan.tables.len() as u64, "tables");
    let mut tables = Vec::new();
    for table in &plan.tables {
        progress.set_message(escape_control(&table.target));
        tables.push(TableComparison::run(source.tables(), &receiver, table, &name)?);
        progress.advance(1);
    }
    drop(progress);
    let equal = tables.iter().all(TableComparison::is_equal);
    // An event that has arrived during the comparison can still explain a difference.
    let backlog =
        if equal || before == CopyBacklog::default() { CopyBacklog::read(&source.outbox, &receiver)? } else { before };
    let source_name = plan.tables.iter().any(|table| table.source_column.is_some()).then_some(name);
    Ok(CompareReport { equal, source_name, tables, backlog, at_source })
}
