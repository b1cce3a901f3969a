//! `outboxd copy init` and `outboxd copy schema`.

use std::collections::BTreeSet;
use std::path::Path;

use rusqlite::Connection;
use serde::Serialize;

use super::source::{self, Sources};
use super::{Advice, CopySelection, require_two_files};
use crate::cli::context::{self, Context};
use crate::cli::render::{self, escape_control};
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit};
use crate::telemetry::humanize::count;
use outboxd_copy::{CopyOptions, CopySetup, SetupNote, SetupResult, TableDdl, TableDifference};
use outboxd_setup::{direct, upgrade};
use outboxd_store::outbox::audit;
use outboxd_store::sqlite::{connection, separate_wal};

/// The tables of the sources.
struct SourceTables {
    setup: CopySetup,
    /// A line for each table, tenant or set of columns that is left out.
    skipped: BTreeSet<String>,
    /// A table that the receiver does not have yet has rows that have had no event.
    needs_backfill: bool,
    /// The stream lacks earlier events of a table.
    has_stream_gap: bool,
}

fn read(sources: &Sources<'_>, receiver: Option<&Connection>, options: &CopyOptions) -> Result<SourceTables, CliError> {
    let mut setup = CopySetup::new(context::now());
    let mut skipped = BTreeSet::new();
    let mut needs_backfill = false;
    let mut has_stream_gap = false;
    let failed = sources.visit(receiver, options, |source, mut plan| {
        needs_backfill |= plan.find_gaps(source.tables(), &source.outbox, receiver)?;
        has_stream_gap |= plan.has_stream_gap();
        setup.add(source.tables(), &source.identity, &plan, options)?;
        for omission in source.tables().read(|tables| plan.unpublished_columns(tables))? {
            skipped.insert(format!("not copied: {omission}"));
        }
        skipped.extend(plan.skipped);
        Ok(())
    })?;
    skipped.extend(failed.into_iter().map(|(name, error)| format!("tenant {name}: skipped; {}", error.message)));
    Ok(SourceTables { setup, skipped, needs_backfill, has_stream_gap })
}

pub(super) fn print_schema(source: &Path, selection: CopySelection) -> Result<Exit, CliError> {
    let SourceTables { setup, skipped, .. } = read(&Sources::new(source)?, None, &selection.options(None))?;
    source::print_skipped(&skipped);
    let script = |table: &TableDdl| {
        let comments: String = table.notes.iter().map(|note| format!("-- {}\n", escape_control(note))).collect();
        format!("{comments}{}\n", table.script())
    };
    let tables: String = setup.definitions().map(script).collect();
    let state = setup.registration_script();
    render::text(&format!(
        "{tables}-- the source's current tables and columns, so that the copy can skip those that only older events \
         have\n{state}"
    ))
}

pub(super) fn init(
    source: &Path,
    context: &Context,
    selection: CopySelection,
    alters: bool,
) -> Result<CopyInitialized, CliError> {
    let path = context.database();
    let advice = Advice::new(source, context, &selection);
    let sources = Sources::new(source)?;
    let options = selection.options(Some(context));
    require_two_files(source, path, &options)?;
    let outdated = sources.await_captures();
    separate_wal::ensure_absent(path)?;
    // A request that is refused must not leave a new file, new tables or another journal mode behind.
    let is_initialized = connection::wal_conversion_notice(path)?.is_none() && direct::open(path).is_ok();
    if !is_initialized {
        outboxd_setup::try_init(path, &context.config().source, false, |tx| {
            if upgrade::outdated(tx, path)?.is_none() {
                read(&sources, Some(tx), &options)?.setup.apply(tx, alters)?;
            }
            Ok::<_, CliError>(())
        })?;
    }
    let initialized = outboxd_setup::init_for_data_of(&sources.files()?, path, &context.config().source, false)?;
    let mut notes = Vec::from_iter(initialized.all_notes().into_iter().map(SetupNote::Other));
    let SourceTables { setup, skipped, needs_backfill, has_stream_gap } =
        read(&sources, Some(&direct::open(path)?), &options)?;
    source::print_skipped(&skipped);
    let SetupResult { notes: changes, differences, needs_resync } = direct::write(path, |tx| {
        let result = setup.apply(tx, alters)?;
        if alters && !result.notes.is_empty() {
            let detail = Vec::from_iter(result.notes.iter().map(SetupNote::to_string)).join("; ");
            audit::write(tx, &context::actor(), "copy init", &source.to_string_lossy(), &detail)?;
        }
        Ok(result)
    })?;
    notes.extend(changes);
    notes.extend(outdated.iter().map(|table| {
        SetupNote::Other(format!(
            "{table}: the capture has not been updated since the last migration; run this command again once the \
             source's daemon has updated it"
        ))
    }));
    let path = path.display().to_string();
    let tables = setup.table_count() as u64;
    if needs_backfill {
        notes.push(SetupNote::Other(
            "the source has rows from before its capture began; these rows have no events, so the copy has not \
             received them"
                .into(),
        ));
    }
    if has_stream_gap {
        notes.push(SetupNote::Other(
            "earlier events of the source went only to webhooks or to another stream, so the copy cannot receive them"
                .into(),
        ));
    }
    Ok(CopyInitialized { path, tables, notes, differences, needs_resync: needs_resync || needs_backfill, advice })
}

#[derive(Debug, Serialize)]
pub(super) struct CopyInitialized {
    path: String,
    /// The number of tables that it can receive.
    tables: u64,
    /// What was changed.
    notes: Vec<SetupNote>,
    /// How the tables still differ from the source's.
    differences: Vec<TableDifference>,
    /// Their rows may differ too.
    needs_resync: bool,
    #[serde(skip)]
    advice: Advice,
}

impl CopyInitialized {
    /// Writes the notes, with a count in place of a long list of created tables.
    fn describe_changes(&self, out: &mut Output) {
        const CREATED_SHOWN: usize = 5;
        let (created, others): (Vec<_>, Vec<_>) =
            self.notes.iter().partition(|note| matches!(note, SetupNote::TableCreated(_)));
        if created.len() > CREATED_SHOWN {
            out.line(format!("{} tables created", created.len()));
            out.lines(others.into_iter().map(SetupNote::to_string));
        } else {
            out.lines(self.notes.iter().map(SetupNote::to_string));
        }
    }
}

impl Report for CopyInitialized {
    fn text(&self, out: &mut Output) {
        let Self { path, differences, advice: Advice { alter, resync, .. }, .. } = self;
        self.describe_changes(out);
        out.lines(differences.iter().map(|TableDifference { table, difference }| format!("{table}: {difference}")));
        if differences.iter().any(|found| found.difference.prevents_equality()) {
            return out.line(format!(
                "{path}: cannot become equal to the source with these differences; run `{alter}`, and then `{resync}`"
            ));
        }
        if differences.iter().any(|found| found.difference.needs_rebuild()) {
            out.line(format!("the copy can become equal despite these differences; `{alter}` removes them"));
        }
        out.line(format!("{path}: ready to receive {}", count(self.tables, "table")));
        if self.needs_resync {
            out.line(format!("the copy's rows may differ from the source's; run `{resync}`"));
        }
    }
}
