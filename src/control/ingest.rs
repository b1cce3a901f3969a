//! Admission control between HTTP requests and the database writer.
//!
//! The writer's mailbox is unbounded and HTTP clients can send any number of requests, so [`Ingest`] limits them with
//! semaphores.
//!
//! - Every job carries its permits, which bounds both the number and the size of the jobs waiting for the writer.
//! - A job whose caller has gone away is not run.
//! - After [`Ingest::close`], new jobs are rejected and accepted jobs still get their reply.

use std::sync::Arc;
use std::time::Duration;

use rusqlite::{Connection, Transaction};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::database::current_store::CurrentStore;
use crate::database::pool::Store;
use crate::database::writer::{JobKind, Writer};
use crate::limits;
use outboxd_event::jetstream::subject::SubjectTemplate;
use outboxd_store::outbox::submit::SubjectRule;
use outboxd_store::sqlite::error::StoreError;

/// A permit that counts the bytes of a request body against [`limits::HTTP_BUFFERED_BYTES`] until it is dropped.
pub(crate) type BytesPermit = OwnedSemaphorePermit;

/// An error from an [`Ingest`] operation.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IngestError {
    /// Too many jobs are waiting for the writer.
    #[error("too many requests are waiting for the database")]
    Busy,
    #[error("the daemon is stopping")]
    Closed,
    /// The job did not finish in time. A write may have been committed, or may still be.
    #[error("not confirmed within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// What a write does when no permit is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenBusy {
    /// Fail immediately, so that the client retries later.
    Reject,
    /// Wait for a permit. This applies backpressure to a streaming request.
    Wait,
}

/// The handle through which HTTP requests access the database. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Ingest {
    store: CurrentStore,
    writer: Writer,
    permits: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
    closing: CancellationToken,
    timeout: Duration,
    source: watch::Sender<String>,
    subject_rule: watch::Sender<Option<Arc<SubjectRule>>>,
}

impl Ingest {
    pub(crate) fn new(store: impl Into<CurrentStore>, writer: Writer) -> Self {
        Self {
            store: store.into(),
            writer,
            permits: Arc::new(Semaphore::new(limits::WRITER_PERMITS)),
            bytes: Arc::new(Semaphore::new(limits::HTTP_BUFFERED_BYTES)),
            closing: CancellationToken::new(),
            timeout: limits::HTTP_COMMIT_TIMEOUT,
            source: watch::Sender::default(),
            subject_rule: watch::Sender::new(None),
        }
    }

    /// Returns a handle for one tenant's file, which shares the limit on buffered bytes and is closed with this one.
    ///
    /// It has its own permits, so that a locked file cannot use up those of the others.
    pub(crate) fn for_tenant(&self, store: impl Into<CurrentStore>, writer: Writer) -> Self {
        Self { bytes: self.bytes.clone(), closing: self.closing.child_token(), ..Self::new(store, writer) }
    }

    /// Sets the source name of this database.
    pub(crate) fn set_source(&self, source: &str) {
        self.source.send_replace(source.to_owned());
    }

    /// Sets the source and how the relay derives subjects, so that events with an oversized subject can be rejected.
    pub(crate) fn set_subject_rule(&self, template: SubjectTemplate, source: &str) {
        self.set_source(source);
        self.subject_rule.send_replace(Some(Arc::new(SubjectRule { template, source: source.to_owned() })));
    }

    pub(crate) fn subject_rule(&self) -> Option<Arc<SubjectRule>> {
        self.subject_rule.borrow().clone()
    }

    /// Returns the source name of this database. Empty until it has been set.
    pub(crate) fn source(&self) -> String {
        self.source.borrow().clone()
    }

    /// Reserves memory for a request body. Returns `None` if that would exceed the limit.
    pub(crate) fn reserve_bytes(&self, bytes: usize) -> Option<BytesPermit> {
        self.bytes.clone().try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()
    }

    /// Runs `job` on a read connection.
    ///
    /// # Errors
    /// Returns [`IngestError::Timeout`] or the error of the job.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Connection) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, IngestError> {
        timeout_after(self.timeout, self.store.get()?.read(job)).await
    }

    /// Like [`read`](Self::read), but uses the connections reserved for monitoring.
    ///
    /// # Errors
    /// Returns [`IngestError::Timeout`] or the error of the job.
    pub(crate) async fn read_for_monitoring<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Connection) -> Result<T, StoreError> + Clone + Send + 'static,
    ) -> Result<T, IngestError> {
        timeout_after(self.timeout, self.store.get()?.read_for_monitoring(job)).await
    }

    /// Runs `job` in the writer's next transaction and returns once the commit is durable. `reserved` is released with
    /// the job.
    ///
    /// # Errors
    /// See [`IngestError`]. After [`IngestError::Timeout`], the job may still have been committed.
    pub(crate) async fn write<T: Send + 'static>(
        &self,
        kind: JobKind,
        reserved: Option<BytesPermit>,
        when_busy: WhenBusy,
        mut job: impl FnMut(&Transaction<'_>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, IngestError> {
        self.store.get()?;
        let permit = self.acquire_permit(when_busy).await?;
        // Check again, because `wait_idle` waits only for permits that were acquired before it was called.
        self.store.get()?;
        let job = move |tx: &Transaction<'_>| {
            let _permits = (&permit, &reserved);
            job(tx)
        };
        timeout_after(self.timeout, self.writer.write(kind, job)).await
    }

    async fn acquire_permit(&self, when_busy: WhenBusy) -> Result<OwnedSemaphorePermit, IngestError> {
        if !self.is_open() {
            return Err(IngestError::Closed);
        }
        let permits = self.permits.clone();
        match when_busy {
            WhenBusy::Reject => permits.try_acquire_owned().map_err(|_| IngestError::Busy),
            WhenBusy::Wait => {
                let permit = tokio::time::timeout(self.timeout, permits.acquire_owned()).await;
                permit.map_err(|_| IngestError::Busy)?.map_err(|_| IngestError::Closed)
            }
        }
    }

    /// Returns the store, for work that takes longer than a request may wait.
    ///
    /// # Errors
    /// Returns [`StoreError::Maintenance`] while the database is closed for maintenance.
    pub(crate) fn store(&self) -> Result<Store, StoreError> {
        self.store.get()
    }

    /// Waits until all jobs accepted so far have finished.
    pub(crate) async fn wait_idle(&self) {
        let _ = self.permits.acquire_many(u32::try_from(limits::WRITER_PERMITS).unwrap_or(u32::MAX)).await;
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.closing.is_cancelled()
    }

    /// Completes when [`close`](Self::close) has been called.
    pub(crate) async fn closing(&self) {
        self.closing.cancelled().await;
    }

    /// Rejects new jobs and waits until the accepted ones have finished.
    pub(crate) async fn close(&self) {
        self.closing.cancel();
        let all = u32::try_from(limits::WRITER_PERMITS).unwrap_or(u32::MAX);
        // An error means that the semaphore is already closed.
        if let Ok(all) = self.permits.acquire_many(all).await {
            all.forget();
            self.permits.close();
        }
    }
}

#[cfg(test)]
impl Ingest {
    /// Replaces the default timeout of [`limits::HTTP_COMMIT_TIMEOUT`].
    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns the number of jobs that are queued or running.
    pub(crate) fn in_flight(&self) -> usize {
        limits::WRITER_PERMITS.saturating_sub(self.permits.available_permits())
    }
}

async fn timeout_after<T>(
    timeout: Duration,
    work: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, IngestError> {
    let result = tokio::time::timeout(timeout, work).await.map_err(|_| IngestError::Timeout(timeout))?;
    result.map_err(IngestError::Store)
}
