//! Finds the changes that a restore takes back from the readers of the stream.
//!
//! A comparison with the stream finds them only while the stream has their events. The replaced database knows them
//! for as long as it exists.

use std::collections::HashMap;
use std::path::Path;

use rusqlite::Connection;

use outboxd_event::Seq;
use outboxd_relay::webhook::store;
use outboxd_setup::direct;
use outboxd_store::outbox::generation;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "find what was published after the backup";

/// Records in `file` the aggregate types of which `replaced` has published later events. Returns whether there are any.
pub(super) fn prepare(file: &Path, replaced: &Connection) -> Result<bool> {
    direct::write(file, |tx| {
        let highest = generation::highest_seq(tx)?;
        // The replaced database may be damaged.
        let Ok(later) = published_versions(replaced, highest) else { return Ok(false) };
        let own = version_sums(tx, highest)?;
        let ahead = Vec::from_iter(later.iter().filter(|(kind, sum)| **sum > own.get(*kind).copied().unwrap_or(0.0)));
        for (kind, _) in &ahead {
            meta::RESYNC_DUE.of(kind).set(tx)?;
        }
        Ok(!ahead.is_empty())
    })
}

fn published_versions(conn: &Connection, after: Seq) -> Result<HashMap<String, f64>> {
    let has_stream = meta::STREAM.exists(conn)? && !store::is_summarizing(conn)?;
    if has_stream { version_sums(conn, after) } else { Ok(HashMap::new()) }
}

/// Adds up the version counters of each aggregate type, without the unpublished events after a `seq`. Unlike events,
/// counters outlive retention.
fn version_sums(conn: &Connection, after: Seq) -> Result<HashMap<String, f64>> {
    const SQL: &str = "SELECT aggregate_type, total(version) FROM (
            SELECT aggregate_type, total(version) AS version FROM outboxd_versions GROUP BY aggregate_type
            UNION ALL SELECT aggregate_type, -1 FROM outbox_events WHERE seq > ?1 AND status <> 'published')
        GROUP BY aggregate_type";
    conn.fetch_all(SQL, [after], |row| row.try_into()).step(STEP).map(HashMap::from_iter)
}
