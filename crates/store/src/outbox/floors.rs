//! Version floors, which keep a restored database from sending a version that receivers have seen.
//!
//! A restore advances outboxd's counters, but not the versions that an application counts in its own table. An aggregate
//! that is known to have lost versions therefore gets a floor, which is the highest of them.
//!
//! | An event of the aggregate | Result |
//! |---|---|
//! | is above the floor | It is sent, which ends the floor |
//! | was in the backup | It is sent |
//! | has the id and version of an event that was sent | It is sent, and receivers recognize it |
//! | is written by an erasure | It is sent |
//! | is any other | It fails at every destination. An operator's retry ends the floor |
//!
//! The records have hashes instead of ids, so an erasure need not find them. Without floors, a read and a write of
//! results each cost one query, however many events they have.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use crate::outbox::{rows, versions};
use crate::schema::meta::{self, Cache, Family, Flag, Key};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::transfer;
use crate::sqlite::values::text;
use outboxd_event::{AggregateKey, PendingEvent, Seq};

pub const FLOORS: Family<Cache<Floor>> = meta::VERSION_FLOOR.typed();

const STEP: &str = "check the versions that receivers have seen";

/// The highest version of an aggregate that receivers have seen, and that a restore has lost.
#[derive(Debug, Serialize, Deserialize)]
pub struct Floor {
    aggregate_type: String,
    version: i64,
    /// The events up to this `seq` were in the backup.
    backup_end: Seq,
    /// Whether outboxd is known to assign the aggregate's versions, and so may change them.
    is_counted: bool,
}

impl Floor {
    fn read(conn: &Connection, aggregate: &AggregateKey) -> Result<Option<Self>> {
        FLOORS.of(name(aggregate)).get(conn)
    }

    fn stops(&self, conn: &Connection, seq: Seq, event: EventVersion<'_>) -> Result<bool> {
        let is_covered = seq > self.backup_end && event.version <= self.version;
        Ok(is_covered && !event.key().exists(conn)?)
    }
}

/// An event, as receivers know it.
#[derive(Clone, Copy, Debug)]
pub struct EventVersion<'a> {
    pub aggregate: &'a AggregateKey,
    pub event_id: &'a str,
    pub version: i64,
}

impl EventVersion<'_> {
    fn key(self) -> Key<Flag> {
        let event = XxHash64::oneshot(self.version.cast_unsigned(), self.event_id.as_bytes());
        meta::SEEN_EVENT.of(format_args!("{} {event:016x}", name(self.aggregate)))
    }
}

fn name(aggregate: &AggregateKey) -> String {
    let kind = XxHash64::oneshot(0, aggregate.kind.as_bytes());
    format!("{:016x}", XxHash64::oneshot(kind, aggregate.id.as_bytes()))
}

/// Records an event that receivers have seen, and that the backup lacks.
///
/// `writer` is the database that shows who assigns the aggregate's versions. Call this before its counter is raised.
pub fn record_lost(tx: &Transaction<'_>, writer: &Connection, event: EventVersion<'_>, backup_end: Seq) -> Result<()> {
    event.key().set(tx)?;
    let earlier = Floor::read(tx, event.aggregate)?;
    let earlier_version = earlier.as_ref().map(|floor| floor.version);
    if earlier_version >= Some(event.version) {
        return Ok(());
    }
    let was_counted = earlier.is_some_and(|floor| floor.is_counted);
    let is_counted = was_counted || versions::is_counted(writer, event.aggregate, earlier_version)?;
    let aggregate_type = event.aggregate.kind.to_string();
    FLOORS.of(name(event.aggregate)).set(tx, &Floor { aggregate_type, version: event.version, backup_end, is_counted })
}

/// Records that a pending event has been sent before, so that a floor lets it pass.
pub(super) fn record_repeat(tx: &Transaction<'_>, event: EventVersion<'_>) -> Result<()> {
    if FLOORS.of(name(event.aggregate)).exists(tx)? { event.key().set(tx) } else { Ok(()) }
}

/// Adds the floors that an earlier restore has left in the database that a backup replaces, and their counters.
pub fn carry_over(tx: &Transaction<'_>, replaced: &Connection, backup_end: Seq) -> Result<()> {
    const COUNTED: &str = "SELECT aggregate_type, aggregate_id FROM outboxd_versions";
    if FLOORS.is_empty(replaced)? {
        return Ok(());
    }
    let mut statement = replaced.prepare(COUNTED).step(STEP)?;
    for aggregate in statement.query_map([], |row| rows::key(row, 0)).step(STEP)? {
        let aggregate = aggregate.step(STEP)?;
        let key = FLOORS.of(name(&aggregate));
        let Some(floor) = key.get(replaced)? else { continue };
        versions::raise(tx, &*aggregate.kind, &*aggregate.id, floor.version)?;
        if key.get(tx)?.is_none_or(|own| own.version < floor.version) {
            key.set(tx, &Floor { backup_end, ..floor })?;
        }
    }
    transfer::copy_rows(tx, replaced, "outboxd_meta", &format!("key GLOB '{}*'", meta::SEEN_EVENT.prefix()))
}

/// Returns whether the aggregate has a floor, and the application may assign its versions.
pub(super) fn has_own_versions(conn: &Connection, aggregate: &AggregateKey) -> Result<bool> {
    Ok(Floor::read(conn, aggregate)?.is_some_and(|floor| !floor.is_counted))
}

/// Returns the types of all such aggregates, in order.
pub fn types_with_own_versions(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str = "SELECT DISTINCT value ->> 'aggregate_type' FROM outboxd_meta
        WHERE key >= ?1 AND key < ?1 || x'ff' AND CASE WHEN json_valid(value) THEN NOT value ->> 'is_counted' END
        ORDER BY 1";
    let mut types: Vec<String> = conn.fetch_all(SQL, [FLOORS.prefix()], |row| row.get(0)).step(STEP)?;
    types.retain(|aggregate_type| aggregate_type != crate::schema::captures::MARKER_TYPE);
    Ok(types)
}

/// Sets [`PendingEvent::version_floor`] for the events that must not be sent.
pub fn mark_stopped<'a>(conn: &Connection, events: impl Iterator<Item = &'a mut PendingEvent>) -> Result<()> {
    let mut events = events.peekable();
    if events.peek().is_none() || FLOORS.is_empty(conn)? {
        return Ok(());
    }
    for event in events {
        let Some(floor) = Floor::read(conn, &event.key)? else { continue };
        let is_of_erasure = event.is_read_back() || event.is_erased();
        let version =
            EventVersion { aggregate: &event.key, event_id: &event.event_id, version: event.aggregate_version };
        if !is_of_erasure && floor.stops(conn, event.seq, version)? {
            event.version_floor = Some(floor.version);
        }
    }
    Ok(())
}

/// Ends the floors below the events that were just sent. A floor stays while the outbox has an event that it covers,
/// because another destination may not have read that event yet.
pub fn end_passed(tx: &Transaction<'_>, sent: impl Iterator<Item = Seq>) -> Result<()> {
    const COVERS_EVENT: &str = "SELECT 1 FROM outbox_events
        WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version <= ?3 AND +seq > ?4
        ORDER BY aggregate_version DESC";
    let mut sent = sent.peekable();
    if sent.peek().is_none() || FLOORS.is_empty(tx)? {
        return Ok(());
    }
    for seq in sent {
        let Some((aggregate, _, version)) = read_event(tx, seq)? else { continue };
        let Some(floor) = Floor::read(tx, &aggregate)? else { continue };
        let covered = (&*aggregate.kind, &*aggregate.id, floor.version, floor.backup_end);
        if version > floor.version && !tx.exists(COVERS_EVENT, covered).step(STEP)? {
            end(tx, &aggregate)?;
        }
    }
    Ok(())
}

/// Ends the floor that stops an event, if there is one, because an operator has retried the event.
pub fn accept_reuse(tx: &Transaction<'_>, seq: Seq) -> Result<()> {
    let Some((aggregate, event_id, version)) = read_event(tx, seq)? else { return Ok(()) };
    let Some(floor) = Floor::read(tx, &aggregate)? else { return Ok(()) };
    if floor.stops(tx, seq, EventVersion { aggregate: &aggregate, event_id: &event_id, version })? {
        end(tx, &aggregate)?;
    }
    Ok(())
}

fn end(tx: &Transaction<'_>, aggregate: &AggregateKey) -> Result<()> {
    let name = name(aggregate);
    FLOORS.of(&name).delete(tx)?;
    meta::delete_prefix(tx, meta::SEEN_EVENT.of(&name).name())
}

/// Returns the aggregate, the id and the version of an event.
fn read_event(conn: &Connection, seq: Seq) -> Result<Option<(AggregateKey, String, i64)>> {
    const SQL: &str =
        "SELECT aggregate_type, aggregate_id, event_id, aggregate_version FROM outbox_events WHERE seq = ?1";
    let read = |row: &rusqlite::Row<'_>| {
        Ok((rows::key(row, 0)?, text(row, 2)?.into_owned(), rows::integer(row, 3)?.unwrap_or(0)))
    };
    conn.fetch_optional(SQL, [seq], read).step(STEP)
}
