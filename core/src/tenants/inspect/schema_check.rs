//! Finds what a migration has done to our schema objects and captures. An intact schema is checked only once.

use std::time::Duration;

use rusqlite::Connection;

use super::{InspectCache, Inspector, SettledSchema, last_write};
use crate::capture;
use crate::event::Millis;
use crate::maintenance::dropped_tables;
use crate::schema::{self, repair};
use crate::sqlite::error::{Result, chain};
use crate::suggest;
use crate::tenants::types::WithStats;

/// How long a schema must be unchanged before the file is opened to repair it. Opening is a write, which could make the
/// next step of a migration fail.
const DEBOUNCE: Millis = 3_000;

/// The most warnings about the captures of one file.
const MAX_WARNINGS: usize = 5;

/// The result of checking one version of a schema.
#[derive(Clone, Debug)]
pub(super) struct SchemaCheck {
    version: i64,
    updates_captures: bool,
    /// The latest time at which the schema can have changed.
    changed_at: Millis,
    /// When the daemon should restore missing objects or update captures, if there is a need.
    pub(super) repair_at: Option<Millis>,
    pub(super) has_dropped_tables: bool,
    pub(super) warnings: Vec<String>,
}

impl InspectCache {
    /// Returns the schema of the last inspection, if it is time to restore objects or update captures in it.
    pub fn due_repair(&self, now: Millis) -> Option<SettledSchema> {
        let check = self.schema.as_ref().filter(|check| check.repair_at.is_some_and(|at| at <= now))?;
        Some(SettledSchema { version: check.version, age: Duration::from_millis(now.abs_diff(check.changed_at)) })
    }
}

impl Inspector<'_> {
    /// Returns whether an earlier inspection has checked this version of the schema.
    pub(super) fn has_checked_schema(&self, conn: &Connection) -> Result<bool> {
        let version = schema::cookie(conn)?;
        Ok(self.cache.schema.as_ref().is_some_and(|known| known.version == version))
    }

    pub(super) fn check_schema(&mut self, conn: &Connection) -> Result<SchemaCheck> {
        let (version, updates_captures) = (schema::cookie(conn)?, self.settings.updates_captures);
        let known = self.cache.schema.as_ref().filter(|known| known.version == version);
        // The record of a capture can be updated or removed without a change to the schema.
        let is_final = |known: &&SchemaCheck| {
            known.updates_captures == updates_captures
                && known.repair_at.is_none()
                && (known.warnings.is_empty() || self.with_stats == WithStats::Never)
        };
        if let Some(known) = known.filter(is_final) {
            return Ok(known.clone());
        }
        let changed_at = known.map(|known| known.changed_at).or_else(|| last_write(self.path));
        let changed_at = changed_at.map_or(self.now, |at| at.min(self.now));
        let dropped = dropped_tables::missing_tables(conn)?;
        let (needs_repair, warnings) = if dropped.is_empty() {
            let (is_outdated, warnings) = match check_captures(conn, updates_captures) {
                // Events can still be published if the record of a capture is invalid.
                Err(error) if !error.is_fatal() && !error.is_outage() => {
                    (false, vec![format!("cannot check the captured tables: {}", chain(&error))])
                }
                checked => checked?,
            };
            (is_outdated || !repair::missing(conn)?.is_empty(), warnings)
        } else {
            let names = dropped.join(", ");
            (
                false,
                vec![format!(
                    "{names} were dropped, possibly by a migration; run `{init}` to recreate them",
                    init = suggest!(DbInit)
                )],
            )
        };
        let check = SchemaCheck {
            version,
            updates_captures,
            changed_at,
            repair_at: needs_repair.then_some(changed_at + DEBOUNCE),
            has_dropped_tables: !dropped.is_empty(),
            warnings,
        };
        Ok(self.cache.schema.insert(check).clone())
    }
}

/// Returns whether the daemon would update a capture, and otherwise the problems that it leaves to an operator.
fn check_captures(conn: &Connection, may_update: bool) -> Result<(bool, Vec<String>)> {
    if may_update && !capture::outdated(conn)?.is_empty() {
        return Ok((true, Vec::new()));
    }
    let mut broken = capture::gaps(conn)?;
    broken.retain(|gap| !gap.overtaken);
    let mut drifted = capture::list(conn)?;
    // A capture that does not follow its table is expected to differ from it.
    drifted.retain(|capture| {
        capture.state != "ok" && (capture.follow || !may_update) && broken.iter().all(|gap| gap.table != capture.table)
    });
    let broken = broken.iter().map(|gap| format!("changes to {} produce no events: {}", gap.table, gap.description));
    let drifted =
        drifted.iter().map(|capture| format!("the capture of {} is out of date: {}", capture.table, capture.detail));
    Ok((false, broken.chain(drifted).take(MAX_WARNINGS).collect()))
}
