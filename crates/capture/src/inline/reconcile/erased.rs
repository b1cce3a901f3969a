//! Keeps a comparison from sending an erased row that has come back.
//!
//! The baseline copies the erasures from the audit log, which a restore may lose. Its table `erased` has a hash of each
//! aggregate's name, the time of the erasure and the end of the outbox at that time. `restored_to` is set once the
//! database has gone back to before the erasure. `is_reused` is set once a new row has been inserted with the same id.

use twox_hash::XxHash64;

use super::{Result, STEP, Session};
use outboxd_event::{AggregateName, Seq};
use outboxd_store::outbox::generation;
use outboxd_store::sqlite::error::Step;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

fn hash(name: &str) -> i64 {
    XxHash64::oneshot(0, name.as_bytes()).cast_signed()
}

impl Session<'_> {
    /// Copies the new erasures, and forgets the keys of their deleted rows.
    pub(super) fn follow_erasures(&mut self) -> Result<()> {
        const LAST_ID: &str = "SELECT coalesce(max(id), 0) FROM outboxd_audit";
        const ERASURES: &str =
            "SELECT target, at, coalesce(iif(json_valid(detail), detail ->> '$.scope.last_seq', NULL), ?2)
            FROM outboxd_audit WHERE id > ?1 AND verb = 'erase'";
        const RECORD: &str = "INSERT INTO erased VALUES (?1, ?2, ?3, NULL, FALSE)
            ON CONFLICT DO UPDATE SET at = excluded.at, seq = excluded.seq, is_reused = FALSE WHERE excluded.at > at";
        const FORGET: [&str; 2] = [
            "DELETE FROM deleted WHERE capture = ?1 AND id = ?2",
            "DELETE FROM known WHERE capture = ?1 AND id = ?2 AND key IS NULL",
        ];
        let last_id: i64 = self.conn.fetch_one(LAST_ID, [], |row| row.get(0)).step(STEP)?;
        let searched = std::mem::replace(&mut self.baseline.header.last_audit_id, last_id);
        let after = if searched <= last_id { searched } else { 0 };
        let read = |row: &rusqlite::Row<'_>| Ok((text(row, 0)?.into_owned(), text(row, 1)?.into_owned(), row.get(2)?));
        let end = generation::highest_seq(self.conn)?;
        let erasures: Vec<(String, String, Seq)> = self.conn.fetch_all(ERASURES, [after, end], read).step(STEP)?;
        for (target, at, seq) in erasures {
            self.baseline.file.execute_cached(RECORD, (hash(&target), at, seq))?;
            let Ok(AggregateName(aggregate)) = target.parse() else { continue };
            let Some(index) = self.baseline.header.find(&aggregate.kind) else { continue };
            for sql in FORGET {
                self.baseline.file.execute_cached(sql, (index, aggregate.id.as_str()))?;
            }
        }
        Ok(())
    }

    /// Notes that the event `seq` has created a row, whose id may be that of an erased one.
    pub(super) fn note_creation(&self, name: &AggregateName, seq: Seq) -> Result<()> {
        const SQL: &str = "UPDATE erased SET is_reused = TRUE WHERE name = ?1 AND seq < ?2";
        Ok(self.baseline.file.execute_cached(SQL, (hash(&name.to_string()), seq)).map(drop)?)
    }

    /// Notes that the database has gone back to `end`.
    pub(super) fn rewind_erasures(&mut self, end: Seq) -> Result<()> {
        const SQL: &str = "UPDATE erased SET restored_to = ?1 WHERE seq > ?1 OR restored_to > ?1";
        self.baseline.header.last_audit_id = 0;
        Ok(self.baseline.file.execute(SQL, [end]).map(drop)?)
    }

    /// Records an erasure that only the stream shows, because the database was restored from before it.
    pub(super) fn record_lost_erasure(&self, name: &str, seq: Seq) -> Result<()> {
        const SQL: &str = "INSERT OR IGNORE INTO erased VALUES (?1, '', ?2, ?3, FALSE)";
        Ok(self.baseline.file.execute_cached(SQL, (hash(name), seq, self.baseline.header.last_seq)).map(drop)?)
    }

    /// Returns whether a row that differs from the baseline may have erased values. `last_event` is the `seq` of the row's
    /// last event, if receivers have the row.
    ///
    /// A row that receivers have was anonymized, or belongs to somebody else. So does a row whose id has been reused.
    /// Only a restore to before the erasure can bring the erased values back into such a row.
    pub(super) fn may_be_erased(&self, name: &str, last_event: Option<Seq>) -> Result<bool> {
        const SQL: &str = "SELECT 1 FROM erased
            WHERE name = ?1 AND iif(?2 IS NULL, restored_to IS NOT NULL OR NOT is_reused, ?2 <= restored_to)";
        Ok(self.baseline.file.exists(SQL, (hash(name), last_event))?)
    }
}
