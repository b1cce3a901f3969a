//! Gives an unused database a source of its own, because it may be one of many copies of a prepared file.
//!
//! The first half of the new source is a hash of the old one. The old source can thus be recognized wherever it was
//! recorded before the first start: in a backup, or by `copy init`.

use std::path::Path;

use rusqlite::{Connection, Transaction};
use twox_hash::XxHash64;
use uuid::{Builder, Uuid};

use crate::outbox::{destinations, generation, origin};
use crate::schema::meta;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::lock_file::{self, LeaderLock};
use crate::sqlite::statements::CachedStatements;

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
        _ if is_generated && is_unused(conn)? => {
            let (_, random) = Uuid::now_v7().as_u64_pair();
            Some(derive(&stored, random).to_string())
        }
        _ => None,
    })
}

/// Returns whether the database has had neither an event nor an inbox position.
fn is_unused(conn: &Connection) -> Result<bool> {
    let has_position = conn.exists("SELECT 1 FROM outboxd_inbox_position", []).step("read the inbox positions")?;
    Ok(!has_position && generation::highest_seq(conn)? == 0)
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
    fn backup_from_before_the_first_start_gets_the_same_source_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let first = start(&path, PREPARED, "");
        std::fs::remove_file(&path).unwrap();
        assert_eq!(start(&path, PREPARED, ""), first);
    }
}
