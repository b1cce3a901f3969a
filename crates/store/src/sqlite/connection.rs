//! Opens and configures SQLite connections.
//!
//! Files on which SQLite could lose data, such as those on a network file system, are rejected.
//!
//! # Invariants
//!
//! - Only [`Access::Create`] creates a file.
//! - Every connection starts with this module's busy handler, mmap disabled and, if it may commit,
//!   `synchronous=FULL`.
//! - A connection that [`open`] returns for writing is in WAL mode, unless it is the application's file of an
//!   external capture.
//! - The application's foreign keys are enforced.
//! - A connection that may write overwrites what it deletes.

use std::cell::{Cell, RefCell};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, Transaction, TransactionBehavior};

use crate::platform::{self, FileSystem};
use crate::sqlite::descriptors;
use crate::sqlite::error::{Result, SqliteError, Step, StoreError};
use crate::sqlite::journal::{self, Journal};
use crate::sqlite::lost_locks::LostLocks;
use crate::sqlite::orphaned_wal;
use crate::sqlite::permissions;
use crate::sqlite::secure_delete;
use crate::sqlite::separate_wal;
use crate::sqlite::values;
use crate::sqlite::wal;

/// The access mode of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read-only. The file must exist.
    Read,
    /// Read-write. The file must exist.
    Write,
    /// Read-write. The file is created if it does not exist.
    Create,
}

/// `PRAGMA synchronous` of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Synchronous {
    /// A commit is on disk when it returns.
    #[default]
    Full,
    /// A commit survives a process crash, but not a power failure.
    Normal,
}

/// Settings of one connection.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionSettings {
    /// How long a statement waits for another process's lock.
    pub busy_timeout: Duration,
    /// Whether commits checkpoint a long WAL, and the last connection checkpoints when it closes. See also
    /// [`disable_checkpoints`].
    pub autocheckpoint: bool,
}

impl Default for ConnectionSettings {
    fn default() -> Self {
        Self { busy_timeout: Duration::from_secs(5), autocheckpoint: true }
    }
}

/// The files for which [`disable_checkpoints`] was called.
static NEVER_CHECKPOINTED: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Turns [`ConnectionSettings::autocheckpoint`] off for every connection that this process opens to `path` afterwards.
/// A replicator owns the WAL of such a file. That is a property of the file, so it must not depend on the settings that
/// each caller passes.
pub fn disable_checkpoints(path: &Path) {
    NEVER_CHECKPOINTED.lock().push(path.into());
}

/// Whether [`disable_all_checkpoints`] was called.
static NOTHING_IS_CHECKPOINTED: AtomicBool = AtomicBool::new(false);

/// Like [`disable_checkpoints`], for every file. This is for a process that works on the files of tenants.
pub fn disable_all_checkpoints() {
    NOTHING_IS_CHECKPOINTED.store(true, Ordering::Relaxed);
}

pub fn may_checkpoint(path: &Path) -> bool {
    let files = NEVER_CHECKPOINTED.lock();
    !NOTHING_IS_CHECKPOINTED.load(Ordering::Relaxed)
        && !files
            .iter()
            .filter_map(|file| FileIdentity::from_path(file))
            .any(|file| Some(file) == FileIdentity::from_path(path))
}

/// A new connection, with log messages about the file, such as its conversion to WAL mode.
#[derive(Debug)]
pub struct OpenedConnection {
    pub conn: Connection,
    pub notes: Vec<String>,
    /// The one of `notes` that reports the conversion to WAL mode, if there was one.
    pub wal_conversion: Option<String>,
    /// Whether the file did not exist before.
    is_new: bool,
}

/// Identifies a file by device and inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct FileIdentity {
    pub dev: u64,
    pub ino: u64,
}

impl FileIdentity {
    /// Returns the identity of the file at `path`, or `None` if there is none. Uses `stat`, which does not affect
    /// SQLite's locks.
    pub fn from_path(path: &Path) -> Option<Self> {
        std::fs::metadata(path).ok().map(|metadata| Self::of(&metadata))
    }

    pub fn of(metadata: &std::fs::Metadata) -> Self {
        Self { dev: metadata.dev(), ino: metadata.ino() }
    }
}

/// Appends `suffix` to the path, to name a sidecar file such as the `-wal` or `-shm`.
pub fn sidecar(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// Returns the directory that contains `path`.
pub fn parent_dir(path: &Path) -> &Path {
    path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// How WAL mode affects other programs (see the disadvantages in sqlite.org/wal.html, section 1).
const WAL_CAVEATS: &str = "WAL mode is stored in the file. While the daemon runs, an application that sets another \
    journal_mode fails with \"database is locked\": remove that setting. A transaction over ATTACHed databases is atomic \
    only within each file, so keep the outbox and the application's tables in one file.";

/// Opens the database at `path`, and converts it to WAL mode unless `access` is read-only or the database is the
/// application's file of an external capture.
///
/// # Errors
/// Returns [`StoreError::Unsuitable`] for a file on a network file system, with several hard links, mounted without its
/// directory, or in rollback-journal mode and in use. Other common errors are [`StoreError::NoFile`],
/// [`StoreError::NotADatabase`], [`StoreError::ReadOnly`] and [`StoreError::Denied`].
pub fn open(path: &Path, access: Access, settings: &ConnectionSettings) -> Result<OpenedConnection> {
    let mut opened = open_in_current_mode(path, access, settings)?;
    if access != Access::Read {
        opened.convert_to_wal(path)?;
    }
    Ok(opened)
}

/// Like [`open`] for writing, for a caller that may still refuse the file. The file keeps its journal mode until
/// [`OpenedConnection::convert_to_wal`].
pub fn open_outbox(path: &Path, settings: &ConnectionSettings) -> Result<OpenedConnection> {
    open_in_current_mode(path, Access::Write, settings)
}

/// Like [`open_outbox`], with any access mode.
pub fn open_in_current_mode(path: &Path, access: Access, settings: &ConnectionSettings) -> Result<OpenedConnection> {
    open_with(path, access, &[], || connect(path, access, settings))
}

/// Like [`open_in_current_mode`] with [`Access::Create`], for a database that will hold data from `originals`. A new
/// file is no more readable than any of them.
pub fn open_or_create(path: &Path, originals: &[PathBuf], settings: &ConnectionSettings) -> Result<OpenedConnection> {
    open_with(path, Access::Create, originals, || connect(path, Access::Create, settings))
}

/// Like [`open_outbox`], with a writable connection to `path` that exists already and keeps its parsed schema.
pub fn reopen(conn: Connection, path: &Path, settings: &ConnectionSettings) -> Result<OpenedConnection> {
    let settings = ConnectionSettings { autocheckpoint: settings.autocheckpoint && may_checkpoint(path), ..*settings };
    open_with(path, Access::Write, &[], || {
        configure(&conn, Access::Write, &settings).map_err(|e| e.with_path(path))?;
        Ok(conn)
    })
}

/// Opens a writable connection to a database that [`open`] has accepted before, and restores WAL mode if another program
/// has ended it since.
///
/// # Errors
/// Returns [`StoreError::Busy`] for whatever ends when another program lets go of the file.
pub fn open_again(path: &Path, settings: &ConnectionSettings) -> Result<Connection> {
    orphaned_wal::ensure_safe_to_open(path)?;
    separate_wal::ensure_absent(path)?;
    let conn = connect(path, Access::Write, settings).map_err(|error| match error {
        StoreError::LostLocks { .. } => StoreError::busy("open the database", &error.to_string()),
        other => other,
    })?;
    ensure_not_read_only(&conn, path)?;
    ensure_wal_mode(&conn, path, |busy| busy)?;
    // The first read in WAL mode creates the WAL and its index.
    conn.query_row("PRAGMA schema_version", [], |_| Ok(())).step("read the database")?;
    Ok(conn)
}

fn open_with(
    path: &Path,
    access: Access,
    originals: &[PathBuf],
    connect: impl FnOnce() -> Result<Connection>,
) -> Result<OpenedConnection> {
    if access != Access::Read {
        orphaned_wal::ensure_safe_to_write(path)?;
    }
    let is_new = FileIdentity::from_path(path).is_none();
    let conn = open_suitable(path, access, originals, connect)?;
    Ok(OpenedConnection { conn, notes: Vec::from_iter(file_system_warning(path)), wal_conversion: None, is_new })
}

impl OpenedConnection {
    /// Converts the database to WAL mode, unless it is the application's file of an external capture.
    ///
    /// # Errors
    /// Returns [`StoreError::Unsuitable`] if the file is in use, or its file system does not support WAL mode.
    pub fn convert_to_wal(&mut self, path: &Path) -> Result<()> {
        let is_converted = ensure_wal_mode(&self.conn, path, |_| in_use(path)).map_err(|e| e.with_path(path))?;
        if is_converted && !self.is_new {
            let note = format!(
                "{} was in rollback-journal mode and is now in WAL mode; transactions over ATTACHed databases are now \
                 atomic only within each file",
                path.display()
            );
            self.notes.push(note.clone());
            self.wal_conversion = Some(note);
        }
        Ok(())
    }

    /// Like [`convert_to_wal`](Self::convert_to_wal), but only if `trial` succeeds in a transaction that is rolled
    /// back. The conversion cannot be part of a transaction, and a file that is refused must stay as it is.
    pub fn convert_to_wal_after(
        &mut self,
        path: &Path,
        trial: impl FnOnce(&Transaction<'_>) -> Result<()>,
    ) -> Result<()> {
        if !self.is_new && needs_conversion(&self.conn)? {
            trial(&self.begin_trial(path)?)?;
        }
        self.convert_to_wal(path)
    }

    /// Like [`begin`], but reports a locked file in rollback-journal mode as its conversion would.
    pub fn begin_trial(&mut self, path: &Path) -> Result<Transaction<'_>> {
        let needs_conversion = needs_conversion(&self.conn)?;
        match begin(&mut self.conn, path) {
            Err(StoreError::Busy(_)) if needs_conversion => Err(in_use(path)),
            begun => begun,
        }
    }
}

/// Returns a notice for the user if [`open`] would convert the file to WAL mode.
///
/// # Errors
/// See [`open`].
pub fn wal_conversion_notice(path: &Path) -> Result<Option<String>> {
    if FileIdentity::from_path(path).is_none() {
        return Ok(None);
    }
    let conn = open_without_conversion(path, Access::Read, &ConnectionSettings::default())?;
    let notice = || format!("{} will be converted to WAL mode, which outboxd requires. {WAL_CAVEATS}", path.display());
    Ok(needs_conversion(&conn)?.then(notice))
}

/// Like [`open`], but leaves the journal mode unchanged.
pub fn open_without_conversion(path: &Path, access: Access, settings: &ConnectionSettings) -> Result<Connection> {
    open_suitable(path, access, &[], || connect(path, access, settings))
}

/// Opens a writable connection for [`guest`](super::guest), without parsing the schema.
///
/// As the last connection it checkpoints the WAL when it closes, whatever the settings say. A replicator that is running
/// has the file open.
pub(super) fn open_as_guest(path: &Path, settings: &ConnectionSettings) -> Result<Connection> {
    let conn = open_suitable(path, Access::Write, &[], || open_for_checkpoints(path, settings))?;
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, false).step("configure the connection")?;
    Ok(conn)
}

fn open_suitable(
    path: &Path,
    access: Access,
    originals: &[PathBuf],
    connect: impl FnOnce() -> Result<Connection>,
) -> Result<Connection> {
    let existed = FileIdentity::from_path(path);
    match existed {
        Some(_) => check_suitable(path)?,
        None if path.as_os_str().as_encoded_bytes().ends_with(b"/") => {
            let why =
                "the path ends with a slash, so it names a directory; name a file in that directory, such as app.db"
                    .into();
            return Err(StoreError::Unsuitable { path: path.into(), why });
        }
        None if access != Access::Create => return Err(StoreError::missing_or_inaccessible(path)),
        None if !parent_dir(path).is_dir() => {
            let why = "its directory does not exist; create it first".into();
            return Err(match StoreError::missing_or_inaccessible(path) {
                StoreError::NoFile { path } => StoreError::Unsuitable { path, why },
                inaccessible => inaccessible,
            });
        }
        None => {
            check_local(path, parent_dir(path))?;
            // If this fails, opening the connection reports the cause.
            let _ = permissions::create_database_file(path, originals);
        }
    }
    orphaned_wal::ensure_safe_to_open(path)?;
    // `Access::Create` also runs in applications, which must not be left with a descriptor of each of their files.
    if access == Access::Write {
        separate_wal::ensure_absent(path)?;
    }
    let conn = connect()?;
    check_suitable(path)?;
    if existed.is_some() && existed != FileIdentity::from_path(path) {
        return Err(StoreError::Replaced { path: path.into() });
    }
    Ok(conn)
}

/// Opens and configures a connection, without checking that the file is suitable as a shared database.
pub fn connect(path: &Path, access: Access, settings: &ConnectionSettings) -> Result<Connection> {
    let connect = |access| connect_once(path, access, settings);
    match connect(access) {
        // Another process crashed during a transaction. Recovery needs a writable connection.
        Err(StoreError::ReadOnly(fault)) if access == Access::Read && needs_recovery(&fault) => {
            connect(Access::Write).and_then(|_| connect(access))
        }
        other => other,
    }
    .map_err(|e| e.with_path(path))
}

fn connect_once(path: &Path, access: Access, settings: &ConnectionSettings) -> Result<Connection> {
    let settings = ConnectionSettings { autocheckpoint: settings.autocheckpoint && may_checkpoint(path), ..*settings };
    if access != Access::Read {
        journal::ensure_safe_to_roll_back(path)?;
    }
    // As in `open_suitable`, `Access::Create` must keep no descriptor.
    let lost_locks = if access == Access::Create { LostLocks::None } else { LostLocks::of(path) };
    if lost_locks == LostLocks::All {
        return Err(StoreError::LostLocks { path: path.into() });
    }
    let conn = Connection::open(uri(path, access)).step("open the database")?;
    configure(&conn, access, &settings)?;
    if lost_locks == LostLocks::OnDatabase {
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).step("configure the connection")?;
    }
    Ok(conn)
}

/// Opens a database for reading without taking a lock or creating a sidecar file.
///
/// The connection ignores the WAL and does not notice writes, so the caller must check that the WAL was empty and that
/// neither file has changed when it is done.
pub fn open_immutable(path: &Path) -> Result<Connection> {
    check_suitable(path)?;
    let conn = Connection::open(uri(path, Access::Read) + "&immutable=1").step("open the database")?;
    configure(&conn, Access::Read, &ConnectionSettings::default()).map(|()| conn)
}

/// Opens another writable connection to a database that [`open`] has accepted, without parsing its schema. That is most
/// of the cost of a connection, and happens when a statement first needs it.
///
/// The connection has SQLite's default for `synchronous`, and is meant for snapshots and checkpoints only.
pub fn open_for_checkpoints(path: &Path, settings: &ConnectionSettings) -> Result<Connection> {
    let settings = ConnectionSettings { autocheckpoint: settings.autocheckpoint && may_checkpoint(path), ..*settings };
    let conn = Connection::open(uri(path, Access::Write)).step("open the database")?;
    configure_without_schema(&conn, Access::Write, &settings).map(|()| conn).map_err(|e| e.with_path(path))
}

/// Checks that a connection that was opened for writing can write.
///
/// SQLite silently opens a file read-only if it cannot open it for writing. Even `BEGIN IMMEDIATE` then succeeds.
///
/// # Errors
/// Returns [`StoreError::NoAccess`] if the permissions or the mount explain it, and otherwise [`StoreError::ReadOnly`].
pub fn ensure_not_read_only(conn: &Connection, path: &Path) -> Result<()> {
    const STEP: &str = "write the database";
    if !conn.is_readonly("main").step(STEP)? {
        return Ok(());
    }
    let why = format!("{} could only be opened for reading", path.display());
    Err(StoreError::with_code(STEP, rusqlite::ffi::SQLITE_READONLY, &why).with_path(path))
}

/// Begins an IMMEDIATE transaction, which takes the write lock.
///
/// # Errors
/// Returns [`StoreError::Busy`] on timeout, or a permission error.
pub fn begin<'a>(conn: &'a mut Connection, path: &Path) -> Result<Transaction<'a>> {
    let result = conn.transaction_with_behavior(TransactionBehavior::Immediate).step("acquire the write lock");
    result.map_err(|e| e.with_path(path))
}

/// Returns whether the error is `SQLITE_READONLY_RECOVERY` or `SQLITE_READONLY_ROLLBACK`.
fn needs_recovery(fault: &SqliteError) -> bool {
    use rusqlite::ffi::{SQLITE_READONLY_RECOVERY, SQLITE_READONLY_ROLLBACK};
    matches!(fault.cause.sqlite_extended_error_code(), Some(SQLITE_READONLY_RECOVERY | SQLITE_READONLY_ROLLBACK))
}

/// Returns the `file:` URI for a path. Its `mode` overrides the default open flags, which would create a missing file.
pub fn uri(path: &Path, access: Access) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    let mut uri = String::from(if path.is_absolute() { "file://" } else { "file:" });
    uri.extend(percent_encode(path.as_os_str().as_bytes(), ESCAPED));
    uri.push_str(match access {
        Access::Read => "?mode=ro",
        Access::Write => "?mode=rw",
        Access::Create => "?mode=rwc",
    });
    uri
}

/// Applies the settings that all our connections share, including those opened by a pool.
pub fn configure(conn: &Connection, access: Access, settings: &ConnectionSettings) -> Result<()> {
    configure_without_schema(conn, access, settings)?;
    set_synchronous(conn, Synchronous::Full)
}

fn configure_without_schema(conn: &Connection, access: Access, settings: &ConnectionSettings) -> Result<()> {
    const STEP: &str = "configure the connection";
    set_busy_timeout(settings.busy_timeout);
    conn.busy_handler(Some(busy_handler)).step(STEP)?;
    // That checkpoint runs under an exclusive lock, which the application must not meet each time a file is closed.
    let keeps_wal = is_reserved(conn)? || !settings.autocheckpoint;
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, keeps_wal).step(STEP)?;
    configure_queries(conn, access)?;
    if access != Access::Read {
        secure_delete::enable(conn)?;
    }
    // On macOS, a plain fsync leaves the data in the drive's cache. Other systems ignore these settings.
    conn.execute_batch("PRAGMA fullfsync = ON; PRAGMA checkpoint_fullfsync = ON").step(STEP)?;
    wal::install_commit_hook(conn, settings.autocheckpoint);
    // This read detects a file that is not a database.
    conn.query_row("PRAGMA schema_version", [], |_| Ok(())).step("read the database")
}

/// Applies the settings and registers the functions that our queries need. This does not read the file.
pub(super) fn configure_queries(conn: &Connection, access: Access) -> Result<()> {
    const STEP: &str = "configure the connection";
    conn.set_prepared_statement_cache_capacity(128);
    // Without the query planner stability guarantee, SQLite recompiles a statement with `LIMIT ?` on every execution.
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).step(STEP)?;
    crate::sqlite::math::register(conn).step(STEP)?;
    conn.execute_batch(&format!(
        "PRAGMA mmap_size = 0; PRAGMA temp_store = MEMORY; PRAGMA foreign_keys = ON; PRAGMA query_only = {};",
        if access == Access::Read { "ON" } else { "OFF" }
    ))
    .step(STEP)?;
    values::register(conn)?;
    crate::sqlite::span::register(conn)
}

/// Returns whether a connection that has not read anything yet belongs to a reserved file.
///
/// # Errors
/// Returns [`StoreError::Replaced`] if it may have opened a replacement of that file. Its first read would reset the
/// -shm file under our other connections, and apply their WAL to the replacement.
fn is_reserved(conn: &Connection) -> Result<bool> {
    let path = Path::new(conn.path().unwrap_or_default());
    match descriptors::reserved_file(path) {
        Some(file) if FileIdentity::from_path(path) != Some(file) => Err(StoreError::Replaced { path: path.into() }),
        reserved => Ok(reserved.is_some()),
    }
}

/// Shrinks the page cache of a connection that reads alongside a busy writer. Every commit invalidates the cache, so a
/// large one would only allocate new memory for each page of a backlog.
pub fn use_small_cache(conn: &Connection) -> Result<()> {
    conn.execute_batch("PRAGMA cache_size = 64").step("configure the connection")
}

/// Sets the durability of subsequent commits. Must be called outside a transaction, or it has no effect.
pub fn set_synchronous(conn: &Connection, level: Synchronous) -> Result<()> {
    let sql = match level {
        Synchronous::Full => "PRAGMA synchronous = FULL",
        Synchronous::Normal => "PRAGMA synchronous = NORMAL",
    };
    conn.execute_batch(sql).step("set PRAGMA synchronous")
}

/// Returns whether the database is in rollback mode, and is or may become an outbox.
///
/// A file that has a change log or the emit table, and no outbox, keeps its mode. A command that opens it either removes the log, or was
/// given the wrong file and is about to say so.
fn needs_conversion(conn: &Connection) -> Result<bool> {
    const IS_ONLY_CAPTURED: &str = "SELECT max(name = 'outboxd_meta') IS 0 FROM sqlite_master
        WHERE type = 'table' AND name IN ('outboxd_changes', 'outboxd_emit', 'outboxd_meta')";
    if Journal::of(conn)? == Journal::Wal {
        return Ok(false);
    }
    let is_only_captured: bool = conn.query_row(IS_ONLY_CAPTURED, [], |row| row.get(0)).step("read the schema")?;
    Ok(!is_only_captured)
}

/// Converts the database to WAL mode if necessary. Returns whether it was converted. `when_busy` makes the error for a
/// file that stays locked.
fn ensure_wal_mode(conn: &Connection, path: &Path, when_busy: impl Fn(StoreError) -> StoreError) -> Result<bool> {
    const RETRY_INTERVAL: Duration = Duration::from_millis(1);
    if !needs_conversion(conn)? {
        return Ok(false);
    }
    let started = Instant::now();
    loop {
        let mode = conn.query_row("PRAGMA journal_mode = WAL", [], |r| r.get::<_, String>(0));
        match mode.step("convert the database to WAL mode") {
            Ok(mode) if mode.eq_ignore_ascii_case("wal") => return Ok(true),
            Ok(_) => {
                let why = "its file system does not support the shared memory that WAL mode requires; move it to a local disk";
                return Err(StoreError::Unsuitable { path: path.into(), why: why.into() });
            }
            // The pragma upgrades a read lock, so SQLite does not call the busy handler to wait for another writer.
            Err(StoreError::Busy(_)) if started.elapsed() < BUSY_TIMEOUT.get() => std::thread::sleep(RETRY_INTERVAL),
            Err(busy @ StoreError::Busy(_)) => return Err(when_busy(busy)),
            Err(other) => return Err(other),
        }
    }
}

fn in_use(path: &Path) -> StoreError {
    let why = "it is in rollback-journal mode and in use, so it cannot be converted to WAL mode; briefly stop the \
        programs that have it open, or run `PRAGMA journal_mode=WAL` in one of them";
    StoreError::Unsuitable { path: path.into(), why: why.into() }
}

/// Rejects a file whose locks or WAL would not be shared by all its writers.
pub(super) fn check_suitable(path: &Path) -> Result<()> {
    let unsuitable = |why: String| Err(StoreError::Unsuitable { path: path.into(), why });
    let Ok(meta) = std::fs::metadata(path) else {
        return Err(StoreError::missing_or_inaccessible(path));
    };
    if !meta.is_file() {
        return unsuitable("it is not a regular file".into());
    }
    if meta.nlink() > 1 {
        return unsuitable(format!(
            "it has {} hard links, and a program that opens it under another name would use a different WAL; remove \
             the extra links (a symbolic link is fine)",
            meta.nlink()
        ));
    }
    if platform::is_mounted_file(path) {
        return unsuitable(
            "it is mounted without its directory, so programs on the other side of the mount use a different WAL; \
             mount the directory (`-v /srv/data:/data`, not `-v /srv/data/app.db:/data/app.db`), or under systemd name \
             the directory in `ReadWritePaths=`"
                .into(),
        );
    }
    check_local(path, path)
}

/// Rejects the database at `path` if `location`, which is the file or its directory, is on a network file system.
fn check_local(path: &Path, location: &Path) -> Result<()> {
    let FileSystem::Network(kind) = platform::file_system(location) else { return Ok(()) };
    let why = format!(
        "it is on a network file system ({kind}), where locks and shared memory are unreliable; move it to a local disk"
    );
    Err(StoreError::Unsuitable { path: path.into(), why })
}

/// Returns a warning if the database is on a file system that is only safe while no other machine uses it.
pub fn file_system_warning(path: &Path) -> Option<String> {
    let shared = platform::file_system(path) == FileSystem::Fuse;
    shared.then(|| {
        format!(
            "{} is on FUSE or virtiofs, where locks and shared memory work only within this machine; do not use the \
             file from the host or another machine at the same time, and prefer a local disk",
            path.display()
        )
    })
}

thread_local! {
    /// How long this thread waits for another connection's lock.
    static BUSY_TIMEOUT: Cell<Duration> = const { Cell::new(Duration::from_secs(5)) };
    static WAITING_SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
    /// While this returns true, waiting does not count towards the timeout.
    static EXEMPTION: RefCell<Option<TimeoutExemption>> = const { RefCell::new(None) };
}

/// Returns true while waiting for a lock blocks no other process, and so does not count towards the busy timeout.
pub(crate) type TimeoutExemption = Box<dyn Fn() -> bool>;

/// Sets the busy timeout for statements that run on this thread.
///
/// The busy handler is a plain function, so the timeout is thread-local. Code that runs on a worker thread must set it
/// there first.
pub fn set_busy_timeout(limit: Duration) {
    BUSY_TIMEOUT.set(limit);
    EXEMPTION.take();
}

/// Like [`set_busy_timeout`], but restarts the timeout whenever `exemption` returns true. Applies until the next call
/// to [`set_busy_timeout`] on this thread.
pub(crate) fn set_busy_timeout_with_exemption(limit: Duration, exemption: TimeoutExemption) {
    BUSY_TIMEOUT.set(limit);
    EXEMPTION.set(Some(exemption));
}

/// Polls for the lock at short intervals.
///
/// SQLite's default handler backs off to 100 ms and starves next to a busy writer: it got the lock once in 4.8 s,
/// against 296 times for this one. The interval still grows a little, so that a lock held for minutes costs little CPU.
fn busy_handler(calls: i32) -> bool {
    if calls == 0 || EXEMPTION.with_borrow(|exemption| exemption.as_ref().is_some_and(|applies| applies())) {
        WAITING_SINCE.set(Some(Instant::now()));
    }
    let waited = WAITING_SINCE.get().map_or(Duration::ZERO, |since| since.elapsed());
    if waited >= BUSY_TIMEOUT.get() {
        return false;
    }
    std::thread::sleep(Duration::from_micros(match calls {
        ..250 => 200,
        250..1_000 => 500,
        _ => 1_000,
    }));
    true
}

/// Runs `work`, interrupting its statements after `limit`. Returns `None` if it was interrupted.
pub fn with_time_limit<T>(
    conn: &Connection,
    limit: Option<Duration>,
    work: impl FnOnce() -> Result<T>,
) -> Result<Option<T>> {
    // The number of VM instructions between clock checks, which take a fraction of a millisecond.
    const INSTRUCTIONS: i32 = 10_000;
    const STEP: &str = "set a time limit for a query";
    let Some(limit) = limit else { return work().map(Some) };
    let started = Instant::now();
    conn.progress_handler(INSTRUCTIONS, Some(move || started.elapsed() > limit)).step(STEP)?;
    let result = work();
    conn.progress_handler(0, None::<fn() -> bool>).step(STEP)?;
    let code =
        result.as_ref().err().and_then(StoreError::sqlite_error).and_then(|fault| fault.cause.sqlite_error_code());
    if code == Some(ErrorCode::OperationInterrupted) { Ok(None) } else { result.map(Some) }
}

#[cfg(test)]
mod tests {
    use rusqlite::StatementStatus;

    use super::*;

    fn dir() -> tempfile::TempDir {
        tempfile::tempdir().unwrap()
    }

    fn try_open(path: &Path, access: Access) -> Result<OpenedConnection> {
        open(
            path,
            access,
            &ConnectionSettings { busy_timeout: Duration::from_millis(50), ..ConnectionSettings::default() },
        )
    }

    #[test]
    fn statement_with_limit_is_compiled_once() {
        let dir = dir();
        let conn = try_open(&dir.path().join("a.db"), Access::Create).unwrap().conn;
        let mut statement = conn.prepare("SELECT name FROM sqlite_schema LIMIT ?1").unwrap();
        for limit in 1..4 {
            assert!(!statement.exists([limit]).unwrap());
        }
        assert_eq!(statement.get_status(StatementStatus::RePrepare), 0);
    }

    #[test]
    fn missing_file_is_not_created() {
        let dir = dir();
        let path = dir.path().join("no.db");
        for access in [Access::Read, Access::Write] {
            assert!(matches!(try_open(&path, access), Err(StoreError::NoFile { .. })));
            assert!(!path.exists());
        }
    }

    #[test]
    fn missing_directory_is_reported_and_not_created() {
        let dir = dir();
        let path = dir.path().join("no/such/a.db");
        let error = try_open(&path, Access::Create).unwrap_err();
        assert!(matches!(&error, StoreError::Unsuitable { why, .. } if why.contains("directory")), "{error:?}");
        assert!(matches!(try_open(&path, Access::Write), Err(StoreError::NoFile { .. })));
    }

    #[test]
    fn special_characters_in_path_are_escaped() {
        let dir = dir();
        let path = dir.path().join("a b?mode=memory#100%é.db");
        try_open(&path, Access::Create).unwrap().conn.execute_batch("CREATE TABLE t (a)").unwrap();
        assert!(path.exists());
        let opened = try_open(&path, Access::Write).unwrap();
        opened.conn.execute("INSERT INTO t VALUES (1)", []).unwrap();
    }

    #[test]
    fn non_database_file_is_rejected() {
        let dir = dir();
        let path = dir.path().join("text.db");
        std::fs::write(
            &path,
            "a letter to the editor, long enough to have a header of a hundred bytes, and some more of it",
        )
        .unwrap();
        for access in [Access::Read, Access::Write] {
            let error = try_open(&path, access).unwrap_err();
            assert!(matches!(error, StoreError::NotADatabase { .. }), "{error:?}");
        }
    }

    #[test]
    fn rollback_journal_is_converted_with_a_notice() {
        let dir = dir();
        let path = dir.path().join("old.db");
        Connection::open(&path).unwrap().execute_batch("CREATE TABLE t (a)").unwrap();
        let notice = wal_conversion_notice(&path).unwrap();
        assert!(notice.is_some_and(|text| text.contains("will be converted to WAL mode") && text.contains("ATTACH")));
        let opened = try_open(&path, Access::Write).unwrap();
        assert_eq!(opened.notes.len(), 1, "{:?}", opened.notes);
        assert_eq!(wal_conversion_notice(&path).unwrap(), None);
        let mode: String = opened.conn.query_row("PRAGMA journal_mode", [], |r| r.get(0)).unwrap();
        assert_eq!(mode, "wal");
        drop(opened);
        assert!(try_open(&path, Access::Write).unwrap().notes.is_empty());
    }

    #[test]
    fn rollback_journal_in_use_is_rejected() {
        let dir = dir();
        let path = dir.path().join("old.db");
        let other = Connection::open(&path).unwrap();
        other.execute_batch("CREATE TABLE t (a); BEGIN IMMEDIATE; INSERT INTO t VALUES (1)").unwrap();
        let error = try_open(&path, Access::Write).unwrap_err();
        assert!(matches!(&error, StoreError::Unsuitable { why, .. } if why.contains("rollback-journal")), "{error:?}");
    }

    #[test]
    fn hard_links_and_directories_are_rejected() {
        let dir = dir();
        let path = dir.path().join("a.db");
        drop(try_open(&path, Access::Create).unwrap());
        std::fs::hard_link(&path, dir.path().join("b.db")).unwrap();
        let error = try_open(&path, Access::Write).unwrap_err();
        assert!(matches!(&error, StoreError::Unsuitable { why, .. } if why.contains("hard links")), "{error:?}");
        assert!(matches!(try_open(dir.path(), Access::Write), Err(StoreError::Unsuitable { .. })));
    }

    #[test]
    fn syncs_reach_the_medium_on_macos() {
        let dir = dir();
        let conn = try_open(&dir.path().join("a.db"), Access::Create).unwrap().conn;
        for pragma in ["fullfsync", "checkpoint_fullfsync"] {
            assert!(conn.pragma_query_value(None, pragma, |row| row.get::<_, bool>(0)).unwrap(), "{pragma}");
        }
    }

    #[test]
    fn every_writing_connection_overwrites_what_it_deletes() {
        let dir = dir();
        let path = dir.path().join("a.db");
        let settings = ConnectionSettings::default();
        let created = try_open(&path, Access::Create).unwrap().conn;
        secure_delete::on_full_disk(&created, || Ok(())).unwrap();
        let again = open_again(&path, &settings).unwrap();
        let guest = open_as_guest(&path, &settings).unwrap();
        for conn in [created, again, guest] {
            assert_eq!(conn.pragma_query_value(None, "secure_delete", |row| row.get::<_, i64>(0)).unwrap(), 1);
        }
    }

    #[test]
    fn busy_handler_honors_the_timeout() {
        let dir = dir();
        let path = dir.path().join("a.db");
        let one = try_open(&path, Access::Create).unwrap().conn;
        one.execute_batch("BEGIN IMMEDIATE").unwrap();
        let two = try_open(&path, Access::Write).unwrap().conn;
        let started = Instant::now();
        let error = two.execute_batch("BEGIN IMMEDIATE").step("begin").unwrap_err();
        assert!(matches!(error, StoreError::Busy(_)), "{error:?}");
        assert!((50..3_000).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
    }

    #[test]
    fn read_only_connection_cannot_write() {
        let dir = dir();
        let path = dir.path().join("a.db");
        let _writer = try_open(&path, Access::Create).unwrap();
        let reader = try_open(&path, Access::Read).unwrap().conn;
        let error = reader.execute_batch("CREATE TABLE t (a)").step("write").unwrap_err();
        assert!(matches!(error, StoreError::ReadOnly(_)), "{error:?}");
    }
}
