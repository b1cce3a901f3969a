//! Whether a database has published only to the private stream of `outboxd dev`.
//!
//! That stream has the same name as any other, so rows do not tell them apart. Instead, `dev` marks the database. When
//! another process starts to relay it to a stream, the mark records the time of the latest publish, and it remains
//! valid only while that is the latest. Merely starting a daemon that reaches no server therefore changes nothing.

use std::sync::atomic::{AtomicBool, Ordering};

use rusqlite::{Connection, Transaction};

use crate::schema::meta;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

/// The value of [`meta::PRIVATE_STREAM`] until it becomes the result of [`latest_publish`].
const IN_USE: &str = "in use";

/// Whether this process is `outboxd dev`, which serves a single database.
static IS_CLAIMED: AtomicBool = AtomicBool::new(false);

/// Records that this process publishes to the private stream.
pub fn claim(tx: &Transaction<'_>) -> Result<()> {
    IS_CLAIMED.store(true, Ordering::Relaxed);
    meta::PRIVATE_STREAM.set(tx, IN_USE)
}

/// Records that this process is about to publish to a stream. Returns whether that ends the use of the private one.
pub fn record_relay(tx: &Transaction<'_>) -> Result<bool> {
    if IS_CLAIMED.load(Ordering::Relaxed) || meta::PRIVATE_STREAM.get(tx)?.as_deref() != Some(IN_USE) {
        return Ok(false);
    }
    meta::PRIVATE_STREAM.set(tx, &latest_publish(tx)?)?;
    Ok(true)
}

/// Returns whether the database has used the private stream, and has published to no other since.
pub fn is_only_stream(conn: &Connection) -> Result<bool> {
    let Some(mark) = meta::PRIVATE_STREAM.get(conn)? else { return Ok(false) };
    Ok(mark == IN_USE || mark == latest_publish(conn)?)
}

/// Returns when the database last published to the private stream, if another relay has had it since.
pub fn used_until(conn: &Connection) -> Result<Option<String>> {
    Ok(meta::PRIVATE_STREAM.get(conn)?.and_then(|mark| mark.strip_prefix("until ").map(String::from)))
}

fn latest_publish(conn: &Connection) -> Result<String> {
    const SQL: &str =
        "SELECT 'until ' || coalesce(max(published_at), '') FROM outbox_events WHERE stream_seq IS NOT NULL";
    conn.fetch_one(SQL, [], |row| row.get(0)).step("find the latest published event")
}
