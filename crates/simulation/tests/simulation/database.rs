//! The simulated database: the real schema and SQL on in-memory SQLite.
//!
//! In SQL, `'now'` and `random()` use the simulated clock and a seeded generator.
#![allow(unsafe_code, reason = "SQLite gets the time from its VFS, which is a C struct")]

use std::cell::{Cell, RefCell};
use std::os::raw::c_int;
use std::path::Path;
use std::sync::Once;

use outboxd_event::Millis;
use outboxd_store::outbox::reconcile;
use outboxd_store::schema;
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::Result;
use rusqlite::backup::Backup;
use rusqlite::functions::FunctionFlags;
use rusqlite::{Connection, Transaction, TransactionBehavior, ffi};

use super::rng::Rng;

thread_local! {
    static NOW: Cell<Millis> = const { Cell::new(0) };
    static RNG: RefCell<Rng> = RefCell::new(Rng::new(0));
    /// All seeds on a thread reuse their connections. That keeps the statements prepared, which halves the run time.
    static CACHED_CONNECTIONS: RefCell<Vec<Connection>> = const { RefCell::new(Vec::new()) };
}

/// The Unix epoch as a Julian day in milliseconds, the unit of SQLite's clock.
const UNIX_EPOCH_JULIAN_MS: i64 = 210_866_760_000_000;

unsafe extern "C" fn now(_: *mut ffi::sqlite3_vfs, out: *mut i64) -> c_int {
    // SAFETY: SQLite passes a valid pointer for the result.
    unsafe { *out = NOW.get() + UNIX_EPOCH_JULIAN_MS };
    ffi::SQLITE_OK
}

/// Registers a copy of the default VFS that uses the simulated clock.
pub(crate) fn register_clock() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // SAFETY: SQLite is not in use yet. The default VFS and its leaked copy both live as long as the process.
        unsafe {
            // Memory statistics take a global lock that all threads would contend for.
            ffi::sqlite3_config(ffi::SQLITE_CONFIG_MEMSTATUS, 0);
            let vfs = Box::leak(Box::new(std::ptr::read(ffi::sqlite3_vfs_find(std::ptr::null()))));
            vfs.zName = c"simulated".as_ptr();
            vfs.pNext = std::ptr::null_mut();
            vfs.xCurrentTimeInt64 = Some(now);
            assert_eq!(ffi::sqlite3_vfs_register(vfs, 0), ffi::SQLITE_OK);
        }
    });
}

/// Opens a file with a connection that uses the simulated clock.
pub(crate) fn open_file(path: &Path) -> Connection {
    register_clock();
    Connection::open_with_flags_and_vfs(path, Default::default(), c"simulated").expect("the file is opened")
}

fn open() -> Connection {
    register_clock();
    let conn = Connection::open_in_memory_with_flags_and_vfs(Default::default(), c"simulated").expect("memory");
    connection::configure(&conn, Access::Write, &ConnectionSettings::default()).expect("the connection is configured");
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
    let random = || RNG.with_borrow_mut(Rng::next);
    conn.create_scalar_function("random", 0, flags, move |_| Ok(random().cast_signed())).expect("random()");
    let blob = move |length: i64| (0..length).map(|_| random() as u8).collect::<Vec<u8>>();
    conn.create_scalar_function("randomblob", 1, flags, move |ctx| Ok(blob(ctx.get(0)?))).expect("randomblob()");
    conn
}

/// Creates a database with the outboxd schema.
fn create() -> Connection {
    let mut conn = open();
    let tx = conn.transaction().expect("a transaction");
    schema::create(&tx, SOURCE).expect("the schema is created");
    tx.commit().expect("the schema is committed");
    conn
}

/// The source name of the database.
pub(crate) const SOURCE: &str = "plant-a";

/// An in-memory database that can simulate backups, restores and power loss.
pub(crate) struct Database {
    conn: Option<Connection>,
    /// The state at the last sync, which survives a power loss.
    disk: Option<Connection>,
}

impl Database {
    /// Returns a database in its freshly initialized state.
    pub(crate) fn new(seed: u64, now: Millis) -> Self {
        RNG.set(Rng::new(seed));
        Self::set_clock(now);
        let conn = CACHED_CONNECTIONS.with_borrow_mut(Vec::pop).unwrap_or_else(create);
        let mut database = Self { conn: Some(conn), disk: None };
        database.clear();
        database.write(|tx| schema::ensure_meta(tx, SOURCE)).expect("the meta table is initialized");
        database
    }

    /// Makes the next modification count as many, so that a publisher rewinds its cursor instead of reloading.
    pub(crate) fn skip_modification_ids(&mut self) {
        const SQL: &str = "INSERT INTO outboxd_touched (id, aggregate_type, aggregate_id)
            SELECT coalesce(max(seq), 0) + 1000, '', '' FROM sqlite_sequence WHERE name = 'outboxd_touched';
            DELETE FROM outboxd_touched WHERE aggregate_type = ''";
        self.conn().execute_batch(SQL).expect("the ids are skipped");
    }

    /// Empties every table and resets the counters, as a test suite's database cleaner would.
    pub(crate) fn clear(&mut self) {
        // Sorting by name clears the outbox before the tables that its triggers write to, and `sqlite_sequence` last.
        // The webhooks come first, or their trigger would keep the undelivered events of a run that has failed.
        const TABLES: &str =
            "SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name NOT GLOB 'outboxd_webhook*', name";
        let emptied = self.write(|tx| {
            let mut statement = tx.prepare_cached(TABLES)?;
            let tables: Vec<String> = statement.query_map([], |row| row.get(0))?.collect::<rusqlite::Result<_>>()?;
            tables.iter().try_for_each(|table| {
                tx.prepare_cached(&format!("DELETE FROM {table}"))?.execute([])?;
                Ok(())
            })
        });
        emptied.expect("every table can be emptied");
    }

    /// Sets the system time that SQL sees.
    pub(crate) fn set_clock(now: Millis) {
        NOW.set(now);
    }

    pub(crate) fn conn(&self) -> &Connection {
        self.conn.as_ref().expect("only taken on drop")
    }

    /// Runs `job` in a write transaction, which is rolled back on error.
    pub(crate) fn write<T>(&mut self, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> Result<T> {
        let conn = self.conn.as_mut().expect("only taken on drop");
        let tx = conn.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let result = job(&tx)?;
        tx.commit()?;
        Ok(result)
    }

    /// Returns a backup like the one that `db backup` creates.
    pub(crate) fn backup(&self) -> Connection {
        let mut backup = open();
        copy(self.conn(), &mut backup);
        reconcile::mark_as_backup(&backup).expect("the backup is marked");
        backup
    }

    /// Makes all commits so far durable.
    pub(crate) fn sync(&mut self) {
        let mut disk = self.disk.take().unwrap_or_else(open);
        copy(self.conn(), &mut disk);
        self.disk = Some(disk);
    }

    /// Simulates a power loss by reverting to the last sync.
    pub(crate) fn lose_power(&mut self) {
        let disk = self.disk.take().expect("it was synced before");
        self.restore(&disk);
        self.disk = Some(disk);
    }

    /// Overwrites the database in place with a backup.
    pub(crate) fn restore(&mut self, backup: &Connection) {
        copy(backup, self.conn.as_mut().expect("only taken on drop"));
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        CACHED_CONNECTIONS.with_borrow_mut(|cached| cached.extend(self.conn.take()));
    }
}

fn copy(from: &Connection, to: &mut Connection) {
    let backup = Backup::new(from, to).expect("the backup starts");
    assert_eq!(backup.step(-1).expect("the backup completes"), rusqlite::backup::StepResult::Done);
}
