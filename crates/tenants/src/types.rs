//! What an inspection finds in a tenant's file, and what the daemon concludes from it.

use std::sync::Arc;

use outboxd_event::{Millis, Seq};

/// The part of a file's path that `{tenant}` stands for.
pub type TenantName = Arc<str>;

/// Work for which a file has to be open.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Task {
    /// Publishing events to the stream.
    Publish,
    /// Delivering events to the webhook with this name.
    Deliver(Arc<str>),
    /// Pruning, upgrading or repairing the schema, updating captures, or ending a pause.
    Housekeeping,
}

/// How a file's source relates to the name under which the file was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// The source was stored together with this name.
    Own,
    /// The file has not published under another name, as is the case for a copy of a template. It gets a new source.
    Unpublished,
    /// The file has published under the given name, or under a single-file daemon. It keeps its source.
    Moved { from: Option<TenantName> },
}

/// The state of a usable file, as of one snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileState {
    pub source: Arc<str>,
    pub ownership: Ownership,
    /// Each task that has work, with the system time at which it is due. The time is 0 if that has passed.
    pub tasks: Vec<(Task, Millis)>,
    /// The highest `seq` assigned.
    pub last_seq: Seq,
    /// Whether more than [`TENANT_BACKLOG`](outboxd_event::limits::TENANT_BACKLOG) events are due for one destination.
    pub has_backlog: bool,
    /// The process that held the write lock when the snapshot was taken. Its commit may not be visible yet, and no
    /// further notification would announce it.
    pub locked_by: Option<String>,
    /// Whether another process has the file open.
    pub is_shared: bool,
    /// Whether the WAL of a closed file is left for a later inspection, which checkpoints it if the file is idle then.
    pub needs_checkpoint: bool,
}

impl FileState {
    /// Returns whether an event is due for any destination.
    pub fn has_due_events(&self) -> bool {
        self.tasks.iter().any(|(task, due_at)| *task != Task::Housekeeping && *due_at == 0)
    }
}

/// The result of reading a tenant's file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Inspection {
    Ready(FileState),
    Missing,
    /// The file is empty, or a database without our tables.
    Uninitialized,
    /// The file cannot be read for a reason that can end without a write, such as an exclusive lock or maintenance.
    Unavailable(String),
    /// The file cannot be used until it changes, because it is damaged, unreadable or of a newer schema.
    Unusable(String),
}

/// Which inspections also read the statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WithStats {
    Always,
    /// Not if events are due, unless they are a backlog. The file is then opened at once, and they would be delayed.
    UnlessDue,
    Never,
}

/// The state of a tenant as an operator sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// The file has not been read yet.
    #[default]
    Unknown,
    /// The file is closed and has nothing due.
    Idle,
    /// The file has work that is due, and waits for its turn or for a destination.
    Waiting,
    /// The file is open.
    Active,
    /// The file does not have our tables, and is left alone.
    Uninitialized,
    /// The file is locked or otherwise unavailable, and is retried with backoff.
    Locked(String),
    /// The file is tried again when it changes.
    Failed(String),
    /// Nothing is published, because the file of this other tenant has the same source.
    Duplicate { of: TenantName },
}

/// What the watcher of the tenants' directories reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileNotice {
    /// The file or its WAL was just written, created, renamed or removed.
    Changed(TenantName),
    /// A listing found the file, or found that it is gone, and it may have changed at any time.
    Listed(TenantName),
    /// Every file that existed at startup has been reported.
    ListingComplete,
}
