//! The database work of `outboxd maintenance`, before and after the user's command.
//!
//! [`Maintenance::prepare`] brings the baseline of the captured tables up to date, and creates a [`marker`] file.
//! [`Maintenance::finish`] repairs the schema, restores the captures, writes events for the rows that differ from the
//! baseline, and deletes the marker. A marker that outlives its process therefore means unfinished work, which a daemon
//! or the next run finishes. `finish` can be interrupted at any point and repeated.

mod comparison;
mod marker;

use std::path::{Path, PathBuf};
use std::time::Instant;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, Transaction};

use outboxd_capture::external::admin::{prune, read_only, report};
use outboxd_capture::external::application;
use outboxd_capture::external::reader::{LogReader, Next, ReaderSettings};
use outboxd_capture::external::store::Cursor;
use outboxd_capture::external::write::job::Job;
use outboxd_capture::inline::backfill::missed;
use outboxd_capture::inline::reconcile::{self, ReconcileError, baseline, requests};
use outboxd_capture::inline::sidecar;
use outboxd_capture::{self as capture, CaptureResult, Captures, Difference};
use outboxd_store::outbox::audit;
use outboxd_store::schema::{self, SchemaLayout};
use outboxd_store::sqlite::connection::{self, ConnectionSettings, OpenedConnection};
use outboxd_store::sqlite::error::{Result, Step, StoreError, chain};

use crate::maintenance::lock;
use marker::MarkerClaim;
use outboxd_store::suggest;

/// Receives the messages for the operator, and decides when to stop.
pub trait Observer {
    fn info(&self, message: &str);

    fn warn(&self, message: &str);

    /// Called regularly during long work. An error stops the work and leaves it unfinished.
    fn check(&self) -> Result<()>;
}

/// Maintenance of one database. The caller holds one of the locks of [`lock`].
#[derive(Clone, Debug)]
pub struct Maintenance {
    pub database: PathBuf,
    pub settings: ConnectionSettings,
    /// The configured source; may be empty.
    pub source: String,
    /// The name in the audit log.
    pub actor: String,
}

/// Returns the paths of the files that maintenance and captures may create beside a database.
pub fn files(database: &Path) -> Vec<PathBuf> {
    let mut files = vec![lock::path(database), lock::request_path(database), marker::path(&resolve(database))];
    files.dedup();
    files.extend([sidecar::path(&resolve(database)), baseline::path(&resolve(database))]);
    files
}

/// Returns true if [`Maintenance::finish`] has not completed since the last [`Maintenance::prepare`].
pub fn is_unfinished(database: &Path) -> bool {
    marker::path(&resolve(database)).exists()
}

pub(crate) fn resolve(database: &Path) -> PathBuf {
    database.canonicalize().unwrap_or_else(|_| database.to_owned())
}

impl Maintenance {
    /// Saves the baseline, and optionally drops the capture triggers. `program` is for the audit log. No connection
    /// stays open, and no WAL remains unless another process has the database open.
    ///
    /// # Errors
    /// Those of the database and of the baseline file.
    pub fn prepare(&self, program: &str, drop_triggers: bool, observer: &dyn Observer) -> Result<()> {
        if is_unfinished(&self.database) {
            observer.info("finishing an interrupted maintenance first");
            self.finish(observer)?;
        }
        let opened = connection::open_outbox(&self.database, &self.settings)?;
        schema::require_current(&opened.conn, &self.database)?;
        let mut conn = self.convert(opened, observer)?;
        if let Captures::External(report) = Captures::read(&conn)? {
            // The command is about to write the application's file.
            report.ensure_single_wal()?;
        }
        // Changes that were missed earlier are recorded here, so that they are not taken for the command's.
        for done in self.update_captures(&mut conn, observer)? {
            if capture::inline::has_unsent_values(&conn, &done)? {
                self.change(&mut conn, |tx| requests::record_gap(tx, &done.table, &done.aggregate_type, None))?;
            }
        }
        self.save_baseline(&conn, observer)?;
        marker::create(&resolve(&self.database))?;
        self.change(&mut conn, |tx| {
            audit::write(tx, &self.actor, "maintenance", program, "started")?;
            if drop_triggers { capture::inline::drop_triggers(tx, &self.actor) } else { Ok(()) }
        })?;
        if drop_triggers {
            self.drop_external_triggers(&mut conn, observer)?;
        }
        // The command may copy or replace the file, so this applies even if checkpoints are off. SQLite skips it while
        // a replicator is attached.
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, false).step("enable the final checkpoint")?;
        Ok(())
    }

    /// Repairs the schema, restores the captures and writes events for changed rows. A table that cannot be compared is
    /// recorded as having missed changes. Does nothing without a marker, and compares nothing in another database.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Maintenance`] if another process is already finishing, and propagates errors from the
    /// observer and the database. After an error the work remains unfinished.
    pub fn finish(&self, observer: &dyn Observer) -> Result<()> {
        let Some(claim) = MarkerClaim::acquire(&resolve(&self.database))? else { return Ok(()) };
        let mut conn = self.open(observer)?;
        // The repair can give a new source to a file that has only lost our tables.
        let has_source = schema::stored_sql(&conn, "outboxd_meta")?.is_some();
        self.repair_schema(&conn, observer)?;
        let coverage = reconcile::resume(&conn, !has_source);
        if coverage.as_ref().is_ok_and(|coverage| coverage.is_other_database) {
            observer.info(
                "the file was replaced by a database with another source, so its rows are not compared with those \
                 from before the maintenance",
            );
            return claim.delete();
        }
        self.update_captures(&mut conn, observer)?;
        let database = resolve(&self.database);
        if let Err(error) = coverage.and_then(|coverage| comparison::run(&conn, &database, &coverage, observer)) {
            observer.check()?;
            if error.is_temporary() {
                return Err(self.explain(error));
            }
            observer.warn(&format!("the captured tables cannot be compared: {}", chain(&error)));
            let mark = |tx: &Transaction<'_>| {
                requests::give_up(tx)?;
                capture::list(tx)?.iter().try_for_each(|c| missed::mark(tx, &c.table, None))
            };
            self.change(&mut conn, mark)?;
        }
        self.change(&mut conn, report::request_verification)?;
        self.change(&mut conn, application::forget_lock_directory)?;
        // This commit syncs the events before the marker is deleted.
        self.change(&mut conn, |tx| audit::write(tx, &self.actor, "maintenance", "database", "finished"))?;
        claim.delete()?;
        report_gaps(&conn, observer)
    }

    fn save_baseline(&self, conn: &Connection, observer: &dyn Observer) -> Result<()> {
        let save = || reconcile::save(conn, || observer.check());
        match save() {
            // The damaged file has been deleted.
            Err(ReconcileError::Damaged) => save(),
            saved => saved,
        }
        .map_err(|error| self.explain(error))
    }

    fn explain(&self, error: ReconcileError) -> StoreError {
        match error {
            ReconcileError::Database(error) => error,
            ReconcileError::File { path, why } => StoreError::Unsuitable { path, why },
            other => StoreError::Unsuitable { path: baseline::path(&resolve(&self.database)), why: chain(&other) },
        }
    }

    /// Drops the triggers in the file that this outbox captures from, if there is one. A read-only capture does not create
    /// them again, so its log goes too.
    fn drop_external_triggers(&self, own: &mut Connection, observer: &dyn Observer) -> Result<()> {
        let Captures::External(report) = Captures::read(own)? else { return Ok(()) };
        let path = report.application_path();
        if !report.is_read_only() {
            let Some(mut writer) = prune::writer_if_owned(own, path)? else { return Ok(()) };
            return writer.write(report::drop_triggers);
        }
        if !report.has_unattended_triggers()? {
            return Ok(());
        }
        self.read_rest_of_log(own, observer)?;
        read_only::remove_triggers(own, path)?;
        observer.info(&format!("removed the triggers and the change log from {}", path.display()));
        Ok(())
    }

    /// Runs the reader of a read-only capture until it has left the log, unless a daemon has done that.
    fn read_rest_of_log(&self, own: &mut Connection, observer: &dyn Observer) -> Result<()> {
        let Some(settings) = ReaderSettings::stored(own, &self.database)? else { return Ok(()) };
        let mut reader = LogReader::new(settings, outboxd_setup::direct::open(&self.database)?);
        while Cursor::read(own)?.follows_log() {
            observer.check()?;
            let mut write = |job: Job| self.change(own, |tx| job.run(tx));
            let clock = outboxd_store::sqlite::orphaned_wal::system_time();
            match reader.step(&mut write, false, Instant::now(), clock)? {
                Next::Now => {}
                Next::After(pause) | Next::Change(pause) => std::thread::sleep(pause),
            }
        }
        Ok(())
    }

    /// Opens the database, and converts it back to WAL mode if necessary.
    fn open(&self, observer: &dyn Observer) -> Result<Connection> {
        self.convert(connection::open_outbox(&self.database, &self.settings)?, observer)
    }

    /// Converts the database to WAL mode, unless it lacks our tables.
    fn convert(&self, mut opened: OpenedConnection, observer: &dyn Observer) -> Result<Connection> {
        if schema::stored_sql(&opened.conn, "outboxd_meta")?.is_some() {
            opened.convert_to_wal(&self.database)?;
        }
        for note in &opened.notes {
            observer.info(note);
        }
        Ok(opened.conn)
    }

    fn change<T>(&self, conn: &mut Connection, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> Result<T> {
        connection::set_busy_timeout(self.settings.busy_timeout);
        let tx = connection::begin(conn, &self.database)?;
        let result = job(&tx)?;
        tx.commit().step("commit a step of the maintenance")?;
        Ok(result)
    }

    /// Restores our missing tables, views, triggers and indexes as `db init` does, except in a file that has no trace
    /// of outboxd.
    fn repair_schema(&self, conn: &Connection, observer: &dyn Observer) -> Result<()> {
        if schema::inspect(conn)? != SchemaLayout::Empty || schema::was_initialized(conn)? {
            for what in outboxd_setup::init(&self.database, &self.source, false)?.restored.iter() {
                observer.warn(what);
            }
        }
        schema::require_current(conn, &self.database)?;
        for difference in schema::differences(conn)? {
            observer.warn(&format!("{difference}; run `{migrate}`", migrate = suggest!(DbMigrate)));
        }
        Ok(())
    }

    fn update_captures(&self, conn: &mut Connection, observer: &dyn Observer) -> Result<Vec<CaptureResult>> {
        let updated = self.change(conn, |tx| {
            let updated = capture::inline::follow(tx, &self.actor, &capture::inline::outdated(tx)?)?;
            updated.iter().filter(|done| done.missed).try_for_each(|done| missed::mark(tx, &done.table, None))?;
            Ok(updated)
        })?;
        for CaptureResult { table, differences, warnings, .. } in &updated {
            // Whether a backfill is needed is known only after the comparison.
            let facts: Vec<String> = differences.iter().map(Difference::resolved).collect();
            observer.info(&format!("{table}: {}", facts.join("; ")));
            for warning in warnings {
                observer.warn(&format!("{table}: {warning}"));
            }
        }
        Ok(updated)
    }
}

fn report_gaps(conn: &Connection, observer: &dyn Observer) -> Result<()> {
    for gap in capture::inline::gaps(conn)? {
        observer.warn(&format!("{} is not being captured: {}", gap.table, gap.fault));
    }
    for missed::MissedChanges { table, .. } in missed::list(conn)? {
        observer.warn(&format!(
            "{table} has missed changes; run `{backfill}`",
            backfill = suggest!(CaptureBackfill, table)
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
