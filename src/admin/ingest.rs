//! What comes in by HTTP, on its way to the writer: an open edge, so it passes a gate.
//!
//! Invariants: every job carries its permits, so what waits at the writer is bounded in number and in bytes · a job whose
//! asker is gone is not run · once closed nothing new is taken, and what was taken is answered.

use std::sync::Arc;
use std::time::Duration;

use rusqlite::{Connection, Transaction};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::database::current::CurrentStore;
use crate::database::writer::{Kind, Writer};
use crate::limits;
use outboxd_core::outbox::submit::SubjectRule;
use outboxd_core::sqlite::error::StoreError;
use outboxd_core::subject::Template;

/// Bytes of a body that are counted against [`limits::HTTP_HELD`] until this is dropped.
pub type Reserved = OwnedSemaphorePermit;

/// Why something could not be written.
#[derive(Debug, thiserror::Error)]
pub enum IngestError {
    /// Too much waits at the writer.
    #[error("too many requests wait for the database")]
    Busy,
    #[error("the daemon is stopping")]
    Closed,
    /// Not known whether it was written: it may be under way.
    #[error("not confirmed within {} s", .0.as_secs())]
    Late(Duration),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// How long a request waits for its turn at the writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// Not at all: it is told to come again.
    None,
    /// A stream waits, and its producer with it.
    Some,
}

/// The way in. Cheap to clone.
#[derive(Clone)]
pub struct Ingest {
    store: CurrentStore,
    writer: Writer,
    turns: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
    closing: CancellationToken,
    patience: Duration,
    subject_rule: watch::Sender<Option<Arc<SubjectRule>>>,
}

impl Ingest {
    pub fn new(store: impl Into<CurrentStore>, writer: Writer) -> Self {
        Self {
            store: store.into(),
            writer,
            turns: Arc::new(Semaphore::new(limits::WRITER_GATE)),
            bytes: Arc::new(Semaphore::new(limits::HTTP_HELD)),
            closing: CancellationToken::new(),
            patience: limits::HTTP_COMMIT,
            subject_rule: watch::Sender::new(None),
        }
    }

    /// Sets how the relay derives subjects, so that events with an oversized subject can be rejected.
    pub fn set_subject_rule(&self, template: Template, source: &str) {
        self.subject_rule.send_replace(Some(Arc::new(SubjectRule { template, source: source.to_owned() })));
    }

    pub fn subject_rule(&self) -> Option<Arc<SubjectRule>> {
        self.subject_rule.borrow().clone()
    }

    /// The source of this database; empty before [`set_subject_rule`](Self::set_subject_rule).
    pub fn source(&self) -> String {
        self.subject_rule().map(|rule| rule.source.clone()).unwrap_or_default()
    }

    /// Counts bytes that are about to be held; `None` where too many are.
    pub fn hold(&self, bytes: usize) -> Option<Reserved> {
        self.bytes.clone().try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()
    }

    /// Reads on a reading connection.
    ///
    /// # Errors
    /// [`IngestError::Late`], and those of the job.
    pub async fn read<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Connection) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, IngestError> {
        within(self.patience, self.store.get()?.read(job)).await
    }

    /// The same for those who only look, on a connection of their own.
    ///
    /// # Errors
    /// [`IngestError::Late`], and those of the job.
    pub async fn look<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Connection) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, IngestError> {
        within(self.patience, self.store.get()?.look(job)).await
    }

    /// Runs a job in the writer's next transaction and answers once its commit is on disk. `held` goes with the job.
    ///
    /// # Errors
    /// [`IngestError`]; where it is [`IngestError::Late`] the job may have been done.
    pub async fn write<T: Send + 'static>(
        &self,
        kind: Kind,
        held: Option<Reserved>,
        patience: Patience,
        mut job: impl FnMut(&Transaction<'_>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, IngestError> {
        self.check_available()?;
        let turn = self.turn(patience).await?;
        // `idle` waits only for turns that were taken before it.
        self.check_available()?;
        let job = move |tx: &Transaction<'_>| {
            let _with_it = (&turn, &held);
            job(tx)
        };
        within(self.patience, self.writer.write(kind, job)).await
    }

    async fn turn(&self, patience: Patience) -> Result<OwnedSemaphorePermit, IngestError> {
        if !self.is_open() {
            return Err(IngestError::Closed);
        }
        let turns = self.turns.clone();
        match patience {
            Patience::None => turns.try_acquire_owned().map_err(|_| IngestError::Busy),
            Patience::Some => {
                let turn = tokio::time::timeout(self.patience, turns.acquire_owned()).await;
                turn.map_err(|_| IngestError::Busy)?.map_err(|_| IngestError::Closed)
            }
        }
    }

    /// # Errors
    /// [`StoreError::Maintenance`] while the database is closed.
    pub fn check_available(&self) -> Result<(), StoreError> {
        self.store.get().map(drop)
    }

    /// Returns when everything that was taken so far is answered.
    pub async fn idle(&self) {
        let _ = self.turns.acquire_many(u32::try_from(limits::WRITER_GATE).unwrap_or(u32::MAX)).await;
    }

    pub fn is_open(&self) -> bool {
        !self.closing.is_cancelled()
    }

    /// Returns once nothing new is taken.
    pub async fn closing(&self) {
        self.closing.cancelled().await;
    }

    /// Takes nothing new, and returns when everything that was taken is answered.
    pub async fn close(&self) {
        self.closing.cancel();
        let all = u32::try_from(limits::WRITER_GATE).unwrap_or(u32::MAX);
        // an error here means that it was closed before
        if let Ok(all) = self.turns.acquire_many(all).await {
            all.forget();
            self.turns.close();
        }
    }
}

#[cfg(test)]
impl Ingest {
    /// Another time than [`limits::HTTP_COMMIT`] to wait for a commit.
    pub fn patient_for(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Requests that wait at the writer or are being written.
    pub fn under_way(&self) -> usize {
        limits::WRITER_GATE.saturating_sub(self.turns.available_permits())
    }
}

async fn within<T>(bound: Duration, work: impl Future<Output = Result<T, StoreError>>) -> Result<T, IngestError> {
    let answer = tokio::time::timeout(bound, work).await.map_err(|_| IngestError::Late(bound))?;
    answer.map_err(IngestError::Store)
}
