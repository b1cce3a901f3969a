//! What the watcher knows about each tenant's file, and the notices that follow from notifications and from `stat`.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Instant, SystemTime};

use foldhash::{HashMap, HashSet};

use super::watches::{Entry, PollReason, Watches};
use crate::limits;
use crate::platform::{DirectoryEvent, DirectoryNotifier, EntryChange};
use crate::telemetry::recent_log::push_bounded;
use outboxd_store::sqlite::stamp::FileStamp;
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::types::{FileNotice, TenantName};

/// The state of a file when it was last reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Seen {
    #[default]
    Absent,
    /// The file may exist, but `stat` is refused. It is reported, so that the status names it.
    Inaccessible,
    Settled(FileStamp),
    /// The file was being written, so a stamp could not tell whether it was written again.
    Changing,
}

impl Seen {
    fn read(path: &Path) -> Self {
        let now = SystemTime::now();
        match FileStamp::read(path) {
            Some(stamp) if stamp.is_settled(now) => Self::Settled(stamp),
            Some(_) => Self::Changing,
            None => match path.metadata() {
                Ok(metadata) if metadata.is_file() => Self::Changing,
                Err(error) if !is_missing(&error) => Self::Inaccessible,
                _ => Self::Absent,
            },
        }
    }

    fn may_differ_from(self, earlier: Self) -> bool {
        self != earlier || self == Self::Changing
    }
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// A tenant that has an entry in the root. With a nested pattern, its file may not exist yet.
#[derive(Default)]
struct Tracked {
    seen: Seen,
    entries: Vec<Entry>,
}

pub(super) struct Tracker {
    pattern: TenantPattern,
    watches: Watches,
    max_watched: usize,
    tenants: HashMap<TenantName, Tracked>,
    polled: HashMap<TenantName, PollReason>,
    /// Polled tenants with the time of their last change, oldest first.
    recent: VecDeque<(TenantName, Instant)>,
    listing_error: Option<io::Error>,
    needs_sweep: bool,
    notices: Vec<FileNotice>,
}

impl Tracker {
    pub(super) fn new(pattern: TenantPattern, watches: Watches, max_watched: usize) -> Self {
        Self {
            pattern,
            watches,
            max_watched,
            tenants: HashMap::default(),
            polled: HashMap::default(),
            recent: VecDeque::new(),
            listing_error: None,
            needs_sweep: false,
            notices: Vec::new(),
        }
    }

    pub(super) fn notifier(&self) -> Option<&DirectoryNotifier> {
        self.watches.notifier()
    }

    pub(super) fn take_notices(&mut self) -> Vec<FileNotice> {
        std::mem::take(&mut self.notices)
    }

    /// Handles one batch of notifications, with one notice per tenant. Returns whether another full batch is queued.
    pub(super) fn read_notifications(&mut self) -> bool {
        let Some(notifier) = self.watches.notifier() else { return false };
        let watches = &self.watches;
        let root = self.watches.root().ok();
        // The tenants whose file was written, and those whose path may now lead elsewhere.
        let mut written = HashSet::<TenantName>::default();
        let mut moved = HashSet::<TenantName>::default();
        let is_behind = notifier.read(|event| match event {
            DirectoryEvent::Overflow => self.needs_sweep = true,
            DirectoryEvent::Directory(id) if Some(id) == root => self.needs_sweep = true,
            DirectoryEvent::Directory(id) => moved.extend(watches.dependents(id, None).cloned()),
            DirectoryEvent::Entry(id, file_name, change) => {
                let affected = if change == EntryChange::Written { &mut written } else { &mut moved };
                affected.extend(watches.dependents(id, Some(file_name)).cloned());
                if Some(id) == root && change != EntryChange::Written {
                    moved.extend(self.pattern.name_of_entry(file_name));
                }
                // Every reader, including this process, may create a WAL, set its owner and delete it.
                if change != EntryChange::Other
                    && let Some(database) = file_name.as_bytes().strip_suffix(b"-wal")
                {
                    written.extend(watches.dependents(id, Some(OsStr::from_bytes(database))).cloned());
                }
            }
        });
        for name in written {
            if let Some(tenant) = self.tenants.get_mut(&name)
                && tenant.seen != Seen::Absent
                && !moved.contains(&name)
            {
                tenant.seen = Seen::Changing;
                self.notices.push(FileNotice::Changed(name));
            }
        }
        // A renamed file is reported as gone first, so that it does not look like a copy of itself.
        let mut moved = Vec::from_iter(moved);
        moved.sort_by_cached_key(|name| self.pattern.path(name).exists());
        for name in moved {
            if self.refresh(&name) != (Seen::Absent, Seen::Absent) {
                self.notices.push(FileNotice::Changed(name));
            }
        }
        is_behind
    }

    /// Requests a sweep if another directory has taken the place of the root.
    pub(super) fn check_root(&mut self) {
        self.needs_sweep |= self.watches.watch_root(self.pattern.root());
    }

    pub(super) fn needs_sweep(&self) -> bool {
        self.needs_sweep
    }

    /// Returns the tenants to pass to [`Self::sweep`]: all that are known or listed.
    pub(super) fn begin_sweep(&mut self) -> Vec<TenantName> {
        self.check_root();
        self.needs_sweep = false;
        let mut names: Vec<_> = self.tenants.keys().cloned().collect();
        names.extend(self.list_new());
        names
    }

    /// Renews a tenant's watches, and reports its file if it may have changed since it was last stamped.
    pub(super) fn sweep(&mut self, name: TenantName) {
        let (before, after) = self.refresh(&name);
        if after.may_differ_from(before) {
            self.notices.push(FileNotice::Listed(name));
        }
    }

    pub(super) fn needs_polling(&self) -> bool {
        !self.polled.is_empty() || self.polls_root()
    }

    fn polls_root(&self) -> bool {
        self.watches.root().is_err() || self.listing_error.is_some()
    }

    /// Returns the tenants to pass to [`Self::poll`].
    pub(super) fn begin_poll(&mut self) -> Vec<TenantName> {
        self.check_root();
        let mut names: Vec<_> = self.polled.keys().cloned().collect();
        if self.polls_root() {
            names.extend(self.list_new());
        }
        names
    }

    /// Reports a tenant's file if it may have changed since it was last stamped.
    pub(super) fn poll(&mut self, name: TenantName, now: Instant) {
        if let Some(tenant) = self.tenants.get(&name)
            && !Seen::read(&self.pattern.path(&name)).may_differ_from(tenant.seen)
        {
            return;
        }
        let (before, after) = self.refresh(&name);
        if !after.may_differ_from(before) {
            return;
        }
        self.recent.retain(|(recent, _)| *recent != name);
        if self.polled.contains_key(&name) {
            push_bounded(&mut self.recent, (name.clone(), now), limits::RECENT_TENANTS);
        }
        self.notices.push(FileNotice::Changed(name));
    }

    pub(super) fn has_recent(&self) -> bool {
        !self.recent.is_empty()
    }

    /// Polls the files that have changed recently, because they are the most likely to change again.
    pub(super) fn poll_recent(&mut self, now: Instant) {
        self.recent.retain(|(_, changed)| now.duration_since(*changed) < limits::TENANT_RECENT);
        for (name, _) in self.recent.clone() {
            self.poll(name, now);
        }
    }

    /// Lists the root, and returns the tenants that are not known yet.
    fn list_new(&mut self) -> Vec<TenantName> {
        let mut names = Vec::new();
        let listed = self.pattern.root().read_dir().and_then(|mut entries| {
            entries.try_for_each(|entry| {
                let name = self.pattern.name_of_entry(&entry?.file_name());
                names.extend(name.filter(|name| !self.tenants.contains_key(name)));
                Ok(())
            })
        });
        self.listing_error = listed.err();
        names
    }

    /// Watches a tenant's path as it is now, and then stamps its file. Returns the previous and the new state.
    fn refresh(&mut self, name: &TenantName) -> (Seen, Seen) {
        let root = self.pattern.root();
        let path = self.pattern.path(name);
        let relative = path.strip_prefix(root).expect("a tenant's path starts with the root");
        let known = self.tenants.remove(name);
        let was_watched = self.polled.remove(name).is_none() && known.is_some();
        let Tracked { seen: before, mut entries } = known.unwrap_or_default();
        let result = if was_watched || self.tenants.len() - self.polled.len() < self.max_watched {
            self.watches.follow(name, root, relative, &mut entries)
        } else {
            self.watches.forget(name, std::mem::take(&mut entries));
            Err(PollReason::TooManyFiles)
        };
        let seen = Seen::read(&path);
        let is_in_root = || relative.iter().next().is_some_and(|entry| root.join(entry).symlink_metadata().is_ok());
        if seen == Seen::Absent && !is_in_root() {
            self.watches.forget(name, entries);
        } else {
            self.tenants.insert(name.clone(), Tracked { seen, entries });
            self.polled.extend(result.err().map(|reason| (name.clone(), reason)));
        }
        (before, seen)
    }

    pub(super) fn polled_count(&self) -> usize {
        self.polled.len()
    }

    /// Describes the most important reason for which changes are noticed late. Empty if there is none.
    pub(super) fn problem(&self) -> String {
        let root = self.pattern.root().display();
        match &self.listing_error {
            Some(error) if error.kind() == ErrorKind::NotFound => {
                return format!("the tenants' directory {root} does not exist; create it, or correct `database.path`");
            }
            Some(error) => return format!("cannot list the tenants' directory {root}: {error}; no new file is found"),
            None => {}
        }
        let (cause, remedy) = match self.polled.values().chain(self.watches.root().err()).max() {
            None | Some(PollReason::Chosen | PollReason::MissingDirectory) => return String::new(),
            Some(PollReason::TooManyFiles) => (
                format!("{root} has more than {} tenants, the most that one daemon watches", self.max_watched),
                "divide the tenants among several directories, each with its own daemon",
            ),
            Some(PollReason::Refused(why)) => {
                (format!("cannot watch {why}"), "let the daemon's user read the directory")
            }
            Some(PollReason::WatchLimit) => (
                "the kernel's limit of inotify watches is reached".into(),
                "raise the sysctl fs.inotify.max_user_watches",
            ),
            Some(PollReason::NoInstance(error)) => (
                format!("cannot create an inotify instance: {error}"),
                "raise the sysctl fs.inotify.max_user_instances and restart the daemon",
            ),
        };
        format!("{cause}; files that are not watched are polled, which delays their events; {remedy}")
    }
}
