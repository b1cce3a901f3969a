//! The source under which a database publishes, and whether it has done so.

use rusqlite::Connection;

use crate::outbox::{generation, lease};
use crate::schema::{meta, webhooks};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

/// A file that has had a leader is assumed to have published if it has more events than this.
const MAX_UNPUBLISHED: i64 = 10_000;

/// Returns the stored source, which is empty if there is none.
pub fn source(conn: &Connection) -> Result<String> {
    Ok(meta::SOURCE.get(conn)?.unwrap_or_default())
}

/// Returns false if no event can have reached a destination.
pub fn may_have_published(conn: &Connection) -> Result<bool> {
    const UNTRIED: &str = "SELECT count(*) = ?1 AND NOT EXISTS (SELECT 1 FROM outboxd_leases)
            AND NOT EXISTS (SELECT 1 FROM outboxd_suspects)
        FROM outbox_events WHERE status = 'pending' AND attempt_count = 0";
    const POSTED: &str = "SELECT 1 FROM outboxd_webhooks WHERE position > 0";
    const STEP: &str = "check whether the database has published";
    let highest = generation::highest_seq(conn)?;
    let is_marked = meta::TENANT_HAS_EVENTS.exists(conn)?;
    let has_had_no_leader = !is_marked && lease::current_epoch(conn)? == Some(0);
    if highest == 0 || has_had_no_leader {
        return Ok(false);
    }
    if is_marked || highest > MAX_UNPUBLISHED {
        return Ok(true);
    }
    if webhooks::exist(conn)? && conn.exists(POSTED, []).step(STEP)? {
        return Ok(true);
    }
    Ok(!conn.fetch_one(UNTRIED, [highest], |row| row.get::<_, bool>(0)).step(STEP)?)
}
