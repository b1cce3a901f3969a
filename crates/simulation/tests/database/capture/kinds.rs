//! Runs a test with either kind of capture. For an external capture, the test drives the log reader, with a
//! virtual clock.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use outboxd_capture::declared::{Declarations, SkippedTable, Survey};
use outboxd_capture::external::Notice;
use outboxd_capture::external::admin::report;
use outboxd_capture::external::reader::{FileUse, LogReader, Next, ReaderSettings};
use outboxd_capture::external::write::job::Job;
use outboxd_capture::{CaptureOptions, Captures, DriftState};
use outboxd_event::Millis;
use outboxd_relay::webhook::{self, settings::WebhookSettings};
use outboxd_setup::direct;
use outboxd_store::sqlite::connection::sidecar;
use outboxd_store::sqlite::error::Result;
use proptest::prelude::*;
use rusqlite::Connection;
use rusqlite::config::DbConfig;

use super::{TestDb, connect, file, python};
use crate::support::{in_transaction, texts};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The triggers of `capture add` write the events.
    Inline,
    /// The log reader writes them to another file.
    External,
    /// It does so without triggers, by comparison alone.
    ReadOnly,
}

pub(crate) const KINDS: [Kind; 2] = [Kind::Inline, Kind::External];

pub(super) const ROLLBACK_MODES: [&str; 3] = ["delete", "truncate", "persist"];
pub(super) const JOURNAL_MODES: [&str; 4] = ["wal", "delete", "truncate", "persist"];

pub(super) fn journal_mode() -> impl Strategy<Value = &'static str> {
    prop::sample::select(&JOURNAL_MODES[..])
}

pub(super) fn external_kind() -> impl Strategy<Value = Kind> {
    prop::sample::select(&[Kind::External, Kind::External, Kind::ReadOnly][..])
}

pub(crate) fn real_time() -> Millis {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as Millis
}

/// outboxd's own file, and the reader that writes to it.
pub(crate) struct Daemon {
    pub(super) conn: Connection,
    pub(super) settings: ReaderSettings,
    pub(super) reader: RefCell<LogReader>,
    started: (Instant, Millis),
    elapsed: Cell<Duration>,
    /// Only the timers are virtual, so that the times of all events are in order.
    pub(crate) has_real_time: Cell<bool>,
}

impl Daemon {
    /// Creates outboxd's file if it is missing.
    pub(super) fn start(settings: ReaderSettings) -> Self {
        outboxd_setup::init(&settings.outbox, "test", false).unwrap();
        Self {
            conn: connect(&settings.outbox),
            reader: RefCell::new(LogReader::new(settings.clone(), direct::open(&settings.outbox).unwrap())),
            settings,
            started: (Instant::now(), real_time()),
            elapsed: Cell::default(),
            has_real_time: Cell::default(),
        }
    }

    pub(super) fn reconfigure(&mut self, change: impl FnOnce(&mut ReaderSettings)) {
        change(&mut self.settings);
        self.reader.get_mut().reconfigure(self.settings.clone());
    }

    pub(super) fn commit(&self, job: &Job) -> Result<Vec<Notice>> {
        let tx = self.conn.unchecked_transaction()?;
        let notices = job.run(&tx)?;
        tx.commit()?;
        Ok(notices)
    }

    pub(super) fn step_with(
        &self,
        write: &mut dyn FnMut(Job) -> Result<Vec<Notice>>,
        is_written: bool,
    ) -> Result<Next> {
        let now = self.started.0 + self.elapsed.get();
        let clock = self.started.1 + self.elapsed.get().as_millis() as Millis;
        let clock = if self.has_real_time.get() { real_time() } else { clock };
        self.reader.borrow_mut().step(write, is_written, now, clock)
    }

    /// Performs one step. The clock advances for as long as the reader polls.
    pub(super) fn step(&self, mut is_written: bool) -> Result<Next> {
        loop {
            match self.step_with(&mut |job| self.commit(&job), std::mem::take(&mut is_written))? {
                Next::After(pause) => self.elapsed.set(self.elapsed.get() + pause),
                next => return Ok(next),
            }
        }
    }

    /// Does everything that is due.
    pub(super) fn catch_up(&self) {
        self.step_until_idle(true);
    }

    /// Lets time pass in which the application does not write, and does what is due then.
    pub(super) fn idle_for(&self, seconds: u64) {
        self.advance(seconds);
        self.step_until_idle(false);
    }

    fn step_until_idle(&self, is_written: bool) {
        let steps = (0..10_000).position(|count| self.step(is_written && count == 0).unwrap() != Next::Now);
        assert!(steps.is_some(), "the reader never waits");
        assert!(self.reader.borrow().status().write_error.is_none(), "{:?}", self.reader.borrow().status().write_error);
    }

    pub(super) fn record_use(&self, file_use: FileUse) {
        self.reader.borrow_mut().record_use(file_use, self.started.0 + self.elapsed.get());
    }

    pub(super) fn advance(&self, seconds: u64) {
        self.elapsed.set(self.elapsed.get() + Duration::from_secs(seconds));
    }

    /// Lets enough time pass to repair the triggers, compare the tables and prune the log.
    pub(super) fn settle(&self) {
        self.catch_up();
        for _ in 0..30 {
            self.idle_for(3);
            if self.reader.borrow().status().is_planned
                && self.report().summary(&self.conn).unwrap().comparing.is_empty()
            {
                return;
            }
        }
        panic!("the reader does not settle");
    }

    /// Lets enough time pass for a round of verification.
    pub(super) fn verify(&self) {
        self.catch_up();
        self.idle_for(24 * 60 * 60);
    }

    pub(super) fn report(&self) -> report::Report {
        let Captures::External(report) = Captures::read(&self.conn).unwrap() else { panic!("no file is captured") };
        *report
    }

    pub(super) fn notices(&self) -> Vec<Notice> {
        self.reader.borrow_mut().take_notices()
    }
}

/// Something that keeps changes from the reader.
#[derive(Clone, Copy, Debug)]
pub(super) enum Gap {
    DropTriggers,
    DropLog,
    EmptyLog,
    /// The file is replaced by a compacted copy of itself.
    ReplaceFile,
}

pub(super) fn gap() -> impl Strategy<Value = Gap> {
    prop::sample::select(vec![Gap::DropTriggers, Gap::DropLog, Gap::EmptyLog, Gap::ReplaceFile])
}

/// Deletes a database, and puts a backup in its place if there is one.
pub(super) fn replace_file(path: &Path, backup: Option<&[u8]>) {
    for suffix in ["", "-wal", "-shm", "-journal"] {
        let _ = std::fs::remove_file(sidecar(path, suffix));
    }
    if let Some(backup) = backup {
        std::fs::write(path, backup).unwrap();
    }
}

/// Returns the contents of a database, with its schema version and root pages unchanged.
pub(crate) fn backup(conn: &Connection) -> Vec<u8> {
    conn.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)").unwrap();
    std::fs::read(conn.path().unwrap()).unwrap()
}

/// Returns an application's file with these tables, and a reader that captures none of them.
pub(super) fn external_file(journal_mode: &'static str, tables: &str) -> TestDb {
    let dir = tempfile::tempdir().unwrap();
    let [path, outbox] = ["app.db", "outboxd.db"].map(|name| dir.path().canonicalize().unwrap().join(name));
    let conn = connect(&path);
    conn.execute_batch(&format!("PRAGMA journal_mode = {journal_mode}; {tables}")).unwrap();
    let daemon = Daemon::start(ReaderSettings::new(path.clone(), outbox, Declarations::default()));
    TestDb { daemon: Some(daemon), conn, path, journal_mode: Some(journal_mode), _dir: dir }
}

impl Kind {
    /// Returns a database with these tables, none of which is captured.
    pub(crate) fn file(self, tables: &str) -> TestDb {
        // The output of a test that fails shows the kind.
        println!("{self:?}");
        self.file_in("wal", tables)
    }

    /// Like [`Self::file`]. The journal mode applies to an external capture.
    pub(super) fn file_in(self, journal_mode: &'static str, tables: &str) -> TestDb {
        if self == Self::Inline {
            return file(tables);
        }
        let mut file = external_file(journal_mode, tables);
        file.reconfigure(|settings| settings.read_only = self == Self::ReadOnly);
        file
    }

    pub(super) fn captured(self, tables: &str, options: &CaptureOptions) -> TestDb {
        let mut file = self.file(tables);
        file.capture(options);
        file
    }
}

impl TestDb {
    pub(crate) fn daemon(&self) -> &Daemon {
        self.daemon.as_ref().unwrap()
    }

    pub(super) fn restart_daemon(&mut self) {
        let settings = self.daemon.take().unwrap().settings.clone();
        self.daemon = Some(Daemon::start(settings));
    }

    pub(super) fn log_length(&self) -> i64 {
        self.number("SELECT count(*) FROM outboxd_changes WHERE op <> 0")
    }

    /// Changes the reader's settings, if there is a reader.
    pub(super) fn reconfigure(&mut self, change: impl FnOnce(&mut ReaderSettings)) {
        if let Some(daemon) = &mut self.daemon {
            daemon.reconfigure(change);
        }
    }

    /// Makes the reader take this many rows at a time, so that batches end in the middle of a statement.
    pub(crate) fn limit_batches(&mut self, rows: usize) {
        self.reconfigure(|settings| (settings.batch_rows, settings.chunk_rows) = (rows, rows));
    }

    /// Captures a table, or changes the options of its capture.
    pub(crate) fn capture(&mut self, options: &CaptureOptions) {
        let Some(daemon) = &mut self.daemon else { return drop(self.add(options).unwrap()) };
        daemon.reconfigure(|settings| {
            settings.declarations.options.retain(|known| known.table != options.table);
            settings.declarations.options.push(options.clone());
        });
        daemon.settle();
        assert!(
            daemon.report().tables().iter().any(|table| table.eq_ignore_ascii_case(&options.table)),
            "{:?}",
            daemon.notices()
        );
    }

    pub(crate) fn remove_capture(&mut self, table: &str) {
        self.reconfigure(|settings| settings.declarations.options.retain(|known| known.table != table));
        if self.daemon.is_none() {
            self.change(|tx| outboxd_capture::inline::remove(tx, "test", table, false, false)).unwrap();
        }
        self.settle();
    }

    /// Renames a captured table, and declares it under its new name.
    pub(crate) fn follow_rename(&mut self, from: &str, to: &str) {
        self.run(&format!("ALTER TABLE {from} RENAME TO {to}"));
        self.reconfigure(|settings| {
            let declared = settings.declarations.options.iter_mut().filter(|known| known.table == from);
            declared.for_each(|known| known.table = to.into());
        });
        self.settle();
    }

    /// Like [`Self::settle`], but first does what an operator must do for an inline capture whose key is gone.
    pub(crate) fn settle_with_new_keys(&mut self) {
        if self.daemon.is_none() {
            self.follow();
            for capture in self.list().into_iter().filter(|capture| capture.state != DriftState::Ok) {
                self.change(|tx| outboxd_capture::inline::remove(tx, "test", &capture.table, false, false)).unwrap();
                self.capture(&super::of(&capture.table));
            }
        }
        self.settle();
    }

    /// Does what the daemon does after a migration, for either kind.
    pub(crate) fn settle(&mut self) {
        match &self.daemon {
            Some(daemon) => daemon.settle(),
            None => drop(self.follow()),
        }
        assert!(self.list().iter().all(|capture| capture.state == DriftState::Ok), "{:?}", self.list());
    }

    /// Returns the database that has the outbox, with the events of everything that was logged.
    pub(crate) fn outbox(&self) -> &Connection {
        self.daemon.as_ref().map_or(&self.conn, |daemon| {
            daemon.catch_up();
            &daemon.conn
        })
    }

    /// Registers a webhook for all events, as a leader does.
    pub(super) fn add_webhook(&self, has_stream: bool) {
        in_transaction(self.outbox(), |tx| {
            webhook::store::register(tx, &[WebhookSettings::new("all").into()], has_stream)
        })
        .unwrap();
    }

    pub(super) fn payloads(&self) -> Vec<String> {
        texts(self.outbox(), "SELECT payload_json FROM outbox_events ORDER BY seq")
    }

    pub(super) fn clear_events(&self) {
        self.run_in_outbox("DELETE FROM outbox_events");
    }

    pub(super) fn run_in_outbox(&self, sql: &str) {
        self.outbox().execute_batch(sql).unwrap();
    }

    /// Closes the application's connection for the duration of `job`.
    pub(super) fn while_closed(&mut self, job: impl FnOnce(&Path)) {
        self.conn = Connection::open_in_memory().unwrap();
        job(&self.path);
        self.conn = connect(&self.path);
        if let Some(mode) = self.journal_mode {
            self.run(&format!("PRAGMA journal_mode = {mode}"));
        }
    }

    /// Runs statements with Python's SQLite. By closing the file, a reader in this process releases the locks of the
    /// application's connection too, so that must not stay open.
    pub(super) fn python(&mut self, statements: &[String]) {
        self.while_closed(|path| python(path, statements));
    }

    /// Replaces the application's file by a backup, or by an empty one.
    pub(crate) fn restore(&mut self, backup: Option<&[u8]>) {
        self.while_closed(|path| replace_file(path, backup));
    }

    pub(super) fn cause(&mut self, gap: Gap) {
        match gap {
            Gap::DropTriggers => self.change(report::drop_triggers).unwrap(),
            Gap::DropLog => self.run("DROP TABLE IF EXISTS outboxd_changes"),
            // The log may have been dropped.
            Gap::EmptyLog => drop(self.conn.execute("DELETE FROM outboxd_changes", [])),
            Gap::ReplaceFile => {
                let copy = self.path.with_extension("copy");
                self.conn.execute("VACUUM INTO ?1", [copy.to_str()]).unwrap();
                self.restore(Some(&std::fs::read(&copy).unwrap()));
                std::fs::remove_file(copy).unwrap();
            }
        }
    }

    /// Runs statements as a program that has switched triggers off.
    pub(super) fn run_unlogged(&self, sql: &str) -> rusqlite::Result<()> {
        self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).unwrap();
        let result = self.conn.execute_batch(sql);
        self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, true).unwrap();
        result
    }

    /// Declares all tables, and waits until they are captured.
    pub(super) fn declare_all(&mut self) {
        self.reconfigure(|settings| settings.declarations.tables = vec!["*".into()]);
        self.daemon().settle();
    }

    /// Returns the declared tables that are not captured.
    pub(super) fn skipped(&self) -> Vec<SkippedTable> {
        Survey::read(self.outbox()).unwrap().unwrap().skipped
    }

    /// Stops the daemon, replaces its file by a backup or deletes it, and starts the daemon again.
    pub(super) fn restore_outbox(&mut self, backup: Option<&[u8]>) {
        let settings = self.daemon.take().unwrap().settings.clone();
        replace_file(&settings.outbox, backup);
        self.daemon = Some(Daemon::start(settings));
    }

    /// Lets the application's connection notice a changed schema. A write that fails in a trigger does not.
    pub(super) fn reload_schema(&self) {
        self.number("SELECT count(*) FROM sqlite_master");
    }

    /// Returns whether the change log has this text as a value.
    pub(super) fn has_logged(&self, text: &str) -> bool {
        // The log may have been dropped.
        let Ok(mut select) = self.conn.prepare("SELECT * FROM outboxd_changes") else { return false };
        let columns = 0..select.column_count();
        let has_text = |row: &rusqlite::Row<'_>| Ok(columns.clone().any(|i| row.get_ref_unwrap(i) == text.into()));
        select.query_map([], has_text).unwrap().any(|found| found.unwrap())
    }
}
