//! Keeps a tenant's [`HeldFile`] until the next step of its wake takes it, and closes it if none does in time.
//!
//! The scheduler knows nothing of this. A step that finds no connection opens one.

use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::limits;
use outboxd_tenants::held::HeldFile;

static PERMITS: Semaphore = Semaphore::const_new(limits::HELD_FILES);

/// The place for one tenant's connection. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Handover(Arc<Mutex<Option<WaitingFile>>>);

struct WaitingFile {
    file: HeldFile,
    expires_at: Instant,
    _permit: SemaphorePermit<'static>,
}

impl Handover {
    /// Keeps the file, or closes it if too many are waiting. Call it on a blocking thread.
    pub(super) fn put(&self, file: HeldFile) {
        let Ok(_permit) = PERMITS.try_acquire() else { return };
        let expires_at = Instant::now() + limits::HELD_FILE_TIME;
        *self.0.blocking_lock() = Some(WaitingFile { file, expires_at, _permit });
        tokio::spawn(expire(Arc::downgrade(&self.0), expires_at));
    }

    pub(super) async fn take(&self) -> Option<HeldFile> {
        self.0.lock().await.take().map(|waiting| waiting.file)
    }

    pub(super) fn blocking_take(&self) -> Option<HeldFile> {
        self.0.blocking_lock().take().map(|waiting| waiting.file)
    }
}

async fn expire(place: Weak<Mutex<Option<WaitingFile>>>, at: Instant) {
    tokio::time::sleep_until(at).await;
    let Some(place) = place.upgrade() else { return };
    let mut place = place.lock_owned().await;
    if place.as_ref().is_some_and(|waiting| waiting.expires_at <= at) {
        // The place stays locked until the file is closed, because the next step could not claim the file before that.
        tokio::task::spawn_blocking(move || drop(place.take()));
    }
}
