//! The write-ahead log: written back into the database and cut down, without making anybody wait.
//!
//! The checkpoint of a commit is passive: it writes back, but the log starts again from its beginning only where no
//! reader is on it at that instant, and its file never shrinks. Beside steady readers it grew to 306 MB. Two programs that
//! commit back to back are each other's readers, and one of them is always writing back: whoever wants to cut the log has
//! to wait for a gap.

pub mod index;

use std::cell::Cell;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::hooks::Wal;
use rusqlite::{Connection, Transaction};

use crate::sqlite::connection::{Excuse, set_patience, set_patience_but};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::holders::keep_open;

/// Pages in the log after which a commit writes it back: half of SQLite's default, so that the commits of an application,
/// which come to the same log with that default, hardly ever have to.
pub const PAGES: i32 = 500;
/// The same while no other process writes. Writing back costs three syncs.
pub const PAGES_ALONE: i32 = 900;

/// A commit that has written to the log.
#[derive(Clone, Copy, Debug)]
pub struct Logged {
    /// When it gave the write lock back.
    pub released: Instant,
    /// Pages in the log after it.
    pub pages: i32,
}

thread_local! {
    /// The last commit on this thread.
    static LOGGED: Cell<Option<Logged>> = const { Cell::new(None) };
    /// See [`commit_only`].
    static COMMIT_ONLY: Cell<bool> = const { Cell::new(false) };
}

/// Commits, and leaves it to the caller to [`write_back`], which takes much longer. `None`: nothing was written.
pub fn commit_only(tx: Transaction<'_>) -> Result<Option<Logged>> {
    LOGGED.set(None);
    COMMIT_ONLY.set(true);
    let committed = tx.commit();
    COMMIT_ONLY.set(false);
    committed.step("commit a transaction").map(|()| LOGGED.get())
}

/// Writes as much of the log back as readers allow, and keeps nobody from writing. Where it fails, the next commit tries again.
pub fn write_back(conn: &Connection) {
    let _ = conn.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], counts);
}

/// Notes from now on when a commit of this connection gives the lock back. SQLite calls its hook right after that, and
/// by the same hook writes the log back.
pub fn watch_commits(conn: &Connection, write_back: bool) {
    fn note(_: &Wal, pages: i32) -> rusqlite::Result<()> {
        LOGGED.set(Some(Logged { released: Instant::now(), pages }));
        Ok(())
    }
    fn note_and_write_back(log: &Wal, pages: i32) -> rusqlite::Result<()> {
        note(log, pages)?;
        if pages >= PAGES && !COMMIT_ONLY.get() {
            // as SQLite's own hook does: the commit holds whatever becomes of this, and the next one tries again
            let _ = log.checkpoint();
        }
        Ok(())
    }
    conn.wal_hook(Some(if write_back { note_and_write_back } else { note }));
}

/// The database file once more, to sync what was written back while nobody waits for it. SQLite leaves that to the first
/// checkpoint that finds no newer commit, which beside a busy program is the one that holds the write lock.
#[derive(Debug)]
pub struct Body(Option<Arc<File>>);

impl Body {
    pub fn of(path: &Path) -> Self {
        Self(keep_open(path))
    }

    pub fn sync(&self) {
        // a disk that fails is told to SQLite too, by its own descriptor
        let _ = self.0.as_ref().map(|file| file.sync_data());
    }
}

/// What became of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tidied {
    /// It is empty, and so is its file.
    Cut,
    /// A reader of an old state needs it.
    Kept,
    /// Written back, and not cut: others have left no gap, or read for longer than the patience.
    Busy,
    /// `database.checkpoint = "off"`: a replicator writes it back.
    NotOurs,
}

/// How long a gap between the transactions of others is waited for, which keeps nobody from anything.
const GAP: Duration = Duration::from_millis(250);
/// Pause where another program is writing the log back: SQLite does not wait for that.
const AGAIN: Duration = Duration::from_micros(100);

/// Writes the log back, and cuts it where nobody has to wait for longer than `patience`.
///
/// The long part, writing back, holds no lock that anybody needs. Only then the write lock is taken, with next to
/// nothing left to write; whoever begins to read now is not in the way, so that only older readers are waited for. That
/// is the time that counts, not the one before, in which `others_write`.
///
/// `cut` is called before that, and what it answers is kept until it is done.
pub fn tidy<T>(conn: &Connection, patience: Duration, others_write: Excuse, cut: impl FnOnce() -> T) -> Result<Tidied> {
    const STEP: &str = "write the log back";
    let (_, frames, written) = conn.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], counts).step(STEP)?;
    if written < frames {
        return Ok(Tidied::Kept);
    }
    let _cutting = cut();
    let begun = Instant::now();
    set_patience_but(patience, Box::new(move || begun.elapsed() < GAP && others_write()));
    let tidied = loop {
        match conn.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], counts).step(STEP) {
            // no count: another program is writing it back
            Ok((true, ..0, _)) if begun.elapsed() < GAP => std::thread::sleep(AGAIN),
            answer => break answer.map(|(busy, _, _)| if busy { Tidied::Busy } else { Tidied::Cut }),
        }
    };
    set_patience(patience);
    tidied
}

/// Whether it was kept from it, frames in the log, frames written back.
fn counts(row: &rusqlite::Row<'_>) -> rusqlite::Result<(bool, i64, i64)> {
    Ok((row.get(0)?, row.get(1)?, row.get(2)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::connection::{self, Access, Settings};

    fn two() -> (tempfile::TempDir, Connection, Connection) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let one = Connection::open(&path).unwrap();
        one.execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA wal_autocheckpoint = 0; CREATE TABLE t (a); INSERT INTO t VALUES (1)",
        )
        .unwrap();
        (dir, one, Connection::open(&path).unwrap())
    }

    fn tidied(conn: &Connection) -> Tidied {
        tidy(conn, Duration::from_millis(5), Box::new(|| false), || ()).unwrap()
    }

    #[test]
    fn a_long_log_is_written_back_by_its_commit_unless_that_is_left_to_the_caller() {
        let (dir, mut writer, _) = two();
        watch_commits(&writer, true);
        let pages_in_file = || (std::fs::metadata(dir.path().join("a.db")).unwrap().len() / 4096) as i32;
        let fill = |conn: &Connection| conn.execute("INSERT INTO t VALUES (zeroblob(?1 * 4096))", [PAGES]).unwrap();
        let tx = writer.transaction().unwrap();
        fill(&tx);
        assert!(commit_only(tx).unwrap().unwrap().pages > PAGES && pages_in_file() < PAGES);
        write_back(&writer);
        assert!(pages_in_file() > PAGES);
        fill(&writer);
        assert!(pages_in_file() > 2 * PAGES);
        assert!(commit_only(writer.transaction().unwrap()).unwrap().is_none(), "it wrote nothing");
    }

    #[test]
    fn a_log_that_nobody_reads_is_cut_to_nothing() {
        let (dir, writer, other) = two();
        writer.execute_batch("INSERT INTO t VALUES (zeroblob(1000000))").unwrap();
        let bytes = || std::fs::metadata(dir.path().join("a.db-wal")).unwrap().len();
        assert!(bytes() > 1_000_000);
        assert_eq!(tidied(&other), Tidied::Cut);
        assert_eq!(bytes(), 0);
    }

    #[test]
    fn a_gap_between_the_transactions_of_others_is_waited_for_and_a_reader_is_not() {
        let (_dir, writer, _) = two();
        let path = std::path::PathBuf::from(writer.path().unwrap());
        let ours = connection::open(&path, Access::Write, &Settings::default()).unwrap().conn;
        writer.execute_batch("BEGIN IMMEDIATE; INSERT INTO t VALUES (2)").unwrap();
        let tidied =
            |others_write: bool| tidy(&ours, Duration::from_millis(5), Box::new(move || others_write), || ()).unwrap();
        assert_eq!(tidied(false), Tidied::Busy, "the time counts");
        let commits = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(50));
            writer.execute_batch("COMMIT").unwrap();
        });
        assert_eq!(tidied(true), Tidied::Cut);
        commits.join().unwrap();
    }

    #[test]
    fn a_reader_of_an_old_state_keeps_the_log_and_nobody_waits_for_it() {
        let (_dir, writer, other) = two();
        let reader = Connection::open(writer.path().unwrap()).unwrap();
        reader.execute_batch("BEGIN; SELECT * FROM t").unwrap();
        writer.execute_batch("INSERT INTO t VALUES (2)").unwrap();
        assert_eq!(tidied(&other), Tidied::Kept);
        // the write lock is free again
        writer.execute_batch("INSERT INTO t VALUES (3)").unwrap();
        reader.execute_batch("COMMIT").unwrap();
        assert_eq!(tidied(&other), Tidied::Cut);
    }
}
