//! Gives an unused database a source of its own, because it may be one of many copies of a prepared file.
//!
//! The first half of the new source is a hash of the old one. The old source can thus be recognized wherever it was
//! recorded before the first start: in a backup, or by `copy init`.

use std::path::Path;
use std::time::UNIX_EPOCH;

use rusqlite::{Connection, Transaction};
use twox_hash::XxHash64;
use uuid::{Builder, Uuid};

use crate::outbox::{destinations, generation, origin};
use crate::schema::meta;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::lock_file::{self, LeaderLock};
use crate::sqlite::stamp::FINE_GRANULARITY;
use crate::sqlite::statements::CachedStatements;
use outboxd_event::{Millis, time};

/// Returns whether [`replace`] would change the source. Call it only if no source is configured.
pub fn needs_replacement(conn: &Connection, path: &Path) -> Result<bool> {
    Ok(replacement(conn, path)?.is_some())
}

/// Replaces the stored source if that is needed, and returns the source that is stored now.
pub fn replace(tx: &Transaction<'_>, path: &Path) -> Result<String> {
    // The lock file is written before the commit, so that a daemon that starts at the same time keeps this source.
    if let Some(source) = replacement(tx, path)?
        && remember(path, &source)?
    {
        destinations::forget(tx)?;
        meta::SOURCE.set(tx, &source)?;
    }
    origin::source(tx)
}

/// Returns whether `source` was generated for a database that had the source `parent` before its first start.
pub fn is_derived_from(source: &str, parent: &str) -> bool {
    let first_half = |id: Uuid| id.as_u64_pair().0;
    Uuid::try_parse(source).is_ok_and(|source| first_half(source) == first_half(derive(parent, 0)))
}

/// Returns whether a database that has the source `current` may have had the source `earlier`.
pub fn is_same_database(current: &str, earlier: &str) -> bool {
    current == earlier || is_derived_from(current, earlier)
}

/// Records the source in the lock file. Returns false if a leader holds that file, and has recorded its own source.
pub(crate) fn remember(path: &Path, source: &str) -> Result<bool> {
    let Some(lock) = LeaderLock::try_acquire(path)? else { return Ok(false) };
    lock.record_source(source);
    if !lock.previous_crashed {
        lock.mark_clean_shutdown();
    }
    Ok(true)
}

fn replacement(conn: &Connection, path: &Path) -> Result<Option<String>> {
    let stored = origin::source(conn)?;
    let is_generated = Uuid::try_parse(&stored).is_ok();
    Ok(match lock_file::last_source(path) {
        Some(last) if last == stored => None,
        // The file is a backup from before its first start.
        Some(last) if is_derived_from(&last, &stored) => Some(last),
        _ if is_generated && is_unused(conn, path)? => {
            let (_, random) = Uuid::now_v7().as_u64_pair();
            Some(derive(&stored, random).to_string())
        }
        _ => None,
    })
}

/// Returns whether the database has had no inbox position, and no event that another copy of it can have too.
fn is_unused(conn: &Connection, path: &Path) -> Result<bool> {
    if conn.exists("SELECT 1 FROM outboxd_inbox_position", []).step("read the inbox positions")? {
        return Ok(false);
    }
    if generation::highest_seq(conn)? == 0 {
        return Ok(true);
    }
    file_created_at(path).map_or(Ok(false), |copied_at| has_only_later_events(conn, copied_at))
}

/// Returns whether the file was copied before its first event, and has had no relay since. On a device, the application
/// may start before the daemon does.
fn has_only_later_events(conn: &Connection, copied_at: Millis) -> Result<bool> {
    const FIRST_EVENT: &str = "SELECT 1 FROM outbox_events WHERE seq = 1 AND status = 'pending' AND created_at > ?1";
    let tables_created_at = meta::CREATED_AT.get(conn)?.and_then(|at| time::parse(&at));
    let is_copy = tables_created_at.is_some_and(|at| at < copied_at);
    let has_had_relay = meta::LEADER_HEARTBEAT.get(conn)?.is_some_and(|at| at >= copied_at);
    // The time of a file can lag behind the clock.
    let after_copy = time::format_stored(copied_at + FINE_GRANULARITY.as_millis() as Millis);
    Ok(is_copy && !has_had_relay && conn.exists(FIRST_EVENT, [after_copy]).step("read the first event")?)
}

/// Returns `None` if the file system does not record when a file was created.
pub(super) fn file_created_at(path: &Path) -> Option<Millis> {
    let age = path.metadata().ok()?.created().ok()?.duration_since(UNIX_EPOCH).ok()?;
    age.as_millis().try_into().ok()
}

/// Other releases recognize the result, so the hash must never change.
fn derive(parent: &str, random: u64) -> Uuid {
    let hash = XxHash64::oneshot(0, parent.as_bytes());
    Builder::from_custom_bytes(Uuid::from_u64_pair(hash, random).into_bytes()).into_uuid()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::connection::{self, Access, ConnectionSettings};
    use crate::test_support::create_outbox;

    const PREPARED: &str = "0194f1c2-7b3a-7def-8123-456789abcdef";

    /// Creates a database with this source, runs `sql`, and returns the source with which a daemon starts.
    fn start(path: &Path, stored: &str, sql: &str) -> String {
        create_outbox(path, stored).unwrap();
        let mut conn = connection::open(path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        conn.execute_batch(sql).unwrap();
        let tx = conn.transaction().unwrap();
        let source = replace(&tx, path).unwrap();
        assert!(!needs_replacement(&tx, path).unwrap(), "a restart keeps the source");
        source
    }

    #[test]
    fn unused_files_get_distinct_sources_that_show_their_origin() {
        let dir = tempfile::tempdir().unwrap();
        let [a, b] = ["a.db", "b.db"].map(|name| start(&dir.path().join(name), PREPARED, ""));
        assert_ne!(a, b);
        assert!(is_derived_from(&a, PREPARED) && is_derived_from(&b, PREPARED));
        assert!(!is_derived_from(&a, &b) && !is_derived_from(PREPARED, PREPARED) && !is_derived_from("shop", "shop"));
    }

    #[test]
    fn used_or_named_file_keeps_its_source() {
        const EVENT: &str = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('o', 'a', 'o.made', '{}')";
        const POSITION: &str = "INSERT INTO outboxd_inbox_position (durable, stream, stream_created, settled_seq)
            VALUES ('hub', 'EVENTS', 'then', 0)";
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(start(&dir.path().join("a.db"), PREPARED, EVENT), PREPARED);
        assert_eq!(start(&dir.path().join("b.db"), PREPARED, POSITION), PREPARED);
        assert_eq!(start(&dir.path().join("c.db"), "shop", ""), "shop");
    }

    #[test]
    fn copy_is_unused_if_its_events_are_younger_than_the_file_and_were_never_sent() {
        const EVENT: &str = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('o', 'a', 'o.made', '{}')";
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        create_outbox(&path, PREPARED).unwrap();
        let mut conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        let tx = conn.transaction().unwrap();
        tx.execute_batch(EVENT).unwrap();
        let at = |text: &str| time::parse(text).unwrap();
        tx.execute("UPDATE outboxd_meta SET value = '2001-01-01 00:00:00.000' WHERE key = 'created_at'", []).unwrap();
        let copied_at = at("2002-01-01T00:00:00Z");
        assert!(has_only_later_events(&tx, copied_at).unwrap());
        assert!(
            !has_only_later_events(&tx, at("2000-01-01T00:00:00Z")).unwrap(),
            "the tables were created in this file"
        );
        assert!(!has_only_later_events(&tx, at("2200-01-01T00:00:00Z")).unwrap(), "the original has the event too");
        meta::LEADER_HEARTBEAT.set(&tx, copied_at + 1).unwrap();
        assert!(!has_only_later_events(&tx, copied_at).unwrap(), "a webhook may have the event");
    }

    #[test]
    fn backup_from_before_the_first_start_gets_the_same_source_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let first = start(&path, PREPARED, "");
        std::fs::remove_file(&path).unwrap();
        assert_eq!(start(&path, PREPARED, ""), first);
    }
}
