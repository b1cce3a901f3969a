//! A source with either kind of capture, a stream and a copy. The test moves the events between them.

use std::time::Duration;

use outboxd_capture::{self as capture, CaptureOptions};
use outboxd_copy::resync::{self, ResyncProgress};
use outboxd_copy::{self as copy, CopyOptions, CopyPlan, CopySetup, SetupResult, SourceDatabase, SourceIdentity};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::types::{Disposition, TableTarget};
use outboxd_store::sqlite::error::Result;
use rusqlite::backup::Backup;
use rusqlite::{Connection, Transaction};

use super::generator::Generator;
use super::random::shuffle;
use super::{Receiver, dump, take_events, tick};
use crate::capture::TestDb;
use crate::capture::kinds::{self, Kind};
use crate::support::in_transaction;

const SOURCE: &str = "test";

pub(super) struct Deployment {
    pub(super) kind: Kind,
    pub(super) source: TestDb,
    /// The `seq` of the last event that was published.
    published: i64,
    pub(super) stream: Vec<InboundMessage>,
    /// The number of messages that the stream has dropped.
    purged: usize,
    pub(super) copy: Receiver,
    pub(super) options: CopyOptions,
    /// How the source appears in its next events, and to `copy init`.
    pub(super) identity: SourceIdentity,
    pub(super) random: Generator,
    /// How long each transaction of a resync writes.
    pub(super) budget: Duration,
}

pub(super) struct SourceBackup {
    file: Vec<u8>,
    published: i64,
}

pub(super) struct CopyBackup {
    conn: Connection,
    seq: u64,
}

impl Deployment {
    /// Captures the tables, which must be empty. The copy has none yet.
    pub(super) fn without_copy(kind: Kind, tables: &str, target: TableTarget) -> Self {
        let source = kind.file(tables);
        let copy = Receiver::with_target("", target);
        if kind == Kind::External {
            source.daemon().has_real_time.set(true);
        }
        let options = CopyOptions::default();
        let random = Generator::new(0);
        let budget = Duration::ZERO;
        let identity = SourceIdentity { source: SOURCE.into(), name: SOURCE.into(), has_run: true };
        let mut this =
            Self { kind, source, published: 0, stream: Vec::new(), purged: 0, copy, options, identity, random, budget };
        this.tables().iter().for_each(|table| this.capture(table));
        this
    }

    /// Also creates the copy, and gives it the rows that `rows` inserts.
    pub(super) fn new(kind: Kind, tables: &str, rows: &str) -> Self {
        let mut this = Self::without_copy(kind, tables, TableTarget::default());
        this.init(false);
        this.change(rows);
        this
    }

    pub(super) fn capture(&mut self, table: &str) {
        self.source.capture(&CaptureOptions { table: table.into(), ..CaptureOptions::default() });
    }

    pub(super) fn tables(&self) -> Vec<String> {
        capture::application_tables(&self.source.conn).unwrap()
    }

    /// Runs statements at the source, and lets the capture follow.
    pub(super) fn migrate(&mut self, sql: &str) {
        self.publish();
        self.source.run(sql);
        self.source.settle_with_new_keys();
        self.publish();
    }

    /// Runs statements at the source, and applies their events.
    pub(super) fn change(&mut self, sql: &str) -> Vec<Disposition> {
        self.source.run(sql);
        self.deliver()
    }

    /// Appends the new events to the stream, in any order across rows.
    pub(super) fn publish(&mut self) {
        let events = take_events(self.source.outbox(), &self.identity.source, &mut self.published);
        self.stream.extend(shuffle(&mut self.random, events));
        tick();
    }

    /// Publishes, and applies what the stream has after the copy's position.
    pub(super) fn deliver(&mut self) -> Vec<Disposition> {
        self.publish();
        let mut next = self.purged.max(self.copy.seq as usize);
        let mut dispositions = Vec::new();
        while next < self.stream.len() {
            let end = self.stream.len().min(next + 1 + self.random.below(self.stream.len() - next + 8));
            dispositions.extend(self.copy.apply_after(next as u64, &self.stream[next..end]));
            next = end;
            if self.random.below(3) == 0 {
                self.copy.retry();
            }
        }
        self.copy.retry();
        dispositions
    }

    pub(super) fn purge(&mut self) {
        self.publish();
        self.purged = self.stream.len();
    }

    /// Returns whether the stream has dropped messages that the copy needs.
    pub(super) fn has_loss(&self) -> bool {
        self.purged > self.copy.seq as usize
    }

    /// Publishes messages again, as `outboxd replay` does, after the copy has forgotten their ids.
    pub(super) fn replay(
        &mut self,
        messages: impl std::slice::SliceIndex<[InboundMessage], Output = [InboundMessage]>,
    ) {
        self.copy.site.run("DELETE FROM processed_events");
        let rename = |message: &InboundMessage| {
            let headers = message.headers.iter();
            let headers = headers.map(|(name, value)| (name, if name == "Nats-Msg-Id" { "replay" } else { value }));
            InboundMessage { headers: headers.collect(), ..message.clone() }
        };
        self.stream.extend(Vec::from_iter(self.stream[messages].iter().map(rename)));
    }

    /// Does what `copy init` does.
    pub(super) fn init(&mut self, alters: bool) -> SetupResult {
        let setup = self.setup();
        self.copy.site.write(|tx| setup.apply(tx, alters))
    }

    /// Runs the part of `copy schema` that records the source.
    pub(super) fn register_by_script(&mut self) {
        self.copy.site.run(&self.setup().registration_script());
    }

    fn setup(&self) -> CopySetup {
        let source = &self.source.conn;
        let outbox = self.source.outbox();
        let copy = &self.copy.site;
        let mut setup = CopySetup::new(tick());
        let plan = CopyPlan::read(source, outbox, Some(&copy.conn), &self.options).unwrap();
        setup.add(SourceDatabase::Outbox(source), &self.identity, &plan, &self.options).unwrap();
        setup
    }

    pub(super) fn in_outbox<T>(&self, work: impl FnOnce(&Transaction<'_>) -> Result<T>) -> Result<T> {
        in_transaction(self.source.outbox(), work)
    }

    /// Begins a resync, and publishes its first event.
    pub(super) fn start_resync(&mut self, table: &str) -> ResyncProgress {
        let progress = self.in_outbox(|tx| copy::resync::start(tx, "test", table)).unwrap();
        self.publish();
        progress
    }

    /// Runs one transaction of a resync, and returns whether that was the last.
    pub(super) fn scan(&mut self, ResyncProgress { table, id, .. }: &ResyncProgress) -> Result<bool> {
        let now = tick();
        self.in_outbox(|tx| copy::resync::scan(tx, table, id, self.budget, now)).map(|progress| progress.finished)
    }

    /// Does what `copy resync` does, and calls `meanwhile` between its transactions.
    pub(super) fn send_rows(&mut self, mut meanwhile: impl FnMut(&mut Self)) {
        for table in resync::tables(self.source.outbox()).unwrap() {
            let resync = self.start_resync(&table);
            let is_last = |_| {
                meanwhile(self);
                self.source.settle();
                self.scan(&resync).unwrap()
            };
            assert!((0..2_000).any(is_last), "the resync of {table} does not end");
        }
        self.publish();
    }

    pub(super) fn resync(&mut self) {
        self.send_rows(|_| {});
        self.deliver();
    }

    pub(super) fn back_up_source(&mut self) -> SourceBackup {
        self.publish();
        SourceBackup { file: kinds::backup(&self.source.conn), published: self.published }
    }

    /// With an inline capture, this takes the versions back too.
    pub(super) fn restore_source(&mut self, backup: &SourceBackup) {
        self.publish();
        self.source.restore(Some(&backup.file));
        if self.kind == Kind::Inline {
            self.published = backup.published;
        }
        self.source.settle();
    }

    pub(super) fn back_up_copy(&self) -> CopyBackup {
        let mut conn = Connection::open_in_memory().unwrap();
        Backup::new(&self.copy.site.conn, &mut conn).unwrap().step(-1).unwrap();
        CopyBackup { conn, seq: self.copy.seq }
    }

    pub(super) fn restore_copy(&mut self, backup: &CopyBackup) {
        Backup::new(&backup.conn, &mut self.copy.site.conn).unwrap().step(-1).unwrap();
        self.copy.restart(backup.seq);
    }

    pub(super) fn columns(&self, table: &str) -> Vec<String> {
        let mut select = self.source.conn.prepare("SELECT name FROM pragma_table_info(?1)").unwrap();
        select.query_map([table], |row| row.get(0)).unwrap().map(|name| name.unwrap()).collect()
    }

    /// Describes the first table that differs in the source's columns.
    pub(super) fn difference(&self) -> Option<String> {
        self.tables().into_iter().find_map(|table| {
            let query = format!("SELECT {} FROM {table}", self.columns(&table).join(", "));
            let source = dump(&self.source.conn, &query);
            let copy = dump(&self.copy.site.conn, &query);
            (source != copy).then(|| format!("{query}\nsource: {source:?}\ncopy:   {copy:?}"))
        })
    }

    /// Returns everything that the copy reports.
    pub(super) fn reports(&self) -> Vec<String> {
        let conflicts = self.copy.status().conflicts.iter().map(ToString::to_string).collect();
        [self.copy.divergences(), self.copy.problems(), conflicts].concat()
    }

    /// Asserts that the copy is equal, and reports nothing.
    #[track_caller]
    pub(super) fn assert_equal(&self) {
        if let Some(difference) = self.difference() {
            panic!("{difference}\n{:?}", self.reports());
        }
        assert_eq!(self.reports(), [""; 0]);
    }

    #[track_caller]
    pub(super) fn assert_confirmed(&self) {
        self.assert_equal();
        let status = self.copy.status();
        let is_confirmed = status.tables.iter().all(|table| table.confirmed_at.is_some() && table.resync.is_none());
        assert!(is_confirmed && !status.tables.is_empty(), "{status:?}");
    }
}
