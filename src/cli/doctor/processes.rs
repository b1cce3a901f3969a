//! Finds the other processes that have the database open, and checks them for two risks.
//!
//! - SQLite before 3.51.3 can lose commits when a checkpoint races with a WAL restart
//!   (<https://sqlite.org/wal.html#walresetbug>, also fixed in 3.50.7 and 3.44.6). The bug occurs in the process that
//!   checkpoints, so outboxd's own SQLite version does not protect the database. In the external setup, this risk
//!   concerns the application's file as well as outboxd's file.
//! - In WAL mode, a transaction that spans attached databases is only atomic within each file.
//!
//! This module reads executables, libraries and the headers of other files. It never opens a file that SQLite locks in
//! this process.

use std::collections::BTreeSet;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use memchr::memmem;

use crate::platform;
use outboxd_admin::maintenance::check::Finding;
use outboxd_store::sqlite::connection::FileIdentity;
use outboxd_store::sqlite::journal::Journal;

/// The name of the check of the SQLite versions.
const OTHER_PROGRAMS: &str = "other programs";

/// The application's file of an external capture.
pub(super) struct CapturedDatabase {
    pub path: PathBuf,
    /// `None` if the file cannot be read.
    pub journal: Option<Journal>,
    pub is_read_only: bool,
}

/// Another process that has the database open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::cli) struct OtherProcess {
    pid: u32,
    name: String,
    sqlite: Option<SqliteVersion>,
    /// The other databases that it has open.
    other_databases: Vec<PathBuf>,
}

/// The minor and patch numbers of a SQLite 3 version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SqliteVersion(u32, u32);

impl SqliteVersion {
    fn has_reset_bug(self) -> bool {
        match self {
            SqliteVersion(44, patch) => patch < 6,
            SqliteVersion(50, patch) => patch < 7,
            SqliteVersion(51, patch) => patch < 3,
            SqliteVersion(minor, _) => (7..51).contains(&minor),
        }
    }
}

impl std::fmt::Display for OtherProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} (pid {}", self.name, self.pid)?;
        if let Some(SqliteVersion(minor, patch)) = self.sqlite {
            write!(f, ", SQLite 3.{minor}.{patch}")?;
        }
        write!(f, ")")
    }
}

/// Like [`list`], but also determines each process's SQLite version and other databases. This scans whole executables.
pub(super) fn inspect(database: &Path, daemon: Option<u32>) -> Vec<OtherProcess> {
    let Some(file) = FileIdentity::from_path(database) else { return Vec::new() };
    let examine = |n: OtherProcess| OtherProcess {
        sqlite: sqlite_version(n.pid),
        other_databases: other_databases(n.pid, file),
        ..n
    };
    list(database, daemon).into_iter().map(examine).collect()
}

/// Lists the processes that have the database open, except this one and the daemon. Only processes whose descriptors
/// this user may inspect are found, and on macOS at most one.
pub(in crate::cli) fn list(database: &Path, daemon: Option<u32>) -> Vec<OtherProcess> {
    let own = std::process::id();
    let others = platform::processes_using(database).into_iter().filter(|pid| *pid != own && Some(*pid) != daemon);
    let mut found: Vec<OtherProcess> = others.map(with_name).collect();
    found.sort_by_key(|n| n.pid);
    found
}

fn with_name(pid: u32) -> OtherProcess {
    let name = outboxd_store::platform::process_name(pid).unwrap_or_default();
    OtherProcess { pid, name, sqlite: None, other_databases: Vec::new() }
}

/// Checks the SQLite versions of these processes.
pub(super) fn check_versions_of(pids: impl Iterator<Item = u32>) -> Finding {
    let examine = |pid| OtherProcess { sqlite: sqlite_version(pid), ..with_name(pid) };
    check_sqlite_versions(&pids.map(examine).collect::<Vec<_>>())
}

/// Returns the databases other than `file` that a process has open, recognized by their headers.
fn other_databases(pid: u32, file: FileIdentity) -> Vec<PathBuf> {
    let other = |d: PathBuf| {
        let path = std::fs::read_link(&d).ok()?;
        // Never open a `-shm` file, because closing it would drop SQLite's locks.
        let is_sidecar =
            ["-shm", "-wal"].iter().any(|suffix| path.as_os_str().as_encoded_bytes().ends_with(suffix.as_bytes()));
        let is_file = std::fs::metadata(&d).is_ok_and(|m| m.is_file());
        (!is_sidecar && is_file && FileIdentity::from_path(&d) != Some(file) && is_database(&d)).then_some(path)
    };
    let others: BTreeSet<PathBuf> = platform::descriptors(pid).into_iter().filter_map(other).collect();
    others.into_iter().collect()
}

fn is_database(path: &Path) -> bool {
    let mut head = [0; 16];
    std::fs::File::open(path).and_then(|mut file| file.read_exact(&mut head)).is_ok() && head == *b"SQLite format 3\0"
}

/// Returns a process's SQLite version, from a mapped library with "sqlite" in its name or else from the executable.
fn sqlite_version(pid: u32) -> Option<SqliteVersion> {
    let program = platform::executable(pid)?;
    if FileIdentity::from_path(&program) == FileIdentity::from_path(&platform::executable(std::process::id())?) {
        // This is another outboxd process, such as a daemon that does not respond.
        let own = rusqlite::version_number().unsigned_abs();
        return Some(SqliteVersion(own / 1_000 % 1_000, own % 1_000));
    }
    let is_sqlite =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().to_lowercase().contains("sqlite"));
    platform::libraries(pid).into_iter().filter(is_sqlite).chain([program]).find_map(|path| version_in(&path))
}

/// Larger binaries are not scanned.
const MAX_BINARY_BYTES: u64 = 512 << 20;

/// Returns the SQLite version compiled into a binary, or `None` if it contains none or several.
fn version_in(path: &Path) -> Option<SqliteVersion> {
    let mut file = std::fs::File::open(path).ok()?;
    if file.metadata().ok().is_none_or(|m| !m.is_file() || m.size() > MAX_BINARY_BYTES) {
        return None;
    }
    let mut is_sqlite = false;
    let mut versions = BTreeSet::new();
    let mut buffer = vec![0; 1 << 20];
    let mut kept = 0;
    loop {
        let read = file.read(&mut buffer[kept..]).ok()?;
        if read == 0 {
            return if is_sqlite && versions.len() == 1 { versions.pop_first() } else { None };
        }
        let end = kept + read;
        let bytes = &buffer[..end];
        is_sqlite |= memmem::find(bytes, b"SQLite format 3\0").is_some();
        versions.extend(memmem::find_iter(bytes, b"3.").filter_map(|at| version_at(bytes, at)));
        // Keep the tail, because a string may span two reads.
        kept = end.min(OVERLAP);
        buffer.copy_within(end - kept..end, 0);
    }
}

/// The bytes kept between reads. This exceeds the length of any string searched for.
const OVERLAP: usize = 32;

/// Parses `3.MINOR.PATCH` at `at` if it is a whole C string: preceded by a non-printable byte and terminated by NUL.
fn version_at(bytes: &[u8], at: usize) -> Option<SqliteVersion> {
    if (b' '..=b'~').contains(bytes.get(at.checked_sub(1)?)?) {
        return None;
    }
    let text = bytes[at..].iter().take(12).position(|byte| *byte == 0).map(|end| &bytes[at..at + end])?;
    let (minor, patch) = std::str::from_utf8(text).ok()?.strip_prefix("3.")?.split_once('.')?;
    let version = SqliteVersion(minor.parse().ok()?, patch.parse().ok()?);
    // WAL mode requires 3.7, so a lower version belongs to another library.
    (version.0 >= 7).then_some(version)
}

/// Checks the other processes. If the platform cannot inspect them, says what was not checked instead.
pub(super) fn check(processes: &[OtherProcess], alone: bool, can_inspect: bool) -> Vec<Finding> {
    if can_inspect {
        return vec![check_sqlite_versions(processes), check_attached(processes, alone)];
    }
    vec![not_inspected()]
}

fn not_inspected() -> Finding {
    let detail = "not checked on macOS: whether other processes use a SQLite with the WAL-reset bug (fixed in \
                  3.51.3), or write to ATTACHed databases";
    Finding::ok(OTHER_PROGRAMS, detail)
}

/// Checks the processes of both files of an external capture. Attached databases are no risk here, because no
/// application writes its events to the outbox.
pub(super) fn check_external(
    application: &CapturedDatabase,
    outbox: &Path,
    outbox_users: &[OtherProcess],
    daemon: Option<u32>,
) -> Vec<Finding> {
    if !platform::CAN_INSPECT_PROCESSES {
        return vec![not_inspected()];
    }
    let mut found = vec![with_path(check_application(application, daemon), &application.path)];
    if !outbox_users.is_empty() {
        found.push(with_path(check_sqlite_versions(outbox_users), outbox));
    }
    found
}

fn with_path(finding: Finding, path: &Path) -> Finding {
    Finding { detail: format!("{}: {}", path.display(), finding.detail), ..finding }
}

/// Warns of the WAL-reset bug only if the daemon writes to the application's WAL. Any such write can restart the WAL
/// during a checkpoint of the application.
fn check_application(application: &CapturedDatabase, daemon: Option<u32>) -> Finding {
    let detail = match application.journal {
        _ if application.is_read_only => {
            "a read-only capture neither writes nor checkpoints, so it cannot trigger SQLite's WAL-reset bug"
        }
        Some(Journal::Rollback) => "SQLite's WAL-reset bug does not affect a rollback journal",
        None => "not checked, because the file cannot be read",
        Some(Journal::Wal) => {
            let users = list(&application.path, daemon);
            return check_versions_of(users.iter().map(|process| process.pid));
        }
    };
    Finding::ok(OTHER_PROGRAMS, detail)
}

/// Warns if a process may write its data and its events to different databases.
///
/// `alone` means that this database has no application tables. If it has some, other open databases are probably
/// unrelated.
fn check_attached(processes: &[OtherProcess], alone: bool) -> Finding {
    const NAME: &str = "attached databases";
    let Some(process) = processes.iter().find(|n| alone && !n.other_databases.is_empty()) else {
        return Finding::ok(NAME, "");
    };
    let others: Vec<String> = process.other_databases.iter().map(|path| path.display().to_string()).collect();
    Finding::warn(
        NAME,
        format!(
            "{process} also has {} open, and this database has no application tables; a transaction over ATTACHed \
             databases is only atomic within each file, so a crash can leave a change without its event",
            others.join(", ")
        ),
        "keep the outbox and the application's tables in one database file",
    )
}

/// Warns if a process uses a SQLite version with the WAL-reset bug.
fn check_sqlite_versions(processes: &[OtherProcess]) -> Finding {
    let list = |all: &[&OtherProcess]| all.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let old: Vec<&OtherProcess> =
        processes.iter().filter(|n| n.sqlite.is_some_and(SqliteVersion::has_reset_bug)).collect();
    if old.is_empty() {
        let all: Vec<&OtherProcess> = processes.iter().collect();
        let none = "no other process visible to this user has the database open";
        return Finding::ok(OTHER_PROGRAMS, if all.is_empty() { none.to_owned() } else { list(&all) });
    }
    Finding::warn(
        OTHER_PROGRAMS,
        format!(
            "{}: this SQLite version can lose commits when two processes checkpoint (the WAL-reset bug)",
            list(&old)
        ),
        "upgrade to SQLite 3.51.3 or later (3.50.7 and 3.44.6 also have the fix); keep backups until then",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_admin::maintenance::check::Level;

    #[test]
    fn affected_versions_match_the_sqlite_advisory() {
        let bad = [(7, 0), (40, 1), (44, 5), (45, 0), (50, 6), (51, 2)];
        let good = [(44, 6), (50, 7), (51, 3), (52, 0), (53, 2)];
        assert!(bad.iter().all(|(m, p)| SqliteVersion(*m, *p).has_reset_bug()));
        assert!(good.iter().all(|(m, p)| !SqliteVersion(*m, *p).has_reset_bug()));
    }

    #[test]
    fn own_sqlite_version_is_found_in_the_executable() {
        let SqliteVersion(minor, patch) = version_in(&std::env::current_exe().unwrap()).expect("SQLite is linked in");
        assert_eq!(format!("3.{minor}.{patch}"), rusqlite::version());
    }

    #[test]
    fn what_cannot_be_inspected_is_reported_as_not_checked() {
        let is_unchecked = |can_inspect| check(&[], true, can_inspect).iter().any(|f| f.detail.contains("not checked"));
        assert!(is_unchecked(false) && !is_unchecked(true));
    }

    #[test]
    fn outbox_only_database_next_to_another_is_a_warning() {
        let other_databases = vec![PathBuf::from("/srv/orders.db")];
        let shop = OtherProcess { pid: 7, name: "shop".into(), sqlite: Some(SqliteVersion(53, 2)), other_databases };
        let found = check_attached(std::slice::from_ref(&shop), true);
        assert!(found.level == Level::Warn && found.detail.contains("/srv/orders.db"), "{found:?}");
        assert_eq!(check_attached(&[shop], false).level, Level::Ok, "this database has application tables");
    }
}
