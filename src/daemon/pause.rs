//! Tracks the pause stored in the database, whichever process wrote it.
//!
//! The relay is notified when a pause starts or ends. An expired pause is removed from the database, which ends it for
//! every daemon.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::daemon::supervisor::SettingsUpdate;
use crate::database::DatabaseContext;
use crate::database::writer::JobKind;
use crate::telemetry::shared_status::{DatabasePhase, SharedDatabaseStatus};
use outboxd_store::outbox::pause::{self, Pause};
use outboxd_store::sqlite::error::{StoreError, chain};

/// The delay before retrying after a database error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks the pause until the task is dropped.
///
/// `known` is the pause that the relay and the shared status already reflect. `changed` is notified when the stored
/// pause may have changed.
pub(super) async fn follow_pause(
    context: DatabaseContext,
    mut known: Option<Pause>,
    changed: Arc<Notify>,
    reconfigure: impl Fn(SettingsUpdate),
) {
    let DatabaseContext { store, writer, clock, shared_status, .. } = &context;
    // Use the monotonic clock, so that adjusting the system clock does not move the deadline.
    let deadline_of = |pause: Pause| {
        let remaining = Duration::from_millis(pause.remaining(clock.now()).unsigned_abs());
        Instant::now().checked_add(remaining)
    };
    let mut deadline = known.and_then(deadline_of);
    loop {
        match store.read(pause::read).await {
            Ok(stored) if stored != known => {
                deadline = stored.and_then(deadline_of);
                if stored.is_some() != known.is_some() {
                    report_pause(shared_status, stored.is_some());
                    reconfigure(SettingsUpdate::Paused(stored.is_some()));
                }
                known = stored;
            }
            Ok(_) => {}
            Err(error) => {
                back_off(&error).await;
                continue;
            }
        }
        tokio::select! {
            () = changed.notified() => {}
            Some(()) = OptionFuture::from(deadline.map(tokio::time::sleep_until)) => if let Some(pause) = known {
                let ended = writer.write(JobKind::Operate, move |tx| pause::expire(tx, pause)).await;
                if let Err(error) = ended {
                    back_off(&error).await;
                }
            }
        }
    }
}

fn report_pause(shared_status: &SharedDatabaseStatus, paused: bool) {
    let tenant = shared_status.tenant();
    tracing::info!(tenant, paused, "publishing was {}", if paused { "paused" } else { "resumed" });
    shared_status.update(|status| {
        if matches!(status.phase, DatabasePhase::Running | DatabasePhase::Paused) {
            status.phase = if paused { DatabasePhase::Paused } else { DatabasePhase::Running };
        }
    });
}

/// Logs at debug level only, because the relay and the writer already report database errors.
async fn back_off(error: &StoreError) {
    tracing::debug!(error = %chain(error), "cannot read or end the pause in the database; retrying");
    tokio::time::sleep(RETRY_INTERVAL).await;
}

#[cfg(test)]
mod tests {
    use ractor::Actor;

    use super::*;
    use crate::database::policy::FilePolicy;
    use crate::database::pool::{Store, StoreOptions};
    use crate::database::writer::{Durability, Writer, WriterActor, WriterArgs};
    use crate::ports::Clock;
    use crate::telemetry::metrics::Metrics;
    use outboxd_event::Millis;

    use outboxd_store::sqlite::connection::Synchronous;

    struct FrozenClock(Millis);

    impl Clock for FrozenClock {
        fn now(&self) -> Millis {
            self.0
        }
    }

    #[tokio::test]
    async fn pause_expires_on_time_when_the_system_clock_is_set_back() {
        const PAUSED_AT: Millis = 1_800_000_000_000;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        outboxd_setup::init(&path, "test", false).unwrap();
        let store = Store::open(&StoreOptions::new(path)).await.unwrap();
        let shared_status = SharedDatabaseStatus::default();
        let writer = Writer::default();
        let clock = Arc::new(FrozenClock(PAUSED_AT - 3_600_000));
        let durability = Durability { record_results: Synchronous::Full, barrier: true };
        let args = WriterArgs {
            store: store.clone(),
            shared_status: shared_status.clone(),
            metrics: Metrics::new(),
            clock: clock.clone(),
            durability,
            policy: FilePolicy::ALWAYS_OPEN,
        };
        writer.set(WriterActor::spawn(None, WriterActor, args).await.unwrap().0);
        shared_status.update(|status| status.phase = DatabasePhase::Running);
        let changed = Arc::new(Notify::new());
        let (updates_tx, mut updates) = tokio::sync::mpsc::unbounded_channel();
        let reconfigure = move |change| {
            let SettingsUpdate::Paused(paused) = change else { panic!("{change:?}") };
            updates_tx.send(paused).unwrap();
        };
        let context = DatabaseContext {
            store: store.clone(),
            writer: writer.clone(),
            clock,
            shared_status,
            metrics: Metrics::new(),
            policy: FilePolicy::ALWAYS_OPEN,
        };
        tokio::spawn(follow_pause(context, None, changed.clone(), reconfigure));

        writer.write(JobKind::Operate, |tx| pause::begin(tx, "ann", PAUSED_AT, Some(300))).await.unwrap();
        changed.notify_one();
        let started = Instant::now();
        assert_eq!(updates.recv().await, Some(true));
        let resumed = tokio::time::timeout(Duration::from_secs(20), updates.recv()).await;
        assert_eq!(resumed, Ok(Some(false)));
        assert!(started.elapsed() >= Duration::from_millis(250), "{:?}", started.elapsed());
        assert_eq!(store.read(pause::read).await.unwrap(), None, "the pause must end for every daemon");
    }
}
