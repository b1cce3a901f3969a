//! The watched directories, and which tenants depend on which of their entries.
//!
//! A tenant depends on each directory entry from the root down to its file, and on the targets of symbolic links to the
//! file. A directory is watched for as long as it is the root or a tenant depends on one of its entries.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use crate::platform::{DirectoryNotifier, WatchId};
use outboxd_store::sqlite::connection::parent_dir;
use outboxd_tenants::types::TenantName;

/// Symbolic links that are followed to a file, as many as Linux follows.
const MAX_LINKS: usize = 40;

/// A name in a watched directory. The entry need not exist.
pub(super) type Entry = (WatchId, Arc<OsStr>);

/// Why a tenant is polled. The most important reason is last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PollReason {
    /// Polling is configured, or the platform has no notifications.
    Chosen,
    /// The root does not exist, or a symbolic link leads to a directory that does not.
    MissingDirectory,
    TooManyFiles,
    /// A directory cannot be watched. Holds the directory and the error.
    Refused(Arc<str>),
    WatchLimit,
    /// No inotify instance could be created. Holds the error.
    NoInstance(Arc<str>),
}

pub(super) struct Watches {
    notifier: Result<DirectoryNotifier, PollReason>,
    root: Result<WatchId, PollReason>,
    dependents: BTreeSet<(Entry, TenantName)>,
    /// Directories for which a test simulates the kernel's limit.
    #[cfg(test)]
    pub(super) is_beyond_limit: fn(&Path) -> bool,
}

impl Watches {
    pub(super) fn new(notifier: io::Result<Option<DirectoryNotifier>>) -> Self {
        let notifier = notifier.map_err(|error| PollReason::NoInstance(error.to_string().into()));
        Self {
            notifier: notifier.and_then(|notifier| notifier.ok_or(PollReason::Chosen)),
            root: Err(PollReason::MissingDirectory),
            dependents: BTreeSet::new(),
            #[cfg(test)]
            is_beyond_limit: |_| false,
        }
    }

    pub(super) fn notifier(&self) -> Option<&DirectoryNotifier> {
        self.notifier.as_ref().ok()
    }

    pub(super) fn root(&self) -> Result<WatchId, &PollReason> {
        self.root.as_ref().copied()
    }

    /// Watches the directory that is now at `root`. Returns whether it is not the one that was watched before.
    pub(super) fn watch_root(&mut self, root: &Path) -> bool {
        let current = self.watch(root);
        let previous = std::mem::replace(&mut self.root, current).ok();
        if let Some(id) = previous {
            self.release(id);
        }
        previous != self.root().ok()
    }

    /// Watches the way from `root` to a tenant's file, as far as it exists, and stores it in `entries`.
    ///
    /// Each directory is watched before its entry is looked at, so an entry that is created meanwhile is not missed.
    pub(super) fn follow(
        &mut self,
        name: &TenantName,
        root: &Path,
        relative: &Path,
        entries: &mut Vec<Entry>,
    ) -> Result<(), PollReason> {
        let mut current = Vec::with_capacity(relative.iter().count());
        let result = self.walk(root, relative, &mut current);
        if current != *entries {
            self.dependents.extend(current.iter().map(|entry| (entry.clone(), name.clone())));
            let mut previous = std::mem::replace(entries, current);
            previous.retain(|entry| !entries.contains(entry));
            self.forget(name, previous);
        }
        result
    }

    fn walk(&self, root: &Path, relative: &Path, entries: &mut Vec<Entry>) -> Result<(), PollReason> {
        let mut path = root.to_owned();
        for component in relative {
            let directory = if entries.is_empty() { self.root.clone() } else { self.watch(&path) };
            match directory {
                Ok(id) => entries.push((id, component.into())),
                // The watch on its parent reports when the directory is created.
                Err(PollReason::MissingDirectory) if !entries.is_empty() && !path.is_symlink() => return Ok(()),
                Err(reason) => return Err(reason),
            }
            path.push(component);
        }
        for _ in 0..MAX_LINKS {
            let Ok(target) = path.read_link() else { break };
            path = parent_dir(&path).join(target);
            let Some(file_name) = path.file_name() else { break };
            entries.push((self.watch(parent_dir(&path))?, file_name.into()));
        }
        Ok(())
    }

    /// Ends a tenant's dependence on `entries`.
    pub(super) fn forget(&mut self, name: &TenantName, entries: Vec<Entry>) {
        for entry in entries {
            let id = entry.0;
            self.dependents.remove(&(entry, name.clone()));
            self.release(id);
        }
    }

    /// Returns the tenants that depend on one entry of a directory, or on any if `file_name` is `None`.
    pub(super) fn dependents(&self, id: WatchId, file_name: Option<&OsStr>) -> impl Iterator<Item = &TenantName> {
        let first: (Entry, TenantName) = ((id, file_name.unwrap_or_default().into()), TenantName::default());
        let matches = move |entry: &Entry| entry.0 == id && file_name.is_none_or(|file_name| *entry.1 == *file_name);
        self.dependents.range(first..).take_while(move |(entry, _)| matches(entry)).map(|(_, name)| name)
    }

    fn watch(&self, directory: &Path) -> Result<WatchId, PollReason> {
        let notifier = self.notifier.as_ref().map_err(PollReason::clone)?;
        #[cfg(test)]
        if (self.is_beyond_limit)(directory) {
            return Err(PollReason::WatchLimit);
        }
        notifier.watch(directory).map_err(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => PollReason::MissingDirectory,
            ErrorKind::StorageFull => PollReason::WatchLimit,
            _ => PollReason::Refused(format!("{}: {error}", directory.display()).into()),
        })
    }

    /// Stops watching a directory unless it is still needed.
    fn release(&self, id: WatchId) {
        if let Some(notifier) = self.notifier()
            && self.root != Ok(id)
            && self.dependents(id, None).next().is_none()
        {
            notifier.unwatch(id);
        }
    }
}
