//! Brings deliveries and summary statuses up to date after changes that bypass the webhook.
//!
//! An application may delete, reschedule or reset an event with plain SQL, an operator may remove a webhook, and the
//! clock may be set back. A reader [scans](scan) for the affected rows one page at a time, and a write then
//! [repairs](repair) each of them from what it finds in its own transaction.

use rusqlite::{Connection, Row, Transaction};

use crate::webhook::deliveries::{self, Queue};
use crate::webhook::{order, store};
use outboxd_event::{Millis, Seq, limits};
use outboxd_store::outbox::rows;
use outboxd_store::schema::webhooks::{self, SUMMARY_MARKER};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "check the deliveries of a webhook";

/// How far a sweep has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SweepCursor {
    /// It is scanning the webhook's deliveries, and continues after this `seq`.
    Deliveries(Seq),
    /// It is scanning the pending events that all positions have passed. This applies only without a stream.
    Events(Seq),
}

impl SweepCursor {
    pub const START: Self = SweepCursor::Deliveries(0);
}

/// What matters to a webhook about an existing event.
pub(super) struct EventFacts {
    /// The time for which the application has scheduled it, if that is still ahead.
    pub(super) scheduled_at: Option<Millis>,
    /// Another program has set it to pending after the webhooks had finished with it.
    was_reset: bool,
}

pub(super) fn event_facts(conn: &Connection, seq: Seq, now: Millis) -> Result<Option<EventFacts>> {
    // The relay also sets `available_at` when it retries an event in the stream, which is no schedule. An event that
    // no webhook selected is published before its time, which still applies to a webhook that is added later.
    const SQL: &str = "SELECT available_at, created_at,
        status = 'pending' AND attempt_count IS 0 OR status = 'published' AND stream IS ?2,
        status = 'pending' AND stream IS ?2 FROM outbox_events WHERE seq = ?1";
    let read = |row: &Row<'_>| {
        let created = rows::timestamp(row, 1)?;
        let is_untried: bool = row.get(2)?;
        let is_ahead = |at: &Millis| is_untried && *at > now && created.is_none_or(|created| *at > created);
        Ok(EventFacts { scheduled_at: rows::timestamp(row, 0)?.filter(is_ahead), was_reset: row.get(3)? })
    };
    conn.fetch_optional(SQL, (seq, SUMMARY_MARKER), read).step(STEP)
}

/// A delivery row.
struct StoredDelivery {
    seq: Seq,
    is_pending: bool,
    is_scheduled: bool,
    due_at: Option<Millis>,
    failed_at: Option<Millis>,
}

const COLUMNS: &str = "seq, state = 'pending', state = 'scheduled', due_at, last_error_at";

impl StoredDelivery {
    fn read(row: &Row<'_>) -> rusqlite::Result<Self> {
        let seq = row.get(0)?;
        let is_pending = row.get(1)?;
        let is_scheduled = row.get(2)?;
        Ok(Self { seq, is_pending, is_scheduled, due_at: row.get(3)?, failed_at: row.get(4)? })
    }

    /// Returns whether it waits for a [predecessor](order) that has not been read, and may have been deleted since.
    fn awaits_position(&self) -> bool {
        self.due_at.is_some_and(Millis::is_negative)
    }

    /// Returns whether the clock was set back after the retry was scheduled, which would delay it by as much.
    fn is_from_the_future(&self, now: Millis) -> bool {
        self.is_pending && self.failed_at.is_some_and(|at| at > now)
    }
}

/// Scans one page and adds the events that need a [`repair`] to `outdated`. Returns where to continue.
pub fn scan(
    conn: &Connection,
    webhook: &str,
    cursor: SweepCursor,
    now: Millis,
    outdated: &mut Vec<Seq>,
) -> Result<Option<SweepCursor>> {
    const EVENTS: &str = "SELECT seq, stream IS ?3 OR NOT EXISTS (SELECT 1 FROM outboxd_webhooks w
            CROSS JOIN outboxd_webhook_deliveries d
            WHERE d.webhook = w.name AND d.seq = e.seq AND d.state IN ('pending', 'scheduled'))
        FROM outbox_events e INDEXED BY idx_outbox_delivery
        WHERE status = 'pending' AND seq > ?1 AND seq <= (SELECT min(position) FROM outboxd_webhooks)
        ORDER BY seq LIMIT ?2";
    const PAGE: usize = limits::WEBHOOK_SWEEP;
    match cursor {
        SweepCursor::Deliveries(after) => {
            let sql = format!(
                "SELECT {COLUMNS} FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND seq > ?2 ORDER BY seq LIMIT ?3"
            );
            let page = conn.fetch_all(&sql, (webhook, after, PAGE as i64), StoredDelivery::read).step(STEP)?;
            for delivery in &page {
                let is_outdated = event_facts(conn, delivery.seq, now)?
                    .is_none_or(|event| delivery.is_scheduled && event.scheduled_at != delivery.due_at);
                if is_outdated || delivery.is_from_the_future(now) || delivery.awaits_position() {
                    outdated.push(delivery.seq);
                }
            }
            match page.get(PAGE - 1) {
                Some(last) => Ok(Some(SweepCursor::Deliveries(last.seq))),
                None => Ok(store::is_summarizing(conn)?.then_some(SweepCursor::Events(0))),
            }
        }
        SweepCursor::Events(after) => {
            let page: Vec<(Seq, bool)> =
                conn.fetch_all(EVENTS, (after, PAGE as i64, SUMMARY_MARKER), |row| row.try_into()).step(STEP)?;
            outdated.extend(page.iter().filter(|(_, is_outdated)| *is_outdated).map(|(seq, _)| seq));
            Ok(page.get(PAGE - 1).map(|(seq, _)| SweepCursor::Events(*seq)))
        }
    }
}

/// Makes an event's delivery to this webhook agree with the event. The caller updates the summary status afterwards.
pub(super) fn repair(tx: &Transaction<'_>, webhook: &str, seq: Seq, now: Millis) -> Result<()> {
    const SET_DUE: &str = "UPDATE outboxd_webhook_deliveries SET due_at = ?3, last_error_at = min(last_error_at, ?4) WHERE webhook = ?1 AND seq = ?2";
    let event = event_facts(tx, seq, now)?;
    if event.as_ref().is_some_and(|event| event.was_reset) && store::is_summarizing(tx)? {
        send_again(tx, seq)?;
    }
    let sql = format!(
        "SELECT {COLUMNS}, aggregate_type, aggregate_id FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND seq = ?2"
    );
    let read = |row: &Row<'_>| Ok((StoredDelivery::read(row)?, rows::key(row, 5)?));
    let Some((delivery, key)) = tx.fetch_optional(&sql, (webhook, seq), read).step(STEP)? else { return Ok(()) };
    let queue = Queue { webhook, key: &key };
    match event {
        None => drop(deliveries::delete(tx, webhook, seq)?),
        Some(event) if delivery.is_scheduled || delivery.is_pending && event.scheduled_at.is_some() => {
            deliveries::reset(tx, webhook, seq, event.scheduled_at)?;
        }
        Some(_) if delivery.is_pending => {
            let is_valid = !delivery.is_from_the_future(now) && order::is_next(tx, queue, seq)?;
            let due_at = if is_valid { delivery.due_at } else { None };
            tx.execute_cached(SET_DUE, (webhook, seq, due_at, now)).step(STEP)?;
        }
        Some(_) => {}
    }
    order::promote(tx, queue)
}

/// Follows a manual reset to pending: retries the event where it has failed, or else replays it to every webhook.
fn send_again(tx: &Transaction<'_>, seq: Seq) -> Result<()> {
    const FAILED: &str = "SELECT w.name FROM outboxd_webhooks w CROSS JOIN outboxd_webhook_deliveries d
        WHERE d.webhook = w.name AND d.seq = ?1 AND d.state = 'failed'";
    const PASSED: &str = "SELECT name FROM outboxd_webhooks WHERE position >= ?1 AND configured";
    let Some(key) = rows::read_key(tx, seq)? else { return Ok(()) };
    let mut names: Vec<String> = tx.fetch_all(FAILED, [seq], |row| row.get(0)).step(STEP)?;
    if names.is_empty() {
        names = tx.fetch_all(PASSED, [seq], |row| row.get(0)).step(STEP)?;
    }
    for webhook in &names {
        let queue = Queue { webhook, key: &key };
        deliveries::insert(tx, queue, seq, None)?;
        deliveries::reset(tx, webhook, seq, None)?;
        deliveries::promote(tx, queue)?;
        webhooks::bump_revision(tx, Some(webhook))?;
    }
    Ok(())
}
