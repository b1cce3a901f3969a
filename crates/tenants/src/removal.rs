//! Removes a tenant's file, and the files beside it that the next tenant of that name would inherit.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::Connection;

use crate::pattern::TenantPattern;
use outboxd_admin::maintenance::session;
use outboxd_event::Millis;
use outboxd_relay::webhook::{removal, store};
use outboxd_store::schema::{self, ddl, webhooks};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings, parent_dir, sidecar};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::locks::LockInspector;
use outboxd_store::sqlite::separate_wal;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::{lock_file, orphaned_wal};

/// How long a removal waits for another process to close the file.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The events that would be lost with a file, counted at the destination that has the most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Undelivered {
    pub pending: u64,
    pub failed: u64,
}

impl Undelivered {
    /// Counts the events of a file. One without our tables has none.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn of(database: &Path) -> Result<Self> {
        Self::read(&connection::open_without_conversion(database, Access::Read, &ConnectionSettings::default())?)
    }

    pub(crate) fn is_empty(self) -> bool {
        self == Self::default()
    }

    fn read(conn: &Connection) -> Result<Self> {
        const SQL: &str = "SELECT (SELECT count(*) FROM outbox_events WHERE status = 'pending'),
            (SELECT count(*) FROM outbox_events WHERE status = 'failed')";
        const STEP: &str = "count the undelivered events";
        let snapshot = conn.unchecked_transaction().step(STEP)?;
        if schema::stored_sql(&snapshot, ddl::OUTBOX.name)?.is_none() {
            return Ok(Self::default());
        }
        let (pending, failed): (i64, i64) = snapshot.fetch_one(SQL, [], |row| row.try_into()).step(STEP)?;
        let mut most = Self { pending: pending.unsigned_abs(), failed: failed.unsigned_abs() };
        for webhook in if webhooks::exist(&snapshot)? { store::list(&snapshot)? } else { Vec::new() } {
            let owed = removal::count_unfinished(&snapshot, &webhook.name)?;
            most = Self { pending: most.pending.max(owed.pending), failed: most.failed.max(owed.failed) };
        }
        Ok(most)
    }
}

/// The files of one tenant.
#[derive(Clone, Debug)]
pub struct TenantFiles {
    /// The path in the pattern, and the file that it names if it is a symbolic link.
    path: PathBuf,
    target: PathBuf,
    /// The directories that belong to this tenant alone, innermost first.
    directories: Vec<PathBuf>,
}

impl TenantFiles {
    pub fn new(pattern: &TenantPattern, name: &str) -> Self {
        let path = pattern.path(name);
        let target = path.is_symlink().then(|| path.canonicalize().ok()).flatten().unwrap_or_else(|| path.clone());
        let directories = path.ancestors().skip(1).take_while(|dir| *dir != pattern.root()).map(Into::into).collect();
        Self { path, target, directories }
    }

    /// Lists the files that [`remove`](Self::remove) would remove, the database first. Of a symbolic link, that is only
    /// the link: its target may be another tenant's file, or be used elsewhere.
    pub fn list(&self) -> Vec<PathBuf> {
        let mut files = vec![self.path.clone()];
        if self.link_target().is_none() {
            files.extend(side_files(&self.path));
        }
        files.retain(|file| file.symlink_metadata().is_ok());
        files
    }

    /// Returns the file that is kept because the tenant's path is a symbolic link to it.
    pub fn link_target(&self) -> Option<&Path> {
        (self.target != self.path).then_some(&self.target)
    }

    /// Lists the copies that upgrades and restores have saved, and the WALs that were set aside. They are the operator's
    /// to delete.
    pub fn backups(&self) -> Vec<PathBuf> {
        let prefixes = [".schema-", ".replaced-"].map(|suffix| sidecar(&self.target, suffix).into_os_string());
        let is_backup = |file: &PathBuf| {
            prefixes.iter().any(|prefix| file.as_os_str().as_encoded_bytes().starts_with(prefix.as_encoded_bytes()))
        };
        let entries = parent_dir(&self.target).read_dir().into_iter().flatten().flatten();
        let mut backups = Vec::from_iter(entries.map(|entry| entry.path()).filter(is_backup));
        backups.extend(orphaned_wal::missing_from(&self.target));
        backups.sort();
        backups
    }

    /// Removes the files, and the tenant's own directories if that empties them. The caller holds the file's
    /// [`ExclusiveLock`](outboxd_admin::maintenance::lock::ExclusiveLock).
    ///
    /// # Errors
    /// Returns [`StoreError::Refused`] if another process has the file open or, without `force`, if it has undelivered
    /// events or an unfinished maintenance. Nothing is removed then.
    pub fn remove(&self, force: bool) -> Result<()> {
        if !force && session::is_unfinished(&self.target) {
            let path = self.path.display();
            return Err(StoreError::Refused(format!(
                "{path} has an unfinished maintenance session; nothing was removed"
            )));
        }
        // No commit may come between counting the events and removing them.
        let _locked_out = match self.lock_out_others() {
            Ok(conn) if force || Undelivered::read(&conn)?.is_empty() => Some(conn),
            Ok(_) => {
                return Err(StoreError::Refused(format!(
                    "{} has new events; nothing was removed",
                    self.path.display()
                )));
            }
            Err(StoreError::Busy(_)) => {
                let who = LockInspector::new(&self.target).connected_process().unwrap_or("another process".into());
                return Err(StoreError::Refused(format!(
                    "{who} has {} open; nothing was removed; close the tenant in that program and try again",
                    self.path.display()
                )));
            }
            Err(_) if force => None,
            Err(error) => return Err(error),
        };
        for file in &self.list() {
            remove_file(file)?;
        }
        // This fails for a directory in which the application keeps other files.
        let _ = self.directories.iter().try_for_each(std::fs::remove_dir);
        Ok(())
    }

    /// Returns a connection that has the file to itself until it is closed.
    fn lock_out_others(&self) -> Result<Connection> {
        let settings = ConnectionSettings { busy_timeout: CLOSE_TIMEOUT, autocheckpoint: false };
        let conn = connection::open_without_conversion(&self.target, Access::Write, &settings)?;
        conn.execute_batch("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT").step("lock the database")?;
        Ok(conn)
    }
}

/// Removes what is left beside a database that was deleted or moved away.
///
/// A WAL that is not empty may have commits that the moved file lacks. It is renamed, and its new path is returned.
///
/// # Errors
/// Returns [`StoreError::Refused`] with the file that cannot be removed.
pub fn clear_name(database: &Path, now: Millis) -> Result<Option<PathBuf>> {
    let wal = sidecar(database, "-wal");
    let kept = orphaned_wal::set_aside(database, now).map_err(|error| cannot_remove(&wal, &error))?;
    for file in side_files(database).iter().filter(|file| **file != wal) {
        remove_file(file)?;
    }
    Ok(kept)
}

fn side_files(database: &Path) -> Vec<PathBuf> {
    let of_sqlite = ["-wal", "-shm", "-journal"].map(|suffix| sidecar(database, suffix));
    let own =
        [lock_file::lock_path(database), orphaned_wal::marker_path(database), separate_wal::marker_path(database)];
    of_sqlite.into_iter().chain(own).chain(session::files(database)).collect()
}

fn remove_file(file: &Path) -> Result<()> {
    match std::fs::remove_file(file) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(cannot_remove(file, &error)),
        _ => Ok(()),
    }
}

fn cannot_remove(file: &Path, error: &io::Error) -> StoreError {
    StoreError::Refused(format!("cannot remove {}: {error}; check the permissions of its directory", file.display()))
}
