//! Brings the log and the triggers up to date. The steps are ordered so that the reader can recover from a crash at any
//! point.

use std::sync::Arc;

use super::context::{Context, Outbox};
use super::file::ApplicationFile;
use super::observe::{History, View};
use super::{late_start, owner, random};
use crate::common::cursor;
use crate::external::changes::inherited::{InheritedKey, InheritedKeys};
use crate::external::log::install::{self, Schema};
use crate::external::log::{self, Continuity, Marker, Position};
use crate::external::notice::Notice;
use crate::external::plan::{Circumstances, Plan};
use crate::external::write::job::Work;
use outboxd_store::outbox::versions::VersionCounters;
use outboxd_store::schema::{self, migration_tools};
use outboxd_store::sqlite::connection::FileIdentity;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::guest::Snapshot;
use outboxd_store::sqlite::guest::writer::GuestWriter;

/// The most log rows of an earlier outbox whose keys one transaction saves.
const INHERITED_ROWS: usize = 5_000;

/// A plan, with the file and the schema for which it was made.
pub(super) struct Repair {
    plan: Plan,
    file: FileIdentity,
    schema: Arc<Schema>,
}

impl Repair {
    /// Decides from a snapshot which triggers are needed, and whether the log must start anew. Changes neither file.
    pub(super) fn plan(
        snapshot: &Snapshot<'_>,
        context: Context<'_>,
        History { stability, has_owned_log, .. }: &History,
        view: &View,
        is_settled: bool,
    ) -> Result<Self> {
        let Context { settings, own, state, now, .. } = context;
        if snapshot.schema != view.schema_id {
            return Err(install::schema_has_changed());
        }
        let needs_log = !settings.read_only;
        let continuity =
            if needs_log { log::continuity(snapshot, state.cursor.position)? } else { Continuity::Missing };
        let former = continuity.marker();
        if let Some(marker) = former {
            owner::check(context, marker, *has_owned_log)?;
        }
        let resume_position = match continuity {
            _ if !needs_log => Some(Position::without_log(random())),
            Continuity::Intact { .. } => state.cursor.position,
            Continuity::Pruned { start, .. } => Some(start),
            Continuity::Missing | Continuity::Broken(_) => None,
        };
        let is_foreign = |marker: &Marker| {
            marker.owner != state.file.owner && owner::is_same_or_moved(&marker.application, &state.file.path)
        };
        let circumstances = Circumstances {
            declarations: &settings.declarations,
            position: resume_position.unwrap_or_else(|| Position::start(random())),
            has_gap: needs_log && !matches!(continuity, Continuity::Intact { .. }),
            is_takeover: former.is_some_and(is_foreign),
            is_late: late_start::was_written(&state.file),
            is_stable: &|table, is_captured| is_settled || stability.is_stable(table, is_captured, now),
            is_permanent: &|table| stability.permanent_at(table).is_some_and(|at| at <= now),
            is_schema_quiet: stability.quiet_at().is_some_and(|at| at <= now),
        };
        let mut plan = Plan::new(snapshot, own, &view.schema, state, &circumstances)?;
        if needs_log && !view.schema.is_blank() {
            if resume_position.is_none() || former.is_some_and(|marker| owner::has_moved(settings, marker)) {
                plan.installation.marker =
                    Some(owner::marker(settings, circumstances.position.log, former, &state.file));
            }
            if continuity == Continuity::Missing {
                let tools = migration_tools::find_for_log(snapshot)?;
                plan.notices.extend(tools.iter().map(|tool| Notice::Advice(tool.to_string())));
            }
        }
        Ok(Self { plan, file: snapshot.identity, schema: view.schema.clone() })
    }

    pub(super) fn restarts_log(&self) -> bool {
        self.plan.installation.marker.is_some()
    }

    pub(super) fn needs_writer(&self) -> bool {
        !self.plan.installation.is_empty()
    }

    /// Carries out the plan. The caller must pass a `writer` if the repair [needs one](Self::needs_writer).
    pub(super) fn execute(
        mut self,
        file: &mut ApplicationFile,
        outbox: &mut Outbox<'_>,
        writer: Option<GuestWriter>,
    ) -> Result<()> {
        self.adopt_versions(file, outbox)?;
        let mut refused = Vec::new();
        if let Some(writer) = writer {
            // L4: The comparisons that make up for the gap are on disk before the triggers are replaced.
            outbox.commit(Work::SavePlan(Box::new(self.plan.state.clone())))?;
            let saved = self.inherit_log(file, outbox)?;
            refused = self.install(file, outbox, writer, saved)?;
        }
        // The planned state that is committed next describes this schema, so the schema must survive a power failure.
        file.reader.sync()?;
        let (planned, notices) = self.plan.complete(&self.schema, refused);
        outbox.commit(Work::SavePlan(Box::new(planned)))?;
        outbox.notices.extend(notices);
        Ok(())
    }

    /// Continues the version counters that an inline capture has left in the application's file.
    fn adopt_versions(&self, file: &mut ApplicationFile, outbox: &mut Outbox<'_>) -> Result<()> {
        if self.schema.definition("outboxd_versions").is_none() {
            return Ok(());
        }
        for aggregate_type in self.plan.new_types() {
            let mut after = None;
            loop {
                let page =
                    file.reader.read(|snapshot| VersionCounters::read(snapshot, aggregate_type, after.as_ref()))?;
                let Some(last) = page.last_id() else { break };
                after = Some(last.clone());
                outbox.commit(Work::Versions(aggregate_type.into(), page))?;
            }
        }
        Ok(())
    }

    /// Saves the keys in the log of an earlier outbox, and returns the `seq` of the last row that was read.
    fn inherit_log(&self, file: &mut ApplicationFile, outbox: &mut Outbox<'_>) -> Result<i64> {
        let sources = &self.plan.inherited;
        let mut page = InheritedKeys { is_complete: sources.is_empty(), ..InheritedKeys::default() };
        while !page.is_complete {
            let after = page.last;
            page = file.reader.read(|snapshot| InheritedKeys::read(snapshot, sources, after, INHERITED_ROWS))?;
            save_keys(outbox, std::mem::take(&mut page.keys))?;
        }
        Ok(page.last)
    }

    /// Changes the triggers, and reads the resulting schema. Returns each table whose triggers could not be created,
    /// with the reason.
    ///
    /// The triggers of an earlier outbox go on logging until they are replaced. Each transaction therefore also reads
    /// the keys after the `seq` that has been `saved`.
    fn install(
        &mut self,
        file: &ApplicationFile,
        outbox: &mut Outbox<'_>,
        mut writer: GuestWriter,
        mut saved: i64,
    ) -> Result<Vec<(String, String)>> {
        let installation = &self.plan.installation;
        let mut version = installation.schema;
        let mut all_refused = Vec::new();
        for part in 0..installation.parts() {
            let is_last = part + 1 == installation.parts();
            let (refused, latest, new_version, final_schema) = writer.write(|tx| {
                cursor::substitute_collations(tx).step("configure the connection")?;
                if FileIdentity::from_path(file.path()) != Some(self.file) {
                    return Err(StoreError::Replaced { path: file.path().into() });
                }
                // A restore in place can bring another schema with the same version.
                let is_restored = part == 0 && Schema::read(tx)?.fingerprint != self.schema.fingerprint;
                if is_restored || schema::cookie(tx)? != version {
                    return Err(install::schema_has_changed());
                }
                let latest = InheritedKeys::read(tx, &self.plan.inherited, saved, usize::MAX)?;
                let refused = installation.run(tx, part)?;
                let final_schema = if is_last { Some(Schema::read(tx)?) } else { None };
                Ok((refused, latest, schema::cookie(tx)?, final_schema))
            })?;
            save_keys(outbox, latest.keys)?;
            // The first part starts the log anew.
            saved = if part == 0 { 0 } else { latest.last };
            all_refused.extend(refused);
            version = new_version;
            if let Some(schema) = final_schema {
                self.schema = Arc::new(schema);
            }
        }
        Ok(all_refused)
    }
}

fn save_keys(outbox: &mut Outbox<'_>, keys: Vec<InheritedKey>) -> Result<()> {
    if keys.is_empty() { Ok(()) } else { outbox.commit(Work::Inherit(keys)) }
}
