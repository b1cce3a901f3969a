//! `capture backfill`: one request per transaction, until no row is left. The cursor is stored in the database.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use rusqlite::Connection;
use serde::Serialize;

use super::custom_events;
use super::warner::Warner;
use crate::cli::context::Context;
use crate::cli::control::Session;
use crate::cli::progress::Progress;
use crate::cli::render::escape_control;
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit};
use crate::control::operate::BackfillStep;
use crate::control::protocol::Request;
use crate::telemetry::humanize::{count, count_with};
use outboxd_capture::backfill::{BackfillKind, BackfillProgress};
use outboxd_capture::inline::backfill::{self, missed};
use outboxd_capture::{self as capture, Captures};
use outboxd_relay::webhook::settings::matches_event_type;
use outboxd_relay::webhook::store;
use outboxd_setup::direct;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::writes::pacer::Pacer;

/// Backfills one table.
pub(super) fn backfill_table(
    context: &Context,
    warner: &Warner,
    table: &str,
    kind: BackfillKind,
    dry_run: bool,
) -> Result<TableReport, CliError> {
    if custom_events::is_emit_table(context, table)? {
        custom_events::settle(context, dry_run)?;
        let result = BackfillProgress { table: table.into(), event_type: String::new(), rows: 0, finished: !dry_run };
        return Ok(TableReport { result, webhooks: Vec::new(), dry_run, is_emit_table: true });
    }
    let mut result = direct::read(context.database(), |conn| remaining(conn, table, kind))?;
    warner.warn(context, std::slice::from_ref(&result.table))?;
    if !dry_run {
        Backfill::new(context, kind, result.rows)?
            .run(&mut result)
            .map_err(|error| with_resume_hint(error, result.rows))?;
    }
    let webhooks = if dry_run { Subscriptions::read(context)?.receivers(&result.event_type) } else { Vec::new() };
    Ok(TableReport { result, webhooks, dry_run, is_emit_table: false })
}

/// The event types of each webhook, by name.
struct Subscriptions(BTreeMap<String, Vec<String>>);

impl Subscriptions {
    fn read(context: &Context) -> Result<Self, StoreError> {
        // A daemon that was started with `--webhook` has one that the configuration lacks.
        let stored = direct::read(context.database(), store::list)?;
        // The status reports event types that cannot be read.
        let stored = stored.into_iter().filter_map(|known| Some((known.name, known.event_types.ok()?)));
        let configured =
            context.config().webhooks.iter().map(|webhook| (webhook.name.clone(), webhook.event_types.clone()));
        Ok(Self(stored.chain(configured).collect()))
    }

    /// Returns the webhooks that take events of this type, unless their filter leaves them out.
    fn receivers(&self, event_type: &str) -> Vec<String> {
        self.0.iter().filter(|(_, types)| matches_event_type(types, event_type)).map(|(name, _)| name.clone()).collect()
    }
}

/// Says which webhooks a backfill would reach.
fn warn_of_webhooks<'a>(webhooks: impl IntoIterator<Item = &'a String>) -> Option<String> {
    let names = Vec::from_iter(BTreeSet::from_iter(webhooks.into_iter().map(String::as_str)));
    (!names.is_empty()).then(|| {
        format!("these webhooks would get an event for every row that passes their filter: {}", names.join(", "))
    })
}

#[derive(Serialize)]
pub(super) struct TableReport {
    #[serde(flatten)]
    result: BackfillProgress,
    /// In a dry run, the webhooks that would get the events.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    webhooks: Vec<String>,
    #[serde(skip)]
    dry_run: bool,
    #[serde(skip)]
    is_emit_table: bool,
}

impl Report for TableReport {
    fn text(&self, out: &mut Output) {
        if self.is_emit_table {
            return out.line(custom_events::describe(self.dry_run));
        }
        let BackfillProgress { table, event_type, rows, .. } = &self.result;
        let events = count(rows.unsigned_abs(), "event");
        out.line(format!("{table}: {} {events} {event_type}", created_label(self.dry_run)));
        out.lines(warn_of_webhooks(&self.webhooks));
    }
}

/// The tables to backfill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableSelection<'a> {
    All,
    Missed,
    /// Those without a finished backfill, or with missed changes since. With a name, only that table.
    Incomplete(Option<&'a str>),
}

/// The result for one of several tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct TableResult {
    #[serde(flatten)]
    result: BackfillProgress,
    skipped: bool,
    /// Why the table was skipped.
    detail: String,
    /// In a dry run, the webhooks that would get the events.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    webhooks: Vec<String>,
}

#[derive(Serialize)]
#[serde(transparent)]
pub(super) struct TablesReport {
    tables: Vec<TableResult>,
    /// The text if no table was selected.
    #[serde(skip)]
    if_empty: &'static str,
    #[serde(skip)]
    dry_run: bool,
    /// Whether a table that still exists was skipped.
    #[serde(skip)]
    is_partial: bool,
    #[serde(skip)]
    includes_emit_table: bool,
}

/// Backfills several tables.
pub(super) fn backfill_tables(
    context: &Context,
    warner: &Warner,
    which: TableSelection<'_>,
    kind: BackfillKind,
    dry_run: bool,
) -> Result<TablesReport, CliError> {
    let tables = direct::read(context.database(), |conn| select(conn, which))?;
    warner.warn(context, &tables)?;
    let outcomes = run(context, &tables, kind, dry_run)?;
    let includes_emit_table = which == TableSelection::All && custom_events::are_unsettled(context)?;
    if includes_emit_table {
        custom_events::settle(context, dry_run)?;
    }
    let existing = direct::read(context.database(), backfill::existing_tables)?;
    let is_partial = outcomes.iter().any(|outcome| outcome.skipped && existing.contains(&outcome.result.table));
    let if_empty = match which {
        TableSelection::All => "no tables are captured",
        TableSelection::Missed => "no table has missed changes",
        TableSelection::Incomplete(_) => "no table needs a backfill",
    };
    Ok(TablesReport { tables: outcomes, if_empty, dry_run, is_partial, includes_emit_table })
}

fn remaining(conn: &Connection, table: &str, kind: BackfillKind) -> Result<BackfillProgress, StoreError> {
    Captures::read(conn)?.backfill_size(conn, table, kind)
}

fn select(conn: &Connection, which: TableSelection<'_>) -> Result<Vec<String>, StoreError> {
    if let Captures::External(report) = Captures::read(conn)? {
        return Ok(if which == TableSelection::Missed { report.tables_needing_backfill() } else { report.tables() });
    }
    let mut tables = backfill::captured_tables(conn)?;
    if which == TableSelection::Missed {
        // A table without triggers is currently missing changes. Select it so that the summary shows the fix.
        let missed = missed::list(conn)?;
        let holes = capture::inline::gaps(conn)?;
        tables.retain(|table| {
            missed.iter().any(|missed| missed.table == *table)
                || holes.iter().any(|hole| hole.table == *table && !hole.overtaken)
        });
    }
    if let TableSelection::Incomplete(only) = which {
        let finished = backfill::finished(conn)?;
        let missed = missed::list(conn)?;
        tables.retain(|table| only.is_none_or(|only| only.eq_ignore_ascii_case(table)));
        tables.retain(|table| !finished.contains(table) || missed.iter().any(|missed| missed.table == *table));
    }
    Ok(tables)
}

/// Backfills `tables` in turn and shows the progress. A table that cannot be backfilled is skipped.
///
/// # Errors
/// Fails if the database or the daemon is unavailable.
fn run(context: &Context, tables: &[String], kind: BackfillKind, dry_run: bool) -> Result<Vec<TableResult>, CliError> {
    let conn = direct::open(context.database())?;
    let mut outcomes = Vec::new();
    for table in tables {
        let empty = BackfillProgress { table: table.clone(), event_type: String::new(), rows: 0, finished: false };
        let mut outcome = TableResult { result: empty, skipped: false, detail: String::new(), webhooks: Vec::new() };
        match remaining(&conn, table, kind) {
            Ok(result) => outcome.result = result,
            Err(error) => outcome.skip(error.into())?,
        }
        outcomes.push(outcome);
    }
    drop(conn);
    if dry_run {
        let subscriptions = Subscriptions::read(context)?;
        for outcome in outcomes.iter_mut().filter(|outcome| !outcome.skipped) {
            outcome.webhooks = subscriptions.receivers(&outcome.result.event_type);
        }
        return Ok(outcomes);
    }
    let mut backfill = Backfill::new(context, kind, outcomes.iter().map(|outcome| outcome.result.rows).sum())?;
    for outcome in outcomes.iter_mut().filter(|outcome| !outcome.skipped) {
        backfill.progress.set_message(escape_control(&outcome.result.table));
        if let Err(error) = backfill.run(&mut outcome.result) {
            outcome.skip(error).map_err(|error| with_resume_hint(error, backfill.events))?;
        }
    }
    Ok(outcomes)
}

impl TableResult {
    /// Records an error that concerns this table alone, and returns any other.
    fn skip(&mut self, error: CliError) -> Result<(), CliError> {
        if error.exit != Exit::Failure {
            return Err(error);
        }
        self.skipped = true;
        self.detail = error.message;
        Ok(())
    }
}

fn with_resume_hint(error: CliError, events: i64) -> CliError {
    // The problems of an invalid configuration have been printed already.
    if error.message.is_empty() {
        return error;
    }
    let remedy = if error.exit == Exit::Failure { "" } else { "; run the same command again to continue" };
    let events = count_with(events.unsigned_abs(), "event was", "events were");
    let message = format!("{} ({events} created{remedy})", error.message);
    CliError { message, ..error }
}

fn created_label(dry_run: bool) -> &'static str {
    if dry_run { "would create" } else { "created" }
}

impl TablesReport {
    pub(super) fn find(&self, table: &str) -> Option<&TableResult> {
        self.tables.iter().find(|outcome| outcome.result.table == table)
    }
}

impl Report for TablesReport {
    fn text(&self, out: &mut Output) {
        if self.includes_emit_table {
            out.line(custom_events::describe(self.dry_run));
        }
        if self.tables.is_empty() {
            return out.line(self.if_empty);
        }
        let (skipped, done): (Vec<_>, Vec<_>) = self.tables.iter().partition(|outcome| outcome.skipped);
        out.lines(skipped.iter().map(|outcome| format!("{}: skipped; {}", outcome.result.table, outcome.detail)));
        let events = count(self.tables.iter().map(|outcome| outcome.result.rows.unsigned_abs()).sum(), "event");
        let skipped = if skipped.is_empty() { String::new() } else { format!("; {} skipped", skipped.len()) };
        out.line(format!(
            "{} {events} for {}{skipped}",
            created_label(self.dry_run),
            count(done.len() as u64, "table")
        ));
        out.lines(warn_of_webhooks(done.iter().flat_map(|outcome| &outcome.webhooks)));
    }

    fn exit(&self) -> Exit {
        if self.is_partial { Exit::Partial } else { Exit::Ok }
    }
}

/// Sends the requests of a backfill.
struct Backfill<'a> {
    context: &'a Context,
    session: Session<'a>,
    kind: BackfillKind,
    /// Read once for all tables, because each new connection parses the triggers of every inline capture.
    is_external: bool,
    progress: Progress,
    pacer: Pacer,
    /// Events written so far, for all tables.
    events: i64,
}

impl<'a> Backfill<'a> {
    fn new(context: &'a Context, kind: BackfillKind, rows: i64) -> Result<Self, StoreError> {
        let is_external = direct::read(context.database(), Captures::read)?.is_external();
        let progress = Progress::bar(context, "backfill", rows.unsigned_abs(), "rows").or_lines("backfill", "rows");
        let session = Session::new(context);
        Ok(Self { context, session, kind, is_external, progress, pacer: Pacer::default(), events: 0 })
    }

    /// Backfills `result.table`. Afterwards `result.rows` is the number of events written, also after an error.
    fn run(&mut self, result: &mut BackfillProgress) -> Result<(), CliError> {
        if self.is_external {
            super::from_log::backfill(self.context, &result.table, self.kind, &self.progress)?;
            self.events += result.rows;
            result.finished = true;
            return Ok(());
        }
        result.rows = 0;
        while !result.finished {
            let started = Instant::now();
            let request = Request::CaptureBackfill { table: result.table.clone(), kind: self.kind };
            let BackfillStep { progress: slice, alone, .. } = self.session.change(&request)?;
            self.progress.advance(slice.rows.unsigned_abs());
            self.events += slice.rows;
            *result = BackfillProgress { rows: result.rows + slice.rows, ..slice };
            std::thread::sleep(self.pacer.pause_unless_alone(started.elapsed(), alone));
        }
        Ok(())
    }
}
