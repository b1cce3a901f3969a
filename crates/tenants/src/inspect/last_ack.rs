//! Finds the idle tenants whose events the stream may have lost, or whose acks can be confirmed. Such a file must be opened for the real check.

use std::sync::Arc;

use rusqlite::{Connection, Row};

use outboxd_event::Millis;
use outboxd_event::jetstream::types::StreamCapabilities;
use outboxd_store::outbox::checked_stream::CheckedStream;
use outboxd_store::outbox::provisional::{ProvisionalAcks, SYNC_TIME};
use outboxd_store::outbox::rows;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

const STEP: &str = "read the last ack";

/// The stream of the current connection.
#[derive(Clone, Debug)]
pub struct ConnectedStream {
    pub generation: u64,
    /// As of the broker's latest check.
    pub capabilities: Arc<StreamCapabilities>,
    /// The stream's last sequence when the connection began.
    pub initial_seq: u64,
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
    /// Set if an ack is provisional.
    provisional: Option<ProvisionalAcks>,
    is_loss_reported: bool,
}

impl LastAck {
    /// Only the newest rows are read, so that failed and scheduled events do not make an inspection slow.
    pub(super) fn read(conn: &Connection) -> Result<Option<Box<Self>>> {
        const SQL: &str = "SELECT stream, stream_seq, published_at
            FROM (SELECT status, stream, stream_seq, published_at FROM outbox_events ORDER BY seq DESC LIMIT 256)
            WHERE status = 'published' AND typeof(stream_seq) = 'integer' LIMIT 1";
        let Some(checked) = CheckedStream::read(conn).step(STEP)? else { return Ok(None) };
        let read = |row: &Row<'_>| {
            let stream_seq = row.get::<_, i64>(1)?.unsigned_abs();
            let is_provisional = |acks: &ProvisionalAcks| stream_seq > acks.settled_seq() || !acks.marks.is_empty();
            Ok(Box::new(Self {
                stream: text(row, 0)?.into_owned(),
                stream_created: checked.created,
                stream_seq,
                published_at: rows::timestamp(row, 2)?,
                provisional: checked.provisional.filter(is_provisional),
                is_loss_reported: checked.lost_row.is_some(),
            }))
        };
        conn.fetch_optional(SQL, [], read).step(STEP)
    }

    /// `now` is the system time.
    pub(super) fn needs_check(&self, stream: &ConnectedStream, now: Millis) -> bool {
        let StreamCapabilities { stream: name, created, store, .. } = &*stream.capabilities;
        let is_earlier = self.published_at.is_none_or(|at| at <= stream.connected_at);
        let is_cut_off = is_earlier && self.stream_seq > stream.initial_seq;
        let can_confirm = self.published_at.is_none_or(|at| now - at >= SYNC_TIME);
        let is_recheck_due = self.provisional.as_ref().is_some_and(|acks| {
            let may_have_restarted = store.server_run.is_none() || store.server_run != acks.server_run;
            can_confirm || may_have_restarted || store.gaps.may_have_grown(acks.gaps, acks.settled_seq())
        });
        let is_replaced = self.stream_created != *created;
        *self.stream == **name && (is_replaced || is_cut_off || is_recheck_due || self.is_loss_reported)
    }
}
