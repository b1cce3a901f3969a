//! Summarizes the dedupe records, with one pass over `processed_events`.

use rusqlite::{Connection, Row, Transaction};

use crate::store::dedupe_records::own_time;
use crate::types::InboxSettings;
use outboxd_event::Millis;
use outboxd_store::outbox::rows::timestamp;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

pub(crate) struct RecordSummary {
    /// The number of events for which the inbox has a record.
    pub events: u64,
    /// The time of the newest record of any inbox.
    pub newest: Option<Millis>,
    /// The records up to this time may have been deleted.
    pub pruned_until: Option<Millis>,
}

impl RecordSummary {
    pub(crate) fn read(conn: &Connection, settings: &InboxSettings, now: Millis) -> Result<Self> {
        // A key with a tab is that of no event. The name of an inbox has no slash.
        const SQL: &str = concat!(
            "WITH prefixes (prefix) AS (
                SELECT coalesce((SELECT value FROM outboxd_meta WHERE key = ?2 || durable), durable) || '/'
                FROM outboxd_inbox_position WHERE own_ids),
            records AS (
                SELECT processed_at, instr(event_id, char(9)) = 0 AS is_event,
                    substr(event_id, 1, instr(event_id, '/')) AS prefix
                FROM processed_events WHERE processed_at GLOB ",
            own_time!(),
            ")
            SELECT min(processed_at), max(processed_at),
                count(*) FILTER (WHERE is_event AND iif(?1 = '', prefix NOT IN prefixes, prefix = ?1 || '/')),
                total(is_event) < (SELECT total(processed + stale) FROM outboxd_inbox_position)
            FROM records"
        );
        let read = |row: &Row<'_>| Ok((timestamp(row, 0)?, timestamp(row, 1)?, row.get(2)?, row.get(3)?));
        let found = conn.fetch_one(SQL, [settings.stored_name(), meta::INBOX_NAME.prefix()], read);
        let (oldest, newest, events, lacks_records): (_, _, i64, bool) = found.step("read the dedupe records")?;
        // Earlier releases did not note what they have deleted. If the inboxes have processed more events than there
        // are records, every record before the oldest one may be gone.
        let estimate = lacks_records.then(|| oldest.unwrap_or(now));
        let pruned_until = meta::INBOX_PRUNED_UNTIL.get(conn)?.or(estimate);
        Ok(Self { events: events.unsigned_abs(), newest, pruned_until })
    }
}

/// Returns the time of the newest deleted record, or 0. If retention has not noted that time, it is estimated from all
/// records, once.
pub(crate) fn pruned_until(tx: &Transaction<'_>, settings: &InboxSettings, now: Millis) -> Result<Millis> {
    if let Some(noted) = meta::INBOX_PRUNED_UNTIL.get(tx)? {
        return Ok(noted);
    }
    let estimate = RecordSummary::read(tx, settings, now)?.pruned_until.unwrap_or(0);
    meta::INBOX_PRUNED_UNTIL.set(tx, estimate)?;
    Ok(estimate)
}
