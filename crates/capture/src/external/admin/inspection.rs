//! Checks the integrity of the application's file for `doctor`. The check never takes a lock, so it may not finish
//! while the application writes continuously.

use std::time::{Duration, Instant};

use rusqlite::Connection;

use outboxd_store::sqlite::connection::with_time_limit;
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::guest::{Attempt, GuestReader};
use outboxd_store::sqlite::integrity::{self, CheckDepth};

/// How long a check may take.
pub const TIME_LIMIT: Duration = Duration::from_secs(5);

/// The pause before a check is repeated.
const RETRY: Duration = Duration::from_millis(5);

/// The result of an integrity check with a time limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Integrity {
    /// No damage was found. The `unchecked` parts need a collation, function or module that only the application has.
    Intact {
        unchecked: Vec<String>,
    },
    Damaged(Vec<String>),
    /// The pages are intact, but indexes differ from their tables. That is also how a file looks if the application
    /// redefines a built-in collation or function.
    IndexesDiffer(Vec<String>),
    /// The time ran out after the pages were found intact.
    IndexesUnchecked,
    /// The time ran out before the pages were checked.
    Unchecked,
}

impl Integrity {
    /// Repeats the check until its snapshot is kept, or the [`TIME_LIMIT`] has passed.
    pub fn of(reader: &mut GuestReader) -> Result<Self> {
        let started = Instant::now();
        while let Some(left) = TIME_LIMIT.checked_sub(started.elapsed()) {
            match reader.try_read(|snapshot| Self::check(snapshot, left))? {
                Attempt::Kept(integrity) => return Ok(integrity),
                Attempt::Failed(_) => std::thread::sleep(RETRY),
            }
        }
        Ok(Self::Unchecked)
    }

    /// Checks the pages, and then the indexes in the time that is left.
    fn check(conn: &Connection, time_limit: Duration) -> Result<Self> {
        let started = Instant::now();
        let run = |depth| {
            let left = time_limit.saturating_sub(started.elapsed());
            with_time_limit(conn, Some(left), || integrity::check(conn, depth))
        };
        let Some(pages) = run(CheckDepth::Quick)? else { return Ok(Self::Unchecked) };
        if !pages.corruption.is_empty() {
            return Ok(Self::Damaged(pages.corruption));
        }
        Ok(match run(CheckDepth::Full)? {
            None => Self::IndexesUnchecked,
            Some(report) if report.corruption.is_empty() => Self::Intact { unchecked: report.unchecked },
            Some(report) => Self::IndexesDiffer(report.corruption),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_that_is_cut_short_says_so_and_releases_its_lock() {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(
            "CREATE TABLE t (a UNIQUE);
             WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) INSERT INTO t SELECT i FROM n",
        )
        .unwrap();
        assert_eq!(Integrity::check(&conn, Duration::ZERO).unwrap(), Integrity::Unchecked);
        assert!(conn.is_autocommit());
        assert_eq!(Integrity::check(&conn, Duration::MAX).unwrap(), Integrity::Intact { unchecked: Vec::new() });
    }

    #[test]
    fn index_that_differs_from_its_table_is_found() {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(
            "CREATE TABLE t (a, b); CREATE INDEX i ON t (a); INSERT INTO t VALUES (1, 2); PRAGMA writable_schema = ON;
             UPDATE sqlite_master SET sql = 'CREATE INDEX i ON t (b)' WHERE name = 'i'; PRAGMA writable_schema = RESET",
        )
        .unwrap();
        assert!(matches!(Integrity::check(&conn, Duration::MAX).unwrap(), Integrity::IndexesDiffer(_)));
    }
}
