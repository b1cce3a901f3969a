//! The transactions of `copy resync`, which runs at the source. [`capture::resync`](crate::capture::resync) has the
//! protocol.

use std::time::Duration;

use rusqlite::{Connection, Transaction};

use crate::capture::inline::backfill::missed;
use crate::capture::resync::{self, ResyncProgress};
use crate::event::{Millis, Seq};
use crate::outbox::audit;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::webhook::store::{self, skipped};

/// Begins the resync of a table.
///
/// # Errors
/// `NotFound` if the table is not captured, and `Refused` if its rows cannot be sent.
pub fn start(tx: &Transaction<'_>, actor: &str, table: &str) -> Result<ResyncProgress> {
    let progress = resync::start(tx, table)?;
    // Lists would otherwise show the events as delivered to these webhooks.
    store::list(tx)?.iter().try_for_each(|webhook| skipped::enable(tx, &webhook.name))?;
    audit::write(tx, actor, "copy resync", &progress.table, &progress.id)?;
    Ok(progress)
}

/// Continues a resync whose start is [`StartState::Acknowledged`]. A step can be repeated.
///
/// # Errors
/// `Refused` if this is no longer the table's resync.
pub fn scan(tx: &Transaction<'_>, table: &str, id: &str, budget: Duration, now: Millis) -> Result<ResyncProgress> {
    let progress = resync::scan(tx, table, id, budget, now)?;
    // Every reader has all rows now, unless it is a webhook.
    if progress.finished && store::list(tx)?.is_empty() {
        missed::clear(tx, table)?;
    }
    Ok(progress)
}

/// What has become of the first event of a resync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartState {
    /// It follows this many pending events.
    Pending {
        ahead: u64,
    },
    Failed(String),
    /// It may also have been discarded. No copy then removes a row.
    Acknowledged,
}

impl StartState {
    pub fn read(conn: &Connection, id: &str) -> Result<Self> {
        const STATE: &str = "SELECT status = 'failed', coalesce(last_error, ''), seq FROM outbox_events
            WHERE event_id = ?1 AND status <> 'published'";
        const AHEAD: &str =
            "SELECT count(*) FROM outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending' AND seq < ?1";
        const STEP: &str = "read the start of a resync";
        let state: Option<(bool, String, Seq)> = conn.fetch_optional(STATE, [id], |row| row.try_into()).step(STEP)?;
        Ok(match state {
            None => Self::Acknowledged,
            Some((true, reason, _)) => Self::Failed(reason),
            Some((false, _, seq)) => Self::Pending {
                ahead: conn.fetch_one(AHEAD, [seq], |row| row.get(0).map(i64::unsigned_abs)).step(STEP)?,
            },
        })
    }
}
