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
        let snapshot = file.snapshot()?;
        let (schema, continuity) = (Schema::read(&snapshot)?, log::continuity(&snapshot, state.cursor.position)?);
        let former = match &continuity {
            Continuity::Broken(marker) => marker.as_ref(),
            _ => None,
        };
        former.map_or(Ok(()), |marker| self.check_owner(marker, &state.source))?;
        let foreign = former.filter(|marker| marker.owner != state.source.owner);
        let (position, restarts) = match (&continuity, state.cursor.position) {
            (Continuity::Intact { .. }, Some(position)) => (position, false),
            (Continuity::Pruned(start), _) => (*start, false),
            _ => (Position::start(random()), true),
        };
        let before = self.unsettled_schema.take().unwrap_or_default();
        let given = Circumstances {
            declarations: &self.settings.declarations,
            position,
            has_gap: !matches!(continuity, Continuity::Intact { .. }),
            is_takeover: foreign.is_some_and(|marker| marker.application == state.source.path),
            unsettled: (!is_settled).then_some(&before),
        };
        let mut plan = Plan::new(&snapshot, &self.own, &schema, state, &given)?;
        plan.notices.extend((given.has_gap && state.cursor.position.is_some()).then_some(Notice::Gap));
        plan.notices.extend(given.is_takeover.then_some(Notice::TakenOver));
        if continuity == Continuity::Missing {
            plan.notices
                .extend(migration_tools::find_for_log(&snapshot)?.iter().map(|tool| Notice::Advice(tool.to_string())));
        }
        drop(snapshot);
        self.unsettled_schema = (!is_settled).then_some(schema);
        plan.installation.marker = restarts.then(|| Marker {
            log: position.log,
            owner: state.source.owner,
            predecessor: foreign.map(|marker| marker.owner).or(former.and_then(|marker| marker.predecessor)),
            outbox: self.settings.outbox.to_string_lossy().into_owned().into(),
            application: state.source.path.clone(),
        });
        match file.convert() {
            Ok(is_converted) => plan.notices.extend(is_converted.then_some(Notice::Converted)),
            // An application that insists on another journal mode is still captured.
            Err(StoreError::Unsuitable { .. }) if state.cursor.position.is_some() => {}
            Err(error) => return Err(error),
        }
        self.execute(file, state.cursor, plan, write)?;
        if restarts {
            self.schedule.restart_log();
        }
        if is_settled {
            self.schedule.settle();
        }
        Ok(())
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
            let installed =
                file.write(|tx| plan.installation.run(tx).and_then(|refused| Ok((Schema::read(tx)?, refused))))?;
            file.sync()?;
            installed
        };
        let (revision, notices) = plan.complete(&schema, refused);
        commit(Work::Revise(Box::new(revision)))?;
        self.notices.extend(notices);
        Ok(())
    }

    /// Refuses a log that another outbox is reading.
    ///
    /// A log is taken over if it came with a copy of the file, or if its outbox is gone. That may only seem so from inside
    /// a container. The former owner then finds itself named as the predecessor, and gives way.
    pub(super) fn check_owner(&self, marker: &Marker, source: &Source) -> Result<()> {
        let is_same_path =
            |a: &Path, b: &Path| a == b || a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b));
        let is_alive = !is_same_path(&marker.outbox, &self.settings.outbox) && marker.outbox.exists();
        let is_in_use =
            is_alive && is_same_path(&marker.application, &source.path) || marker.predecessor == Some(source.owner);
        if marker.owner == source.owner || !is_in_use {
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
