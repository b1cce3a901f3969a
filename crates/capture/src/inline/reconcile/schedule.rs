//! Decides which captures the baseline has, and when their comparisons begin.
//!
//! | A table is compared | [`Cause`] |
//! |---|---|
//! | When it is first captured, which only records its rows | `Verification` |
//! | After any change of the schema, and when its last comparison is old | `Verification` |
//! | When the database has recorded a gap | `Gap` |
//! | When it has another root page, because a rebuild can save the triggers and create them again | `Gap` |
//! | When the database has been restored or reset | `Restore` |

use rusqlite::Connection;

use super::baseline::{self, Cause, Comparison, Phase, SavedCapture};
use super::{Result, STEP, Session, requests, rows};
use crate::inline::record::recorded;
use crate::inline::sidecar;
use outboxd_event::Millis;
use outboxd_store::outbox::generation;
use outboxd_store::schema::{self, meta};
use outboxd_store::sqlite::error::Step;
use outboxd_store::sqlite::statements::CachedStatements;

fn root_page(conn: &Connection, table: &str) -> Result<Option<i64>> {
    const SQL: &str = "SELECT rootpage FROM sqlite_master WHERE type = 'table' AND name = ?1 COLLATE NOCASE";
    Ok(conn.fetch_optional(SQL, [table], |row| row.get(0)).step(STEP)?)
}

/// Returns whether a captured table was rebuilt after the baseline's last step. Writes nothing.
pub fn has_rebuilt_table(conn: &Connection) -> Result<bool> {
    let Some(header) = baseline::read_header(conn)? else { return Ok(false) };
    if header.surveyed == Some(schema::cookie(conn)?) {
        return Ok(false);
    }
    for (table, spec) in recorded(conn)? {
        let saved = header.captures().find(|(_, saved)| saved.aggregate_type == spec.aggregate_type);
        let pages = saved.and_then(|(_, saved)| saved.root_page).zip(root_page(conn, &table)?);
        if pages.is_some_and(|(saved, current)| saved != current) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Session<'_> {
    /// Adds and removes captures, and has them compared, if the schema has changed.
    pub(super) fn survey(&mut self) -> Result<()> {
        let version = schema::cookie(self.conn)?;
        if self.baseline.header.surveyed.replace(version) == Some(version) {
            return Ok(());
        }
        let mut records = recorded(self.conn)?;
        let lost = sidecar::absent(self.conn, &records)?;
        for (table, spec) in &records {
            let index = match self.baseline.header.find(&spec.aggregate_type) {
                Some(index) => index,
                None => self.add_capture(&spec.aggregate_type)?,
            };
            let root_page = root_page(self.conn, table)?;
            let saved = self.baseline.header.capture(index);
            saved.table.clone_from(table);
            let was_rebuilt = saved.root_page.is_some() && saved.root_page != root_page;
            saved.root_page = root_page;
            saved.require_comparison(if was_rebuilt { Cause::Gap } else { Cause::Verification });
        }
        records.extend(lost);
        let mut removed = Vec::new();
        for (index, saved) in self.baseline.header.captures() {
            let is_captured = records.iter().any(|(_, spec)| spec.aggregate_type == saved.aggregate_type);
            // A table that is no longer declared has a gap, and is compared if it is declared again.
            if !is_captured && !requests::has_gap(self.conn, &saved.aggregate_type)? {
                removed.push(index);
            }
        }
        removed.into_iter().try_for_each(|index| self.baseline.remove(index))
    }

    fn add_capture(&mut self, aggregate_type: &str) -> Result<i64> {
        let added_at = self.baseline.header.last_seq.min(generation::highest_seq(self.conn)?);
        let had_pending_events = requests::has_unsettled_events(self.conn, aggregate_type, added_at)?;
        let saved = SavedCapture {
            aggregate_type: aggregate_type.into(),
            added_at,
            had_pending_events,
            ..SavedCapture::default()
        };
        let captures = &mut self.baseline.header.captures;
        let index = captures.iter().position(Option::is_none).unwrap_or(captures.len());
        captures.resize(captures.len().max(index + 1), None);
        captures[index] = Some(saved);
        Ok(index as i64)
    }

    /// Begins the comparisons that are due, and whose triggers are in place.
    pub(super) fn schedule(&mut self, verify_before: Option<Millis>) -> Result<()> {
        let indexes = Vec::from_iter(self.baseline.header.captures().map(|(index, _)| index));
        for index in indexes {
            let saved = self.baseline.header.capture(index);
            let request = meta::BASELINE_GAP.of(&saved.aggregate_type).get(self.conn)?;
            if std::mem::replace(&mut saved.request, request) != request && request.is_some() {
                saved.require_comparison(Cause::Gap);
            }
            if saved.comparison.is_none() && verify_before.is_some_and(|before| saved.compared_at < before) {
                saved.require_comparison(Cause::Verification);
            }
            self.begin_if_due(index)?;
        }
        Ok(())
    }

    fn begin_if_due(&mut self, index: i64) -> Result<()> {
        let saved = self.baseline.header.capture(index);
        let Some(due) = saved.due else { return Ok(()) };
        let aggregate_type = saved.aggregate_type.clone();
        let Some(plan) = self.plan(&aggregate_type)? else { return Ok(()) };
        let began_at = self.baseline.header.last_seq;
        let saved = self.baseline.header.capture(index);
        let columns = rows::labels(&plan);
        // Frequent changes of the schema must not keep a comparison from ending.
        if due == Cause::Verification && saved.comparison.as_ref().is_some_and(|running| running.columns == columns) {
            return Ok(());
        }
        self.baseline.file.execute("DELETE FROM owed WHERE capture = ?1", [index])?;
        let interrupted = saved.comparison.take();
        if interrupted.as_ref().is_some_and(|earlier| earlier.columns != columns) {
            saved.columns = None;
        }
        saved.needs_backfill |= !saved.is_complete && saved.request.is_some();
        saved.due = None;
        saved.pass += 1;
        saved.comparison = Some(Comparison {
            cause: interrupted.map_or(due, |earlier| earlier.cause.max(due)),
            phase: Phase::Reading,
            columns,
            began_at,
            cursor: Vec::new(),
            snapshots: 0,
            deletions: 0,
            erased_rows: Vec::new(),
            failure: None,
        });
        Ok(())
    }

    /// Continues to read the tables whose rows or columns are new to the baseline, and returns whether none is left.
    pub(super) fn read_new_tables(&mut self) -> Result<bool> {
        self.schedule(None)?;
        let reading = self.baseline.header.captures().filter(|(_, saved)| saved.has_new_rows_or_columns());
        for (index, aggregate_type) in
            Vec::from_iter(reading.map(|(index, saved)| (index, saved.aggregate_type.clone())))
        {
            let Some(plan) = self.plan(&aggregate_type)? else { continue };
            if !self.compare_rows(index, &plan)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
