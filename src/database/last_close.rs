//! The task that makes up for the application's last close. [`LastClose`] decides what is due.

use std::time::{Duration, Instant};

use futures_util::future::{FutureExt, OptionFuture};

use crate::database::DatabaseContext;
use crate::database::policy::WhenAlone;
use crate::database::pool::{Closing, Store};
use crate::platform::CloseNotifier;
use outboxd_store::sqlite::error::{Result, chain};
use outboxd_store::sqlite::wal::last_close::{LastClose, Sample, Step};
use outboxd_store::sqlite::{lost_locks, permissions};

/// The interval of the samples while no other process has the file open.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// The interval of the samples in case a notification is missed.
const FALLBACK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a step, as a multiple of its duration. An application that connects for each request causes a step
/// with every request, and must keep most of the disk's time.
const PAUSE_FACTOR: u32 = 4;
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest time for which a process without locks is assumed to be there, unless a close is reported.
const MAX_UNLOCKED_WAIT: Duration = Duration::from_secs(60);

/// Runs until the task is dropped. `must_poll` rules out notifications.
pub(crate) async fn run(context: DatabaseContext, must_poll: bool) {
    let DatabaseContext { store, policy, .. } = &context;
    if policy.when_alone == WhenAlone::Nothing || !store.checkpoints_enabled() {
        return;
    }
    // A tenant has no inotify instance of its own, because a user may have only a few.
    let is_notified = !must_poll && context.shared_status.tenant().is_none();
    // The commit watcher reports that inotify is unavailable.
    let closes = is_notified.then(|| CloseNotifier::new(store.path())).and_then(std::io::Result::ok);
    let interval_while_shared = if closes.is_some() { FALLBACK_INTERVAL } else { policy.close_poll_interval };
    let mut decisions = LastClose::new(Instant::now());
    let mut interval = policy.close_poll_interval;
    let mut unlocked_wait = Duration::ZERO;
    let mut shared_until = Instant::now();
    loop {
        if store.is_closed() {
            unlocked_wait = Duration::ZERO;
            wait_while_closed(store, closes.as_ref()).await;
            decisions = LastClose::new(Instant::now());
            interval = SAMPLE_INTERVAL;
        }
        let was_closed = tokio::select! {
            Some(()) = OptionFuture::from(closes.as_ref().map(CloseNotifier::closed)) => true,
            () = tokio::time::sleep(interval) => false,
        };
        if was_closed {
            shared_until = Instant::now();
        }
        let mut sample = take_sample(store, was_closed);
        sample.is_shared |= Instant::now() < shared_until;
        let steps = decisions.next(sample, Instant::now());
        let stays_open = steps.contains(&Step::Close) && !may_close(&context);
        interval = if sample.is_shared || stays_open { interval_while_shared } else { SAMPLE_INTERVAL };
        let started = Instant::now();
        let result = if sample.is_shared { Ok(Closing::Ordinary) } else { perform(store, steps, stays_open).await };
        let mut pause = (started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
        match result {
            Ok(Closing::Ordinary) => {}
            Ok(Closing::HasUnlockedUser) => {
                tracing::debug!("a process uses the database without its locks; keeping the file open");
                // The attempt itself has caused notifications.
                while closes.as_ref().and_then(|closes| closes.closed().now_or_never()).is_some() {}
                unlocked_wait = (unlocked_wait * 2).clamp(RETRY_DELAY, MAX_UNLOCKED_WAIT);
                shared_until = Instant::now() + unlocked_wait;
            }
            Err(error) => {
                // The writer and the readers hit the same error and report it.
                let tenant = context.shared_status.tenant();
                tracing::debug!(tenant, error = %chain(&error), "cannot checkpoint the WAL");
                pause = RETRY_DELAY;
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Has the commit watcher look at the file whenever it is closed, which is how a copy over it ends.
async fn wait_while_closed(store: &Store, closes: Option<&CloseNotifier>) {
    loop {
        tokio::select! {
            () = store.reopened() => return,
            Some(()) = OptionFuture::from(closes.map(CloseNotifier::closed)) => store.wake_commit_watcher(),
        }
    }
}

fn take_sample(store: &Store, was_closed: bool) -> Sample {
    let index = store.holders().header();
    Sample {
        index,
        has_wal: store.wal_bytes() > 0,
        is_shared: store.is_open_elsewhere(),
        is_active: was_closed || store.writes().is_writing(),
        external_commit: store.writes().latest_external_commit(index.commits),
    }
}

/// Returns whether the file can be used again after it has lost its WAL and WAL index to the application's last close.
fn may_close(context: &DatabaseContext) -> bool {
    let DatabaseContext { store, policy, .. } = context;
    policy.when_alone == WhenAlone::Close
        && !store.is_disk_nearly_full()
        && permissions::new_sidecars_suit_all_users(store.path())
        && lost_locks::can_detect(store.path())
}

async fn perform(store: &Store, steps: &[Step], stays_open: bool) -> Result<Closing> {
    // The application must not find the old WAL index beside a backup that was copied over the file.
    store.ensure_not_replaced()?;
    for step in steps {
        match step {
            Step::Checkpoint => store.complete_file().await?,
            Step::EmptyWal => store.empty_wal().await?,
            Step::Close if stays_open => {}
            Step::Close => return store.close_if_unused().await,
        }
    }
    Ok(Closing::Ordinary)
}
