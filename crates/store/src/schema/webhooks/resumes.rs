//! Notifies the leader of `resume` commands, which end the delay that an endpoint has asked for with `Retry-After`.
//!
//! Only the leader knows that delay, and the other commands that change a webhook's revision must leave it alone. Each
//! webhook therefore has a counter in `outboxd_meta`.

use rusqlite::{Connection, Transaction};

use super::{bump_revision, exist};
use crate::schema::meta;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

pub fn count(conn: &Connection, webhook: &str) -> Result<i64> {
    Ok(meta::WEBHOOK_RESUMES.of(webhook).get(conn)?.unwrap_or(0))
}

/// Records a `resume` of one webhook.
pub fn record(tx: &Transaction<'_>, webhook: &str) -> Result<()> {
    meta::WEBHOOK_RESUMES.of(webhook).add(tx, 1)?;
    bump_revision(tx, Some(webhook))
}

/// Records a `resume` of all webhooks.
pub(crate) fn record_all(tx: &Transaction<'_>) -> Result<()> {
    if !exist(tx)? {
        return Ok(());
    }
    let names: Vec<String> =
        tx.fetch_all("SELECT name FROM outboxd_webhooks", [], |row| row.get(0)).step("read the webhooks")?;
    names.iter().try_for_each(|name| record(tx, name))
}
