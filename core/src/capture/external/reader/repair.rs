//! Brings the log and the triggers up to date, in an order that a crash at any point leaves recoverable.

use std::time::Instant;

use super::file::ApplicationFile;
use super::{LogReader, WriteFn, random};
use crate::capture::external::Notice;
use crate::capture::external::install::{self, Installation, Schema};
use crate::capture::external::job::{Job, Work};
use crate::capture::external::log::{self, Continuity, Marker, Position};
use crate::capture::external::plan::{Circumstances, Plan};
use crate::capture::external::store::{Cursor, State};
use crate::outbox::versions;
use crate::schema::{self, migration_tools};
use crate::sqlite::error::{Result, StoreError};
use crate::sqlite::writes::guest::Urgency;

impl LogReader {
    pub(super) fn repair(
        &mut self,
        file: &ApplicationFile,
        state: &State,
        urgency: Urgency,
        is_settled: bool,
        write: WriteFn<'_>,
        now: Instant,
    ) -> Result<()> {
        let plan = self.plan(file, state, is_settled, now)?;
        let restarts_log = plan.installation.marker.is_some();
        self.execute(file, state.cursor, plan, urgency, write)?;
        if restarts_log {
            self.schedule.restart_log();
        }
        if is_settled {
            self.schedule.settle();
        }
        Ok(())
    }

    fn plan(&mut self, file: &ApplicationFile, state: &State, is_settled: bool, now: Instant) -> Result<Plan> {
        let snapshot = file.snapshot()?;
        let schema = Schema::read(&snapshot)?;
        if self.schema.as_ref().is_some_and(|known| known.has_version_of_another(&schema)) {
            // SQLite goes by the version too, so only a new connection sees the restored schema.
            return Err(StoreError::Replaced { path: file.path().into() });
        }
        self.stability.observe(&schema, now);
        let continuity = log::continuity(&snapshot, state.cursor.position)?;
        let former = continuity.marker();
        if let Some(marker) = former {
            self.check_owner(marker, &state.source)?;
        }
        let resumed = match continuity {
            Continuity::Intact { .. } => state.cursor.position,
            Continuity::Pruned { start, .. } => Some(start),
            Continuity::Missing | Continuity::Broken(_) => None,
        };
        let is_foreign =
            |marker: &Marker| marker.owner != state.source.owner && marker.application == state.source.path;
        let given = Circumstances {
            declarations: &self.settings.declarations,
            position: resumed.unwrap_or_else(|| Position::start(random())),
            has_gap: !matches!(continuity, Continuity::Intact { .. }),
            is_takeover: former.is_some_and(is_foreign),
            is_stable: &|table, is_captured| is_settled || self.stability.is_stable(table, is_captured, now),
            is_permanent: &|table| self.stability.permanent_at(table).is_some_and(|at| at <= now),
        };
        let mut plan = Plan::new(&snapshot, &self.own, &schema, state, &given)?;
        if schema.is_blank() {
            return Ok(plan);
        }
        if resumed.is_none() || former.is_some_and(|marker| self.has_moved(marker)) {
            plan.installation.marker = Some(self.marker(given.position.log, former, &state.source));
        }
        if continuity == Continuity::Missing {
            let tools = migration_tools::find_for_log(&snapshot)?;
            plan.notices.extend(tools.iter().map(|tool| Notice::Advice(tool.to_string())));
        }
        Ok(plan)
    }

    fn execute(
        &mut self,
        file: &ApplicationFile,
        mut cursor: Cursor,
        plan: Plan,
        urgency: Urgency,
        write: WriteFn<'_>,
    ) -> Result<()> {
        let own = &self.own;
        let mut commit = |work| {
            write(Job::new(cursor, work))?;
            // Only this transaction may have been committed since. If another was, the next one is refused.
            cursor = Cursor { revision: cursor.revision + 1, ..Cursor::read(own)? };
            Ok(())
        };
        for aggregate_type in plan.new_types() {
            versions::read_pages(&file.conn, aggregate_type, |page| {
                commit(Work::Versions(aggregate_type.into(), page))
            })?;
        }
        let mut installed = Installed { version: plan.installation.schema, refused: Vec::new() };
        if !plan.installation.is_empty() {
            commit(Work::Revise(Box::new(plan.revision.clone())))?;
            installed.run(file, &plan.installation, urgency)?;
        }
        let snapshot = file.snapshot()?;
        install::check_version(&snapshot, installed.version)?;
        let schema = Schema::read(&snapshot)?;
        drop(snapshot);
        // The revision describes this schema, so a power failure must not take it back.
        file.sync()?;
        let (revision, notices) = plan.complete(&schema, installed.refused);
        commit(Work::Revise(Box::new(revision)))?;
        self.notices.extend(notices);
        Ok(())
    }
}

/// What an installation has done so far.
struct Installed {
    /// The schema version after its last transaction.
    version: i64,
    /// Each table that did not take its triggers, with the reason.
    refused: Vec<(String, String)>,
}

impl Installed {
    fn run(&mut self, file: &ApplicationFile, installation: &Installation, urgency: Urgency) -> Result<()> {
        file.with_writer(urgency, |writer| {
            for part in 0..installation.parts() {
                let (refused, version) = writer.write(|tx| {
                    install::check_version(tx, self.version)?;
                    let refused = installation.run(tx, part)?;
                    file.ensure_in_place()?;
                    Ok((refused, schema::cookie(tx)?))
                })?;
                self.refused.extend(refused);
                self.version = version;
            }
            Ok(())
        })
    }
}
