//! What commands read about a capture from another file, and what they change in it.
//!
//! outboxd's file records the path of the application's, so none of this needs the configuration.

use std::path::{Path, PathBuf};

use rusqlite::{Connection, Transaction};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::read_only::Unattended;
use crate::capture::common::backfill::{BackfillKind, BackfillPosition, BackfillProgress, BackfillRows};
use crate::capture::common::cursor;
use crate::capture::common::identity::Hold;
use crate::capture::common::markers::{Scan, Start};
use crate::capture::common::overview::{self, CaptureDrift, CaptureOverview};
use crate::capture::common::published::{PublishedTable, PublishedTables};
use crate::capture::common::report::CaptureInfo;
use crate::capture::common::spec::CaptureSpec;
use crate::capture::common::table::{self, split_rejection};
use crate::capture::common::warnings::{self, ColumnWarning};
use crate::capture::external::application;
use crate::capture::external::emit::report::EmitTableStatus;
use crate::capture::external::log::emit_table::{EmitTable, LOG_OP};
use crate::capture::external::log::install::{self, Schema};
use crate::capture::external::log::triggers::sample_triggers;
use crate::capture::external::log::{self, Continuity, emit_table, layout};
use crate::capture::external::restore::{restored, returned};
use crate::capture::external::store::comparison::{Comparison, Pass, Priority, Purpose};
use crate::capture::external::store::event_kind::EventKind;
use crate::capture::external::store::verified::Verified;
use crate::capture::external::store::{self, Record, State, read_sets};
use crate::event::time;
use crate::outbox::audit;
use crate::sqlite::connection::FileIdentity;
use crate::sqlite::error::{Result, Step, StoreError, chain};
use crate::sqlite::guest::{GuestReader, Locking, Snapshot};
use crate::sqlite::sql_text::quote;
use crate::sqlite::statements::CachedStatements;
use crate::suggest;
use crate::suggestion::spelling::did_you_mean;
use crate::text::count_with;

/// The captures from another file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ExternalCaptures {
    /// The application's file.
    pub database: String,
    /// The capture has no triggers, and finds changes by comparison. Absent if false.
    #[serde(rename = "read_only", skip_serializing_if = "std::ops::Not::not")]
    pub is_read_only: bool,
    /// The number of its tables that are captured.
    pub tables: u64,
    /// The types of the captured queries. The lists below have a query under its type. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub queries: Vec<String>,
    /// The tables that are being compared with their last events, or wait for that.
    pub comparing: Vec<ComparisonProgress>,
    /// What the comparisons of each captured table have found.
    pub verified: Vec<TableVerification>,
    /// The tables of which webhooks may have received later rows than a restore has brought back, until their next
    /// backfill.
    pub receivers_ahead: Vec<String>,
    /// The erased rows that a comparison has found again, as `TYPE/ID`, until their next erasure. At most 100.
    pub erased_rows_returned: Vec<String>,
    /// Present if the file has the table `outboxd_emit`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub emit_table: Option<EmitTableStatus>,
}

impl ExternalCaptures {
    /// Returns, for example, "3 tables and 1 query".
    pub fn describe_count(&self) -> String {
        count_captures(self.tables, self.queries.len() as u64)
    }
}

/// Counts tables and queries, and leaves out a kind of which there is none.
pub fn count_captures(tables: u64, queries: u64) -> String {
    let of_tables = count_with(tables, "table", "tables");
    let of_queries = count_with(queries, "query", "queries");
    match (tables, queries) {
        (_, 0) => of_tables,
        (0, _) => of_queries,
        _ => format!("{of_tables} and {of_queries}"),
    }
}

/// What the comparisons of a table with its events have found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TableVerification {
    /// The name of the table.
    pub table: String,
    /// When a comparison has last ended. Null before the first.
    pub verified_at: Option<String>,
    /// The changes that its triggers have missed without a sign, and that got their events from a verification.
    pub unlogged: u64,
    /// The rows that have no events, because their key is NULL or has the same id as another.
    pub without_key: u64,
    /// Why the table cannot be compared, and what to do. Empty if it can.
    pub failure: String,
    /// It is a query. Absent if false.
    #[serde(rename = "query", skip_serializing_if = "std::ops::Not::not")]
    pub is_query: bool,
}

impl TableVerification {
    /// Returns why the events may not give the table, and what to do.
    pub fn doubt(&self) -> Option<String> {
        if !self.is_doubtful() {
            return None;
        }
        if !self.failure.is_empty() {
            return Some(self.failure.clone());
        }
        Some(format!(
            "{} no events, because the key is NULL or has the id of another row; change the keys, or set key = \
             [\"rowid\"] in a [[capture.table]] with name = {:?}",
            count_with(self.without_key, "row has", "rows have"),
            self.table
        ))
    }

    pub fn is_doubtful(&self) -> bool {
        self.without_key > 0 || !self.failure.is_empty()
    }
}

/// How far the comparison of a table has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ComparisonProgress {
    /// The name of the table.
    pub table: String,
    /// The rows that have been read.
    pub rows: u64,
    /// The rows that the table is known to have. Null while it is read for the first time.
    pub total: Option<u64>,
    /// The events that the comparison has written.
    pub events: u64,
}

/// Returns the file of the outbox that captures from this database, if there is one. A copy of a captured file has its
/// log, but no outbox.
pub fn outbox_path(application: &Connection) -> Result<Option<PathBuf>> {
    let marker = log::marker(application)?.map(|(marker, _)| marker);
    Ok(marker
        .filter(|marker| FileIdentity::from_path(&marker.application) == file_of(application))
        .map(|marker| marker.outbox))
}

/// Returns the path that the outbox of a captured file had, also in a copy of that file.
pub fn recorded_outbox(application: &Connection) -> Result<Option<PathBuf>> {
    Ok(log::marker(application)?.map(|(marker, _)| marker.outbox))
}

/// Returns whether a captured file has an outbox of its own with pending events. That needs a daemon of its own.
pub fn has_pending_events(application: &Connection) -> bool {
    const SQL: &str = "SELECT 1 FROM outbox_events WHERE status = 'pending' AND EXISTS (SELECT 1 FROM outboxd_meta)";
    application.exists(SQL, []).unwrap_or(false)
}

/// Refuses to capture no table, unless that leaves the emit table to deliver and removes no capture.
///
/// # Errors
/// [`StoreError::Refused`] with the reason, or an error of one of the files.
pub fn require_only_emit_table(application: &Path, outbox: Option<&Connection>) -> Result<()> {
    let refused = |why: String| Err(StoreError::Refused(format!("no table is declared, {why}")));
    let schema = if application.exists() {
        application::read(application, Locking::AsLastResort, |snapshot| Schema::read(snapshot))?
    } else {
        Schema::default()
    };
    let report = outbox.map(Report::read).transpose()?.flatten();
    let has_records = report.is_some_and(|report| report.records().next().is_some());
    let has_triggers = schema.log_triggers().iter().any(|name| *name != emit_table::trigger_name());
    let shown = application.display();
    if has_records || has_triggers {
        refused(format!(
            "but tables of {shown} are captured; repeat the --capture flags, or end those captures with --capture \
             outboxd_emit"
        ))
    } else if schema.emit_table == EmitTable::Missing {
        refused(format!(
            "and {shown} has no table outboxd_emit; add --capture TABLE, --capture '*' for all, or --capture outboxd_emit \
             for custom events alone"
        ))
    } else {
        Ok(())
    }
}

fn file_of(conn: &Connection) -> Option<FileIdentity> {
    FileIdentity::from_path(Path::new(conn.path()?))
}

/// Describes an error of a capture so that it names the application's file.
pub fn describe_failure(error: &StoreError, path: &Path) -> String {
    match error {
        StoreError::Unsuitable { .. } | StoreError::NotADatabase { .. } | StoreError::NoAccess { .. } => chain(error),
        _ => format!("while capturing {}: {}", path.display(), chain(error)),
    }
}

/// The state for the views of a database that captures from another file.
pub struct Report {
    state: State,
}

impl Report {
    pub(crate) fn read(own: &Connection) -> Result<Option<Self>> {
        Ok(State::read(own, None)?.map(|state| Self { state }))
    }

    pub fn application_path(&self) -> &Path {
        &self.state.source.path
    }

    pub fn is_read_only(&self) -> bool {
        self.state.source.is_read_only()
    }

    /// Returns the path at which the outbox of a read-only capture was last used.
    pub fn read_only_outbox(&self) -> Option<&Path> {
        self.state.source.read_only_outbox.as_deref()
    }

    pub fn locking(&self) -> Locking {
        self.state.source.locking()
    }

    /// See [`application::read`].
    pub fn read_application<T>(&self, job: impl FnMut(&Snapshot<'_>) -> Result<T>) -> Result<T> {
        application::read(self.application_path(), self.locking(), job)
    }

    pub fn unattended(&self, application: &Connection) -> Result<Unattended> {
        Unattended::read(application, &Schema::read(application)?, &self.state.source)
    }

    pub(crate) fn has_unattended_triggers(&self) -> Result<bool> {
        if application::is_missing_or_empty(self.application_path()) {
            return Ok(false);
        }
        Ok(self.read_application(|snapshot| self.unattended(snapshot))?.has_triggers)
    }

    fn progress(&self, own: &Connection, id: i64, comparison: &Comparison) -> Result<ComparisonProgress> {
        let known = store::known_rows(own, id)?.unsigned_abs();
        let findings = comparison.findings;
        let is_past_known_rows = known <= findings.rows && matches!(comparison.pass, Pass::Table(_));
        let is_first = comparison.is_baseline() || is_past_known_rows;
        let table = self.state.records.get(&id).map(|record| record.table.clone()).unwrap_or_default();
        Ok(ComparisonProgress {
            table,
            rows: findings.rows,
            total: (!is_first).then_some(known),
            events: findings.events(),
        })
    }

    fn verification(&self, own: &Connection, id: i64, record: &Record) -> Result<TableVerification> {
        let Verified { at, unlogged, without_key } = Verified::read(own, id)?;
        let mut failure = self.state.comparison(id).and_then(|comparison| comparison.failure.clone());
        if failure.is_none() && record.query.is_some() {
            failure = read_sets::describe_faults(own, id)?;
        }
        Ok(TableVerification {
            table: record.table.clone(),
            verified_at: at.map(time::rfc3339),
            unlogged,
            without_key,
            failure: failure.unwrap_or_default(),
            is_query: record.query.is_some(),
        })
    }

    pub fn summary(&self, own: &Connection) -> Result<ExternalCaptures> {
        let is_active = |record: &Record| record.definition.is_some();
        let comparing = self.state.active_comparisons();
        let active = self.state.sorted().into_iter().filter(|(_, record)| is_active(record));
        let verified = active.map(|(id, record)| self.verification(own, id, record)).collect::<Result<Vec<_>>>()?;
        let queries = Vec::from_iter(self.state.queries().iter().map(|(_, record, _)| record.table.clone()));
        Ok(ExternalCaptures {
            database: self.application_path().display().to_string(),
            is_read_only: self.is_read_only(),
            tables: (verified.len() - queries.len()) as u64,
            queries,
            comparing: comparing.map(|(id, comparison)| self.progress(own, *id, comparison)).collect::<Result<_>>()?,
            verified,
            receivers_ahead: Vec::new(),
            erased_rows_returned: returned::list(own)?,
            emit_table: self.state.source.has_emit_table.then(|| EmitTableStatus::read(own)).transpose()?,
        })
    }

    /// Returns the tables, and the types of the queries, whose triggers are in place.
    pub fn tables(&self) -> Vec<String> {
        self.captured().map(|record| record.table.clone()).collect()
    }

    fn records(&self) -> impl Iterator<Item = &Record> {
        self.state.sorted().into_iter().map(|(_, record)| record)
    }

    /// Returns the records whose triggers are in place.
    fn captured(&self) -> impl Iterator<Item = &Record> {
        self.records().filter(|record| record.definition.is_some())
    }

    /// Returns the captured tables whose webhooks may have later events than the restored outbox.
    pub(crate) fn receivers_ahead(&self, own: &Connection) -> Result<Vec<String>> {
        restored::unsettled(own, self.captured())
    }

    /// Returns the tables that need a backfill.
    pub fn missed(&self) -> Vec<String> {
        self.captured().filter(|record| record.has_missed).map(|record| record.table.clone()).collect()
    }

    /// Returns each captured table with its record, as in `outboxd_captures`.
    pub(crate) fn records_as_json(&self) -> impl Iterator<Item = (String, String)> {
        self.captured().map(|record| (record.table.clone(), record.spec.to_json()))
    }

    /// Returns each captured table with its options.
    pub(crate) fn specs(&self) -> Vec<(String, CaptureSpec)> {
        let tables = self.captured().filter(|record| record.query.is_none());
        tables.map(|record| (record.table.clone(), record.spec.clone())).collect()
    }

    /// Ends the scan of an earlier resync, and returns the table's options and the names in its events.
    pub(crate) fn start_resync(&self, tx: &Transaction<'_>, table: &str) -> Result<(CaptureSpec, Start)> {
        let (id, record) = self.find_table(table)?;
        if let Some(unfinished) = self.state.comparison(id).filter(|comparison| comparison.resync.is_some()) {
            let mut comparison = unfinished.clone();
            comparison.resync = None;
            store::save_comparison(tx, id, Some(&comparison))?;
            store::fence(tx)?;
        }
        let layout = self.state.layouts.get(&record.layout);
        let layout = layout.ok_or_else(|| StoreError::Refused(format!("{table} is not captured yet")))?;
        Ok((record.spec.clone(), layout.names()))
    }

    fn fault(&self, record: &Record) -> Option<String> {
        const GONE: &str = "the table is gone; if it comes back, it is compared with what it had";
        let why = if record.query.is_some() { "its tables are getting their triggers" } else { GONE };
        let gone = record.definition.is_none().then_some(why);
        self.skip_reason(record).or(gone).map(String::from)
    }

    /// Returns whether a table waits because it may be part of a rebuild.
    pub fn is_held_as_temporary(&self, table: &str) -> bool {
        let hold = self.state.survey.as_ref().and_then(|survey| survey.held.get(table));
        matches!(hold, Some(Hold::Temporary { .. }))
    }

    fn skip_reason(&self, record: &Record) -> Option<&str> {
        let mut skipped = self.state.survey.iter().flat_map(|survey| &survey.skipped);
        let skipped = skipped.find(|skipped| skipped.table.eq_ignore_ascii_case(&record.label()))?;
        Some(&skipped.reason)
    }

    pub(crate) fn list(&self, own: &Connection) -> Result<Vec<CaptureInfo>> {
        let path = self.application_path();
        let missing = (path.try_exists().ok() == Some(false)).then(|| format!("{} does not exist", path.display()));
        let describe = |(id, record): (i64, &Record)| {
            let verification = self.verification(own, id, record)?;
            let fault = missing.clone().or(self.fault(record));
            let mut info = CaptureInfo::new(record.table.clone(), record.spec.clone(), fault);
            if info.detail.is_empty() {
                info.detail = verification.doubt().unwrap_or_default();
            }
            if let Some(query) = &record.query {
                info.query = Some(query.info());
                info.published.clone_from(&record.spec.columns);
            }
            Ok(CaptureInfo { verified_at: verification.verified_at, ..info })
        };
        self.state.sorted().into_iter().map(describe).collect()
    }

    pub(crate) fn overview(&self, own: &Connection) -> Result<Vec<CaptureOverview>> {
        let describe = |(id, record): (i64, &Record)| {
            let backfill = match self.state.comparison(id) {
                Some(comparison @ Comparison { backfill: Some(kind), .. }) => {
                    let ComparisonProgress { rows, total, .. } = self.progress(own, id, comparison)?;
                    let kind = if *kind == EventKind::Updated { BackfillKind::Updated } else { BackfillKind::Snapshot };
                    let percent = total.map(|total| (rows * 100 / total.max(1)).min(99) as u8);
                    let rows = total.map(|total| BackfillRows { done: rows.cast_signed(), total: total.cast_signed() });
                    BackfillPosition::Unfinished { kind, rows, percent }
                }
                _ => BackfillPosition::NotStarted,
            };
            let Record { table, spec, has_missed, .. } = record;
            let mut fault = self.fault(record);
            if fault.is_none() && record.query.is_some() {
                fault = self.verification(own, id, record)?.doubt();
            }
            Ok(CaptureOverview {
                table: table.clone(),
                aggregate_type: spec.aggregate_type.clone(),
                image: spec.image,
                columns: overview::columns(table, spec),
                drift: fault.map(|detail| CaptureDrift { detail, is_refreshable: false }),
                missed: *has_missed,
                backfill,
                query: record.query.as_ref().map(|query| query.info()),
            })
        };
        self.state.sorted().into_iter().map(describe).collect()
    }

    fn find_table(&self, table: &str) -> Result<(i64, &Record)> {
        let (id, record) = self.find(table)?;
        if record.query.is_some() {
            return Err(StoreError::Refused(format!("{table} is a query, and only tables can be copied")));
        }
        Ok((id, record))
    }

    /// Finds a table by its name, or a query by its type. The two may differ only in case.
    fn find(&self, table: &str) -> Result<(i64, &Record)> {
        let named = self.state.sorted().into_iter().filter(|(_, record)| record.table.eq_ignore_ascii_case(table));
        let found = named.min_by_key(|(_, record)| record.table != table);
        let (id, record) = found.ok_or_else(|| {
            let similar = did_you_mean(table, self.records().map(|record| &record.table));
            StoreError::NotFound(format!("{table} is not captured; `{}` shows what is{similar}", suggest!(CaptureList)))
        })?;
        match self.fault(record).filter(|_| record.definition.is_none()) {
            Some(reason) => Err(StoreError::Refused(format!("{table}: {reason}"))),
            None => Ok((id, record)),
        }
    }

    pub(crate) fn published(&self, application: &Connection, tables: &[String]) -> Result<PublishedTables> {
        let describe = |name: &String| {
            let (_, record) = self.find_table(name)?;
            table::trigger_plan(application, &record.table, &record.spec, sample_triggers).map(PublishedTable::from)
        };
        let mut published = tables.iter().map(describe).collect::<Result<Vec<_>>>()?;
        let mut skipped = Vec::new();
        for (name, _) in self.specs().iter().filter(|_| tables.is_empty()) {
            match split_rejection(describe(name))? {
                Ok(table) => published.push(table),
                Err(reason) => skipped.push(format!("{name}: skipped; {reason}")),
            }
        }
        if tables.is_empty() {
            let schema = Schema::read(application)?;
            let awaiting = self.awaiting_triggers(&schema);
            skipped.extend(awaiting.map(|record| format!("{}: skipped; its capture is being updated", record.table)));
        }
        Ok(PublishedTables { tables: published, skipped })
    }

    /// Returns a warning for each table that publishes what may be a secret, for each omitted index, and for each
    /// large table that a query scans.
    pub(crate) fn warnings(&self, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<(String, ColumnWarning)>> {
        let mut reader = GuestReader::with_locking(self.application_path(), self.locking());
        let mut all = Vec::new();
        for record @ Record { table, spec, .. } in self.records().filter(|record| is_wanted(&record.table)) {
            let found = reader.read(|snapshot| {
                if let Some(query) = &record.query {
                    // A table that is gone is reported as the query's fault.
                    return Ok(query.scans.iter().filter_map(|scan| scan.warning(snapshot).ok()?).collect());
                }
                let Ok(plan) = table::trigger_plan(snapshot, table, spec, sample_triggers) else {
                    return Ok(Vec::new());
                };
                let mut found = if self.is_read_only() { Vec::new() } else { warnings::about_indexes(&plan) };
                found.extend(warnings::about_secrets(snapshot, spec, &plan));
                Ok(found)
            })?;
            all.extend(found.into_iter().map(|warning| (record.label(), warning)));
        }
        Ok(all)
    }

    /// Returns the number of rows of the log that have not been read, or `None` if it has a gap.
    pub fn unread(&self, application: &Connection) -> Result<Option<u64>> {
        if self.is_read_only() && !self.state.cursor.follows_log() {
            return Ok(Some(0));
        }
        let position = self.state.cursor.position;
        Ok(match (log::continuity(application, position)?, position) {
            (Continuity::Missing, _) if Schema::read(application)?.is_blank() => Some(0),
            (Continuity::Intact { last, .. }, Some(position)) => Some(last.abs_diff(position.seq)),
            _ => None,
        })
    }

    /// Returns at most how many rows of a table are about to get an event, or `None` if any of them may.
    pub(crate) fn upcoming_events(&self, application: &Connection, table: &str) -> Result<Option<u64>> {
        let sends_rows = |comparison: &Comparison| {
            comparison.priority == Priority::Urgent && comparison.unknown.or(comparison.backfill).is_some()
        };
        let (id, record) = self.find(table)?;
        if self.state.comparison(id).is_some_and(sends_rows) {
            return Ok(None);
        }
        let unread = self.unread(application)?;
        let (Some(1..), Some(position)) = (unread, self.state.cursor.position) else { return Ok(unread) };
        let is_of_other_table = |op: i64| {
            let layout = self.state.layouts.get(&layout::split(op).0);
            op == LOG_OP || layout.is_some_and(|layout| layout.aggregate_type() != record.spec.aggregate_type)
        };
        let counts = log::count_by_op(application, position)?.into_iter();
        Ok(Some(counts.filter(|(op, _)| !is_of_other_table(*op)).map(|(_, rows)| rows.unsigned_abs()).sum()))
    }

    /// Returns whether the log in the application's file is this outbox's, or nobody's. A copy of the outbox does not own
    /// the log of the original.
    pub(crate) fn owns(&self, own: &Connection, application: &Connection) -> Result<bool> {
        let is_elsewhere =
            |outbox: &Path| FileIdentity::from_path(outbox).is_some_and(|file| Some(file) != file_of(own));
        let marker = log::marker(application)?;
        Ok(marker.is_none_or(|(marker, _)| marker.owner == self.state.source.owner && !is_elsewhere(&marker.outbox)))
    }

    /// Returns the captured tables that the application has changed since the daemon last looked.
    pub fn outdated(&self, application: &Connection) -> Result<Vec<String>> {
        let schema = Schema::read(application)?;
        let has_changed =
            |record: &&Record| record.definition.is_some() && record.definition != record.definition_in(&schema);
        let changed = self.records().filter(has_changed).chain(self.awaiting_triggers(&schema));
        Ok(changed.map(|record| record.table.clone()).collect())
    }

    /// Returns the records of the tables that the daemon has planned new triggers for, which are not in place yet.
    fn awaiting_triggers<'a>(&'a self, schema: &'a Schema) -> impl Iterator<Item = &'a Record> {
        self.records().filter(|record| {
            let is_wanted = !record.is_undeclared && record.query.is_none() && self.skip_reason(record).is_none();
            is_wanted && record.definition.is_none() && schema.definition(&record.table).is_some()
        })
    }

    /// Counts the rows that a backfill of `table` would write.
    pub(crate) fn backfill_size(&self, own: &Connection, table: &str, kind: BackfillKind) -> Result<BackfillProgress> {
        const STEP: &str = "count the rows of a captured table";
        let (id, Record { table, spec, query, .. }) = self.find(table)?;
        if query.is_some() {
            let event_type = format!("{table}.{}", event_kind(kind).as_str());
            return Ok(BackfillProgress {
                table: table.clone(),
                event_type,
                rows: store::known_rows(own, id)? - read_sets::count_hashed_faults(own, id)?,
                finished: false,
            });
        }
        let plan =
            self.read_application(|application| table::trigger_plan(application, table, spec, sample_triggers))?;
        let sql = format!("SELECT count(*) FROM {} AS x NOT INDEXED WHERE {}", quote(table), cursor::has_key(&plan));
        let counted = self.read_application(|application| {
            cursor::substitute_collations(application).step(STEP)?;
            application.query_row(&sql, [], |row| row.get(0)).step(STEP)
        });
        let rows = match counted {
            // Without a lock, the count of a large table may never fit between two commits.
            Err(StoreError::Busy(_)) if self.is_read_only() => store::known_rows(own, id)?,
            counted => counted?,
        };
        Ok(BackfillProgress { table: table.clone(), event_type: kind.event_type(&plan), rows, finished: false })
    }

    /// Returns how many rows the backfill of `table` has read, or `None` if there is none.
    pub fn backfilled_rows(&self, table: &str) -> Result<Option<u64>> {
        let comparison = self.state.comparison(self.find(table)?.0).filter(|comparison| comparison.backfill.is_some());
        check_readable(table, comparison)?;
        Ok(comparison.map(|comparison| comparison.findings.rows))
    }
}

fn event_kind(kind: BackfillKind) -> EventKind {
    if kind == BackfillKind::Updated { EventKind::Updated } else { EventKind::Snapshot }
}

/// Fails if the comparison that a command waits for has been set aside.
fn check_readable(table: &str, comparison: Option<&Comparison>) -> Result<()> {
    match comparison.and_then(|comparison| comparison.failure.as_ref()) {
        Some(why) => Err(StoreError::Refused(format!("{table}: {why}"))),
        None => Ok(()),
    }
}

/// Makes the reader compare all tables, if another file is captured.
pub(crate) fn request_verification(tx: &Transaction<'_>) -> Result<()> {
    let Some(report) = Report::read(tx)? else { return Ok(()) };
    for (id, _) in report.state.sorted() {
        store::begin_comparison(tx, id, Purpose::Verification)?;
    }
    store::fence(tx)
}

/// Makes the reader write an event for every row of a table, unless it is doing so already.
pub fn request_backfill(tx: &Transaction<'_>, actor: &str, table: &str, kind: BackfillKind) -> Result<()> {
    let report = Report::read(tx)?.ok_or_else(|| StoreError::NotFound("no other file is captured".into()))?;
    let (id, record) = report.find(table)?;
    let kind = event_kind(kind);
    let unfinished = report.state.comparison(id);
    if unfinished.is_some_and(|comparison| comparison.backfill == Some(kind) && comparison.failure.is_none()) {
        return Ok(());
    }
    store::begin_comparison(tx, id, Purpose::Backfill(kind))?;
    store::fence(tx)?;
    audit::write(tx, actor, "capture backfill", &record.table, "begun")
}

/// Hands a scan that `is_new` to the reader. Returns the number of its events so far, or `None` once it has ended.
pub(crate) fn continue_resync(tx: &Transaction<'_>, scan: &Scan, is_new: bool) -> Result<Option<u64>> {
    let report = Report::read(tx)?.ok_or_else(|| StoreError::NotFound("no other file is captured".into()))?;
    let (id, _) = report.find(&scan.end.table)?;
    let unfinished = report.state.comparison(id);
    if is_new {
        store::begin_comparison(tx, id, Purpose::Resync(scan.clone()))?;
        store::fence(tx)?;
        return Ok(Some(0));
    }
    check_readable(&scan.end.table, unfinished)?;
    Ok(unfinished.and_then(|comparison| comparison.resync.as_ref()).map(|resync| resync.end.rows))
}

/// Returns the kind and the name of each of our objects in the application's file, in the order of their removal.
pub(crate) fn objects(application: &Connection) -> Result<Vec<(&'static str, String)>> {
    let triggers = Schema::read(application)?.log_triggers().into_iter().map(|name| ("trigger", name));
    let mut objects = Vec::from_iter(triggers);
    if log::exists(application)? {
        objects.push(("table", log::TABLE.into()));
    }
    Ok(objects)
}

/// Drops the triggers. The daemon creates them again, and compares the tables.
pub fn drop_triggers(tx: &Transaction<'_>) -> Result<()> {
    install::drop_triggers(tx, &Schema::read(tx)?.log_triggers())
}

/// Removes the triggers and the log from the application's file.
pub(crate) fn uninstall(tx: &Transaction<'_>) -> Result<()> {
    drop_triggers(tx)?;
    tx.execute_batch("DROP TABLE IF EXISTS outboxd_changes").step("remove the change log")
}
