//! The limits on the number and size of dead letters.

use parking_lot::Mutex;
use rusqlite::Connection;

use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::{Millis, limits};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// How much of a dead letter is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetainedContent {
    Full,
    /// Only the subject, sequence and reason.
    MetadataOnly,
    Nothing,
}

/// Enforces the limits on the number and size of dead letters.
///
/// Usage is counted on first use and then cached for a minute. It has to be recounted because operators discard dead
/// letters and other inboxes add them.
#[derive(Debug, Default)]
pub(crate) struct DeadLetterQuota(Mutex<Option<QuotaUsage>>);

#[derive(Clone, Copy, Debug)]
struct QuotaUsage {
    letters: u64,
    bytes: u64,
    counted_at: Millis,
}

/// How long the cached usage stays valid.
const RECOUNT_INTERVAL_MS: u64 = 60_000;

impl DeadLetterQuota {
    /// Discards the cached count.
    pub(crate) fn invalidate(&self) {
        *self.0.lock() = None;
    }

    /// Returns whether a dead letter would keep its content.
    pub(crate) fn has_room(&self, conn: &Connection, message: &InboundMessage, now: Millis) -> Result<bool> {
        let mut cached = self.0.lock();
        Ok(QuotaUsage::refresh(&mut cached, conn, now)?.allowance(message) == RetainedContent::Full)
    }

    /// Reserves space for a dead letter and returns how much of it may be stored.
    pub(crate) fn reserve(&self, conn: &Connection, message: &InboundMessage, now: Millis) -> Result<RetainedContent> {
        let mut cached = self.0.lock();
        let used = QuotaUsage::refresh(&mut cached, conn, now)?;
        let retained = used.allowance(message);
        used.letters += u64::from(retained != RetainedContent::Nothing);
        if retained == RetainedContent::Full {
            used.bytes += message.approx_size() as u64;
        }
        Ok(retained)
    }

    /// Frees the space of a dead letter that is about to be closed or replaced.
    pub(crate) fn release(&self, conn: &Connection, id: i64) -> Result<()> {
        const SQL: &str =
            "SELECT length(payload) + coalesce(octet_length(headers_json), 0) FROM inbox_events WHERE id = ?1";
        let bytes: i64 = conn.fetch_one(SQL, [id], |row| row.get(0)).step("measure a dead letter")?;
        if let Some(used) = &mut *self.0.lock() {
            used.letters = used.letters.saturating_sub(1);
            used.bytes = used.bytes.saturating_sub(bytes.unsigned_abs());
        }
        Ok(())
    }
}

impl QuotaUsage {
    /// Returns the cached usage, after counting it again if it is too old.
    fn refresh<'a>(cached: &'a mut Option<Self>, conn: &Connection, now: Millis) -> Result<&'a mut Self> {
        let used = match *cached {
            Some(used) if now.abs_diff(used.counted_at) < RECOUNT_INTERVAL_MS => used,
            _ => Self::count(conn, now)?,
        };
        Ok(cached.insert(used))
    }

    fn allowance(&self, message: &InboundMessage) -> RetainedContent {
        if self.letters >= limits::DEAD_LETTERS {
            RetainedContent::Nothing
        } else if self.bytes.saturating_add(message.approx_size() as u64) > limits::DEAD_LETTER_BYTES {
            RetainedContent::MetadataOnly
        } else {
            RetainedContent::Full
        }
    }

    fn count(conn: &Connection, now: Millis) -> Result<Self> {
        // `length` and `octet_length` do not read the content of a large value.
        const SQL: &str = "SELECT count(*), coalesce(sum(length(payload) + coalesce(octet_length(headers_json), 0)), 0)
            FROM inbox_events WHERE state = 'dead'";
        let number = |row: &rusqlite::Row<'_>, index| row.get::<_, i64>(index).map(i64::unsigned_abs);
        let read =
            |row: &rusqlite::Row<'_>| Ok(Self { letters: number(row, 0)?, bytes: number(row, 1)?, counted_at: now });
        conn.fetch_one(SQL, [], read).step("count the dead letters")
    }
}
