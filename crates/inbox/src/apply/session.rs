//! Records where a session [starts](crate::rules::start), and the gaps that this leaves in a table copy.

use rusqlite::{Connection, Transaction};

use crate::handlers::copier::Gap;
use crate::handlers::inboxes::Inbox;
use crate::rules::start::Progress;
use crate::store::position;
use crate::types::{InboxPosition, InboxSettings};
use outboxd_store::sqlite::error::Result;

/// Overwrites the position of the inbox's durable consumer, and what that consumer has passed.
pub fn write_progress(tx: &Transaction<'_>, inbox: &Inbox, progress: &Progress) -> Result<()> {
    reset(tx, inbox, &progress.position)?;
    position::write_passed(tx, &inbox.settings.durable, &progress.passed)
}

/// Overwrites only the position.
pub fn reset(tx: &Transaction<'_>, inbox: &Inbox, next: &InboxPosition) -> Result<()> {
    let settings = &inbox.settings;
    if settings.is_copy() && may_skip_events(tx, settings, next)? {
        inbox.copier.record_gap(tx, Gap::NewPosition)?;
    }
    position::reset(tx, settings, next)
}

/// Records in a table copy that it will never get some messages. Any other inbox only counts missed messages, when the
/// next one arrives.
pub fn record_loss(tx: &Transaction<'_>, inbox: &Inbox) -> Result<()> {
    if inbox.settings.is_copy() { inbox.copier.record_gap(tx, Gap::Dropped) } else { Ok(()) }
}

/// Returns whether an inbox that continues at `next` may never get some of the events that were published.
fn may_skip_events(conn: &Connection, settings: &InboxSettings, next: &InboxPosition) -> Result<bool> {
    // A stream that was restored from a backup has another creation time, but the same messages.
    let is_same_stream = |position: &InboxPosition| {
        let has_same_message = next.last_seen.stream_seq > 0 && position.last_seen == next.last_seen;
        position.stream_created == next.stream_created || has_same_message
    };
    Ok(match (position::read(conn, &settings.durable)?, position::read(conn, &settings.name)?) {
        (Some(own), _) => !is_same_stream(&own) || own.acked_seq != next.acked_seq,
        (None, Some(former)) => !is_same_stream(&former) || former.acked_seq < next.acked_seq,
        (None, None) => next.acked_seq > 0,
    })
}
