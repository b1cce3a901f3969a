//! Deletes the erased messages that a restore of the stream has brought back.
//!
//! The leader looks for them once on each connection that has passed the gate, and after a pause. Publishing does not
//! wait for that. [`outboxd_admin::erase::stream`] decides what to search for, and which messages were erased.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rusqlite::{Connection, Transaction};
use tokio::sync::watch;

use crate::config::Config;
use crate::database::DatabaseContext;
use crate::database::writer::JobKind;
use crate::nats::JetStream;
use crate::ports::{EraserError, FoundMessages, MessageSearch, StreamEraser};
use crate::telemetry::shared_status::{ReturnedMessages, SharedDatabaseStatus};
use outboxd_admin::erase::Publications;
use outboxd_admin::erase::deletions::RestoredDeletion;
use outboxd_admin::erase::stream::{self, ERASURE_CHECK, ErasureCheck, Erasures};
use outboxd_event::AggregateName;
use outboxd_store::outbox::submit::SubjectRule;
use outboxd_store::sqlite::error::{StoreError, chain};

/// The delay after a failure doubles from the first of these to the second.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The delay is also this many times as long as the failed attempt, which may have read the whole stream.
const REST_FACTOR: u32 = 10;

/// The most aggregates that the status names.
const NAMED_AGGREGATES: usize = 100;

#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error(transparent)]
    Database(#[from] StoreError),
    #[error(transparent)]
    Stream(#[from] EraserError),
    #[error("the deletion of an erased row has yet to be published")]
    PendingDeletion,
}

/// The progress of a database's checks. A tenant keeps this while its file is closed. Clones share it.
#[derive(Clone, Default)]
pub(super) struct ErasureMemory(Arc<Mutex<Progress>>);

#[derive(Default)]
struct Progress {
    /// The generation of the connection on which the stream had no erased message.
    checked_on: Option<u64>,
    retry: Option<Retry>,
    returned: Option<Box<ReturnedMessages>>,
}

#[derive(Clone, Copy)]
struct Retry {
    generation: u64,
    at: Instant,
    backoff: Duration,
}

impl ErasureMemory {
    pub(super) fn is_check_due(&self, generation: u64) -> bool {
        self.delay(generation) == Some(Duration::ZERO)
    }

    /// The stream can be restored during a pause, while the connection stays up.
    pub(super) fn require_check(&self) {
        let mut progress = self.0.lock();
        progress.checked_on = None;
        progress.retry = None;
    }

    /// Returns the time until the next check, or `None` if the connection needs none.
    fn delay(&self, generation: u64) -> Option<Duration> {
        let progress = self.0.lock();
        let retry = progress.retry.filter(|retry| retry.generation == generation);
        let delay = retry.map_or(Duration::ZERO, |retry| retry.at.saturating_duration_since(Instant::now()));
        (progress.checked_on != Some(generation)).then_some(delay)
    }

    fn on_success(&self, generation: u64) {
        *self.0.lock() = Progress { checked_on: Some(generation), ..Progress::default() };
    }

    /// Returns whether this is the first failure on the connection.
    fn on_failure(&self, generation: u64, duration: Duration) -> bool {
        let mut progress = self.0.lock();
        let previous = progress.retry.filter(|retry| retry.generation == generation);
        let backoff = previous.map_or(MIN_RETRY_DELAY, |retry| MAX_RETRY_DELAY.min(2 * retry.backoff));
        let at = Instant::now() + backoff.max(REST_FACTOR * duration);
        progress.retry = Some(Retry { generation, at, backoff });
        previous.is_none()
    }

    fn show(&self, status: &SharedDatabaseStatus) {
        let returned = self.0.lock().returned.as_deref().cloned();
        status.update(|status| status.problems.erased_messages_returned = returned);
    }
}

/// The task of one open database.
pub(super) struct ErasureChecker {
    broker: Arc<JetStream>,
    context: DatabaseContext,
    subjects: Arc<SubjectRule>,
    memory: ErasureMemory,
}

impl ErasureChecker {
    pub(super) fn new(
        broker: Arc<JetStream>,
        context: DatabaseContext,
        config: &Config,
        source: &str,
        memory: ErasureMemory,
    ) -> Self {
        memory.show(&context.shared_status);
        let subjects = Arc::new(SubjectRule { template: config.relay.template(), source: source.into() });
        Self { broker, context, subjects, memory }
    }

    /// Follows the connection that has passed the gate. A change abandons the check, whose sequences may be outdated.
    pub(super) async fn run(self, mut connection: watch::Receiver<Option<u64>>) {
        loop {
            let generation = *connection.borrow_and_update();
            let work = async {
                if let Some(generation) = generation {
                    self.check_until_done(generation).await;
                }
                std::future::pending().await
            };
            let changed = tokio::select! {
                biased;
                changed = connection.changed() => changed,
                never = work => never,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    async fn check_until_done(&self, generation: u64) {
        while let Some(delay) = self.memory.delay(generation) {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            let started = Instant::now();
            // Few databases ever run the search, so no tenant's task should have the size of its future.
            match Box::pin(self.check()).await {
                Ok(()) => self.memory.on_success(generation),
                Err(error) => {
                    let is_first = self.memory.on_failure(generation, started.elapsed());
                    if is_first && !matches!(error, CheckError::PendingDeletion) {
                        let tenant = self.context.shared_status.tenant();
                        let error = chain(&error);
                        tracing::warn!(
                            tenant,
                            error,
                            "cannot make sure that the stream has no erased message; retrying"
                        );
                    }
                }
            }
            self.memory.show(&self.context.shared_status);
        }
    }

    async fn check(&self) -> Result<(), CheckError> {
        let read = |conn: &Connection| Ok((Erasures::read(conn)?, ERASURE_CHECK.get(conn)?));
        let (mut erasures, recorded) = self.context.store.read_for_monitoring(read).await?;
        if erasures.is_empty() {
            if recorded.is_some() {
                self.context.writer.write(JobKind::Erase, stream::end_checks).await?;
            }
            return Ok(());
        }
        let safe_before = recorded.as_ref().and_then(ErasureCheck::safe_before);
        let earlier = recorded.as_ref().and_then(|check| check.sentinel.as_ref());
        let (newest, has_sentinel) = self.broker.read_sentinel(earlier.filter(|_| safe_before.is_some())).await?;
        if let Some(before) = safe_before
            && has_sentinel
        {
            erasures.skip_before(before);
        }
        if let Some(found) = self.find(erasures).await? {
            return self.delete(found).await;
        }
        if recorded.is_none() || earlier != newest.as_ref() {
            self.context.writer.write(JobKind::Erase, move |tx| stream::record_absence(tx, newest.clone())).await?;
        }
        Ok(())
    }

    /// Returns `None` if the stream has no message of these erasures.
    async fn find(&self, erasures: Erasures) -> Result<Option<FoundMessages>, CheckError> {
        if erasures.is_empty() {
            return Ok(None);
        }
        let aggregates = Arc::new(erasures.aggregates());
        let searched = aggregates.clone();
        let subjects = self.subjects.clone();
        let read = move |conn: &Connection| Ok(Publications::read(conn, &searched)?.filters(&searched, &subjects));
        let search = MessageSearch {
            stream: self.broker.stream(),
            source: self.subjects.source.clone(),
            aggregates,
            filters: self.context.store.read_for_monitoring(read).await?,
            erasures: Some(Arc::new(erasures)),
            ..MessageSearch::default()
        };
        let found = self.broker.find(search).await?;
        Ok(found.filter(|found| !found.messages.is_empty()))
    }

    async fn delete(&self, mut found: FoundMessages) -> Result<(), CheckError> {
        let DatabaseContext { writer, clock, shared_status, .. } = &self.context;
        let now = clock.now();
        writer.write(JobKind::Erase, move |tx| stream::begin_repetition(tx, now)).await?;
        let mut is_complete = true;
        for (aggregate, message) in std::mem::take(&mut found.last_deletions) {
            let stream_seq = message.stream_seq;
            let keep = move |tx: &Transaction<'_>| stream::keep_deletion(tx, &aggregate, &message);
            if writer.write(JobKind::Erase, keep).await? == RestoredDeletion::KeepForNow {
                found.messages.remove(&stream_seq);
                is_complete = false;
            }
        }
        let name = found.stream.clone();
        let named = found.aggregates.iter().take(NAMED_AGGREGATES).cloned();
        let aggregates = named.map(|aggregate| AggregateName(aggregate).to_string()).collect();
        let deleted = self.broker.delete(found).await;
        let returned = deleted.error.as_ref().map(|error| ReturnedMessages { aggregates, error: error.to_string() });
        self.memory.0.lock().returned = returned.map(Box::new);
        let messages = deleted.count;
        if messages > 0 {
            let tenant = shared_status.tenant();
            tracing::warn!(tenant, stream = name, messages, "deleted erased messages that the stream had again");
            let record = move |tx: &Transaction<'_>| stream::record_repetition(tx, &name, messages);
            writer.write(JobKind::Erase, record).await?;
        }
        match deleted.error {
            Some(error) => Err(error.into()),
            None if is_complete => Ok(()),
            None => Err(CheckError::PendingDeletion),
        }
    }
}
