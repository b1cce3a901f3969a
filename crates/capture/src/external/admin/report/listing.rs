//! Describes each captured table and query: its options, its state and its warnings.

use rusqlite::Connection;

use super::{ComparisonProgress, Report};
use crate::common::backfill::{BackfillKind, BackfillPosition, BackfillRows};
use crate::common::overview::{self, CaptureDrift, CaptureOverview};
use crate::common::published::{PublishedTable, PublishedTables};
use crate::common::report::CaptureInfo;
use crate::common::table::{self, split_rejection};
use crate::common::warnings::{self, ColumnWarning};
use crate::external::log::install::Schema;
use crate::external::log::triggers::sample_triggers;
use crate::external::query::{admission, cost};
use crate::external::store::Record;
use crate::external::store::comparison::Comparison;
use crate::external::store::event_kind::EventKind;
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::guest::GuestReader;

impl Report {
    pub(crate) fn list(&self, own: &Connection) -> Result<Vec<CaptureInfo>> {
        let path = self.application_path();
        let missing = (path.try_exists().ok() == Some(false)).then(|| format!("{} does not exist", path.display()));
        let describe = |(id, record): (i64, &Record)| {
            let verification = self.verification(own, id, record)?;
            let fault = missing.clone().or(self.fault(record));
            let mut info = CaptureInfo::new(record.table.clone(), record.spec.clone(), fault);
            if info.detail.is_empty() {
                info.detail = verification.problem().unwrap_or_default();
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
                fault = self.verification(own, id, record)?.problem();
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

    /// Describes what the named `tables` publish. If no table is named, describes every captured table, and skips the
    /// tables that cannot be described.
    pub(crate) fn published(&self, application: &Connection, tables: &[String]) -> Result<PublishedTables> {
        let describe = |name: &String| {
            let (_, record) = self.find_table(name)?;
            let (spec, plan) = table::resolve(application, &record.table, &record.spec, sample_triggers)?;
            Ok(PublishedTable::new(spec, plan))
        };
        let mut published = tables.iter().map(describe).collect::<Result<Vec<_>>>()?;
        let mut skipped = Vec::new();
        if tables.is_empty() {
            for (name, _) in &self.specs() {
                match split_rejection(describe(name))? {
                    Ok(table) => published.push(table),
                    Err(reason) => skipped.push(format!("{name}: skipped; {reason}")),
                }
            }
            let schema = Schema::read(application)?;
            let awaiting = self.awaiting_triggers(&schema);
            skipped.extend(awaiting.map(|record| format!("{}: skipped; its capture is being updated", record.table)));
        }
        Ok(PublishedTables { tables: published, skipped })
    }

    /// Returns a warning for each table that publishes what may be a secret, for each omitted index, and for each
    /// expensive query.
    pub(crate) fn warnings(&self, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<(String, ColumnWarning)>> {
        let mut reader = GuestReader::with_locking(self.application_path(), self.locking());
        let mut all = Vec::new();
        for record @ Record { table, spec, .. } in self.records().filter(|record| is_wanted(&record.table)) {
            let found = reader.read(|snapshot| {
                if let Some(query) = &record.query {
                    let mut found = cost::warnings(snapshot, query);
                    // A query that cannot be compiled is reported as a fault.
                    found.extend(admission::about_secrets(snapshot, query).unwrap_or_default());
                    return Ok(found);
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
}
