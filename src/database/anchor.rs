//! The anchor: a connection that keeps the write-ahead log alive, and for a moment may keep others from writing it back.
//!
//! A commit of the application that finds 1,000 pages in the log writes them back, and needs three syncs instead of one. Beside a
//! drain that would be about one commit in a hundred. But nobody can write back beyond the snapshot of a reader, and to find
//! that out costs nothing. So the anchor *holds* a snapshot, and the writer moves it on and writes back up to it (docs/adr/0004).

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rusqlite::Connection;
use tokio::task::AbortHandle;

use crate::database::watch::data_version;
use crate::limits;
use outboxd_core::sqlite::error::{Result, Step};

/// Pages by which a snapshot is moved on at a time. A sync of many more delays those of the application.
const STEP: i32 = 250;
/// Pages from which on a log is held: a step before SQLite's default has the application write it back.
const SHORTEST: i32 = 1_000 - STEP;
/// Bytes from which on it is not, so that it begins again before the keeper has to cut it.
const LONGEST: u64 = limits::LOG_LARGE / 4 * 3;
/// The anchor lets go by itself so long after [`Anchor::hold`]. An application that cuts the log waits for that, and the writer
/// waits for that application.
const HELD_FOR: Duration = Duration::from_millis(100);

/// See the module.
#[derive(Clone, Debug)]
pub(super) struct Anchor {
    state: Arc<Mutex<State>>,
    /// Lengths of a log that is held, in pages.
    lengths: Range<i32>,
}

#[derive(Debug)]
struct State {
    conn: Connection,
    /// Pages in the log when the snapshot was taken, and the timer that ends it.
    held: Option<(i32, AbortHandle)>,
}

impl State {
    fn let_go(&mut self) {
        if let Some((_, timer)) = self.held.take() {
            timer.abort();
        }
        if !self.conn.is_autocommit() {
            // it has only read, so nothing can fail
            let _ = self.conn.execute_batch("ROLLBACK");
        }
    }
}

impl Anchor {
    pub(super) fn new(conn: Connection) -> Result<Self> {
        let page: u32 = conn.query_row("PRAGMA page_size", [], |row| row.get(0)).step("read the size of a page")?;
        let lengths = SHORTEST..(LONGEST / u64::from(page)) as i32;
        Ok(Self { state: Arc::new(Mutex::new(State { conn, held: None })), lengths })
    }

    /// Holds a log that has so many pages now, unless it is short or very long. Answers whether there is something to write back,
    /// which is so unless the snapshot of before stays.
    pub(super) fn hold(&self, pages: i32) -> bool {
        // the writer does not wait while the log is being cut
        let Ok(mut state) = self.state.try_lock() else { return true };
        if let Some((at, timer)) = &mut state.held
            && (*at..self.lengths.end.min(*at + STEP)).contains(&pages)
        {
            std::mem::replace(timer, self.timer()).abort();
            return false;
        }
        state.let_go();
        if self.lengths.contains(&pages) && state.conn.execute_batch("BEGIN").is_ok() {
            match data_version(&state.conn) {
                Ok(_) => state.held = Some((pages, self.timer())),
                // the application writes back, as it does without us
                Err(_) => state.let_go(),
            }
        }
        true
    }

    fn timer(&self) -> AbortHandle {
        let anchor = self.clone();
        let timer = async move {
            tokio::time::sleep(HELD_FOR).await;
            anchor.let_go();
        };
        tokio::spawn(timer).abort_handle()
    }

    /// Gives the snapshot up. Never waits: whoever has the anchor just now lets go too, or sets a new timer.
    pub(super) fn let_go(&self) {
        if let Ok(mut state) = self.state.try_lock() {
            state.let_go();
        }
    }

    /// Closes the database.
    pub(super) fn close(&self) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.let_go();
        super::close_in_place(&mut state.conn);
    }

    /// Lends the connection, without a snapshot.
    pub(super) fn lend<T>(&self, job: impl FnOnce(&Connection) -> T) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.let_go();
        job(&state.conn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An application with pages of this size, and the anchor of its file.
    fn anchored(page: u32) -> (tempfile::TempDir, Connection, Anchor) {
        let dir = tempfile::tempdir().unwrap();
        let open = || Connection::open(dir.path().join("a.db")).unwrap();
        let application = open();
        let sql = format!("PRAGMA page_size = {page}; PRAGMA journal_mode = WAL; CREATE TABLE t (a)");
        application.execute_batch(&sql).unwrap();
        let anchor = Anchor::new(open()).unwrap();
        (dir, application, anchor)
    }

    fn holds(anchor: &Anchor) -> bool {
        !anchor.state.lock().unwrap().conn.is_autocommit()
    }

    #[tokio::test]
    async fn an_application_writes_back_only_as_far_as_the_anchor_lets_it() {
        let (dir, application, anchor) = anchored(4_096);
        // commits a thousand pages; how many thousands are in the database file then
        let commit = || {
            application.execute_batch("INSERT INTO t VALUES (zeroblob(4096000))").unwrap();
            dir.path().join("a.db").metadata().unwrap().len() / 4_096_000
        };
        assert_eq!((anchor.hold(SHORTEST), commit()), (true, 0));
        assert_eq!((anchor.hold(SHORTEST + STEP - 1), commit()), (false, 0));
        assert_eq!((anchor.hold(SHORTEST + STEP), commit()), (true, 2));
        anchor.let_go();
        assert_eq!(commit(), 4);
        assert!(anchor.hold(SHORTEST) && anchor.lend(Connection::is_autocommit));
        assert!(anchor.lend(|_| anchor.hold(SHORTEST)) && !holds(&anchor), "nobody waits while it is lent");
    }

    #[tokio::test]
    async fn a_log_is_held_up_to_twelve_megabytes_whatever_its_pages_are() {
        for (page, held) in
            [(4_096, [false, true, true, false]), (8_192, [false, true, false, false]), (65_536, [false; 4])]
        {
            let (_dir, _application, anchor) = anchored(page);
            assert_eq!([700, 1_500, 3_000, 3_100].map(|pages| anchor.hold(pages) && holds(&anchor)), held, "{page}");
            assert!(!holds(&anchor));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn it_lets_go_by_itself_soon_after_the_last_hold() {
        let (_dir, _application, anchor) = anchored(4_096);
        for pages in [SHORTEST, SHORTEST + STEP, SHORTEST + STEP] {
            anchor.hold(pages);
            tokio::time::sleep(HELD_FOR * 3 / 4).await;
            assert!(holds(&anchor));
        }
        tokio::time::sleep(HELD_FOR / 2).await;
        assert!(!holds(&anchor));
    }
}
