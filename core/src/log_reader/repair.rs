//! Brings the log and the triggers up to date, in an order that a crash at any point leaves recoverable.

use std::path::Path;

use super::file::ApplicationFile;
use super::{LogReader, WriteFn, random};
use crate::capture::external::Notice;
use crate::capture::external::install::{self, Schema};
use crate::capture::external::job::{Job, Work};
use crate::capture::external::log::{self, Continuity, Marker, Position};
use crate::capture::external::plan::{Circumstances, Plan};
use crate::capture::external::store::{Cursor, Source, State};
use crate::schema::migration_tools;
use crate::sqlite::error::{Result, StoreError};
use crate::suggest;

impl LogReader {
    pub(super) fn repair(
        &mut self,
        file: &mut ApplicationFile,
        state: &State,
        is_settled: bool,
        write: WriteFn<'_>,
    ) -> Result<()> {
        let mut plan = self.plan(file, state, is_settled)?;
        match file.convert() {
            Ok(is_converted) => plan.notices.extend(is_converted.then_some(Notice::Converted)),
            // An application that insists on another journal mode is still captured.
            Err(StoreError::Unsuitable { .. }) if state.cursor.position.is_some() => {}
            Err(error) => return Err(error),
        }
        let restarts_log = plan.installation.marker.is_some();
        self.execute(file, state.cursor, plan, write)?;
        if restarts_log {
            self.schedule.restart_log();
        }
        if is_settled {
            self.schedule.settle();
        }
        Ok(())
    }

    fn plan(&mut self, file: &ApplicationFile, state: &State, is_settled: bool) -> Result<Plan> {
        let snapshot = file.snapshot()?;
        let schema = Schema::read(&snapshot)?;
        let continuity = log::continuity(&snapshot, state.cursor.position)?;
        let former = match &continuity {
            Continuity::Broken(Some(marker)) => self.check_owner(marker, &state.source).map(|()| Some(marker))?,
            _ => None,
        };
        let resumed = match continuity {
            Continuity::Intact { .. } => state.cursor.position,
            Continuity::Pruned(start) => Some(start),
            Continuity::Missing | Continuity::Broken(_) => None,
        };
        let is_foreign =
            |marker: &Marker| marker.owner != state.source.owner && marker.application == state.source.path;
        let before = self.unsettled_schema.take().unwrap_or_default();
        let given = Circumstances {
            declarations: &self.settings.declarations,
            position: resumed.unwrap_or_else(|| Position::start(random())),
            has_gap: !matches!(continuity, Continuity::Intact { .. }),
            is_takeover: former.is_some_and(is_foreign),
            unsettled: (!is_settled).then_some(&before),
        };
        let mut plan = Plan::new(&snapshot, &self.own, &schema, state, &given)?;
        if resumed.is_none() {
            plan.installation.marker = Some(self.next_marker(given.position.log, former, &state.source));
        }
        if continuity == Continuity::Missing {
            let tools = migration_tools::find_for_log(&snapshot)?;
            plan.notices.extend(tools.iter().map(|tool| Notice::Advice(tool.to_string())));
        }
        self.unsettled_schema = (!is_settled).then_some(schema);
        Ok(plan)
    }

    /// Returns the marker of a log that starts anew.
    fn next_marker(&self, log: i64, former: Option<&Marker>, source: &Source) -> Marker {
        let predecessor =
            |former: &Marker| if former.owner == source.owner { former.predecessor } else { Some(former.owner) };
        Marker {
            log,
            owner: source.owner,
            predecessor: former.and_then(predecessor),
            outbox: self.settings.outbox.to_string_lossy().into_owned().into(),
            application: source.path.clone(),
        }
    }

    fn execute(&mut self, file: &ApplicationFile, mut cursor: Cursor, plan: Plan, write: WriteFn<'_>) -> Result<()> {
        let own = &self.own;
        let mut commit = |work| {
            write(Job::new(cursor, work))?;
            // Only this transaction may have been committed since. If another was, the next one is refused.
            cursor = Cursor { revision: cursor.revision + 1, ..Cursor::read(own)? };
            Ok(())
        };
        for aggregate_type in plan.new_types() {
            install::read_versions(&file.conn, aggregate_type, |page| {
                commit(Work::Versions(aggregate_type.into(), page))
            })?;
        }
        let (schema, refused) = if plan.installation.is_empty() {
            let snapshot = file.snapshot()?;
            plan.installation.check(&snapshot)?;
            (Schema::read(&snapshot)?, Vec::new())
        } else {
            commit(Work::Revise(Box::new(plan.revision.clone())))?;
            file.write(|tx| plan.installation.run(tx).and_then(|refused| Ok((Schema::read(tx)?, refused))))?
        };
        // The revision describes this schema, so a power failure must not take it back.
        file.sync()?;
        let (revision, notices) = plan.complete(&schema, refused);
        commit(Work::Revise(Box::new(revision)))?;
        self.notices.extend(notices);
        Ok(())
    }

    /// Refuses a log that another outbox is reading.
    ///
    /// A log is taken over if it came with a copy of the file, or if its outbox is gone. That may only seem so from inside
    /// a container. The former owner then finds itself named as the predecessor, and gives way. One that
    /// starts at the path of its successor is a backup that was restored over it, and takes the log back.
    pub(super) fn check_owner(&self, marker: &Marker, source: &Source) -> Result<()> {
        let is_same_path =
            |a: &Path, b: &Path| a == b || a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b));
        let is_elsewhere = !is_same_path(&marker.outbox, &self.settings.outbox);
        let is_in_use = is_elsewhere && marker.outbox.exists() && is_same_path(&marker.application, &source.path);
        let is_superseded = marker.predecessor == Some(source.owner) && (is_elsewhere || self.has_owned_log);
        if marker.owner == source.owner || !(is_in_use || is_superseded) {
            return Ok(());
        }
        Err(StoreError::Unsuitable {
            path: source.path.clone(),
            why: format!(
                "it is captured by another outbox, {}, and there can be only one; run the daemon on that database, or \
                 end its capture with `{}`, or with `{}` if that file is gone",
                marker.outbox.display(),
                suggest!(DbUninstall, "--database", marker.outbox.display()),
                suggest!(DbUninstall, "--database", source.path.display())
            ),
        })
    }
}
