//! Opening the database file: never creating it by accident, never on a file that would lose data.
//!
//! Invariants: only [`Access::Create`] makes a file · every connection has the busy handler of this file, mmap off and
//! `synchronous=FULL` until somebody says otherwise · a connection that writes is in WAL mode · foreign keys that the
//! application declared are enforced.

use std::cell::{Cell, RefCell};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, Transaction, TransactionBehavior};

use crate::sqlite::access;
use crate::sqlite::error::{Fault, Result, Step, StoreError};

/// What a connection may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reads only; the file must exist.
    Read,
    /// Reads and writes; the file must exist.
    Write,
    /// Like [`Access::Write`], and makes the file where there is none.
    Create,
}

/// `PRAGMA synchronous` of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Synchronous {
    /// A commit is on disk when it returns.
    #[default]
    Full,
    /// A commit survives a crash of the process, not a power cut.
    Normal,
}

/// Settings of one connection.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// How long a statement waits for another process's lock.
    pub busy_timeout: Duration,
    /// Whether commits checkpoint a long WAL, and the last connection checkpoints when it closes. See also
    /// [`disable_checkpoints`].
    pub autocheckpoint: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self { busy_timeout: Duration::from_secs(5), autocheckpoint: true }
    }
}

/// The files for which [`disable_checkpoints`] was called.
static NEVER_CHECKPOINTED: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Turns [`Settings::autocheckpoint`] off for every connection that this process opens to `path` afterwards. A replicator owns the
/// WAL of such a file. That is a property of the file, so it must not depend on the settings that each caller passes.
pub fn disable_checkpoints(path: &Path) {
    NEVER_CHECKPOINTED.lock().unwrap_or_else(PoisonError::into_inner).push(path.into());
}

fn may_checkpoint(path: &Path) -> bool {
    let files = NEVER_CHECKPOINTED.lock().unwrap_or_else(PoisonError::into_inner);
    !files.iter().filter_map(|file| Identity::of(file)).any(|file| Some(file) == Identity::of(path))
}

/// A new connection, and what had to be done to the file to use it, in words for the log.
#[derive(Debug)]
pub struct Opened {
    pub conn: Connection,
    pub notes: Vec<String>,
}

/// Which file stands at a path: device and inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub dev: u64,
    pub ino: u64,
}

impl Identity {
    /// By `stat`, which does not touch SQLite's locks. `None` where nothing is there.
    pub fn of(path: &Path) -> Option<Self> {
        std::fs::metadata(path).ok().map(|m| Self { dev: m.dev(), ino: m.ino() })
    }
}

/// The path of a sidecar: `suffix` is `-wal` or `-shm`.
pub fn sidecar(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// The folder that a file is in.
pub fn folder(path: &Path) -> &Path {
    path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// What changes for other programs when a file goes to WAL mode (sqlite.org/wal.html, section 1: the disadvantages).
const WAL_CAVEATS: &str = "WAL mode is stored in the file. While the daemon runs, an application that sets another \
    journal_mode fails with \"database is locked\": remove that setting. A transaction over ATTACHed databases is atomic \
    only within each file, so keep the outbox and the application's tables in one file.";

/// Opens the database at `path`.
///
/// # Errors
/// [`StoreError::NoFile`], [`StoreError::NotADatabase`], [`StoreError::Unsuitable`] (network file system, hard link, a file
/// that is mounted alone, a rollback journal that cannot be converted now), [`StoreError::ReadOnly`],
/// [`StoreError::Denied`], ...
pub fn open(path: &Path, access: Access, settings: &Settings) -> Result<Opened> {
    let existed = Identity::of(path);
    let conn = open_as_it_is(path, access, settings)?;
    let mut notes = Vec::from_iter(caution(path));
    if access != Access::Read && to_wal(&conn, path).map_err(|e| e.of_file(path))? && existed.is_some() {
        notes.push(format!(
            "{} was in rollback-journal mode and is now in WAL mode; transactions over ATTACHed databases are atomic in each \
             file alone from now on",
            path.display()
        ));
    }
    Ok(Opened { conn, notes })
}

/// What a person should know before [`open`] turns a file to WAL mode; `None` where it has nothing to turn.
///
/// # Errors
/// The same as those of [`open`].
pub fn switch_ahead(path: &Path) -> Result<Option<String>> {
    if Identity::of(path).is_none() {
        return Ok(None);
    }
    let conn = open_as_it_is(path, Access::Read, &Settings::default())?;
    let ahead = || format!("{} goes to WAL mode, which outboxd needs. {WAL_CAVEATS}", path.display());
    Ok((!is_wal(&conn)?).then(ahead))
}

/// Like [`open`], in the journal mode that the file has.
pub fn open_as_it_is(path: &Path, access: Access, settings: &Settings) -> Result<Connection> {
    let existed = Identity::of(path);
    match existed {
        Some(_) => suitable(path)?,
        None if access != Access::Create => return Err(StoreError::unseen(path)),
        None if !folder(path).is_dir() => {
            let why = "its directory does not exist; make it first".into();
            return Err(match StoreError::unseen(path) {
                StoreError::NoFile { path } => StoreError::Unsuitable { path, why },
                closed => closed,
            });
        }
        None => {
            // where it cannot be made SQLite says why
            let _ = access::make_new(path);
        }
    }
    let conn = connect(path, access, settings)?;
    suitable(path)?;
    if existed.is_some() && existed != Identity::of(path) {
        return Err(StoreError::Replaced { path: path.into() });
    }
    Ok(conn)
}

/// Opens and configures a connection, without checking that the file is suitable as a shared database.
pub(crate) fn connect(path: &Path, access: Access, settings: &Settings) -> Result<Connection> {
    let settings = Settings { autocheckpoint: settings.autocheckpoint && may_checkpoint(path), ..*settings };
    let connect = |access| {
        let conn = Connection::open(uri(path, access)).step("open the database")?;
        configure(&conn, access, &settings).map(|()| conn)
    };
    match connect(access) {
        // a program died in the middle of a transaction; a connection that may write takes it back, as any other would
        Err(StoreError::ReadOnly(fault)) if access == Access::Read && needs_recovery(&fault) => {
            connect(Access::Write).and_then(|_| connect(access))
        }
        other => other,
    }
    .map_err(|e| e.of_file(path))
}

/// Takes the write lock.
///
/// # Errors
/// [`StoreError::Busy`], and why this user may not write.
pub fn begin<'a>(conn: &'a mut Connection, path: &Path) -> Result<Transaction<'a>> {
    let begun = conn.transaction_with_behavior(TransactionBehavior::Immediate).step("take the write lock");
    begun.map_err(|e| e.of_file(path))
}

/// `SQLITE_READONLY_RECOVERY` or `SQLITE_READONLY_ROLLBACK`.
fn needs_recovery(fault: &Fault) -> bool {
    use rusqlite::ffi::{SQLITE_READONLY_RECOVERY, SQLITE_READONLY_ROLLBACK};
    matches!(fault.cause.sqlite_extended_error_code(), Some(SQLITE_READONLY_RECOVERY | SQLITE_READONLY_ROLLBACK))
}

/// The `file:` URI of a path. Its mode overrules the flags of an open, which by default would make a missing file.
pub fn uri(path: &Path, access: Access) -> String {
    let mut uri = String::from(if path.is_absolute() { "file://" } else { "file:" });
    for byte in path.as_os_str().as_bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'/' | b'-' | b'_' | b'.' | b'~' => uri.push(char::from(*byte)),
            _ => uri.push_str(&format!("%{byte:02X}")),
        }
    }
    uri.push_str(match access {
        Access::Read => "?mode=ro",
        Access::Write => "?mode=rw",
        Access::Create => "?mode=rwc",
    });
    uri
}

/// Settings that every connection of ours has; also for connections that a pool has opened.
pub fn configure(conn: &Connection, access: Access, settings: &Settings) -> Result<()> {
    const STEP: &str = "set the connection up";
    set_patience(settings.busy_timeout);
    conn.busy_handler(Some(wait_for_lock)).step(STEP)?;
    conn.set_prepared_statement_cache_capacity(128);
    // without it SQLite compiles a statement with `LIMIT ?` again each time that it runs
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).step(STEP)?;
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, !settings.autocheckpoint).step(STEP)?;
    crate::sqlite::math::register(conn).step(STEP)?;
    conn.execute_batch(&format!(
        "PRAGMA mmap_size = 0; PRAGMA temp_store = MEMORY; PRAGMA foreign_keys = ON; PRAGMA query_only = {};",
        if access == Access::Read { "ON" } else { "OFF" }
    ))
    .step(STEP)?;
    crate::sqlite::wal::watch_commits(conn, settings.autocheckpoint);
    set_synchronous(conn, Synchronous::Full)?;
    crate::outbox::rows::register(conn)?;
    crate::sqlite::span::register(conn)?;
    // the first read of the file: here a file that is no database is told apart
    conn.query_row("PRAGMA schema_version", [], |_| Ok(())).step("read the database")
}

/// For a connection that reads beside a busy writer. Each commit empties its cache, so a large one would only take new memory for
/// each page of a backlog.
pub fn cache_little(conn: &Connection) -> Result<()> {
    conn.execute_batch("PRAGMA cache_size = 64").step("set the connection up")
}

/// Sets the durability of the commits that follow. Not inside a transaction: SQLite ignores it there.
pub fn set_synchronous(conn: &Connection, level: Synchronous) -> Result<()> {
    let sql = match level {
        Synchronous::Full => "PRAGMA synchronous = FULL",
        Synchronous::Normal => "PRAGMA synchronous = NORMAL",
    };
    conn.execute_batch(sql).step("set the durability of commits")
}

fn is_wal(conn: &Connection) -> Result<bool> {
    let mode: String = conn.query_row("PRAGMA journal_mode", [], |r| r.get(0)).step("read the journal mode")?;
    Ok(mode.eq_ignore_ascii_case("wal"))
}

/// Makes sure that the file is in WAL mode; true where it had to be converted.
fn to_wal(conn: &Connection, path: &Path) -> Result<bool> {
    if is_wal(conn)? {
        return Ok(false);
    }
    let unsuitable = |why: &str| StoreError::Unsuitable { path: path.into(), why: why.into() };
    match conn
        .query_row("PRAGMA journal_mode = WAL", [], |r| r.get::<_, String>(0))
        .step("convert the file to WAL mode")
    {
        Ok(now) if now.eq_ignore_ascii_case("wal") => Ok(true),
        Ok(_) => Err(unsuitable("its file system has no shared memory, which WAL mode needs; move it to a local disk")),
        Err(StoreError::Busy(_)) => Err(unsuitable(
            "it is in rollback-journal mode and in use, so it cannot be converted now; stop the programs that hold it \
             open for a moment, or run `PRAGMA journal_mode=WAL` in one of them",
        )),
        Err(other) => Err(other),
    }
}

/// Refuses a file whose locks or whose write-ahead log would not be shared by all who write it.
fn suitable(path: &Path) -> Result<()> {
    let unsuitable = |why: String| Err(StoreError::Unsuitable { path: path.into(), why });
    let Ok(meta) = std::fs::metadata(path) else {
        return Err(StoreError::unseen(path));
    };
    if !meta.is_file() {
        return unsuitable("it is not a regular file".into());
    }
    if meta.nlink() > 1 {
        return unsuitable(format!(
            "it has {} hard links, and a program that opens it under another name would use another write-ahead log; \
             keep one name (a symbolic link is fine)",
            meta.nlink()
        ));
    }
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    if std::fs::canonicalize(path).is_ok_and(|path| is_mount_point(&mounts, &path)) {
        return unsuitable(
            "it is mounted alone, without its folder, so programs on the other side of the mount use another write-ahead \
             log; mount the folder (`-v /srv/data:/data`, not `-v /srv/data/app.db:/data/app.db`)"
                .into(),
        );
    }
    if let Some(kind) = file_system(path).and_then(network_file_system) {
        return unsuitable(format!(
            "it is on a network file system ({kind}), where locks and shared memory do not hold; move it to a local disk"
        ));
    }
    Ok(())
}

/// Whether something is mounted at this very path, by the text of proc_pid_mountinfo(5): the fifth field of a line, in
/// which blanks and backslashes are octal.
fn is_mount_point(mounts: &str, path: &Path) -> bool {
    let mut written = Vec::new();
    for byte in path.as_os_str().as_bytes() {
        match byte {
            b' ' | b'\t' | b'\n' | b'\\' => written.extend(format!("\\{byte:03o}").bytes()),
            _ => written.push(*byte),
        }
    }
    mounts.lines().any(|line| line.split(' ').nth(4).is_some_and(|at| at.as_bytes() == written))
}

/// The magic number of the file system below a path.
fn file_system(path: &Path) -> Option<u64> {
    rustix::fs::statfs(path).ok().map(|s| s.f_type as u64 & 0xffff_ffff)
}

/// What a person should know of the place of a database that works as long as only this machine uses it.
pub fn caution(path: &Path) -> Option<String> {
    // virtiofs has the number of FUSE too
    let shared = file_system(path) == Some(0x6573_5546);
    shared.then(|| {
        format!(
            "{} is on FUSE or virtiofs, where locks and shared memory hold within this machine only; nothing on the host \
             or on another machine may use the file meanwhile, and a local disk is safer",
            path.display()
        )
    })
}

/// By the magic numbers of statfs(2).
fn network_file_system(magic: u64) -> Option<&'static str> {
    Some(match magic {
        0x6969 => "NFS",
        0x517b | 0xfe53_4d42 | 0xff53_4d42 => "SMB",
        0x5346_414f | 0x6b41_4653 => "AFS",
        0x00c3_6400 => "Ceph",
        0x0bd0_0bd0 => "Lustre",
        0x7375_7245 => "Coda",
        0x564c => "NCP",
        0x0116_1970 => "GFS2",
        0x7461_636f => "OCFS2",
        0x0102_1997 => "9p, a folder of the host",
        _ => return None,
    })
}

thread_local! {
    /// How long this thread waits for a foreign lock, and since when it does.
    static PATIENCE: Cell<Duration> = const { Cell::new(Duration::from_secs(5)) };
    static WAITING_SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
    /// Time does not count while this says so.
    static EXCUSE: RefCell<Option<Excuse>> = const { RefCell::new(None) };
}

/// Why a wait costs nobody anything now.
pub type Excuse = Box<dyn Fn() -> bool>;

/// How long statements that run on this thread wait for a lock from now on. The handler of SQLite is a plain function,
/// so its limit lives with the thread: whoever runs a closure on a worker thread sets it there first.
pub fn set_patience(limit: Duration) {
    PATIENCE.set(limit);
    EXCUSE.take();
}

/// The same, not counting the time during which `excuse` holds. Until the next [`set_patience`] on this thread.
pub fn set_patience_but(limit: Duration, excuse: Excuse) {
    PATIENCE.set(limit);
    EXCUSE.set(Some(excuse));
}

/// SQLite's default handler backs off to 100 ms and starves beside a busy writer (1 turn in 4.8 s where this one had
/// 296); after a while the sleep grows a little, so that a lock held for minutes costs no CPU.
fn wait_for_lock(calls: i32) -> bool {
    if calls == 0 || EXCUSE.with_borrow(|excuse| excuse.as_ref().is_some_and(|holds| holds())) {
        WAITING_SINCE.set(Some(Instant::now()));
    }
    let waited = WAITING_SINCE.get().map_or(Duration::ZERO, |since| since.elapsed());
    if waited >= PATIENCE.get() {
        return false;
    }
    std::thread::sleep(Duration::from_micros(match calls {
        ..250 => 200,
        250..1_000 => 500,
        _ => 1_000,
    }));
    true
}

/// Does `work`, and ends it once it has taken longer than `limit`; `None` then.
pub(crate) fn within<T>(
    conn: &Connection,
    limit: Option<Duration>,
    work: impl FnOnce() -> Result<T>,
) -> Result<Option<T>> {
    // of SQLite's machine, between two looks at the clock: a fraction of a millisecond
    const STEPS: i32 = 10_000;
    const STEP: &str = "bound the time of a search";
    let Some(limit) = limit else { return work().map(Some) };
    let begun = Instant::now();
    conn.progress_handler(STEPS, Some(move || begun.elapsed() > limit)).step(STEP)?;
    let done = work();
    conn.progress_handler(0, None::<fn() -> bool>).step(STEP)?;
    let code = done.as_ref().err().and_then(StoreError::fault).and_then(|fault| fault.cause.sqlite_error_code());
    if code == Some(ErrorCode::OperationInterrupted) { Ok(None) } else { done.map(Some) }
}

#[cfg(test)]
mod tests {
    use rusqlite::StatementStatus;

    use super::*;

    fn dir() -> tempfile::TempDir {
        tempfile::tempdir().unwrap()
    }

    fn try_open(path: &Path, access: Access) -> Result<Opened> {
        open(path, access, &Settings { busy_timeout: Duration::from_millis(50), ..Settings::default() })
    }

    #[test]
    fn a_statement_with_a_limit_is_compiled_once() {
        let dir = dir();
        let conn = try_open(&dir.path().join("a.db"), Access::Create).unwrap().conn;
        let mut statement = conn.prepare("SELECT name FROM sqlite_schema LIMIT ?1").unwrap();
        for limit in 1..4 {
            assert!(!statement.exists([limit]).unwrap());
        }
        assert_eq!(statement.get_status(StatementStatus::RePrepare), 0);
    }

    #[test]
    fn a_missing_file_is_not_created() {
        let dir = dir();
        let path = dir.path().join("no.db");
        for access in [Access::Read, Access::Write] {
            assert!(matches!(try_open(&path, access), Err(StoreError::NoFile { .. })));
            assert!(!path.exists());
        }
    }

    #[test]
    fn a_missing_directory_is_told_and_not_made() {
        let dir = dir();
        let path = dir.path().join("no/such/a.db");
        let error = try_open(&path, Access::Create).unwrap_err();
        assert!(matches!(&error, StoreError::Unsuitable { why, .. } if why.contains("directory")), "{error:?}");
        assert!(matches!(try_open(&path, Access::Write), Err(StoreError::NoFile { .. })));
    }

    #[test]
    fn a_path_with_odd_characters_is_opened_as_it_stands() {
        let dir = dir();
        let path = dir.path().join("a b?mode=memory#100%é.db");
        try_open(&path, Access::Create).unwrap().conn.execute_batch("CREATE TABLE t (a)").unwrap();
        assert!(path.exists());
        let opened = try_open(&path, Access::Write).unwrap();
        opened.conn.execute("INSERT INTO t VALUES (1)", []).unwrap();
    }

    #[test]
    fn a_file_that_is_no_database_is_told() {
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
    fn a_rollback_journal_is_converted_and_said() {
        let dir = dir();
        let path = dir.path().join("old.db");
        Connection::open(&path).unwrap().execute_batch("CREATE TABLE t (a)").unwrap();
        let ahead = switch_ahead(&path).unwrap();
        assert!(ahead.is_some_and(|text| text.contains("goes to WAL mode") && text.contains("ATTACH")));
        let opened = try_open(&path, Access::Write).unwrap();
        assert_eq!(opened.notes.len(), 1, "{:?}", opened.notes);
        assert_eq!(switch_ahead(&path).unwrap(), None);
        let mode: String = opened.conn.query_row("PRAGMA journal_mode", [], |r| r.get(0)).unwrap();
        assert_eq!(mode, "wal");
        drop(opened);
        assert!(try_open(&path, Access::Write).unwrap().notes.is_empty());
    }

    #[test]
    fn a_rollback_journal_in_use_is_refused_with_what_to_do() {
        let dir = dir();
        let path = dir.path().join("old.db");
        let other = Connection::open(&path).unwrap();
        other.execute_batch("CREATE TABLE t (a); BEGIN IMMEDIATE; INSERT INTO t VALUES (1)").unwrap();
        let error = try_open(&path, Access::Write).unwrap_err();
        assert!(matches!(&error, StoreError::Unsuitable { why, .. } if why.contains("rollback-journal")), "{error:?}");
    }

    #[test]
    fn hard_links_and_directories_are_refused() {
        let dir = dir();
        let path = dir.path().join("a.db");
        drop(try_open(&path, Access::Create).unwrap());
        std::fs::hard_link(&path, dir.path().join("b.db")).unwrap();
        let error = try_open(&path, Access::Write).unwrap_err();
        assert!(matches!(&error, StoreError::Unsuitable { why, .. } if why.contains("hard links")), "{error:?}");
        assert!(matches!(try_open(dir.path(), Access::Write), Err(StoreError::Unsuitable { .. })));
    }

    #[test]
    fn a_mount_of_the_file_alone_is_told_from_one_of_its_folder() {
        let mounts = "36 35 98:0 / / rw,noatime master:1 - ext4 /dev/root rw\n\
                      37 36 98:0 /srv/data /data rw - ext4 /dev/root rw\n\
                      38 36 98:0 /srv/my\\040app.db /my\\040data/app.db rw - ext4 /dev/root rw\n";
        assert!(is_mount_point(mounts, Path::new("/my data/app.db")));
        for path in ["/data/app.db", "/my data/app", "/my data", "/srv/my app.db"] {
            assert!(!is_mount_point(mounts, Path::new(path)), "{path}");
        }
    }

    #[test]
    fn a_lock_is_waited_for_as_long_as_asked_and_no_longer() {
        let dir = dir();
        let path = dir.path().join("a.db");
        let one = try_open(&path, Access::Create).unwrap().conn;
        one.execute_batch("BEGIN IMMEDIATE").unwrap();
        let two = try_open(&path, Access::Write).unwrap().conn;
        let began = Instant::now();
        let error = two.execute_batch("BEGIN IMMEDIATE").step("begin").unwrap_err();
        assert!(matches!(error, StoreError::Busy(_)), "{error:?}");
        assert!((50..3_000).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
    }

    #[test]
    fn a_reader_cannot_write() {
        let dir = dir();
        let path = dir.path().join("a.db");
        let _writer = try_open(&path, Access::Create).unwrap();
        let reader = try_open(&path, Access::Read).unwrap().conn;
        let error = reader.execute_batch("CREATE TABLE t (a)").step("write").unwrap_err();
        assert!(matches!(error, StoreError::ReadOnly(_)), "{error:?}");
    }
}
