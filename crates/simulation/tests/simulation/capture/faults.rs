//! What each step of a plan does to the two files and to the daemon.

use outboxd_admin::maintenance::restore::PreparedRestore;
use outboxd_capture as capture;
use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::external::admin::report;
use outboxd_store::schema::emit_table;
use rusqlite::Connection;

use super::super::database::Database;
use super::super::rng::Rng;
use super::application::UNCAPTURED;
use super::disk::{self, FileCopy};
use super::oracle::Invariant;
use super::plan::{Action, Mode, Step};
use super::simulator::{EPOCH, Simulator, open_outbox};

impl Simulator {
    pub(super) fn perform(&mut self, step: Step) {
        self.update_application_disk();
        self.check_emitted_rows();
        let rng = &mut Rng::new(step.seed);
        let (table, key) = rng.pick(&self.application.tables());
        match step.action {
            Action::Write => {
                for _ in 0..rng.between(1, 3) {
                    let sql = self.application.write(table, rng);
                    self.execute(&sql, self.is_logging);
                }
            }
            Action::UnloggedWrite => {
                let sql = self.application.write(table, rng);
                self.application.enable_triggers(false);
                self.execute(&sql, false);
                self.application.enable_triggers(true);
            }
            Action::IgnoredWrite => {
                self.execute(&format!("INSERT OR IGNORE INTO {table} SELECT * FROM {table}"), false)
            }
            Action::Rollback => {
                let sql = self.application.write(table, rng);
                self.execute(&format!("BEGIN; {sql}; ROLLBACK"), false);
            }
            Action::Migrate => {
                let sql = self.application.migration(table);
                self.execute(&sql, false);
            }
            Action::Rebuild => {
                let sql = self.application.rebuild((table, key), "");
                self.is_logging = false;
                self.execute(&sql, false);
            }
            Action::RebuildAsItWas => {
                let rest = format!("{};\n{}", self.application.write(table, rng), self.application.triggers(table));
                let sql = self.application.rebuild((table, key), &rest);
                self.execute(&sql, false);
            }
            Action::DropTriggers => {
                self.is_logging = false;
                self.execute(&self.application.trigger_drops(table, rng), false);
            }
            Action::DropLog => self.destroy_log("DROP TABLE outboxd_changes"),
            Action::EmptyLog => self.destroy_log("DELETE FROM outboxd_changes"),
            Action::Reset => self.reset(),
            Action::Backup => self.back_up(rng),
            Action::RestoreApplication => self.restore_application(),
            Action::RestoreOutbox => self.restore_outbox(),
            Action::Backfill if table == UNCAPTURED => self.request_backfill(rng.pick(&self.application.queries).name),
            Action::Backfill => self.request_backfill(table),
            Action::Publish => self.sync_outbox(),
            Action::Crash if self.mode == Mode::Switching => {
                self.stop_daemon();
                self.expect_gap();
                self.settings.read_only = !self.settings.read_only;
            }
            Action::Crash if self.continues_backup => self.run_db_restore(),
            Action::Crash => self.stop_daemon(),
            Action::PowerFailure => self.lose_power(rng),
            Action::Emit => (0..rng.between(1, 3)).for_each(|_| self.emit(true, rng)),
            Action::EmitInvalid => self.emit(false, rng),
            Action::Correct => self.correct(rng.one_in(2)),
            Action::RebuildEmitTable => self.rebuild_emit_table(rng),
            Action::Deliver => self.deliver(rng.between(1, 4)),
        }
    }

    /// Runs statements of the application. If they `are_logged`, each change must get its own event.
    pub(super) fn execute(&mut self, sql: &str, are_logged: bool) {
        self.note(|| format!("  {}", sql.lines().next().unwrap_or_default()));
        self.written_at = (self.written_at + 2).max((EPOCH + self.now) & !1);
        Database::set_clock(self.written_at);
        if let Err(error) = self.application.run(sql) {
            let lacks_log = error.to_string().contains("no such table") && !self.application.has_log();
            self.oracle.check(lacks_log, Invariant::Writable, || format!("{sql}: {error}"));
        }
        self.is_written = true;
        self.record_emitted_rows();
        self.oracle.record(self.application.rows(), self.written_at, are_logged);
        self.oracle.results.record(self.application.results());
        self.oracle.check(!self.application.log().contains(&true), Invariant::Hidden, || sql.into());
    }

    fn expect_gap(&mut self) {
        self.is_logging = false;
        self.oracle.forgive();
    }

    fn destroy_log(&mut self, sql: &str) {
        self.expect_gap();
        self.execute(sql, false);
    }

    pub(super) fn reset(&mut self) {
        let mut sql = self.application.creation();
        if self.has_emit_table {
            sql += &emit_table::script();
        }
        self.replace_application(&FileCopy::default(), &sql);
    }

    fn restore_application(&mut self) {
        if let Some(backup) = self.application_backup.clone() {
            self.replace_application(&backup, "");
        }
    }

    fn replace_application(&mut self, copy: &FileCopy, sql: &str) {
        self.expect_gap();
        self.application.replace(copy);
        self.execute(sql, false);
        self.sync_application();
    }

    fn back_up(&mut self, rng: &mut Rng) {
        if !rng.one_in(4) {
            // The oracle forgets what a power failure undoes, so a restore must not bring that back.
            self.sync_application();
            self.application_backup = Some(self.application_disk.copy.clone());
        }
        if !rng.one_in(4) {
            self.outbox_backup = Some(FileCopy::read(&self.settings.outbox));
            self.continues_backup = capture::application_path(&self.outbox).unwrap().is_some();
        }
    }

    fn restore_outbox(&mut self) {
        self.stop_daemon();
        if let Some(backup) = self.outbox_backup.clone() {
            self.expect_gap();
            self.replace_outbox(&backup);
            self.oracle.reread(&self.outbox);
        }
    }

    /// Restores the outbox over a later state of itself. The oracle excuses no more than it does after a crash.
    fn run_db_restore(&mut self) {
        self.stop_daemon();
        self.note(|| "  db restore".into());
        let path = self.settings.outbox.clone();
        let backup = path.with_file_name("backup.db");
        self.outbox_backup.as_ref().unwrap().restore(&backup);
        self.outbox = Connection::open_in_memory().unwrap();
        let kept = PreparedRestore::prepare(&path, &backup).unwrap().install(0).unwrap().unwrap();
        disk::remove(&kept);
        self.outbox = open_outbox(&FileCopy::read(&path), &path);
        self.sync_outbox();
        disk::take_sync();
    }

    fn replace_outbox(&mut self, copy: &FileCopy) {
        self.continues_backup = false;
        self.outbox = Connection::open_in_memory().unwrap();
        self.outbox = open_outbox(copy, &self.settings.outbox);
        self.rewind_custom_events();
        self.sync_outbox();
    }

    fn request_backfill(&mut self, table: &str) {
        let tx = self.outbox.unchecked_transaction().unwrap();
        // The request is refused while the table has no triggers.
        self.oracle.has_backfill |= report::request_backfill(&tx, "operator", table, BackfillKind::Snapshot).is_ok();
        tx.commit().unwrap();
        self.sync_outbox();
    }

    fn stop_daemon(&mut self) {
        self.reader = None;
        // A process that is killed does not sync the files when it closes them.
        disk::take_sync();
        self.now += 10;
        // Real time is too short here for a write to change the file's timestamp reliably.
        self.application.touch(self.now);
        if let Some(bug) = self.bug {
            bug.strike_at_restart(self);
        }
    }

    /// Each file loses the commits since its last sync, or happens to keep them.
    fn lose_power(&mut self, rng: &mut Rng) {
        self.stop_daemon();
        if !rng.one_in(4) {
            self.note(|| "  the application's file loses what was not synced".into());
            self.application.replace(&self.application_disk.copy);
            self.oracle.undo(self.application_disk.changes, self.application.rows());
            self.oracle.results.undo(self.application_disk.commits);
            self.undo_emitted_rows(self.application_disk.emitted);
        }
        if rng.one_in(2) {
            self.note(|| "  outboxd's file loses what was not synced".into());
            self.replace_outbox(&self.outbox_disk.clone());
        }
        self.sync_application();
        self.sync_outbox();
        self.oracle.reread(&self.outbox);
    }
}
