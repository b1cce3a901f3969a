//! Reports which tenants' files appear, change and disappear, from one thread and without opening any of them.
//!
//! Three mechanisms find changes:
//!
//! - **Notifications.** The directories are watched rather than the files, because SQLite deletes the WAL when its last
//!   connection closes, and a watch would end with it.
//! - **Sweeps.** At startup, after lost notifications and every [`limits::TENANT_SWEEP`], the root is listed and each
//!   file is compared with its last [`FileStamp`](outboxd_store::sqlite::stamp::FileStamp).
//! - **Polling.** Files that cannot be watched are compared with their stamps as often as a small share of a core
//!   allows, and those that have changed recently more often.
//!
//! A file is watched or stamped before it is reported, so a reader that reacts to every notice misses no write. A
//! notice can be redundant, and can arrive before the commit is visible. A request for maintenance is only a lock, and
//! causes no notice.

#[cfg(test)]
mod tests;
mod tracker;
mod watches;

use std::io::{self, PipeReader, PipeWriter};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::limits;
use crate::platform::{DirectoryNotifier, thread_cpu_time};
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::types::{FileNotice, TenantName};
use tracker::Tracker;
use watches::Watches;

/// The minimum time between two reads of notifications. A busy file causes one for each write of a page, and the kernel
/// merges those that wait in its queue.
const BATCH_INTERVAL: Duration = Duration::from_millis(2);

/// How often the root is checked for having been replaced, which causes no notification if it happens further up.
const ROOT_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Files that a pass visits before notifications are read again.
const FILES_PER_STEP: usize = 128;

/// The watcher's thread. Dropping it stops and joins the thread.
#[derive(Debug)]
pub(crate) struct DirectoryWatcher {
    status: WatcherStatus,
    /// The thread ends when this end of the pipe is closed.
    running: Option<(PipeWriter, JoinHandle<()>)>,
}

impl DirectoryWatcher {
    pub(crate) fn status(&self) -> WatcherStatus {
        self.status.clone()
    }
}

impl Drop for DirectoryWatcher {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

/// How well changes are being noticed. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct WatcherStatus(Arc<Mutex<Coverage>>);

#[derive(Debug, Default)]
struct Coverage {
    problem: String,
    polled: u64,
}

impl WatcherStatus {
    /// Says why changes are noticed late or not at all, and what to do. Empty if there is no problem.
    pub(crate) fn problem(&self) -> String {
        self.0.lock().problem.clone()
    }

    /// Returns the number of tenants that are polled rather than watched.
    pub(crate) fn polled(&self) -> u64 {
        self.0.lock().polled
    }

    /// Stores the tracker's state, and logs a change of its problem.
    fn update(&self, tracker: &Tracker) {
        let problem = tracker.problem();
        let polled = tracker.polled_count() as u64;
        let previous = std::mem::replace(&mut *self.0.lock(), Coverage { problem: problem.clone(), polled });
        if problem.is_empty() && !previous.problem.is_empty() {
            tracing::info!("the tenants' files are monitored normally again");
        } else if problem != previous.problem {
            tracing::warn!("{problem}");
        }
    }
}

/// Starts watching the files that match `pattern`, or polling them if `must_poll` is set.
///
/// `report` runs on the watcher's thread and must not block. It first receives [`FileNotice::Listed`] for the existing
/// files and then [`FileNotice::ListingComplete`], with changes in between.
pub(crate) fn spawn(
    pattern: TenantPattern,
    must_poll: bool,
    report: impl Fn(Vec<FileNotice>) + Send + 'static,
) -> io::Result<DirectoryWatcher> {
    let watches = Watches::new(if must_poll { Ok(None) } else { DirectoryNotifier::new() });
    start(Tracker::new(pattern, watches, limits::WATCHED_TENANTS), limits::TENANT_SWEEP, report)
}

fn start(
    tracker: Tracker,
    sweep_interval: Duration,
    report: impl Fn(Vec<FileNotice>) + Send + 'static,
) -> io::Result<DirectoryWatcher> {
    let (stopped, stop) = io::pipe()?;
    let status = WatcherStatus::default();
    let now = Instant::now();
    let worker = Worker {
        tracker,
        status: status.clone(),
        stopped,
        sweep_interval,
        pass: None,
        has_listed: false,
        next_read: now,
        next_sweep: now,
        next_poll: now,
        next_recent_poll: now,
        next_root_check: now + ROOT_CHECK_INTERVAL,
    };
    let thread = std::thread::Builder::new().name("tenant-watcher".into()).spawn(move || worker.run(report))?;
    Ok(DirectoryWatcher { status, running: Some((stop, thread)) })
}

/// A visit to many files, made in steps so that it does not delay notifications.
struct Pass {
    kind: PassKind,
    remaining: std::vec::IntoIter<TenantName>,
    cpu_time: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PassKind {
    Sweep,
    Poll,
}

/// Decides when the tracker reads notifications, sweeps and polls.
struct Worker {
    tracker: Tracker,
    status: WatcherStatus,
    stopped: PipeReader,
    sweep_interval: Duration,
    pass: Option<Pass>,
    has_listed: bool,
    next_read: Instant,
    next_sweep: Instant,
    next_poll: Instant,
    next_recent_poll: Instant,
    next_root_check: Instant,
}

impl Worker {
    fn run(mut self, report: impl Fn(Vec<FileNotice>)) {
        let flush = |tracker: &mut Tracker, last: Option<FileNotice>| {
            let mut notices = tracker.take_notices();
            notices.extend(last);
            if !notices.is_empty() {
                report(notices);
            }
        };
        while let Some(is_notified) = self.wait() {
            let now = Instant::now();
            if is_notified {
                let is_behind = self.tracker.read_notifications();
                self.next_read = if is_behind { now } else { now + BATCH_INTERVAL };
            }
            if self.tracker.has_recent() && now >= self.next_recent_poll {
                self.tracker.poll_recent(now);
                self.next_recent_poll = now + limits::TENANT_RECENT_POLL;
            }
            flush(&mut self.tracker, None);
            if now >= self.next_root_check {
                self.tracker.check_root();
                self.status.update(&self.tracker);
                self.next_root_check = now + ROOT_CHECK_INTERVAL;
            }
            let has_finished = self.advance_pass(now);
            let is_first = has_finished && !std::mem::replace(&mut self.has_listed, true);
            flush(&mut self.tracker, is_first.then_some(FileNotice::ListingComplete));
        }
    }

    /// Waits until there is something to do. Returns whether notifications are queued, or `None` to stop.
    fn wait(&self) -> Option<bool> {
        let now = Instant::now();
        let is_listening = now >= self.next_read;
        let deadlines = [
            (self.pass.is_some() || self.tracker.needs_sweep(), now),
            (!is_listening, self.next_read),
            (self.tracker.needs_polling(), self.next_poll),
            (self.tracker.has_recent(), self.next_recent_poll),
            (true, self.next_sweep),
        ];
        let applicable = deadlines.into_iter().filter_map(|(applies, deadline)| applies.then_some(deadline));
        let timeout = applicable.fold(self.next_root_check, Instant::min).saturating_duration_since(now);
        let mut fds = vec![PollFd::new(&self.stopped, PollFlags::IN)];
        if is_listening && let Some(notifier) = self.tracker.notifier() {
            fds.push(PollFd::new(notifier, PollFlags::IN));
        }
        // An interrupted wait is repeated by the caller.
        let _ = poll(&mut fds, Some(&Timespec::try_from(timeout).unwrap_or_default()));
        fds[0].revents().is_empty().then(|| fds.get(1).is_some_and(|fd| !fd.revents().is_empty()))
    }

    /// Starts a pass if one is due, and visits its next files. Returns whether that finished it.
    fn advance_pass(&mut self, now: Instant) -> bool {
        let is_sweep_due = self.tracker.needs_sweep() || now >= self.next_sweep;
        let is_poll_due = self.tracker.needs_polling() && now >= self.next_poll;
        if self.pass.is_none() && !is_sweep_due && !is_poll_due {
            return false;
        }
        let started = thread_cpu_time();
        let pass = self.pass.get_or_insert_with(|| {
            let (kind, names) = if is_sweep_due {
                (PassKind::Sweep, self.tracker.begin_sweep())
            } else {
                (PassKind::Poll, self.tracker.begin_poll())
            };
            Pass { kind, remaining: names.into_iter(), cpu_time: Duration::ZERO }
        });
        for name in pass.remaining.by_ref().take(FILES_PER_STEP) {
            match pass.kind {
                PassKind::Sweep => self.tracker.sweep(name),
                PassKind::Poll => self.tracker.poll(name, now),
            }
        }
        pass.cpu_time += thread_cpu_time().saturating_sub(started);
        let Some(pass) = self.pass.take_if(|pass| pass.remaining.len() == 0) else { return false };
        match pass.kind {
            PassKind::Sweep => self.next_sweep = now + self.sweep_interval,
            PassKind::Poll => self.next_poll = now + poll_interval(pass.cpu_time),
        }
        self.status.update(&self.tracker);
        true
    }
}

/// Returns the pause after a round of polling that took `cpu_time`.
fn poll_interval(cpu_time: Duration) -> Duration {
    (cpu_time * 100 / limits::TENANT_POLL_CPU_PERCENT).max(limits::TENANT_POLL)
}
