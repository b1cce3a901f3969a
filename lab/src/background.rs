//! A background thread with a stop flag.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

/// A running thread. Dropping the handle stops and joins it.
#[derive(Debug)]
pub(crate) struct BackgroundThread<T> {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<T>>,
}

impl<T> BackgroundThread<T> {
    /// Spawns a thread that runs `work`, which must return soon after its stop flag is set.
    pub(crate) fn spawn(work: impl FnOnce(&AtomicBool) -> T + Send + 'static) -> Self
    where
        T: Send + 'static,
    {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        Self { stop, thread: Some(std::thread::spawn(move || work(&stopped))) }
    }

    /// Stops and joins the thread. Returns `None` if it panicked or was already stopped.
    pub(crate) fn stop(&mut self) -> Option<T> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take()?.join().ok()
    }
}

impl<T> Drop for BackgroundThread<T> {
    fn drop(&mut self) {
        self.stop();
    }
}
