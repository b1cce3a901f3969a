//! Snapshots that are read without a lock, beside a writer in another process.

mod ranges;

use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use crate::support::sized;
use outboxd_store::sqlite::connection::sidecar;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::guest::{Attempt, GuestReader, Obstacle};
use rusqlite::Connection;

const WRITER: &str = include_str!("guest_reader/bank.py");

/// The transactions of one writer.
const TRANSACTIONS: u32 = sized(60, 300);

/// The spill writes the database file, or the WAL, before the rollback.
const SPILL: &str = "PRAGMA cache_size = 4; BEGIN; UPDATE accounts SET balance = balance + 9";

struct Bank {
    path: PathBuf,
    reader: GuestReader,
    dir: tempfile::TempDir,
}

/// What one snapshot shows.
#[derive(Debug, PartialEq, Eq)]
struct Audit {
    balance: i64,
    moves: i64,
    transfers: i64,
}

const UNTOUCHED: Audit = Audit { balance: 0, moves: 0, transfers: 0 };

/// Calls `meanwhile` between the two halves of the accounts.
fn audit(snapshot: &Connection, meanwhile: impl FnOnce()) -> Result<Audit> {
    let half = |first: i64| -> rusqlite::Result<(i64, i64)> {
        let sql = "SELECT sum(balance), sum(moves) FROM accounts WHERE id BETWEEN ?1 AND ?1 + 19";
        snapshot.query_row(sql, [first], |row| row.try_into())
    };
    let low = half(1)?;
    meanwhile();
    let high = half(21)?;
    let transfers = snapshot.query_row("SELECT transfers FROM totals", [], |row| row.get(0))?;
    Ok(Audit { balance: low.0 + high.0, moves: low.1 + high.1, transfers })
}

fn connect(path: &Path, sql: &str) -> Connection {
    let conn = Connection::open(path).unwrap();
    conn.execute_batch(&format!("PRAGMA synchronous = OFF; {sql}")).unwrap();
    conn
}

impl Bank {
    fn new(journal_mode: &str) -> Self {
        const TABLES: &str = "CREATE TABLE totals AS SELECT 0 AS transfers;
            CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance, moves, padding);
            WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 40)
            INSERT INTO accounts SELECT i, 0, 0, zeroblob(3000) FROM n";
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bank.db");
        connect(&path, &format!("PRAGMA journal_mode = {journal_mode}; {TABLES}"));
        std::fs::write(sidecar(&path, ".acked"), "").unwrap();
        Self { reader: GuestReader::new(&path), path, dir }
    }

    fn start_writer(&self, journal_mode: &str, habit: &str, seed: u32) -> Child {
        let mut command = Command::new("python3");
        command.args(["-I", "-S", "-c", WRITER]).arg(&self.path).args([journal_mode, habit]);
        command.args([TRANSACTIONS, seed].map(|number| number.to_string())).spawn().unwrap()
    }

    fn acked(&self) -> i64 {
        sidecar(&self.path, ".acked").metadata().unwrap().len().cast_signed()
    }

    fn try_audit(&mut self, meanwhile: impl FnOnce()) -> Attempt<Audit> {
        self.reader.try_read(|snapshot| audit(snapshot, meanwhile)).unwrap()
    }

    /// Reads snapshots until one is kept after the writer's exit, or until it has acknowledged this many transfers.
    fn audit_beside(&mut self, writer: &mut Child, transfers: i64) {
        while self.acked() < transfers {
            let exit = writer.try_wait().unwrap();
            assert!(exit.is_none_or(|status| status.success()), "the writer has noticed the reader");
            let acked = self.acked();
            // The pause lets the writer run, also if both share a core.
            match self.try_audit(|| std::thread::sleep(Duration::from_micros(100))) {
                Attempt::Kept(found) => {
                    assert!(found.balance == 0 && found.moves == 2 * found.transfers, "torn: {found:?}");
                    assert!(found.transfers >= acked, "stale: {found:?} after {acked} transfers");
                    if exit.is_some() {
                        return;
                    }
                }
                Attempt::Failed(obstacle) => assert!(exit.is_none() || obstacle == Obstacle::Changed, "{obstacle:?}"),
            }
            std::thread::sleep(Duration::from_micros(100));
        }
    }

    /// Returns the name and the contents of each file.
    fn files(&self) -> std::collections::BTreeMap<PathBuf, Vec<u8>> {
        let paths = std::fs::read_dir(self.dir.path()).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
    }

    /// Returns another bank with copies of these files, as a crash would leave them.
    fn crashed(&self, suffixes: &[&str]) -> Self {
        let copy = Self::new("delete");
        for suffix in suffixes {
            std::fs::copy(sidecar(&self.path, suffix), sidecar(&copy.path, suffix)).unwrap();
        }
        copy
    }
}

fn stress(journal_mode: &str, habits: &[&str]) {
    for habit in habits {
        println!("{journal_mode}, {habit}");
        let mut bank = Bank::new(journal_mode);
        let kills = if *habit == "is-killed" { sized(2, 6) } else { 0 };
        for seed in 0..kills {
            let mut writer = bank.start_writer(journal_mode, habit, seed);
            bank.audit_beside(&mut writer, bank.acked() + 20);
            writer.kill().unwrap();
            writer.wait().unwrap();
        }
        let mut writer = bank.start_writer(journal_mode, habit, kills);
        bank.audit_beside(&mut writer, i64::MAX);
        assert!(writer.wait().unwrap().success());
        assert!(!sidecar(&bank.path, "-wal").exists(), "the writer's last close was hindered");
    }
}

#[test]
fn no_torn_or_stale_snapshot_is_kept_in_wal_mode() {
    stress("wal", &["stays", "reconnects", "locks-exclusively", "is-killed", "loses-its-locks"]);
}

#[test]
fn no_torn_or_stale_snapshot_is_kept_with_a_journal_file() {
    for journal_mode in &["delete", "truncate", "persist"][..sized(1, 3)] {
        stress(journal_mode, &["stays", "reconnects", "locks-exclusively", "is-killed"]);
    }
}

/// A kill would corrupt the file in these modes.
#[test]
fn no_torn_or_stale_snapshot_is_kept_without_a_journal_file() {
    for journal_mode in ["memory", "off"] {
        stress(journal_mode, &["stays", "reconnects", "locks-exclusively"]);
    }
}

#[test]
fn spill_that_is_rolled_back_within_the_snapshot_discards_it_and_its_pages() {
    let mut bank = Bank::new("delete");
    let writer = connect(&bank.path, "");
    let attempt = bank.reader.try_read(|snapshot| {
        let torn = audit(snapshot, || writer.execute_batch(SPILL).unwrap())?;
        assert_ne!(torn, UNTOUCHED);
        Ok(writer.execute_batch("ROLLBACK")?)
    });
    assert_eq!(attempt.unwrap(), Attempt::Failed(Obstacle::Changed));
    assert_eq!(bank.try_audit(|| ()), Attempt::Kept(UNTOUCHED));
}

#[test]
fn commit_to_the_wal_is_harmless_but_a_checkpoint_or_a_restart_is_not() {
    const COMMIT: &str = "UPDATE accounts SET balance = balance + 1;";
    const CHECKPOINT: &str = "PRAGMA wal_checkpoint;";
    let attempt = |before: &[&str], meanwhile: &[&str]| {
        let mut bank = Bank::new("wal");
        let writer = connect(&bank.path, &before.concat());
        bank.try_audit(|| writer.execute_batch(&meanwhile.concat()).unwrap())
    };
    assert_eq!(attempt(&[], &[COMMIT]), Attempt::Kept(UNTOUCHED));
    assert_eq!(attempt(&[COMMIT], &[COMMIT]), Attempt::Kept(Audit { balance: 40, ..UNTOUCHED }));
    assert_eq!(attempt(&[], &[COMMIT, CHECKPOINT]), Attempt::Failed(Obstacle::Changed));
    assert_eq!(attempt(&[COMMIT, CHECKPOINT], &[COMMIT]), Attempt::Failed(Obstacle::Changed));
}

#[test]
fn damage_is_reported_only_if_the_file_has_stayed_the_same() {
    let mut bank = Bank::new("delete");
    let mut bytes = std::fs::read(&bank.path).unwrap();
    bytes[30 * 4096..].fill(0xff);
    let path = bank.path.clone();
    assert_eq!(bank.try_audit(|| std::fs::write(path, bytes).unwrap()), Attempt::Failed(Obstacle::Changed));
    let result = bank.reader.try_read(|snapshot| audit(snapshot, || ()));
    assert!(matches!(result, Err(StoreError::Corrupt(_))), "{result:?}");
}

#[test]
fn files_of_a_crash_stay_as_they_are() {
    let committed = || Attempt::Kept(Audit { transfers: 1, ..UNTOUCHED });
    for (journal_mode, suffixes, expected) in [
        ("wal", &["", "-wal"][..], committed()),
        ("wal", &["", "-wal", "-shm"], committed()),
        ("delete", &["", "-journal"], Attempt::Failed(Obstacle::HotJournal)),
    ] {
        let bank = Bank::new(journal_mode);
        let _writer = connect(&bank.path, &format!("UPDATE totals SET transfers = 1; {SPILL}"));
        let mut crashed = bank.crashed(suffixes);
        let before = crashed.files();
        assert_eq!(crashed.try_audit(|| ()), expected);
        crashed.reader = GuestReader::new(&crashed.path);
        assert!(crashed.files() == before, "{suffixes:?}");
    }
}

#[test]
fn restored_schema_with_the_same_version_is_parsed_again() {
    for journal_mode in ["wal", "delete"] {
        let mut bank = Bank::new(journal_mode);
        let other = Bank::new(journal_mode);
        connect(&bank.path, "ALTER TABLE totals ADD COLUMN branch DEFAULT 'one'");
        connect(&other.path, "ALTER TABLE totals ADD COLUMN branch DEFAULT 'two'");
        for expected in ["one", "two"] {
            let sql = "SELECT branch FROM totals";
            let branch = bank.reader.read(|snapshot| Ok(snapshot.query_row(sql, [], |row| row.get::<_, String>(0))?));
            assert_eq!(branch.unwrap(), expected);
            std::fs::copy(&other.path, &bank.path).unwrap();
        }
    }
}

#[test]
fn lock_directory_counts_as_an_exclusive_lock() {
    let mut bank = Bank::new("delete");
    std::fs::create_dir(sidecar(&bank.path, ".lock")).unwrap();
    assert!(matches!(bank.try_audit(|| ()), Attempt::Failed(Obstacle::Locked { .. })));
}
