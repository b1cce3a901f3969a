//! The published events that retention must keep, because the outbox may have their only copy.

use rusqlite::Connection;

use super::checked_stream::CheckedStream;
use super::lost_events;
use super::provisional::SYNC_TIME;
use crate::schema::meta;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use outboxd_event::{Millis, Seq};

const STEP: &str = "find the events that the stream may lack";

/// The events whose acks are provisional, and those that are reported as lost.
#[derive(Debug, Default)]
pub struct OnlyCopies(CheckedStream);

impl OnlyCopies {
    /// There are none if the relay no longer has a stream.
    pub fn read(conn: &Connection) -> Result<Self> {
        if meta::WEBHOOKS_ONLY.exists(conn)? {
            return Ok(Self::default());
        }
        Ok(Self(CheckedStream::read(conn).step(STEP)?.unwrap_or_default()))
    }

    /// Moves the time before which events expire back to the first provisional ack. A retention period that is shorter
    /// than [`SYNC_TIME`] wins.
    pub fn limit_expiry(&self, conn: &Connection, before: Millis) -> Result<Millis> {
        const NOW: &str = "SELECT CAST(unixepoch('subsec') * 1000 AS INTEGER)";
        let Some(provisional) = &self.0.provisional else { return Ok(before) };
        let now: Millis = conn.fetch_one(NOW, [], |row| row.get(0)).step(STEP)?;
        let is_short = now.saturating_sub(before) < SYNC_TIME;
        Ok(if is_short { before } else { before.min(provisional.confirmed_until.saturating_add(1)) })
    }

    /// Returns whether a published row is kept for a loss that is reported.
    pub fn is_lost(&self, conn: &Connection, seq: Seq, published_at: Millis) -> Result<bool> {
        if !self.0.keeps_lost_events {
            return Ok(false);
        }
        Ok(self.0.is_unconfirmed(seq, Some(published_at)) || lost_events::was_found_lost(conn, seq)?)
    }
}
