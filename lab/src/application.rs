//! A simulated application that writes to the outbox.
//!
//! It updates a business row and inserts the event in one transaction, using plain SQL like any other program. It keeps
//! its own record of what it committed, for the checker to compare with the stream.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rusqlite::{Connection, OpenFlags, TransactionBehavior, params};

use crate::{LabError, cannot, ensure, wait};

/// How long an application waits for the write lock.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

/// The minimal insert. All other columns have defaults.
pub(crate) const INSERT_EVENT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, \
    aggregate_version, event_type, schema_version, payload_json) VALUES (?1, ?2, ?3, ?4, ?5, 1, ?6)";

/// Like [`INSERT_EVENT`], with the earliest time at which the event may be published.
const INSERT_SCHEDULED: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, \
                                event_type, schema_version, payload_json, available_at) VALUES (?1, ?2, ?3, ?4, ?5, 1, \
                                ?6, strftime('%Y-%m-%d %H:%M:%f', ?7 / 1000.0, 'unixepoch'))";

/// An event to be inserted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewEvent {
    pub event_id: String,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub version: i64,
    pub event_type: String,
    pub payload: String,
}

impl NewEvent {
    /// Creates an asset event. Version 1 is `asset.created` and later versions are `asset.updated`. `name` is free
    /// text.
    pub fn asset(event_id: &str, asset_id: &str, version: i64, name: &str) -> Self {
        let event_type = if version == 1 { "asset.created" } else { "asset.updated" };
        let payload = serde_json::json!({
            "event_id": event_id, "event_type": event_type, "schema_version": 1, "aggregate_type": "asset",
            "aggregate_id": asset_id, "aggregate_version": version, "occurred_at": "2026-10-07T01:20:00Z",
            "data": { "name": name, "material": "S45C" },
        });
        Self {
            event_id: event_id.to_owned(),
            aggregate_type: "asset".to_owned(),
            aggregate_id: asset_id.to_owned(),
            version,
            event_type: event_type.to_owned(),
            payload: payload.to_string(),
        }
    }
}

/// The application's record of a committed event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedEvent {
    pub aggregate: String,
    pub version: i64,
    pub payload: String,
    /// When `COMMIT` returned, in nanoseconds since the Unix epoch.
    pub committed_ns: i128,
}

impl CommittedEvent {
    /// Returns whether `other` is the same event with a higher version.
    fn is_lower_version_of(&self, other: &Self) -> bool {
        let version = |event: &Self| format!("\"aggregate_version\":{},", event.version);
        self.version < other.version && self.payload.replacen(&version(self), &version(other), 1) == other.payload
    }
}

/// The events that must be delivered, by event ID.
///
/// Clones share their state, so all applications of a run can use one set. Discarded events must be removed explicitly.
#[derive(Clone, Debug, Default)]
pub struct ExpectedEvents(Arc<Mutex<HashMap<String, CommittedEvent>>>);

impl ExpectedEvents {
    /// Returns the number of events.
    pub fn count(&self) -> usize {
        self.lock().len()
    }

    /// Returns a copy of all entries.
    pub fn entries(&self) -> HashMap<String, CommittedEvent> {
        self.lock().clone()
    }

    /// Adds the events of an aggregate that another program has just committed, and returns how many were new.
    ///
    /// Known events are updated if their version has increased, which can happen to events written after a restore.
    pub fn import(&self, database: &Path, aggregate_id: &str) -> Result<usize, LabError> {
        const QUERY: &str = "SELECT event_id, aggregate_type || '/' || aggregate_id, aggregate_version, payload_json \
                             FROM outbox_events WHERE aggregate_id = ?1";
        let connection = open(database)?;
        let mut statement = connection.prepare(QUERY).map_err(cannot("read events"))?;
        let rows = statement.query_map([aggregate_id], |row| {
            let aggregate = row.get(1)?;
            let version = row.get(2)?;
            let payload = row.get(3)?;
            Ok((row.get::<_, String>(0)?, CommittedEvent { aggregate, version, payload, committed_ns: now_ns() }))
        });
        let rows: Vec<_> = rows.and_then(Iterator::collect).map_err(cannot("read events"))?;
        let mut imported = 0;
        for (id, event) in rows {
            match self.lock().entry(id) {
                Entry::Vacant(entry) => {
                    entry.insert(event);
                    imported += 1;
                }
                Entry::Occupied(mut known) if known.get().is_lower_version_of(&event) => {
                    known.get_mut().version = event.version;
                    known.get_mut().payload = event.payload;
                }
                Entry::Occupied(_) => {}
            }
        }
        Ok(imported)
    }

    /// Removes an event that must no longer be delivered, such as one that an operator discarded.
    pub fn remove(&self, event_id: &str) -> Option<CommittedEvent> {
        self.lock().remove(event_id)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<String, CommittedEvent>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The cost of one application transaction.
#[derive(Clone, Copy, Debug)]
pub struct CommitTiming {
    /// Elapsed time, including waits for the lock and the disk.
    pub elapsed: Duration,
    /// CPU time of the calling thread.
    pub cpu: Duration,
}

pub(crate) fn thread_cpu() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or(0))
}

/// A program that writes events.
///
/// After each commit it appends the event IDs to a log file and syncs that file.
#[derive(Debug)]
pub struct Application {
    connection: Connection,
    expected: ExpectedEvents,
    id_log: Option<File>,
    /// Whether each transaction also writes to the `assets` table.
    writes_assets: bool,
}

impl Application {
    /// Opens a node's database. Committed event IDs are appended to the file `id_log`.
    pub fn open(database: &Path, id_log: &Path, expected: &ExpectedEvents) -> Result<Self, LabError> {
        let application = Self::without_id_log(database, expected)?;
        let file = OpenOptions::new().create(true).append(true).open(id_log);
        let id_log = file.map_err(cannot(format!("open {}", id_log.display())))?;
        Ok(Self { id_log: Some(id_log), ..application })
    }

    /// Like [`Self::open`], but records its commits only in `expected`.
    pub(crate) fn without_id_log(database: &Path, expected: &ExpectedEvents) -> Result<Self, LabError> {
        Ok(Self { connection: open(database)?, expected: expected.clone(), id_log: None, writes_assets: false })
    }

    /// Makes each transaction also update the event's row in the `assets` table.
    pub fn with_assets(self) -> Self {
        Self { writes_assets: true, ..self }
    }

    /// Inserts events in one transaction and returns its timing.
    pub fn commit(&mut self, events: &[NewEvent]) -> Result<CommitTiming, LabError> {
        let start = Instant::now();
        let cpu = thread_cpu();
        let transaction = begin(&mut self.connection)?;
        insert(&transaction, events, self.writes_assets).map_err(cannot("insert events"))?;
        transaction.commit().map_err(cannot("commit events"))?;
        let elapsed = start.elapsed();
        let committed_ns = now_ns();
        let cpu = thread_cpu().saturating_sub(cpu);
        self.record_committed(events, committed_ns)?;
        Ok(CommitTiming { elapsed, cpu })
    }

    /// Commits `count` events, one per transaction and `interval`. Returns the CPU time spent in the commits.
    pub(crate) fn commit_at_interval(
        &mut self,
        events: &mut EventGenerator,
        interval: Duration,
        count: usize,
    ) -> Result<Duration, LabError> {
        let mut cpu = Duration::ZERO;
        let mut next = Instant::now();
        for _ in 0..count {
            wait::check_interrupted()?;
            cpu += self.commit(&[events.next_event()])?.cpu;
            next += interval;
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        }
        Ok(cpu)
    }

    /// Inserts scheduled events in one transaction. Each is paired with its due time in milliseconds since the Unix
    /// epoch.
    pub fn schedule(&mut self, events: &[(NewEvent, i64)]) -> Result<(), LabError> {
        let transaction = begin(&mut self.connection)?;
        for (e, due) in events {
            let row = params![e.event_id, e.aggregate_type, e.aggregate_id, e.version, e.event_type, e.payload, due];
            transaction.execute(INSERT_SCHEDULED, row).map_err(cannot("insert a scheduled event"))?;
        }
        transaction.commit().map_err(cannot("commit events"))?;
        let events: Vec<NewEvent> = events.iter().map(|(event, _)| event.clone()).collect();
        self.record_committed(&events, now_ns())
    }

    /// Records committed events in the expected set and in the ID log.
    fn record_committed(&mut self, events: &[NewEvent], committed_ns: i128) -> Result<(), LabError> {
        let lines: String = events.iter().flat_map(|event| [event.event_id.as_str(), "\n"]).collect();
        let mut expected = self.expected.lock();
        for event in events {
            let committed = CommittedEvent {
                aggregate: format!("{}/{}", event.aggregate_type, event.aggregate_id),
                version: event.version,
                payload: event.payload.clone(),
                committed_ns,
            };
            expected.insert(event.event_id.clone(), committed);
        }
        drop(expected);
        let Some(id_log) = &mut self.id_log else { return Ok(()) };
        let written = id_log.write_all(lines.as_bytes()).and_then(|()| id_log.sync_data());
        written.map_err(cannot("record the committed event IDs"))
    }

    /// Inserts events and rolls the transaction back.
    pub fn roll_back(&mut self, events: &[NewEvent]) -> Result<(), LabError> {
        let transaction = begin(&mut self.connection)?;
        insert(&transaction, events, self.writes_assets).map_err(cannot("insert events"))?;
        transaction.rollback().map_err(cannot("roll back"))
    }

    /// Returns the connection, for running other statements.
    pub fn connection(&mut self) -> &mut Connection {
        &mut self.connection
    }
}

/// Writes the business row of an asset event.
fn write_asset(connection: &Connection, event: &NewEvent) -> rusqlite::Result<()> {
    const UPSERT: &str = "INSERT INTO assets (asset_id, name, material, version) VALUES (?1, ?2, 'S45C', ?3) \
                          ON CONFLICT (asset_id) DO UPDATE SET name = excluded.name, version = excluded.version, \
                          updated_at = CURRENT_TIMESTAMP";
    let envelope: serde_json::Value = serde_json::from_str(&event.payload).unwrap_or_default();
    let name = envelope["data"]["name"].as_str().unwrap_or_default().to_owned();
    connection.prepare_cached(UPSERT)?.execute(params![event.aggregate_id, name, event.version]).map(drop)
}

/// Inserts events in one transaction without recording them.
pub fn insert_all(connection: &mut Connection, events: &[NewEvent]) -> Result<(), LabError> {
    let transaction = begin(connection)?;
    insert(&transaction, events, false).map_err(cannot("insert events"))?;
    transaction.commit().map_err(cannot("commit events"))
}

/// Inserts `count` events without recording them, 1,000 per transaction and without syncs.
pub(crate) fn insert_backlog(database: &Path, events: &mut EventGenerator, count: usize) -> Result<(), LabError> {
    let mut connection = open(database)?;
    connection.pragma_update(None, "synchronous", "OFF").map_err(cannot("set synchronous"))?;
    (0..count).step_by(1_000).try_for_each(|inserted| {
        wait::check_interrupted()?;
        insert_all(&mut connection, &events.take((count - inserted).min(1_000)))
    })
}

/// Opens an existing database with `synchronous = FULL` and a busy timeout.
pub fn open(database: &Path) -> Result<Connection, LabError> {
    let connection = Connection::open_with_flags(database, OpenFlags::SQLITE_OPEN_READ_WRITE)
        .map_err(cannot(format!("open {}", database.display())))?;
    connection.busy_timeout(BUSY_TIMEOUT).map_err(cannot("set the busy timeout"))?;
    connection.pragma_update(None, "synchronous", "FULL").map_err(cannot("set synchronous"))?;
    Ok(connection)
}

/// Runs a query without parameters that returns one integer.
pub fn query_i64(database: &Path, query: &str) -> Result<i64, LabError> {
    open(database)?.query_row(query, [], |row| row.get(0)).map_err(cannot(query))
}

/// Runs a query without parameters that returns one string.
pub fn query_string(database: &Path, query: &str) -> Result<String, LabError> {
    open(database)?.query_row(query, [], |row| row.get(0)).map_err(cannot(query))
}

/// Counts the rows of `outbox_events` with the given status.
pub fn count_by_status(database: &Path, status: &str) -> Result<i64, LabError> {
    let query = "SELECT count(*) FROM outbox_events WHERE status = ?1";
    open(database)?.query_row(query, [status], |row| row.get(0)).map_err(cannot(query))
}

/// A connection for polling an outbox. Checking for pending rows is cheap regardless of the backlog's size.
#[derive(Debug)]
pub(crate) struct OutboxProbe(Connection);

impl OutboxProbe {
    pub(crate) fn open(database: &Path) -> Result<Self, LabError> {
        open(database).map(Self)
    }

    /// Returns whether no row after `seq` is pending.
    pub(crate) fn is_drained_after(&self, seq: i64) -> Result<bool, LabError> {
        const NONE: &str = "SELECT NOT EXISTS (SELECT 1 FROM outbox_events WHERE status = 'pending' AND seq > ?1)";
        let result = self.0.prepare_cached(NONE).and_then(|mut s| s.query_row([seq], |row| row.get(0)));
        result.map_err(cannot("poll the outbox"))
    }

    /// Waits until no row after `seq` is pending, and returns within a millisecond of that.
    ///
    /// Polling takes CPU time from the daemon being measured, so this sleeps for as long as the remaining rows must
    /// take.
    pub(crate) fn wait_until_drained(&self, seq: i64, timeout: Duration) -> Result<(), LabError> {
        const FIRST: &str = "SELECT min(seq) FROM outbox_events WHERE status = 'pending' AND seq > ?1";
        // Assume a million rows per second, which is faster than any real drain.
        let least_time = |rows: i64| Duration::from_micros(rows.unsigned_abs().clamp(1_000, 100_000));
        let first = || self.0.prepare_cached(FIRST)?.query_row([seq], |row| row.get::<_, Option<i64>>(0));
        let newest = self.max_seq()?;
        let start = Instant::now();
        while let Some(first) = first().map_err(cannot("poll the outbox"))? {
            wait::check_interrupted()?;
            ensure(start.elapsed() < timeout, || format!("row {first} is still pending after {timeout:?}"))?;
            std::thread::sleep(least_time(newest - first));
        }
        Ok(())
    }

    /// Returns the number of published rows.
    pub(crate) fn published_count(&self) -> Result<usize, LabError> {
        const COUNT: &str = "SELECT count(*) FROM outbox_events WHERE status = 'published'";
        let counted = self.0.query_row(COUNT, [], |row| row.get::<_, i64>(0));
        counted.map(|n| usize::try_from(n).unwrap_or(0)).map_err(cannot("poll the outbox"))
    }

    /// Returns the highest sequence number, or 0 if the outbox is empty.
    pub(crate) fn max_seq(&self) -> Result<i64, LabError> {
        const NEWEST: &str = "SELECT coalesce(max(seq), 0) FROM outbox_events";
        self.0.query_row(NEWEST, [], |row| row.get(0)).map_err(cannot("poll the outbox"))
    }
}

/// Returns the system time in nanoseconds since the Unix epoch.
pub fn now_ns() -> i128 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_nanos() as i128)
}

fn begin(connection: &mut Connection) -> Result<rusqlite::Transaction<'_>, LabError> {
    connection.transaction_with_behavior(TransactionBehavior::Immediate).map_err(cannot("begin a transaction"))
}

fn insert(connection: &Connection, events: &[NewEvent], with_assets: bool) -> rusqlite::Result<()> {
    let mut statement = connection.prepare_cached(INSERT_EVENT)?;
    for e in events {
        if with_assets {
            write_asset(connection, e)?;
        }
        statement.execute(params![e.event_id, e.aggregate_type, e.aggregate_id, e.version, e.event_type, e.payload])?;
    }
    Ok(())
}

/// Generates events for a fixed set of aggregates in round-robin order, with consecutive versions per aggregate.
#[derive(Clone, Debug)]
pub struct EventGenerator {
    prefix: String,
    aggregates: usize,
    padding: String,
    next: usize,
}

impl EventGenerator {
    /// Creates a generator. `prefix` keeps its event and aggregate IDs distinct from those of other generators.
    pub fn new(prefix: &str, aggregates: usize) -> Self {
        Self { prefix: prefix.to_owned(), aggregates: aggregates.max(1), padding: String::new(), next: 0 }
    }

    /// Pads the name so that each payload has about `bytes` bytes.
    pub fn with_payload_size(mut self, bytes: usize) -> Self {
        let bare = self.clone().next_event().payload.len();
        self.padding = "x".repeat(bytes.saturating_sub(bare));
        self
    }

    pub fn next_event(&mut self) -> NewEvent {
        let n = self.next;
        let prefix = &self.prefix;
        self.next += 1;
        let asset = format!("{prefix}-{:05}", n % self.aggregates);
        let version = (n / self.aggregates) as i64 + 1;
        NewEvent::asset(&format!("{prefix}-evt-{n:09}"), &asset, version, &format!("Pump {n}{}", self.padding))
    }

    pub fn take(&mut self, count: usize) -> Vec<NewEvent> {
        (0..count).map(|_| self.next_event()).collect()
    }
}
