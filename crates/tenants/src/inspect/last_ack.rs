//! Finds the idle tenants whose events the stream may have lost. Such a file must be opened for the real check.

use std::sync::Arc;

use rusqlite::{Connection, Row};

use outboxd_event::Millis;
use outboxd_store::outbox::checked_stream::CheckedStream;
use outboxd_store::outbox::rows;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

const STEP: &str = "read the last ack";

/// The stream as it was when a connection began.
#[derive(Clone, Debug)]
pub struct ConnectedStream {
    pub generation: u64,
    pub name: Arc<str>,
    pub created: String,
    pub last_seq: u64,
    /// The system time.
    pub connected_at: Millis,
}

/// The ack of a file's newest published event.
#[derive(Clone, Debug)]
pub(super) struct LastAck {
    stream: String,
    stream_created: String,
    stream_seq: u64,
    published_at: Option<Millis>,
    /// Whether a check has found a hole, or was interrupted before it could look for one.
    may_have_hole: bool,
}

impl LastAck {
    /// Only the newest rows are read, so that failed and scheduled events do not make an inspection slow.
    pub(super) fn read(conn: &Connection) -> Result<Option<Box<Self>>> {
        const SQL: &str = "SELECT stream, stream_seq, published_at
            FROM (SELECT status, stream, stream_seq, published_at FROM outbox_events ORDER BY seq DESC LIMIT 256)
            WHERE status = 'published' AND typeof(stream_seq) = 'integer' LIMIT 1";
        let Some(checked) = CheckedStream::read(conn).step(STEP)? else { return Ok(None) };
        let read = |row: &Row<'_>| {
            Ok(Box::new(Self {
                stream: text(row, 0)?.into_owned(),
                stream_created: checked.created,
                stream_seq: row.get::<_, i64>(1)?.unsigned_abs(),
                published_at: rows::timestamp(row, 2)?,
                may_have_hole: !checked.lost_ends.is_empty(),
            }))
        };
        conn.fetch_optional(SQL, [], read).step(STEP)
    }

    pub(super) fn may_be_lost(&self, stream: &ConnectedStream) -> bool {
        let is_earlier = self.published_at.is_none_or(|at| at <= stream.connected_at);
        let is_cut_off = is_earlier && self.stream_seq > stream.last_seq;
        *self.stream == *stream.name && (self.stream_created != stream.created || is_cut_off || self.may_have_hole)
    }
}
