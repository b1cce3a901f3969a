//! Finds what a migration has done to our schema objects and captures. An intact schema is checked only once.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rusqlite::Connection;

use super::{InspectCache, Inspector, SettledSchema, last_write};
use crate::types::WithStats;
use outboxd_capture as capture;
use outboxd_capture::declared::Declarations;
use outboxd_capture::inline::health::{self, CaptureProblem, SchemaStamp};
use outboxd_capture::inline::reconcile::{self, requests};
use outboxd_capture::inline::{declared, sidecar};
use outboxd_event::Millis;
use outboxd_setup::dropped_tables;
use outboxd_store::schema::repair;
use outboxd_store::sqlite::error::{Result, chain};
use outboxd_store::suggest;

/// How long a schema must be unchanged before the file is opened to repair it. Opening is a write, which could make the
/// next step of a migration fail.
const DEBOUNCE: Millis = 3_000;

/// How long a repair waits for a schema that keeps changing. After that, its cause is reported too.
const MAX_WAIT: Millis = 10_000;

/// The most warnings about the captures of one file.
const MAX_WARNINGS: usize = 5;

/// A problem in the schema of a file that needs an operator, but does not stop the relay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SchemaWarning {
    DroppedTables(Vec<&'static str>),
    /// Changes to a captured table produce no events.
    Broken(CaptureProblem),
    /// A capture is out of date.
    Drifted(CaptureProblem),
    /// The captures cannot be checked, for this reason.
    Unreadable(String),
}

impl fmt::Display for SchemaWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DroppedTables(tables) => write!(
                f,
                "{} were dropped, possibly by a migration; run `{}` to recreate them",
                tables.join(", "),
                suggest!(DbInit)
            ),
            Self::Broken(CaptureProblem { table, fault }) => write!(f, "changes to {table} produce no events: {fault}"),
            Self::Drifted(CaptureProblem { table, fault }) => {
                write!(f, "the capture of {table} is out of date: {}", fault.with_remedy())
            }
            Self::Unreadable(why) => write!(f, "cannot check the captured tables: {why}"),
        }
    }
}

/// The result of checking one version of a schema.
#[derive(Clone, Debug)]
pub(super) struct SchemaCheck {
    stamp: SchemaStamp,
    updates_captures: bool,
    declarations: Arc<Declarations>,
    /// The latest time at which the schema can have changed.
    changed_at: Millis,
    /// Since when every version of the schema has needed a repair, if this one does.
    damaged_since: Option<Millis>,
    pub(super) warnings: Vec<SchemaWarning>,
}

impl SchemaCheck {
    /// Returns when the daemon should restore missing objects, or update or compare captures, if there is a need.
    pub(super) fn repair_at(&self) -> Option<Millis> {
        self.damaged_since.map(|since| (self.changed_at + DEBOUNCE).min(since + MAX_WAIT))
    }
}

impl InspectCache {
    /// Returns whether the last inspection has found captured tables.
    pub fn has_captures(&self) -> bool {
        self.schema.as_ref().is_some_and(|check| check.stamp.records > Some(0))
    }

    /// Returns the schema of the last inspection, if it is time to restore objects or update captures in it.
    pub fn due_repair(&self, now: Millis) -> Option<SettledSchema> {
        let check = self.schema.as_ref().filter(|check| check.repair_at().is_some_and(|at| at <= now))?;
        let since = |at: Millis| Duration::from_millis(now.abs_diff(at));
        Some(SettledSchema { stamp: check.stamp, age: since(check.changed_at), waited: since(check.damaged_since?) })
    }
}

impl Inspector<'_> {
    /// Returns whether an earlier inspection has checked this version of the schema.
    pub(super) fn has_checked_schema(&self, conn: &Connection) -> Result<bool> {
        let stamp = SchemaStamp::read(conn)?;
        Ok(self.cache.schema.as_ref().is_some_and(|known| known.stamp == stamp))
    }

    pub(super) fn check_schema(&mut self, conn: &Connection) -> Result<SchemaCheck> {
        let stamp = SchemaStamp::read(conn)?;
        let updates_captures = self.settings.updates_captures;
        // A copy of a template has no sidecar file yet. Nothing is written beside a file that is only inspected.
        if self.is_open && self.cache.saved_captures.replace(stamp) != Some(stamp) {
            sidecar::save(conn);
        }
        let known = self.cache.schema.as_ref().filter(|known| known.stamp == stamp);
        // The check of the captures below reports a record that cannot be read.
        let needs_comparison = stamp.records > Some(0) && requests::has_work(conn).unwrap_or(false);
        // The record of a capture can be updated, and a lost one removed, without a change to the stamp.
        let is_final = |known: &&SchemaCheck| {
            known.updates_captures == updates_captures
                && known.declarations == self.settings.declarations
                && known.damaged_since.is_none()
                && !needs_comparison
                && (known.warnings.is_empty() || self.with_stats == WithStats::Never)
        };
        if let Some(known) = known.filter(is_final) {
            return Ok(known.clone());
        }
        let changed_at = known.map(|known| known.changed_at).or_else(|| last_write(self.path));
        let changed_at = changed_at.map_or(self.now, |at| at.min(self.now));
        let since = self.cache.schema.as_ref().and_then(|earlier| earlier.damaged_since).unwrap_or(changed_at);
        let dropped = dropped_tables::missing_tables(conn)?;
        let (needs_repair, warnings) = if dropped.is_empty() {
            let is_overdue = changed_at + DEBOUNCE > since + MAX_WAIT;
            let (is_outdated, warnings) = match check_captures(conn, updates_captures, is_overdue) {
                // Events can still be published if the record of a capture is invalid.
                Err(error) if !error.is_fatal() && !error.is_outage() => {
                    (false, vec![SchemaWarning::Unreadable(chain(&error))])
                }
                checked => checked?,
            };
            let needs_comparison = needs_comparison || reconcile::has_rebuilt_table(conn).unwrap_or(false);
            let is_undeclared = declared::has_work(conn, &self.settings.declarations).unwrap_or(false);
            (is_outdated || is_undeclared || needs_comparison || !repair::missing(conn)?.is_empty(), warnings)
        } else {
            (false, vec![SchemaWarning::DroppedTables(dropped)])
        };
        let damaged_since = needs_repair.then_some(since);
        let declarations = self.settings.declarations.clone();
        let check = SchemaCheck { stamp, updates_captures, declarations, changed_at, damaged_since, warnings };
        Ok(self.cache.schema.insert(check).clone())
    }
}

/// Returns whether the daemon would update or register a capture, and the problems. Those are not reported while an
/// update is pending, unless it `is_overdue`.
fn check_captures(conn: &Connection, may_update: bool, is_overdue: bool) -> Result<(bool, Vec<SchemaWarning>)> {
    let is_outdated = may_update && !capture::inline::outdated(conn)?.is_empty();
    if is_outdated && !is_overdue {
        return Ok((true, Vec::new()));
    }
    let health = health::check(conn, may_update)?;
    let broken = health.broken.into_iter().map(SchemaWarning::Broken);
    let drifted = health.drifted.into_iter().map(SchemaWarning::Drifted);
    Ok((is_outdated || capture::inline::has_unregistered(conn)?, broken.chain(drifted).take(MAX_WARNINGS).collect()))
}
