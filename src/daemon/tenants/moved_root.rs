//! Follows a deploy that points a symbolic link at another directory of tenants, as [`moved_link`] does for one file.
//!
//! The daemon resolves the root of the pattern once, and reaches every file through the resolved path. The watcher
//! therefore still follows a directory that is replaced under its own name, and any link below the root.
//!
//! The table of tenants lags behind the files, so the old files are read directly to find out whether they are finished.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::Tenants;
use crate::daemon::moved_link::{self, Backlog};
use crate::daemon::{Daemon, ResolvedPath};
use crate::exit::Exit;
use crate::ports::Clock;
use crate::signals::Signal;
use crate::telemetry::shared_status::DatabasePhase;
use outboxd_admin::maintenance::lock;
use outboxd_store::suggest;
use outboxd_tenants::inspect::{Findings, InspectCache, InspectSettings, inspect_file};
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::types::{Inspection, TenantName, WithStats};

/// Returns the pattern with the symbolic links in its root resolved. The root need not exist yet.
pub(super) fn resolve(pattern: &TenantPattern) -> TenantPattern {
    let root = pattern.root();
    let resolved = root.canonicalize().or_else(|_| ResolvedPath::of(root).map(|partial| partial.path));
    // The watcher reports a root that cannot be reached.
    pattern.with_root(resolved.unwrap_or_else(|_| root.to_owned()))
}

impl Daemon<Tenants> {
    /// Updates the problem `path_missing`, and returns the new directory if the configured root names another one.
    pub(super) fn check_configured_root(&self) -> Option<PathBuf> {
        let status = &self.services.database.status;
        // The old files could not be finished during a maintenance.
        if status.update(|status| status.phase == DatabasePhase::Maintenance) {
            return None;
        }
        let configured = &self.database.configured_root;
        let served = self.database.pattern.root();
        let problem = match configured.canonicalize() {
            Ok(current) if current == served => None,
            Ok(current) if current.is_dir() => return Some(current),
            // The watcher reports that the directory itself is missing.
            _ if !served.is_dir() => None,
            _ => Some(format!(
                "{} names no directory, so the daemon stays on {}",
                configured.display(),
                served.display()
            )),
        };
        status.update(|status| status.problems.path_missing = problem);
        None
    }

    /// Delivers the old files' events for at most the grace period, shuts down gracefully, and returns the exit code.
    pub(super) async fn leave_old_directory(mut self, new: &Path) -> Exit {
        let old = Arc::new(OldDirectory {
            pattern: self.database.pattern.clone(),
            settings: (&self.loaded.config).into(),
            clock: self.services.clock.clone(),
            reading: Mutex::default(),
        });
        self.announce_move("database.path names another directory; finishing the old files", old.pattern.root(), new);
        let ingest = self.services.database.ingest.clone();
        let has_relay = self.loaded.config.relay.enabled;
        let delivery = async {
            ingest.close().await;
            while has_relay && !old.is_finished().await {
                tokio::time::sleep(moved_link::POLL_INTERVAL).await;
            }
        };
        let runner_ended = self.database.ended.clone();
        // An open file notices a pause by itself.
        let signal = self.deliver_until_stopped(delivery, runner_ended.cancelled(), |_| {}).await;
        if signal == Some(Signal::StopNow) {
            return Exit::Failure;
        }
        let code = self.close_tenants().await;
        old.report_backlog().await;
        self.finish_move(signal, code)
    }
}

/// The directory that the daemon is leaving.
struct OldDirectory {
    pattern: TenantPattern,
    settings: InspectSettings,
    clock: Arc<dyn Clock>,
    /// Held during a read. A read goes on when its future is dropped, and the next one would find the file claimed.
    reading: Mutex<()>,
}

impl OldDirectory {
    fn list(&self) -> io::Result<Vec<TenantName>> {
        let root = self.pattern.root();
        if root.canonicalize()? != root {
            return Err(io::Error::other("a symbolic link has taken its place"));
        }
        self.pattern.list()
    }

    /// Reads a file. One that the runner has open is unavailable.
    async fn read(self: &Arc<Self>, name: TenantName) -> Findings {
        let old = self.clone();
        let read = tokio::task::spawn_blocking(move || {
            let _reading = old.reading.lock();
            if let Err(maintenance) = lock::check_directory(old.pattern.root()) {
                return Inspection::Unavailable(maintenance.to_string()).into();
            }
            let path = old.pattern.path(&name);
            inspect_file(&path, &name, &old.settings, &mut InspectCache::default(), WithStats::Always, old.clock.now())
        });
        read.await.unwrap_or_else(|panic| Inspection::Unusable(panic.to_string()).into())
    }

    /// Returns whether waiting would deliver no further event.
    async fn is_finished(self: &Arc<Self>) -> bool {
        for name in self.list().unwrap_or_default() {
            let Findings { inspection, stats, .. } = self.read(name).await;
            let is_finished = match (inspection, stats) {
                (Inspection::Ready(_), Some(stats)) if stats.counts.paused_until.is_some() => true,
                // The old release may still commit to a file that it has open.
                (Inspection::Ready(state), Some(stats)) => {
                    !state.is_shared && !state.has_due_events() && Backlog::of(&stats.counts).pending == 0
                }
                (Inspection::Ready(_), None) | (Inspection::Unavailable(_), _) => false,
                (Inspection::Missing | Inspection::Uninitialized | Inspection::Unusable(_), _) => true,
            };
            if !is_finished {
                return false;
            }
        }
        true
    }

    /// Logs what stays in the old files, of which the next daemon knows nothing.
    async fn report_backlog(self: &Arc<Self>) {
        let old = self.pattern.root().display();
        let names = match self.list() {
            Ok(names) => names,
            Err(error) => return tracing::warn!(%old, %error, "cannot count the events left in the old directory"),
        };
        let mut left = Backlog::default();
        let mut unreadable_files = 0;
        let mut open_files = 0;
        for name in names {
            let Findings { inspection, stats, .. } = self.read(name).await;
            match (inspection, stats) {
                (Inspection::Ready(state), Some(stats)) => {
                    left += Backlog::of(&stats.counts);
                    open_files += u64::from(state.is_shared);
                }
                (Inspection::Missing | Inspection::Uninitialized, _) => {}
                _ => unreadable_files += 1,
            }
        }
        if left == Backlog::default() && unreadable_files == 0 {
            tracing::info!(%old, pending = 0, "no event is left in the old directory");
        } else {
            tracing::error!(
                %old,
                pending = left.pending,
                failed = left.failed,
                unreadable_files,
                "events or unreadable files are left in the old directory; unless the new files are copies that have \
                 the events too, deliver them with `{}`",
                suggest!(Run, "--database", self.pattern)
            );
        }
        if open_files > 0 {
            tracing::warn!(%old, open_files, "old files are still open; events that are committed to them will not be delivered");
        }
    }
}
