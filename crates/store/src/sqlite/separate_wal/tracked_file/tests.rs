//! The other program has gone in these tests. Each check starts from the marker, as a command or the next daemon does.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::time::{Duration, UNIX_EPOCH};

use rusqlite::Connection;
use rusqlite::config::DbConfig;
use tempfile::TempDir;

use super::Presence::{Ended, Interrupted};
use super::*;

/// A marker of release c20059a. This format must stay readable.
const RELEASED_MARKER: &str = r#"{"holder":4711,"identity":{"dev":DEV,"ino":DB_INO},"stamp":{"database":{"identity":{"dev":DEV,"ino":DB_INO},"size":DB_SIZE,"modified":DB_MTIME},"changed":DB_CTIME,"wal":{"identity":{"dev":DEV,"ino":WAL_INO},"size":WAL_SIZE,"modified":WAL_MTIME}}}"#;

const PAGE_BYTES: usize = 4_096;
const GROW: &str = "INSERT INTO a VALUES (randomblob(20000))";

struct Fixture {
    path: PathBuf,
    _dir: TempDir,
}

impl Fixture {
    /// Creates a database whose WAL has the commits of `sql`.
    fn new(sql: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Self { path: dir.path().canonicalize().unwrap().join("a.db"), _dir: dir };
        fixture.execute(
            "PRAGMA journal_mode = WAL; CREATE TABLE a (x); CREATE TABLE b (x); CREATE TABLE c (x);
             INSERT INTO c VALUES (randomblob(20000)); PRAGMA wal_checkpoint(TRUNCATE)",
        );
        fixture.execute(sql);
        fixture
    }

    fn suspected(sql: &str) -> Self {
        let fixture = Self::new(sql);
        let mut file = TrackedFile::new(&fixture.path, 4711).unwrap();
        assert_eq!(file.update(Sidecars::Maintained), Interrupted);
        fixture
    }

    fn with_released_marker() -> Self {
        let fixture = Self::new(GROW);
        let database = fixture.path.metadata().unwrap();
        let wal = fixture.wal().metadata().unwrap();
        let nanoseconds = |seconds: i64, fraction: i64| (seconds * 1_000_000_000 + fraction).cast_unsigned();
        let mut marker = RELEASED_MARKER.to_owned();
        for (name, value) in [
            ("DEV", database.dev()),
            ("DB_INO", database.ino()),
            ("DB_SIZE", database.len()),
            ("DB_MTIME", nanoseconds(database.mtime(), database.mtime_nsec())),
            ("DB_CTIME", nanoseconds(database.ctime(), database.ctime_nsec())),
            ("WAL_INO", wal.ino()),
            ("WAL_SIZE", wal.len()),
            ("WAL_MTIME", nanoseconds(wal.mtime(), wal.mtime_nsec())),
        ] {
            marker = marker.replace(name, &value.to_string());
        }
        std::fs::write(marker_path(&fixture.path), marker).unwrap();
        fixture
    }

    fn wal(&self) -> PathBuf {
        sidecar(&self.path, "-wal")
    }

    /// Opens a connection that leaves the WAL in place, as one does beside a reader.
    fn connect(&self) -> Connection {
        let conn = Connection::open(&self.path).unwrap();
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
        conn
    }

    fn execute(&self, sql: &str) {
        self.connect().execute_batch(sql).unwrap();
    }

    /// Writes the database through another WAL.
    fn execute_separately(&self, sql: &str) {
        let copy = self.path.with_file_name("copy.db");
        std::fs::copy(&self.path, &copy).unwrap();
        Connection::open(&copy).unwrap().execute_batch(sql).unwrap();
        std::fs::copy(&copy, &self.path).unwrap();
    }

    /// Returns the presence, and whether the WAL was set aside.
    fn check(&self) -> (Presence, bool) {
        let mut file = TrackedFile::from_marker(&self.path).unwrap();
        assert!(!file.is_new, "the marker cannot be decoded");
        loop {
            match file.update(Sidecars::Maintained) {
                Presence::Undecided => std::thread::sleep(Duration::from_millis(5)),
                presence => return (presence, !orphaned_wal::of_database(&self.path).is_empty()),
            }
        }
    }
}

fn open(path: &Path) -> File {
    File::options().write(true).open(path).unwrap()
}

fn touch(path: &Path) {
    let modified = path.metadata().unwrap().modified().unwrap();
    open(path).set_modified(modified + Duration::from_secs(1)).unwrap();
}

#[test]
fn changes_that_keep_the_contents_are_no_write() {
    for sql in [GROW, ""] {
        let fixture = Fixture::suspected(sql);
        let changes: [fn(&Fixture); 5] = [
            |fixture| touch(&fixture.path),
            |fixture| touch(&fixture.wal()),
            |fixture| std::fs::set_permissions(&fixture.path, PermissionsExt::from_mode(0o660)).unwrap(),
            |fixture| fixture.execute_separately("SELECT * FROM a"),
            |fixture| {
                fixture.execute("PRAGMA cache_size = 1; BEGIN; INSERT INTO b VALUES (randomblob(99999)); ROLLBACK")
            },
        ];
        for (index, change) in changes.iter().enumerate() {
            change(&fixture);
            assert_eq!(fixture.check(), (Interrupted, false), "change {index} after {sql:?}");
        }
    }
}

#[test]
fn checkpoint_of_our_wal_does_not_make_it_stale() {
    for sql in [GROW, "DELETE FROM c; VACUUM"] {
        for mode in ["PASSIVE", "TRUNCATE"] {
            let fixture = Fixture::suspected(sql);
            fixture.execute(&format!("SELECT * FROM a; PRAGMA wal_checkpoint({mode})"));
            assert_eq!(fixture.check(), (Ended, false), "{mode} after {sql}");
        }
    }
}

#[test]
fn partial_checkpoint_of_our_wal_does_not_make_it_stale() {
    let fixture = Fixture::new(GROW);
    let reader = fixture.connect();
    reader.execute_batch("BEGIN; SELECT * FROM a").unwrap();
    fixture.execute(GROW);
    assert_eq!(TrackedFile::new(&fixture.path, 4711).unwrap().update(Sidecars::Maintained), Interrupted);
    let counts = |row: &rusqlite::Row<'_>| Ok((row.get(1)?, row.get(2)?));
    let (frames, copied): (u32, u32) = fixture.connect().query_row("PRAGMA wal_checkpoint", [], counts).unwrap();
    assert!(0 < copied && copied < frames);
    drop(reader);
    assert_eq!(fixture.check(), (Ended, false));
}

#[test]
fn interrupted_checkpoint_that_leaves_a_gap_does_not_make_our_wal_stale() {
    let fixture = Fixture::suspected(GROW);
    let wal = std::fs::read(fixture.wal()).unwrap();
    let (header, page) = wal[wal.len() - 24 - PAGE_BYTES..].split_at(24);
    let number = u32::from_be_bytes(header[..4].try_into().unwrap());
    let offset = u64::from(number - 1) * PAGE_BYTES as u64;
    assert!(offset > fixture.path.metadata().unwrap().len());
    open(&fixture.path).write_all_at(page, offset).unwrap();
    assert_eq!(fixture.check(), (Ended, false));
}

#[test]
fn any_other_write_makes_our_wal_stale() {
    for (story, ours, foreign) in [
        ("other pages", GROW, "INSERT INTO b VALUES (1)"),
        ("only the same page", "INSERT INTO a VALUES (1)", "INSERT INTO a VALUES (2)"),
        ("the same pages, some with the same contents", GROW, GROW),
        ("a smaller file", GROW, "DELETE FROM c; VACUUM"),
    ] {
        let fixture = Fixture::suspected(ours);
        fixture.execute_separately(foreign);
        assert_eq!(fixture.check(), (Ended, true), "{story}");
    }
}

#[test]
fn timestamps_do_not_hide_a_foreign_write() {
    let fixture = Fixture::suspected(GROW);
    open(&fixture.path).set_modified(UNIX_EPOCH).unwrap();
    assert_eq!(fixture.check(), (Interrupted, false));
    fixture.execute_separately("INSERT INTO b VALUES (1)");
    open(&fixture.path).set_modified(UNIX_EPOCH).unwrap();
    touch(&fixture.wal());
    assert_eq!(fixture.check(), (Ended, true));
}

#[test]
fn checkpoint_of_our_wal_does_not_hide_a_foreign_write() {
    let fixture = Fixture::suspected("INSERT INTO a VALUES (1)");
    fixture.execute("SELECT * FROM a; PRAGMA wal_checkpoint");
    fixture.execute_separately("INSERT INTO a VALUES (2)");
    assert_eq!(fixture.check(), (Ended, true));
}

#[test]
fn commit_to_our_wal_keeps_it() {
    let fixture = Fixture::suspected(GROW);
    fixture.execute("SELECT * FROM a; PRAGMA wal_checkpoint; INSERT INTO b VALUES (1)");
    assert_eq!(fixture.check(), (Ended, false));
}

#[test]
fn released_marker_is_judged_by_its_stamp() {
    type Change = fn(&Fixture);
    let changes: [(Change, _); 4] = [
        (|_| {}, (Interrupted, false)),
        (|fixture| fixture.execute(GROW), (Ended, false)),
        (|fixture| fixture.execute_separately(GROW), (Ended, true)),
        (|fixture| touch(&fixture.path), (Ended, true)),
    ];
    for (index, (change, expected)) in changes.into_iter().enumerate() {
        let fixture = Fixture::with_released_marker();
        change(&fixture);
        assert_eq!(fixture.check(), expected, "change {index}");
    }
}

#[test]
fn released_marker_gets_digests_at_its_first_check() {
    let fixture = Fixture::with_released_marker();
    assert_eq!(fixture.check(), (Interrupted, false));
    touch(&fixture.path);
    assert_eq!(fixture.check(), (Interrupted, false));
}
