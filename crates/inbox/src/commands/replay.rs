//! Begins and cancels [replays](crate::store::replay).

pub mod preview;

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use crate::handlers::inboxes::{Inbox, Inboxes};
use crate::rules::digest;
use crate::rules::selection::Selection;
use crate::store::replay::{Expected, INTERRUPTED, REPLAYS, Replay, ReplayCounts, ReplayStatus, decoded, read_running};
use crate::store::waiting::unreached::EarlierRows;
use crate::store::{position, waiting};
use crate::types::InboxPosition;
use outboxd_event::Millis;
use outboxd_event::inbound::identity::identify;
use outboxd_store::outbox::audit;
use outboxd_store::schema::meta::{self, Json, Key};
use outboxd_store::sqlite::error::Result;
use preview::Refusal;

/// A replay whose [preview] has found no reason to refuse it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayOrder {
    pub durable: String,
    selection: Selection,
    stream_created: String,
    /// The sequence before the first selected message.
    after_seq: u64,
    expected: Expected,
    /// The latest timestamp of the messages that the preview has read.
    stored_until: i64,
    newest_record: Option<Millis>,
    pruned_until: Option<Millis>,
    /// The [digest](digest::of_handlers) that the daemon's handlers must have.
    handlers: u64,
}

/// Stores a replay that ends at the inbox's position, and records it in the audit log.
///
/// # Errors
/// Returns a [`Refusal`] if something has changed since the preview.
pub fn begin(tx: &Transaction<'_>, inbox: &Inbox, order: &ReplayOrder, actor: &str, now: Millis) -> Result<Replay> {
    if digest::of_handlers(&inbox.settings) != order.handlers {
        return Err(Refusal::OtherHandlers.into());
    }
    if order.expected.has_lost_subjects(&inbox.settings) {
        return Err(Refusal::OtherFilter.into());
    }
    let position = check_inbox(tx, inbox)?;
    if position.stream_created != order.stream_created || position.acked_seq < order.expected.until_seq {
        return Err(Refusal::StreamChanged.into());
    }
    check_deliveries(tx, inbox, &order.selection, order.after_seq)?;
    // Repeats raise the counters from which the preview has derived this time.
    if !meta::INBOX_PRUNED_UNTIL.exists(tx)? {
        meta::INBOX_PRUNED_UNTIL.set(tx, order.pruned_until.unwrap_or(0))?;
    }
    let replay = Replay {
        durable: order.durable.clone(),
        selection: order.selection.clone(),
        started_at: now,
        began_after: order.after_seq,
        cursor: order.after_seq,
        end: position.acked_seq,
        stream_created: position.stream_created,
        last_seen: position.last_seen,
        stored_until: order.stored_until.max(position.last_seen.stored_at),
        old_until: order.newest_record.map_or(now, |newest| newest.max(now)),
        expected: order.expected.clone(),
        earlier_rows: EarlierRows::reserve_ids(tx, inbox.name(), position.acked_seq - order.after_seq)?,
        counts: ReplayCounts::default(),
        interruption: None,
    };
    replay.write(tx, &inbox.settings)?;
    let interrupted = INTERRUPTED.of(inbox.name());
    if decoded(interrupted.get(tx))?.is_some_and(|earlier| replay.selection.covers(&earlier.selection)) {
        interrupted.delete(tx)?;
    }
    let detail = format!("{}; sequences {} to {}", replay.selection, replay.cursor + 1, replay.end);
    audit::write(tx, actor, "inbox replay", &replay.durable, &detail)?;
    Ok(replay)
}

/// Makes the checks that need only the database, and returns the position.
fn check_inbox(conn: &Connection, inbox: &Inbox) -> Result<InboxPosition> {
    let durable = &inbox.settings.durable;
    if read_running(conn, &inbox.settings)?.is_some_and(|running| running.durable == *durable) {
        return Err(Refusal::AlreadyRunning { durable: durable.clone() }.into());
    }
    position::read(conn, durable)?.ok_or_else(|| Refusal::NeverRan { durable: durable.clone() }.into())
}

/// Refuses a replay while a selected event is queued for HTTP delivery, because its request may be in flight.
fn check_deliveries(conn: &Connection, inbox: &Inbox, selection: &Selection, after_seq: u64) -> Result<()> {
    for id in waiting::awaiting_delivery(conn, inbox.name(), None)? {
        let Some(row) = waiting::get(conn, id)? else { continue };
        let Ok(event) = identify(&row.message) else { continue };
        if row.message.stream_seq > after_seq && selection.contains_at_any_time(&event) {
            return Err(Refusal::AwaitsDelivery { event_type: event.event_type.into_owned() }.into());
        }
    }
    Ok(())
}

/// Returns the key of a durable's replay in progress, or else of its interrupted one. The durable need not be configured
/// any more.
fn find(conn: &Connection, inboxes: &Inboxes, durable: &str) -> Result<Option<Key<Json<Replay>>>> {
    let own = inboxes.get(durable).map(|inbox| inbox.name());
    for family in [REPLAYS, INTERRUPTED] {
        for name in family.list(conn)? {
            let key = family.of(&name);
            if own == Some(&*name) || decoded(key.get(conn))?.is_some_and(|replay| replay.durable == durable) {
                return Ok(Some(key));
            }
        }
    }
    Ok(None)
}

/// Returns the replay that [`cancel`] would end. It is empty if its record cannot be decoded.
pub fn to_cancel(conn: &Connection, inboxes: &Inboxes, durable: &str) -> Result<Option<ReplayStatus>> {
    let Some(key) = find(conn, inboxes, durable)? else { return Ok(None) };
    Ok(Some(decoded(key.get(conn))?.as_ref().map(ReplayStatus::from).unwrap_or_default()))
}

/// Deletes the record of a durable's replay, and returns how far it had got.
pub fn cancel(tx: &Transaction<'_>, inboxes: &Inboxes, durable: &str, actor: &str) -> Result<Option<ReplayStatus>> {
    let (Some(key), Some(status)) = (find(tx, inboxes, durable)?, to_cancel(tx, inboxes, durable)?) else {
        return Ok(None);
    };
    key.delete(tx)?;
    let detail = format!("{}; stopped after sequence {} of {}", status.selection, status.replayed_seq, status.end_seq);
    audit::write(tx, actor, "inbox replay cancel", durable, &detail)?;
    Ok(Some(status))
}
