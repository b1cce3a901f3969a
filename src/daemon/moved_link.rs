//! Follows a deploy that points a symbolic link in `database.path` at another file, such as `current -> releases/8`.
//!
//! The store stays on the file that it has opened, so the main loop checks what the configured path names now:
//!
//! | The path names | The daemon |
//! |---|---|
//! | the open database | goes on |
//! | no file | goes on, and reports `path_missing` |
//! | another file | delivers the old file's events, shuts down gracefully and exits with 69 |
//!
//! The service manager then starts a daemon on the new file. A file that was replaced under its own name is the store's
//! concern: nothing may be written to such a file, so its events cannot be delivered first.

use std::ops::AddAssign;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, Instant};

use crate::control::ControlMsg;
use crate::daemon::database::Database;
use crate::daemon::{Daemon, reload};
use crate::database::pool::Store;
use crate::exit::Exit;
use crate::signals::Signal;
use crate::telemetry::shared_status::DatabasePhase;
use outboxd_admin::reports::statistics::{self, Counts};
use outboxd_event::Millis;
use outboxd_store::sqlite::connection::{FileIdentity, sidecar};
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::sqlite::locks;
use outboxd_store::suggest;

/// The interval between two counts of the old file's events.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What the configured path names, compared with the open database.
#[derive(Debug, PartialEq, Eq)]
enum PathTarget {
    Same,
    Missing,
    /// The canonical path of another file.
    Other(PathBuf),
}

impl PathTarget {
    /// `opened` is the canonical path of the open database.
    fn find(configured: &Path, opened: &Path) -> Self {
        let Ok(current) = configured.canonicalize() else { return Self::Missing };
        if current == opened || shares_wal(&current, opened) {
            Self::Same
        } else if current.is_file() {
            Self::Other(current)
        } else {
            Self::Missing
        }
    }
}

/// Returns whether two paths name one database, as they do through a bind mount. The inode of the database would not
/// tell, because each hard link has a WAL of its own.
fn shares_wal(one: &Path, other: &Path) -> bool {
    let wal = |database| FileIdentity::from_path(&sidecar(database, "-wal"));
    wal(one).is_some() && wal(one) == wal(other)
}

impl Daemon {
    /// Updates the problem `path_missing`, and returns the new file if `database.path` names another one.
    pub(super) fn check_configured_path(&self) -> Option<PathBuf> {
        let configured = &self.loaded.config.database.path;
        let opened = self.database.store.path();
        let problem = match PathTarget::find(configured, opened) {
            PathTarget::Other(new) => return Some(new),
            PathTarget::Same => None,
            PathTarget::Missing => {
                Some(format!("{} names no file, so the daemon stays on {}", configured.display(), opened.display()))
            }
        };
        self.database.status.update(|status| status.problems.path_missing = problem);
        None
    }

    /// Delivers the old file's events for at most the grace period, shuts down gracefully, and returns the exit code.
    pub(super) async fn leave_old_file(mut self, new: &Path) -> Exit {
        let store = self.database.store.clone();
        self.announce_move("database.path names another file; finishing the old file's events", store.path(), new);
        let delivery = self.finish_old_file();
        let signal = self.deliver_until_stopped(delivery, store.fatal_error(), Database::on_pause_changed).await;
        if signal == Some(Signal::StopNow) {
            return Exit::Failure;
        }
        let began = Instant::now();
        let code = self.stop_work().await;
        report_backlog(&store, self.services.clock.now()).await;
        let code = self.close_if_needed(code, began).await;
        self.finish_move(signal, code)
    }

    /// Stops the daemon's own writes of new data, which the application would no longer see, and waits for the relay.
    fn finish_old_file(&mut self) -> impl Future<Output = ()> + use<> {
        let capture_stopped = self.database.captures.stop_external();
        let consumers_stopped = self.database.actors.stop_consumers();
        let ingest = self.services.database.ingest.clone();
        let store = self.database.store.clone();
        let status = self.database.status.clone();
        let clock = self.services.clock.clone();
        let has_relay = self.loaded.config.relay.enabled;
        async move {
            tokio::join!(capture_stopped, consumers_stopped, ingest.close());
            tracing::info!("stopped taking new events into the old file");
            let can_deliver = || has_relay && status.update(|status| status.phase != DatabasePhase::Paused);
            while can_deliver() && !is_finished(&store, clock.now()).await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}

impl<D> Daemon<D> {
    /// Logs the move, and reports that the daemon is no longer ready.
    pub(super) fn announce_move(&self, message: &str, old: &Path, new: &Path) {
        tracing::warn!(old = %old.display(), new = %new.display(), "{message}");
        self.services.process_status.update(|status| status.is_draining = true);
        self.services.database.status.update(|status| status.problems.path_missing = None);
        self.notifier.status(message);
    }

    /// Returns when `delivery` or `failure` has completed or the grace period has ended, or with a request to stop.
    pub(super) async fn deliver_until_stopped(
        &mut self,
        delivery: impl Future<Output = ()>,
        failure: impl Future,
        on_pause_changed: impl Fn(&D),
    ) -> Option<Signal> {
        let mut delivery = pin!(tokio::time::timeout(self.options.grace, delivery));
        let mut failure = pin!(failure);
        let reject_reload = || reload::reject_while_stopping(&self.services.process_status, self.services.clock.now());
        loop {
            tokio::select! {
                biased;
                signal = self.signals.next() => match signal {
                    Signal::Reload => drop(reject_reload()),
                    Signal::Stop | Signal::StopNow => return Some(signal),
                },
                _ = &mut failure => return None,
                _ = &mut delivery => return None,
                Some(control) = self.control.recv() => match control {
                    ControlMsg::Reload { reply } => drop(reply.send(reject_reload())),
                    ControlMsg::PauseChanged => on_pause_changed(&self.database),
                    ControlMsg::InboxChanged => {}
                },
            }
        }
    }

    /// Ends the shutdown, and returns the exit code that asks for a restart.
    pub(super) fn finish_move(&self, signal: Option<Signal>, code: Exit) -> Exit {
        // An operator who has asked for the stop expects no restart.
        self.finish_shutdown(if signal.is_some() { code } else { Exit::Unavailable })
    }
}

/// Returns whether no event is pending and none can follow. A deploy restarts the application only after it has moved
/// the link, so the old release may still be committing.
async fn is_finished(store: &Store, now: Millis) -> bool {
    // In the opposite order, a program could commit and close the file between the two checks.
    if locks::is_open_elsewhere(store.path()) {
        return false;
    }
    Backlog::read(store, now).await.is_ok_and(|backlog| backlog.pending == 0)
}

/// The undelivered events of the destination that has the most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Backlog {
    pub(super) pending: u64,
    pub(super) failed: u64,
}

impl AddAssign for Backlog {
    fn add_assign(&mut self, other: Self) {
        self.pending += other.pending;
        self.failed += other.failed;
    }
}

impl Backlog {
    async fn read(store: &Store, now: Millis) -> Result<Self, StoreError> {
        store.ensure_not_replaced()?;
        let counts = store.read_for_monitoring(move |conn| statistics::counts(conn, now)).await?;
        Ok(Self::of(&counts))
    }

    pub(super) fn of(counts: &Counts) -> Self {
        let mut most = Self::default();
        // Without a stream, the outbox only summarizes the webhooks, and does so with a delay.
        if !counts.is_summarizing {
            most = Self { pending: counts.outbox.pending, failed: counts.outbox.failed };
        }
        for webhook in counts.webhooks.iter().filter(|webhook| webhook.is_configured) {
            most.pending = most.pending.max(webhook.backlog.pending);
            most.failed = most.failed.max(webhook.backlog.failed);
        }
        most
    }
}

/// Logs what stays in the old file, of which the next daemon knows nothing.
async fn report_backlog(store: &Store, now: Millis) {
    let old = store.path().display();
    match Backlog::read(store, now).await {
        Ok(Backlog { pending: 0, failed: 0 }) => tracing::info!(%old, pending = 0, "no event is left in the old file"),
        Ok(Backlog { pending, failed }) => tracing::error!(
            %old,
            pending,
            failed,
            "events are left in the old file; unless the new file is a copy that has them too, deliver them with `{}`",
            suggest!(Run, "--database", store.path().display())
        ),
        Err(error) => tracing::error!(%old, error = %chain(&error), "cannot count the events left in the old file"),
    }
    if let Some(process) = locks::connected_pid(store.path()) {
        tracing::warn!(%old, process, "the old file is still open; events that are committed to it will not be delivered");
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_another_existing_file_is_a_move() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let [opened, other, hard_link, link] = ["a.db", "b.db", "hard.db", "link"].map(|name| root.join(name));
        for file in [&opened, &sidecar(&opened, "-wal"), &other] {
            std::fs::write(file, "").unwrap();
        }
        std::fs::hard_link(&opened, &hard_link).unwrap();
        for (target, expected) in [
            ("a.db", PathTarget::Same),
            ("./a.db", PathTarget::Same),
            ("dangling.db", PathTarget::Missing),
            ("link", PathTarget::Missing),
            (".", PathTarget::Missing),
            ("b.db", PathTarget::Other(other)),
            ("hard.db", PathTarget::Other(hard_link)),
        ] {
            symlink(target, &link).unwrap();
            assert_eq!(PathTarget::find(&link, &opened), expected, "{target}");
            std::fs::remove_file(&link).unwrap();
        }
        assert_eq!(PathTarget::find(&link, &opened), PathTarget::Missing);
    }
}
