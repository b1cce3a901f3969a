//! Finds the stored records that cannot be decoded, and so hold up the work that depends on them.

use rusqlite::Connection;

use outboxd_capture::declared::Survey;
use outboxd_capture::exclusion::EXCLUSIONS;
use outboxd_capture::external::restore::returned::{self, tombstone::TOMBSTONES};
use outboxd_capture::external::store::{CapturedFile, Cursor};
use outboxd_inbox::store::replay::{INTERRUPTED, REPLAYS};
use outboxd_relay::webhook;
use outboxd_store::outbox::destinations;
use outboxd_store::sqlite::error::{Result, StoreError, UnreadableRecord};

/// There can be millions of tombstones, so only those are read for which a change was withheld.
pub(super) fn find(conn: &Connection) -> Result<Vec<UnreadableRecord>> {
    let mut errors = vec![
        CapturedFile::read(conn).err(),
        Cursor::read(conn).err(),
        Survey::read(conn).err(),
        destinations::read(conn).err(),
    ];
    errors.extend(EXCLUSIONS.list(conn)?.iter().map(|aggregate_type| EXCLUSIONS.of(aggregate_type).get(conn).err()));
    for replays in [REPLAYS, INTERRUPTED] {
        errors.extend(replays.list(conn)?.iter().map(|inbox| replays.of(inbox).get(conn).err()));
    }
    errors.extend(returned::list(conn)?.iter().map(|row| TOMBSTONES.of(row).get(conn).err()));
    errors.extend(webhook::store::list(conn)?.into_iter().map(|webhook| webhook.event_types.err().map(Into::into)));
    let record = |error| match error {
        StoreError::Unreadable(record) => Ok(*record),
        other => Err(other),
    };
    errors.into_iter().flatten().map(record).collect()
}
