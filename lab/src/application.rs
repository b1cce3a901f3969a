//! An application: it changes a business row and inserts the event in one transaction, as any program with any SQLite
//! would, and keeps a record of its own of what was committed.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rusqlite::{Connection, OpenFlags, TransactionBehavior, params};

use crate::{Trouble, cannot, ensure, wait};

/// An application waits this long for the write lock before it gives up.
const BUSY: Duration = Duration::from_secs(30);

/// The insert that every application knows: seven columns, the rest has defaults.
const INSERT_EVENT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, \
                            event_type, schema_version, payload_json) VALUES (?1, ?2, ?3, ?4, ?5, 1, ?6)";

/// The same with an instant before which it is not published.
const INSERT_SCHEDULED: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, \
                                event_type, schema_version, payload_json, available_at) VALUES (?1, ?2, ?3, ?4, ?5, 1, \
                                ?6, strftime('%Y-%m-%d %H:%M:%f', ?7 / 1000.0, 'unixepoch'))";

/// An event before it is inserted.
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
    /// An envelope of an asset: version 1 is `asset.created`, later ones are `asset.updated`. `name` is free text.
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

/// A committed event as the application remembers it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issued {
    pub aggregate: String,
    pub version: i64,
    pub payload: String,
    /// Nanoseconds since the epoch when COMMIT had returned.
    pub committed_ns: i128,
}

impl Issued {
    /// The same event, but for a lower version.
    fn is_below(&self, other: &Self) -> bool {
        let version = |event: &Self| format!("\"aggregate_version\":{},", event.version);
        self.version < other.version && self.payload.replacen(&version(self), &version(other), 1) == other.payload
    }
}

/// What was committed, by event id. Shared by the applications of a run; what they withdraw is taken out by hand.
#[derive(Clone, Debug, Default)]
pub struct Ledger(Arc<Mutex<HashMap<String, Issued>>>);

impl Ledger {
    /// Number of events.
    pub fn count(&self) -> usize {
        self.lock().len()
    }

    /// A copy of all entries.
    pub fn entries(&self) -> HashMap<String, Issued> {
        self.lock().clone()
    }

    /// Takes over what another program has committed just now: reads it from the database by the aggregate's id. Answers how
    /// many events are new. One that was written after the database went back may have got a higher version since.
    pub fn adopt(&self, database: &Path, aggregate_id: &str) -> Result<usize, Trouble> {
        const QUERY: &str = "SELECT event_id, aggregate_type || '/' || aggregate_id, aggregate_version, payload_json \
                             FROM outbox_events WHERE aggregate_id = ?1";
        let connection = open(database)?;
        let mut statement = connection.prepare(QUERY).map_err(cannot("read events"))?;
        let rows = statement.query_map([aggregate_id], |row| {
            let (aggregate, version, payload) = (row.get(1)?, row.get(2)?, row.get(3)?);
            Ok((row.get::<_, String>(0)?, Issued { aggregate, version, payload, committed_ns: now_ns() }))
        });
        let rows: Vec<_> = rows.and_then(Iterator::collect).map_err(cannot("read events"))?;
        let mut adopted = 0;
        for (id, issued) in rows {
            match self.lock().entry(id) {
                Entry::Vacant(place) => {
                    place.insert(issued);
                    adopted += 1;
                }
                Entry::Occupied(mut known) if known.get().is_below(&issued) => {
                    (known.get_mut().version, known.get_mut().payload) = (issued.version, issued.payload);
                }
                Entry::Occupied(_) => {}
            }
        }
        Ok(adopted)
    }

    /// An event that an operator discarded is no longer owed to anybody.
    pub fn withdraw(&self, event_id: &str) -> Option<Issued> {
        self.lock().remove(event_id)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<String, Issued>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a transaction of an application took.
#[derive(Clone, Copy, Debug)]
pub struct Took {
    /// Waiting for the lock and the disk included.
    pub time: Duration,
    /// Of the thread that ran it.
    pub cpu: Duration,
}

fn thread_cpu() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or(0))
}

/// One program that writes events. Each committed id is in a file of its own, on disk, before the next one is written.
#[derive(Debug)]
pub struct Application {
    connection: Connection,
    ledger: Ledger,
    record: File,
    /// It changes the asset of each event in the same transaction.
    has_assets: bool,
}

impl Application {
    /// Opens the database of a node; `record` is the file of committed ids.
    pub fn open(database: &Path, record: &Path, ledger: &Ledger) -> Result<Self, Trouble> {
        let connection = open(database)?;
        let file = OpenOptions::new().create(true).append(true).open(record);
        let record = file.map_err(cannot(format!("open {}", record.display())))?;
        Ok(Self { connection, ledger: ledger.clone(), record, has_assets: false })
    }

    /// From now on each event comes with the change of its asset, as in an application with a table `assets`.
    pub fn with_assets(self) -> Self {
        Self { has_assets: true, ..self }
    }

    /// Inserts events in one transaction; answers what it took.
    pub fn commit(&mut self, events: &[NewEvent]) -> Result<Took, Trouble> {
        let (begun, cpu) = (Instant::now(), thread_cpu());
        let transaction = begin(&mut self.connection)?;
        insert(&transaction, events, self.has_assets).map_err(cannot("insert events"))?;
        transaction.commit().map_err(cannot("commit events"))?;
        let (time, committed_ns) = (begun.elapsed(), now_ns());
        let cpu = thread_cpu().saturating_sub(cpu);
        self.remember(events, committed_ns)?;
        Ok(Took { time, cpu })
    }

    /// Commits `count` events, one a transaction, from one to the next `every`; answers the CPU time of the commits alone.
    pub fn commit_steadily(
        &mut self,
        events: &mut Generator,
        every: Duration,
        count: usize,
    ) -> Result<Duration, Trouble> {
        let (mut cpu, mut next) = (Duration::ZERO, Instant::now());
        for _ in 0..count {
            wait::interrupted()?;
            cpu += self.commit(&[events.next_event()])?.cpu;
            next += every;
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        }
        Ok(cpu)
    }

    /// Inserts events in one transaction that are not to be published before their instants, in milliseconds since the
    /// epoch.
    pub fn schedule(&mut self, events: &[(NewEvent, i64)]) -> Result<(), Trouble> {
        let transaction = begin(&mut self.connection)?;
        for (e, due) in events {
            let row = params![e.event_id, e.aggregate_type, e.aggregate_id, e.version, e.event_type, e.payload, due];
            transaction.execute(INSERT_SCHEDULED, row).map_err(cannot("insert a scheduled event"))?;
        }
        transaction.commit().map_err(cannot("commit events"))?;
        let events: Vec<NewEvent> = events.iter().map(|(event, _)| event.clone()).collect();
        self.remember(&events, now_ns())
    }

    /// Notes what was committed, in memory and on disk.
    fn remember(&mut self, events: &[NewEvent], committed_ns: i128) -> Result<(), Trouble> {
        let lines: String = events.iter().flat_map(|event| [event.event_id.as_str(), "\n"]).collect();
        let mut ledger = self.ledger.lock();
        for event in events {
            let issued = Issued {
                aggregate: format!("{}/{}", event.aggregate_type, event.aggregate_id),
                version: event.version,
                payload: event.payload.clone(),
                committed_ns,
            };
            ledger.insert(event.event_id.clone(), issued);
        }
        drop(ledger);
        let written = self.record.write_all(lines.as_bytes()).and_then(|()| self.record.sync_data());
        written.map_err(cannot("record what was committed"))
    }

    /// Inserts events, then rolls back: nothing of it ever existed.
    pub fn roll_back(&mut self, events: &[NewEvent]) -> Result<(), Trouble> {
        let transaction = begin(&mut self.connection)?;
        insert(&transaction, events, self.has_assets).map_err(cannot("insert events"))?;
        transaction.rollback().map_err(cannot("roll back"))
    }

    /// The connection, for statements of the application's own.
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

/// Inserts events in one transaction and remembers nothing.
pub fn insert_all(connection: &mut Connection, events: &[NewEvent]) -> Result<(), Trouble> {
    let transaction = begin(connection)?;
    insert(&transaction, events, false).map_err(cannot("insert events"))?;
    transaction.commit().map_err(cannot("commit events"))
}

/// Opens an existing database as any program would; full synchronous, foreign locks waited for.
pub fn open(database: &Path) -> Result<Connection, Trouble> {
    let connection = Connection::open_with_flags(database, OpenFlags::SQLITE_OPEN_READ_WRITE)
        .map_err(cannot(format!("open {}", database.display())))?;
    connection.busy_timeout(BUSY).map_err(cannot("set the busy timeout"))?;
    connection.pragma_update(None, "synchronous", "FULL").map_err(cannot("set synchronous"))?;
    Ok(connection)
}

/// One number by a query without parameters.
pub fn number(database: &Path, query: &str) -> Result<i64, Trouble> {
    open(database)?.query_row(query, [], |row| row.get(0)).map_err(cannot(query))
}

/// One text by a query without parameters.
pub fn text(database: &Path, query: &str) -> Result<String, Trouble> {
    open(database)?.query_row(query, [], |row| row.get(0)).map_err(cannot(query))
}

/// Rows of `outbox_events` in a status.
pub fn count(database: &Path, status: &str) -> Result<i64, Trouble> {
    let query = "SELECT count(*) FROM outbox_events WHERE status = ?1";
    open(database)?.query_row(query, [status], |row| row.get(0)).map_err(cannot(query))
}

/// Looks at one outbox again and again, cheaply: whether anything is pending, whatever the backlog.
#[derive(Debug)]
pub struct Watcher(Connection);

impl Watcher {
    pub fn open(database: &Path) -> Result<Self, Trouble> {
        open(database).map(Self)
    }

    /// Nothing is pending behind the row of this number.
    pub fn drained_after(&self, seq: i64) -> Result<bool, Trouble> {
        const NONE: &str = "SELECT NOT EXISTS (SELECT 1 FROM outbox_events WHERE status = 'pending' AND seq > ?1)";
        let looked = self.0.prepare_cached(NONE).and_then(|mut s| s.query_row([seq], |row| row.get(0)));
        looked.map_err(cannot("watch the outbox"))
    }

    /// Waits until that is so, and returns within a millisecond of it. Each look takes CPU from what is measured, so it does not look
    /// before the rest can be gone.
    pub fn await_drained(&self, seq: i64, bound: Duration) -> Result<(), Trouble> {
        const FIRST: &str = "SELECT min(seq) FROM outbox_events WHERE status = 'pending' AND seq > ?1";
        // a million rows a second, which no drain reaches
        let least_time = |rows: i64| Duration::from_micros(rows.unsigned_abs().clamp(1_000, 100_000));
        let first = || self.0.prepare_cached(FIRST)?.query_row([seq], |row| row.get::<_, Option<i64>>(0));
        let (newest, begun) = (self.newest()?, Instant::now());
        while let Some(first) = first().map_err(cannot("watch the outbox"))? {
            wait::interrupted()?;
            ensure(begun.elapsed() < bound, || format!("row {first} is still pending after {bound:?}"))?;
            std::thread::sleep(least_time(newest - first));
        }
        Ok(())
    }

    /// Rows that are published.
    pub fn published(&self) -> Result<usize, Trouble> {
        const COUNT: &str = "SELECT count(*) FROM outbox_events WHERE status = 'published'";
        let counted = self.0.query_row(COUNT, [], |row| row.get::<_, i64>(0));
        counted.map(|n| usize::try_from(n).unwrap_or(0)).map_err(cannot("watch the outbox"))
    }

    /// The number of the newest row; 0 where there is none.
    pub fn newest(&self) -> Result<i64, Trouble> {
        const NEWEST: &str = "SELECT coalesce(max(seq), 0) FROM outbox_events";
        self.0.query_row(NEWEST, [], |row| row.get(0)).map_err(cannot("watch the outbox"))
    }
}

/// Nanoseconds since the epoch, by this machine's clock.
pub fn now_ns() -> i128 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_nanos() as i128)
}

fn begin(connection: &mut Connection) -> Result<rusqlite::Transaction<'_>, Trouble> {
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

/// Makes events one after the other, round robin over aggregates, each with its next version.
#[derive(Clone, Debug)]
pub struct Generator {
    prefix: String,
    aggregates: usize,
    filler: String,
    next: usize,
}

impl Generator {
    /// `prefix` makes ids and aggregates unique in a run.
    pub fn new(prefix: &str, aggregates: usize) -> Self {
        Self { prefix: prefix.to_owned(), aggregates: aggregates.max(1), filler: String::new(), next: 0 }
    }

    /// Pads the name so that each payload has about `bytes` bytes.
    pub fn sized(mut self, bytes: usize) -> Self {
        let bare = self.clone().next_event().payload.len();
        self.filler = "x".repeat(bytes.saturating_sub(bare));
        self
    }

    pub fn next_event(&mut self) -> NewEvent {
        let (n, prefix) = (self.next, &self.prefix);
        self.next += 1;
        let asset = format!("{prefix}-{:05}", n % self.aggregates);
        let version = (n / self.aggregates) as i64 + 1;
        NewEvent::asset(&format!("{prefix}-evt-{n:09}"), &asset, version, &format!("Pump {n}{}", self.filler))
    }

    pub fn take(&mut self, count: usize) -> Vec<NewEvent> {
        (0..count).map(|_| self.next_event()).collect()
    }
}
