//! Notices from the lock file that the database has gone back in time, and keeps it from reusing versions.
//!
//! The lock file has the [last event that was sent](SentEvent). An event is on disk before it is sent, and a `seq` is
//! never assigned twice. A database that has not reached that `seq`, or has another event there, was therefore restored
//! or emptied. A missing row proves nothing, because retention, an erasure and a discard delete rows.
//!
//! | The last event went | The database was restored | The database starts over |
//! |---|---|---|
//! | To the stream | Marked as a backup | Compared with the stream without a time limit |
//! | To webhooks, before the stream | Marked, and versions are estimated | Compared likewise |
//! | To webhooks, and there is no stream | Marked, and versions are estimated | Versions are estimated |
//!
//! The estimate is the number of lost events, because no aggregate can have lost more versions. It sets no
//! [floor](super::floors), which would stop every aggregate.

use rusqlite::{Connection, Transaction};

use crate::outbox::{audit, delivered, generation, reconcile, rows, version_base, versions};
use crate::schema::{self, ddl, meta};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::lock_file::sent::SentEvent;
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::text;
use outboxd_event::text::count;
use outboxd_event::{AggregateKey, Millis, Seq, limits, time};

const STEP: &str = "compare the database with its lock file";

/// What the lock file says about the earlier leaders.
#[derive(Clone, Copy, Debug, Default)]
pub struct History {
    /// No leader has used the lock file before, so the database may come from anywhere.
    pub is_unknown: bool,
    pub last_sent: Option<SentEvent>,
}

/// The evidence that a database lacks events that were sent from it.
#[derive(Clone, Copy, Debug)]
pub struct LostTail {
    sent: SentEvent,
    /// See [`settled_seq`].
    settled: Seq,
}

/// What was done about a [`LostTail`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The most versions that an aggregate can have lost, unless the stream will tell.
    pub estimate: Option<i64>,
    /// What the lock file must have once the transaction is committed, so that only another restore is noticed again.
    pub last_sent: Option<SentEvent>,
}

/// Begins a takeover's check of the lock file. Call it before the destination is recorded and the leases are revoked.
pub fn notice(tx: &Transaction<'_>, history: History, has_stream: bool) -> Result<Option<LostTail>> {
    let rollback = history.last_sent.map(|sent| LostTail::find(tx, sent)).transpose()?.flatten();
    if let Some(rollback) = rollback {
        delivered::note_restore(tx, rollback.settled)?;
    }
    match rollback {
        Some(rollback) if !rollback.starts_over() => reconcile::mark_as_backup_up_to(tx, rollback.settled)?,
        Some(_) if has_stream => meta::FULL_SCAN_DUE.set(tx)?,
        None if has_stream && history.is_unknown && settled_seq(tx)? > 0 => meta::FULL_SCAN_DUE.set(tx)?,
        Some(_) | None => {}
    }
    Ok(rollback)
}

impl LostTail {
    pub fn find(conn: &Connection, sent: SentEvent) -> Result<Option<Self>> {
        let is_behind = match read_event_id(conn, sent.seq)? {
            Some(event_id) => !sent.has_id(&event_id),
            None => generation::highest_seq(conn)? < sent.seq,
        };
        if !is_behind {
            return Ok(None);
        }
        Ok(Some(Self { sent, settled: settled_seq(conn)? }))
    }

    /// Returns whether the database shows no trace of a sent event, as after a test suite has emptied its tables.
    fn starts_over(self) -> bool {
        self.settled == 0
    }

    /// Returns an upper bound for the number of lost events.
    fn lost_events(self) -> i64 {
        // Otherwise the database has sent other events at those `seq` values, and may share no history with the lock file.
        if self.settled < self.sent.seq { self.sent.seq - self.settled } else { self.sent.seq }
    }

    /// Ends a takeover's check. Call it after the webhooks have compared their positions with the end of the outbox.
    pub fn recover(self, tx: &Transaction<'_>, has_stream: bool) -> Result<Recovery> {
        if has_stream && self.starts_over() {
            // The reconciliation must still find the outbox unused.
            return Ok(Recovery { estimate: None, last_sent: None });
        }
        self.skip_lost(tx, has_stream, "outboxd")
    }

    /// Advances `seq` past the lost events, and also the versions unless the stream has those events.
    pub fn skip_lost(self, tx: &Transaction<'_>, has_stream: bool, actor: &str) -> Result<Recovery> {
        let highest = generation::highest_seq(tx)?;
        let is_in_stream = has_stream && self.sent.is_in_stream;
        let estimate = (!is_in_stream).then(|| self.lost_events());
        let mut skipped = 1;
        if let Some(lost) = estimate {
            let later_events = self.counted_events_since(tx)?;
            skipped = lost.saturating_add(later_events.len() as i64);
            skip_versions(tx, lost, highest)?;
            renumber(tx, &later_events)?;
            reconcile::advance_assets(tx)?;
            // A step of the baseline may already have read that record, and be about to delete it.
            if let Some(end) = meta::BASELINE_RESTORED.get(tx)? {
                meta::BASELINE_UNKNOWN_LOSS.set(tx, end)?;
            }
            let events = count(lost.unsigned_abs(), "sent event");
            let detail =
                format!("the lock file shows that the database lacks up to {events}; their versions are skipped");
            audit::write(tx, actor, "db restore", ddl::OUTBOX.name, &detail)?;
        }
        // With one `seq` for each skipped version, the estimate also holds if the same backup is restored again.
        let unused = self.sent.seq.max(highest.saturating_add(skipped));
        reconcile::advance_seq(tx, unused)?;
        Ok(Recovery { estimate, last_sent: Some(self.sent.moved_to(unused)) })
    }

    /// Returns the events that outboxd has numbered since the restore. An older pending event may have been sent, and
    /// keeps its version.
    fn counted_events_since(self, conn: &Connection) -> Result<Vec<NumberedEvent>> {
        const SQL: &str = "SELECT seq, aggregate_version, aggregate_type, aggregate_id FROM outbox_events
            WHERE seq >= (SELECT min(seq) FROM outbox_events WHERE seq > ?1 AND created_at > ?2)
                AND aggregate_version < ?3 ORDER BY seq";
        let since = (self.settled, time::format_stored(self.sent.at), limits::MAX_FOLLOWED_VERSION);
        let read = |row: &rusqlite::Row<'_>| {
            Ok(NumberedEvent { seq: row.get(0)?, version: row.get(1)?, aggregate: rows::key(row, 2)? })
        };
        let mut events = Vec::new();
        for event in conn.fetch_all(SQL, since, read).step(STEP)? {
            if versions::is_counted(conn, &event.aggregate, None)? {
                events.push(event);
            }
        }
        Ok(events)
    }
}

struct NumberedEvent {
    seq: Seq,
    aggregate: AggregateKey,
    version: i64,
}

/// Makes every aggregate continue at least `lost` versions higher. `highest` is the highest `seq`.
fn skip_versions(tx: &Transaction<'_>, lost: i64, highest: Seq) -> Result<()> {
    // A counter above the highest `seq` follows an application's versions, which may be timestamps.
    const CEILING: &str = "SELECT coalesce(max(version), 0) FROM outboxd_versions WHERE version <= ?1";
    const ABOVE_CEILING: &str = "SELECT aggregate_type, aggregate_id, version FROM outboxd_versions WHERE version > ?3";
    // The application copies these counters to its own table.
    const UNCOUNTED: &str = "SELECT e.aggregate_type, e.aggregate_id, max(e.version, coalesce(v.version, 0))
        FROM (SELECT aggregate_type, aggregate_id, max(aggregate_version) AS version FROM outbox_events
            GROUP BY aggregate_type, aggregate_id) e
        LEFT JOIN outboxd_versions v USING (aggregate_type, aggregate_id) WHERE v.version IS NOT e.version";
    const ASSETS: &str = "SELECT 'asset', asset_id, version FROM assets";
    let highest_counter: i64 = tx.fetch_one(CEILING, [highest], |row| row.get(0)).step(STEP)?;
    let ceiling = highest_counter.max(version_base::read(tx)?);
    let mut sources = vec![UNCOUNTED, ABOVE_CEILING];
    // An error means that `assets` is the application's own table.
    if schema::has_assets(tx).unwrap_or(false) {
        sources.push(ASSETS);
    }
    let raise = format!(
        "WITH behind (kind, id, version) AS MATERIALIZED ({})
        INSERT INTO outboxd_versions (aggregate_type, aggregate_id, version)
        SELECT kind, id, version + ?1 FROM behind WHERE version < ?2 AND id IS NOT NULL
        ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET version = max(version, excluded.version)",
        sources.join(" UNION ALL ")
    );
    tx.execute(&raise, [lost, limits::MAX_FOLLOWED_VERSION, ceiling]).step(STEP)?;
    version_base::raise(tx, ceiling.saturating_add(lost))
}

/// Gives each event the next version of its aggregate.
fn renumber(tx: &Transaction<'_>, events: &[NumberedEvent]) -> Result<()> {
    if events.is_empty() {
        return Ok(());
    }
    reconcile::without_update_guard(tx, || {
        for NumberedEvent { seq, aggregate, version } in events {
            let next = versions::next(tx, &aggregate.kind, &aggregate.id)?;
            reconcile::set_version(tx, *seq, *version, next)?;
        }
        Ok(())
    })
}

/// Returns the `seq` before the pending events at the end of the outbox. Only those events can have been written after
/// a restore that nothing has been sent from yet.
pub(super) fn settled_seq(conn: &Connection) -> Result<Seq> {
    const SQL: &str =
        "SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending' ORDER BY seq DESC";
    let mut settled = generation::highest_seq(conn)?;
    let mut statement = conn.prepare_cached(SQL).step(STEP)?;
    let mut pending = statement.query([]).step(STEP)?;
    while let Some(row) = pending.next().step(STEP)?
        && row.get::<_, Seq>(0).step(STEP)? >= settled
    {
        settled -= 1;
    }
    Ok(settled.max(0))
}

/// Describes the event at `seq` for the lock file, once the stream has it.
pub fn published_event(conn: &Connection, seq: Seq, now: Millis) -> Result<Option<SentEvent>> {
    Ok(read_event_id(conn, seq)?.map(|event_id| SentEvent::new(seq, &event_id, now).in_stream()))
}

fn read_event_id(conn: &Connection, seq: Seq) -> Result<Option<String>> {
    const SQL: &str = "SELECT event_id FROM outbox_events WHERE seq = ?1";
    conn.fetch_optional(SQL, [seq], |row| Ok(text(row, 0)?.into_owned())).step(STEP)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox::reconcile::Reconciliation;

    /// Runs a takeover's check of an outbox with one published event, and begins the comparison with the stream.
    fn compare_after(history: History) -> Reconciliation {
        const EVENT: &str = "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data)
            VALUES ('known', 'o', 'a', 'o.made', '{}'); UPDATE outbox_events SET status = 'published'";
        let mut conn = Connection::open_in_memory().unwrap();
        let tx = conn.transaction().unwrap();
        schema::create(&tx, "test").unwrap();
        tx.execute_batch(EVENT).unwrap();
        notice(&tx, history, true).unwrap();
        Reconciliation::begin(&tx, None).unwrap()
    }

    #[test]
    fn only_a_later_or_another_event_requires_the_comparison() {
        for (seq, event_id, is_restored) in [(1, "known", false), (1, "other", true), (2, "lost", true)] {
            let last_sent = Some(SentEvent::new(seq, event_id, 0).in_stream());
            let comparison = compare_after(History { is_unknown: false, last_sent });
            assert_eq!(
                (comparison.is_needed(), comparison.may_stop_early()),
                (is_restored, !is_restored),
                "{event_id}"
            );
        }
    }

    #[test]
    fn missing_lock_file_only_lifts_the_time_limit() {
        let comparison = compare_after(History { is_unknown: true, last_sent: None });
        assert!(!comparison.is_needed() && !comparison.may_stop_early());
        assert!(compare_after(History::default()).may_stop_early(), "a lock file of an earlier release");
    }
}
