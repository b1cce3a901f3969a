//! Removes secrets from the events of declared inline captures, between the relay's read and its first attempt.
//!
//! Every publisher and every webhook passes the events that it reads through [`find_first`], so no destination has an
//! event that is changed here, even if a lease covers the event.

use std::collections::BTreeMap;

use rusqlite::{Connection, Transaction};

use super::columns;
use crate::capture::inline::screen::{self, Screen, SecretColumns};
use crate::capture::secrets::rows::Secret;
use crate::event::{PendingEvent, Seq};
use crate::outbox::rows;
use crate::schema::ddl;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::secure_delete;
use crate::sqlite::statements::CachedStatements;

const STEP: &str = "remove secrets from captured events";

/// The most events, and the most bytes, that one transaction examines.
const BATCH_EVENTS: usize = 1_000;
const BATCH_BYTES: usize = 4 << 20;

/// Returns the first event that must not be sent as it was read.
pub fn find_first<'a>(conn: &Connection, events: impl Iterator<Item = &'a PendingEvent>) -> Result<Option<Seq>> {
    let mut screen = Screen::new(conn);
    for event in events {
        if !screen.judge(event)?.is_empty() && !is_published(conn, event)? {
            return Ok(Some(event.seq));
        }
    }
    Ok(None)
}

/// An event that was published while its column was included must stay equal to the stream's message.
fn is_published(conn: &Connection, event: &PendingEvent) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outbox_events WHERE seq = ?1 AND status = 'published' AND payload_json = ?2";
    conn.exists(SQL, (event.seq, String::from_utf8_lossy(&event.payload))).step(STEP)
}

/// Removes the secrets from the event `first` and from those that closely follow it.
///
/// This changes the schema version, so the relay reads its events again.
pub fn remove(tx: &Transaction<'_>, first: Seq) -> Result<Vec<SecretColumns>> {
    let (events, _) = rows::read_after(tx, first - 1, BATCH_EVENTS, BATCH_BYTES)?;
    let mut screen = Screen::new(tx);
    let mut by_type = BTreeMap::<&str, Vec<Secret>>::new();
    let mut edits = Vec::new();
    for event in &events {
        let secrets = screen.judge(event)?;
        if !secrets.is_empty() && !is_published(tx, event)? {
            edits.push((event.seq, secrets.clone()));
            by_type.entry(event.key.kind.as_str()).or_default().extend(secrets);
        }
    }
    if edits.is_empty() {
        return Ok(Vec::new());
    }
    secure_delete::with(tx, || remove_columns(tx, &edits).step(STEP))?;
    let mut found = Vec::new();
    for (aggregate_type, secrets) in by_type {
        found.extend(screen::record_secrets(tx, aggregate_type, &secrets)?);
        // Other rows of a column that is now withheld may have secrets that no rule recognizes.
        columns::advance(tx, aggregate_type)?;
    }
    Ok(found)
}

fn remove_columns(tx: &Transaction<'_>, edits: &[(Seq, Vec<Secret>)]) -> rusqlite::Result<()> {
    const REMOVE_FORMER: &str = "UPDATE outbox_events SET payload_json = json_remove(payload_json, '$.data.before.' || json_quote(?2)) WHERE seq = ?1";
    tx.execute_batch("DROP TRIGGER IF EXISTS outboxd_guard_update")?;
    for (seq, secrets) in edits {
        for Secret { label, is_former, .. } in secrets {
            if *is_former {
                tx.execute_cached(REMOVE_FORMER, (seq, label))?;
                continue;
            }
            let payload = columns::without_columns(std::slice::from_ref(label));
            tx.execute_cached(&format!("UPDATE outbox_events SET payload_json = {payload} WHERE seq = ?1"), [seq])?;
        }
    }
    tx.execute_batch(ddl::GUARD_UPDATE.sql)
}
