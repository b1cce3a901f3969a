//! A read-only capture with a range for each account, beside the same writers. Its verification is off, so every event
//! comes from a page that was found to have changed.

use std::process::Child;
use std::time::{Duration, Instant};

use outboxd_capture::declared::Declarations;
use outboxd_capture::external::reader::{LogReader, Next, ReaderSettings};
use outboxd_capture::external::write::job::Job;
use outboxd_setup::direct;
use rusqlite::Connection;

use super::{Bank, connect};
use crate::support::{sized, texts};

/// Each account as `id balance moves`.
const ACCOUNTS: &str = "SELECT printf('%d %d %d', id, balance, moves) FROM accounts ORDER BY id";

const LAST_EVENTS: &str = "SELECT printf('%d %d %d', data ->> 'id', data ->> 'balance', data ->> 'moves')
    FROM (SELECT payload_json -> 'data' AS data, max(seq) FROM outbox_events GROUP BY aggregate_id) ORDER BY data ->> 'id'";

/// Only an uncommitted transaction changes a balance without counting a move.
const TORN_EVENTS: &str = "SELECT payload_json ->> 'aggregate_id' FROM outbox_events
    WHERE event_type = 'accounts.deleted' OR abs(payload_json ->> '$.data.balance') <> payload_json ->> '$.data.moves'";

struct Capture {
    reader: LogReader,
    outbox: Connection,
    /// The reader's pauses take no real time, so that it takes its snapshots at any moment of the writer.
    now: Instant,
}

impl Capture {
    fn start(bank: &Bank) -> Self {
        let outbox = bank.dir.path().join("outboxd.db");
        outboxd_setup::init(&outbox, "test", false).unwrap();
        let declarations = Declarations { tables: vec!["accounts".into()], backfill: true, ..Declarations::default() };
        let mut settings = ReaderSettings::new(bank.path.clone(), outbox.clone(), declarations);
        settings.read_only = true;
        settings.verify = false;
        settings.barrier = false;
        settings.chunk_rows = 10;
        let reader = LogReader::new(settings, direct::open(&outbox).unwrap());
        let mut capture = Self { reader, outbox: connect(&outbox, ""), now: Instant::now() };
        capture.catch_up();
        capture
    }

    /// Returns whether the reader has more to do. A hot journal is an error until the next writer rolls it back.
    fn step(&mut self, is_written: bool) -> bool {
        let mut write = |job: Job| {
            let tx = self.outbox.unchecked_transaction()?;
            let notices = job.run(&tx)?;
            tx.commit()?;
            Ok(notices)
        };
        self.now += Duration::from_millis(50);
        !matches!(self.reader.step(&mut write, is_written, self.now, 0), Ok(Next::Change(_)))
    }

    /// A transaction that was spilled and rolled back looks like the start of a restore, so the reader may wait for some
    /// seconds without a write.
    fn catch_up(&mut self) {
        self.step(true);
        for _ in 0..3 {
            assert!((0..10_000).any(|_| !self.step(false)), "the reader never waits");
            self.now += Duration::from_secs(10);
        }
    }

    /// Takes steps until the writer has exited, or has acknowledged this many transfers.
    fn follow(&mut self, bank: &Bank, writer: &mut Child, transfers: i64) {
        while bank.acked() < transfers && writer.try_wait().unwrap().is_none() {
            self.step(true);
        }
    }
}

fn stress(journal_mode: &str, habits: &[&str]) {
    for habit in habits {
        println!("{journal_mode}, {habit}");
        let bank = Bank::new(journal_mode);
        let mut capture = Capture::start(&bank);
        let kills = if *habit == "is-killed" { sized(1, 3) } else { 0 };
        for seed in 0..kills {
            let mut writer = bank.start_writer(journal_mode, habit, seed);
            capture.follow(&bank, &mut writer, bank.acked() + 20);
            writer.kill().unwrap();
            writer.wait().unwrap();
        }
        let mut writer = bank.start_writer(journal_mode, habit, kills);
        capture.follow(&bank, &mut writer, i64::MAX);
        assert!(writer.wait().unwrap().success(), "the writer has noticed the reader");
        capture.catch_up();
        assert_eq!(texts(&capture.outbox, TORN_EVENTS), [""; 0]);
        assert_eq!(texts(&capture.outbox, LAST_EVENTS), texts(&connect(&bank.path, ""), ACCOUNTS));
    }
}

#[test]
fn ranges_miss_no_commit_and_send_no_other_state_in_wal_mode() {
    stress("wal", &["stays", "reconnects", "locks-exclusively", "is-killed", "loses-its-locks"]);
}

#[test]
fn ranges_miss_no_commit_and_send_no_other_state_with_a_rollback_journal() {
    stress("delete", &["stays", "locks-exclusively", "is-killed"]);
    stress("persist", &["reconnects"]);
    stress("memory", &["stays"]);
}
