//! Runs an [`Application`] in a background thread that commits events until it is stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::LabError;
use crate::application::{Application, EventGenerator};
use crate::background::BackgroundThread;

/// A running producer. Dropping it stops it.
#[derive(Debug)]
pub struct Producer {
    committed: Arc<AtomicUsize>,
    thread: BackgroundThread<Result<Vec<Duration>, LabError>>,
}

impl Producer {
    /// Starts committing `batch_size` events per transaction, one transaction per `interval`. If a transaction takes
    /// longer than that, the next one starts immediately.
    pub fn start(
        mut application: Application,
        mut events: EventGenerator,
        batch_size: usize,
        interval: Duration,
    ) -> Self {
        let committed = Arc::new(AtomicUsize::new(0));
        let written = committed.clone();
        let thread = BackgroundThread::spawn(move |stopped| {
            let mut durations = Vec::new();
            let mut next = Instant::now();
            while !stopped.load(Ordering::Relaxed) {
                durations.push(application.commit(&events.take(batch_size))?.elapsed);
                written.fetch_add(batch_size, Ordering::Relaxed);
                next = (next + interval).max(Instant::now());
                std::thread::sleep(next.saturating_duration_since(Instant::now()));
            }
            durations.sort_unstable();
            Ok(durations)
        });
        Self { committed, thread }
    }

    /// Returns the number of events committed so far.
    pub fn committed(&self) -> usize {
        self.committed.load(Ordering::Relaxed)
    }

    /// Stops after the current transaction and returns the number of events committed.
    pub fn stop(self) -> Result<usize, LabError> {
        let committed = self.committed.clone();
        self.stop_timed().map(|_| committed.load(Ordering::Relaxed))
    }

    /// Stops after the current transaction and returns the sorted durations of all transactions.
    pub(crate) fn stop_timed(mut self) -> Result<Vec<Duration>, LabError> {
        self.thread.stop().unwrap_or_else(|| Err(LabError::failed("a producer panicked")))
    }
}
