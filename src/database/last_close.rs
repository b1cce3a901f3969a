//! The task that makes up for the application's last close. [`LastClose`] decides what is due.

use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;

use crate::database::DatabaseContext;
use crate::database::policy::WhenAlone;
use crate::database::pool::Store;
use crate::platform::CloseNotifier;
use outboxd_store::sqlite::error::chain;
use outboxd_store::sqlite::wal::last_close::{LastClose, Sample, Step};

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

/// Runs until the task is dropped. `must_poll` rules out notifications.
pub(crate) async fn run(context: DatabaseContext, must_poll: bool) {
    let DatabaseContext { store, policy, .. } = &context;
    if policy.when_alone == WhenAlone::Nothing || !store.checkpoints_enabled() {
        return;
    }
    // A tenant has no inotify instance of its own, because a user may have only a few.
    let is_notified = !must_poll && context.shared_status.tenant().is_none();
    // The commit watcher reports that inotify is unavailable.
    let closes = is_notified.then(|| CloseNotifier::new(store.path())).and_then(Result::ok);
    let interval_while_shared = if closes.is_some() { FALLBACK_INTERVAL } else { policy.close_poll_interval };
    let mut decisions = LastClose::new(Instant::now());
    let mut interval = policy.close_poll_interval;
    loop {
        if store.is_closed() {
            wait_while_closed(store, closes.as_ref()).await;
            decisions = LastClose::new(Instant::now());
            interval = SAMPLE_INTERVAL;
        }
        let was_closed = tokio::select! {
            Some(()) = OptionFuture::from(closes.as_ref().map(CloseNotifier::closed)) => true,
            () = tokio::time::sleep(interval) => false,
        };
        let sample = take_sample(store, was_closed);
        interval = if sample.is_shared { interval_while_shared } else { SAMPLE_INTERVAL };
        let pause = match decisions.next(sample, Instant::now()) {
            Some(step) => perform(&context, step).await,
            None => MIN_PAUSE,
        };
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

/// Returns the pause before the next sample.
async fn perform(context: &DatabaseContext, step: Step) -> Duration {
    let started = Instant::now();
    let result = match step {
        Step::Checkpoint => context.store.complete_file().await,
        Step::EmptyWal => context.store.empty_wal().await,
        Step::Close if context.policy.when_alone != WhenAlone::Close => return SAMPLE_INTERVAL,
        // Without space for a new WAL index, the file could not even be read again.
        Step::Close if context.store.is_disk_nearly_full() => return RETRY_DELAY,
        Step::Close => context.store.close_if_unused().await,
    };
    if let Err(error) = result {
        // The writer and the readers hit the same error and report it.
        tracing::debug!(tenant = context.shared_status.tenant(), error = %chain(&error), "cannot checkpoint the WAL");
        return RETRY_DELAY;
    }
    (started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)
}
