//! Reads and records where a session [starts](crate::rules::start), and the gaps that this leaves in a table copy.

use rusqlite::{Connection, Transaction};

use crate::handlers::copier::Gap;
use crate::handlers::inboxes::Inbox;
use crate::rules::start::{Progress, Recorded};
use crate::store::{durables, position, rename, replay};
use crate::types::{InboxPosition, InboxSettings};
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::Result;

/// Returns what the database knows about where the inbox starts.
pub fn read_recorded(conn: &Connection, inbox: &Inbox) -> Result<Recorded> {
    let holder = durables::holder(conn, &inbox.settings)?;
    let progress = match &holder {
        Some(durable) => position::read_progress(conn, durable)?,
        None => None,
    };
    // `replay::resume` reports a record that cannot be read.
    let may_be_replaying = !matches!(replay::read_running(conn, &inbox.settings), Ok(None));
    Ok(Recorded {
        progress,
        former_durable: holder.filter(|durable| *durable != inbox.settings.durable),
        unclaimed: inbox.unclaimed.clone(),
        pruned_until: meta::INBOX_PRUNED_UNTIL.get(conn)?.filter(|until| *until > 0),
        is_rereading_harmful: may_be_replaying || inbox.settings.is_copy(),
    })
}

/// Overwrites the inbox's position and what it has passed. A renamed durable first takes over from the former one.
pub fn write_progress(tx: &Transaction<'_>, inbox: &Inbox, progress: &Progress) -> Result<()> {
    let settings = &inbox.settings;
    if let Some(former) = durables::holder(tx, settings)?.filter(|durable| *durable != settings.durable) {
        rename::take_over(tx, settings, &former)?;
    }
    reset(tx, inbox, &progress.position)?;
    position::write_passed(tx, &settings.durable, &progress.passed)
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
    Ok(match position::read(conn, &settings.durable)? {
        Some(own) => !is_same_stream(&own) || own.acked_seq != next.acked_seq,
        None => next.acked_seq > 0,
    })
}
