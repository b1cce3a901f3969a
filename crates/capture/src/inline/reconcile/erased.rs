//! Keeps a comparison from sending an erased row that has come back.
//!
//! The baseline copies the erasures from the audit log, which a restore may lose. Its table `erased` has a hash of each
//! aggregate's name, the time and the audit entry of the erasure, and the end of the outbox at that time. `restored_to` is
//! set once the database has gone back to before the erasure. `reused_at` is the `seq` of the event that has created a
//! new row with the same id.

use std::collections::{HashMap, HashSet};

use rusqlite::Connection;
use twox_hash::XxHash64;

use super::baseline::{self, Header};
use super::requests::Record;
use super::{Result, STEP, Session};
use outboxd_event::{AggregateName, Seq};
use outboxd_store::outbox::audit::AuditMark;
use outboxd_store::outbox::delivered::delivered_seq;
use outboxd_store::outbox::{generation, origin};
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::Step;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

fn hash(name: &str) -> i64 {
    XxHash64::oneshot(0, name.as_bytes()).cast_signed()
}

/// An erasure that the audit log has lost.
#[derive(Clone, Debug)]
pub struct UndoneErasure {
    /// In the format of the audit log.
    pub at: String,
    /// The end of the outbox at that time.
    pub last_seq: Seq,
}

/// The erasures that a restore has undone, except those whose id receivers already know for a new row.
#[derive(Debug, Default)]
pub struct UndoneErasures(HashMap<i64, UndoneErasure>);

impl UndoneErasures {
    /// Does not depend on the daemon having noticed the restore, and changes nothing. A damaged baseline has none.
    pub fn read(conn: &Connection) -> Result<Self> {
        match Self::try_read(conn) {
            Err(error) if error.is_damage() => Ok(Self::default()),
            result => result,
        }
    }

    fn try_read(conn: &Connection) -> Result<Self> {
        const SQL: &str = "SELECT name, at, seq, audit_id, restored_to IS NOT NULL FROM erased
            WHERE audit_id IS NOT NULL AND (reused_at IS NULL OR reused_at > ?1) ORDER BY at DESC";
        let Some(file) = baseline::open_to_read(conn)? else { return Ok(Self::default()) };
        if !baseline::has_current_format(&file)? {
            return Ok(Self::default());
        }
        let erasures: Vec<(i64, String, Seq, i64, bool)> =
            file.fetch_all(SQL, [delivered_seq(conn)?], |row| row.try_into())?;
        if erasures.is_empty() || Header::read(&file)?.is_of_other_database(&origin::source(conn)?) {
            return Ok(Self::default());
        }
        let mut undone = HashMap::new();
        let mut has_later_entry = false;
        for (name, at, last_seq, id, was_restored) in erasures {
            // A restore that the baseline has not seen loses only the latest entries.
            if has_later_entry && !was_restored {
                continue;
            }
            let mark = AuditMark { id, at };
            if mark.is_undone(conn)? {
                undone.insert(name, UndoneErasure { at: mark.at, last_seq });
            } else {
                has_later_entry = true;
            }
        }
        Ok(Self(undone))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, name: &AggregateName) -> Option<&UndoneErasure> {
        self.0.get(&hash(&name.to_string()))
    }
}

impl Session<'_> {
    /// Copies the new erasures, and forgets the keys of their deleted rows.
    pub(super) fn follow_erasures(&mut self) -> Result<()> {
        const LAST_ID: &str = "SELECT coalesce(max(id), 0) FROM outboxd_audit";
        const ERASURES: &str =
            "SELECT target, at, coalesce(iif(json_valid(detail), detail ->> '$.scope.last_seq', NULL), ?2), id
            FROM outboxd_audit WHERE id > ?1 AND verb = 'erase'";
        const RECORD: &str = "INSERT INTO erased VALUES (?1, ?2, ?3, NULL, NULL, ?4)
            ON CONFLICT DO UPDATE SET at = ?2, seq = ?3, reused_at = NULL, audit_id = ?4 WHERE ?2 > at";
        // `db restore` copies an erasure to a new entry.
        const MOVE: &str = "UPDATE erased SET audit_id = ?3 WHERE name = ?1 AND at = ?2";
        const FORGET: [&str; 2] = [
            "DELETE FROM deleted WHERE capture = ?1 AND id = ?2",
            "DELETE FROM known WHERE capture = ?1 AND id = ?2 AND key IS NULL",
        ];
        let last_id: i64 = self.conn.fetch_one(LAST_ID, [], |row| row.get(0)).step(STEP)?;
        let searched = std::mem::replace(&mut self.baseline.header.last_audit_id, last_id);
        let after = if searched <= last_id { searched } else { 0 };
        let read = |row: &rusqlite::Row<'_>| {
            Ok((text(row, 0)?.into_owned(), text(row, 1)?.into_owned(), row.get(2)?, row.get(3)?))
        };
        let end = generation::highest_seq(self.conn)?;
        let erasures: Vec<(String, String, Seq, i64)> = self.conn.fetch_all(ERASURES, [after, end], read).step(STEP)?;
        for (target, at, seq, audit_id) in erasures {
            self.baseline.file.execute_cached(RECORD, (hash(&target), &at, seq, audit_id))?;
            self.baseline.file.execute_cached(MOVE, (hash(&target), &at, audit_id))?;
            let Ok(AggregateName(aggregate)) = target.parse() else { continue };
            let Some(index) = self.baseline.header.find(&aggregate.kind) else { continue };
            for sql in FORGET {
                self.baseline.file.execute_cached(sql, (index, aggregate.id.as_str()))?;
            }
        }
        Ok(())
    }

    /// Notes that the event `seq` has created a row, whose id may be that of an erased one. After a restore, a later event
    /// can have an earlier `seq`.
    pub(super) fn note_creation(&self, name: &AggregateName, seq: Seq, created_at: &str) -> Result<()> {
        const SQL: &str = "UPDATE erased SET reused_at = ?2
            WHERE name = ?1 AND reused_at IS NULL AND (seq < ?2 OR at <> '' AND at < ?3)";
        Ok(self.baseline.file.execute_cached(SQL, (hash(&name.to_string()), seq, created_at)).map(drop)?)
    }

    /// Ends the report of each erased row that a new row has replaced. Until the new row has been delivered, the report
    /// keeps the values out of the old row's deletion.
    pub(super) fn end_reports_of_reused_ids(&mut self) -> Result<()> {
        const REUSED: &str = "SELECT name FROM erased WHERE reused_at <= ?1";
        if meta::ERASED_ROW_RETURNED.is_empty(self.conn)? {
            return Ok(());
        }
        let reused = self.baseline.file.fetch_all(REUSED, [self.baseline.header.settled], |row| row.get(0))?;
        let reused = HashSet::<i64>::from_iter(reused);
        if reused.is_empty() {
            return Ok(());
        }
        for name in meta::ERASED_ROW_RETURNED.list(self.conn)? {
            if reused.contains(&hash(&name)) {
                self.applied.extend(Record::read(self.conn, meta::ERASED_ROW_RETURNED.of(&name).name())?);
            }
        }
        Ok(())
    }

    /// Notes that the database has gone back to `end`.
    pub(super) fn rewind_erasures(&mut self, end: Seq) -> Result<()> {
        const SQL: &str = "UPDATE erased SET restored_to = ?1 WHERE seq > ?1 OR restored_to > ?1";
        self.baseline.header.last_audit_id = 0;
        self.baseline.file.execute("UPDATE erased SET reused_at = NULL WHERE reused_at > ?1", [end])?;
        Ok(self.baseline.file.execute(SQL, [end]).map(drop)?)
    }

    /// Records an erasure that only the stream shows, because the database was restored from before it.
    pub(super) fn record_lost_erasure(&self, name: &str, seq: Seq) -> Result<()> {
        const SQL: &str = "INSERT OR IGNORE INTO erased VALUES (?1, '', ?2, ?3, NULL, NULL)";
        Ok(self.baseline.file.execute_cached(SQL, (hash(name), seq, self.baseline.header.last_seq)).map(drop)?)
    }

    /// Returns whether a row that differs from the baseline may have erased values. `last_event` is the `seq` of the row's
    /// last event, if receivers have the row.
    ///
    /// A row whose id has been reused belongs to somebody else. Any other row that receivers have was anonymized, and only
    /// a restore to before the erasure can bring the erased values back into it.
    pub(super) fn may_be_erased(&self, name: &str, last_event: Option<Seq>) -> Result<bool> {
        const SQL: &str =
            "SELECT 1 FROM erased WHERE name = ?1 AND reused_at IS NULL AND (?2 IS NULL OR ?2 <= restored_to)";
        Ok(self.baseline.file.exists(SQL, (hash(name), last_event))?)
    }
}
