//! What only the database knows, for status, metrics and readiness: read by the daemon, or by a command from the file.
//!
//! The count of published rows is the one that grows with the history: it is kept for a hundred times of what it cost,
//! and never longer than a minute.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::admin::ReadFigures;
use crate::database::current::CurrentStore;
use crate::ports::Clock;
use outboxd_core::event::Millis;
use outboxd_core::outbox::figures::{self, Figures};
use outboxd_core::sqlite::direct;
use outboxd_core::sqlite::error::Result;

/// Oldest count of published rows that is shown.
const KEEP_MOST: Duration = Duration::from_secs(60);

/// A count may use one part in so many of a core.
const KEEP_TIMES: u32 = 100;

/// Reads through the reading connections of the daemon. `source` is the one in force.
pub fn reader(store: CurrentStore, source: String, clock: Arc<dyn Clock>) -> ReadFigures {
    let kept = Arc::new(Kept::default());
    Arc::new(move || {
        let (store, kept, source, now) = (store.clone(), kept.clone(), source.clone(), clock.now());
        Box::pin(async move {
            let store = store.get()?;
            let path = store.path().to_path_buf();
            let read = move |conn: &_| Figures::read(conn, &path, now, || kept.get(|| figures::published(conn)));
            let mut figures = store.look(read).await?;
            figures.counts.source = source;
            Ok(figures)
        })
    })
}

/// Reads the file at `path`, which no daemon serves.
pub fn from_file(path: &Path, now: Millis) -> Result<Figures> {
    direct::read(path, |conn| Figures::read(conn, path, now, || figures::published(conn)))
}

/// A count that is expensive, with the time until which it is good.
#[derive(Debug, Default)]
struct Kept(Mutex<Option<(Instant, u64)>>);

impl Kept {
    fn get(&self, count: impl FnOnce() -> Result<u64>) -> Result<u64> {
        let start = Instant::now();
        let known = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, value)) = known.filter(|(until, _)| start < *until) {
            return Ok(value);
        }
        let value = count()?;
        let end = Instant::now();
        let good_until = end + ((end - start) * KEEP_TIMES).min(KEEP_MOST);
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((good_until, value));
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_core::schema;

    #[tokio::test(start_paused = true)]
    async fn a_count_is_kept_for_a_hundred_times_its_cost_and_a_minute_at_most() {
        let kept = Kept::default();
        // under a paused clock counting costs nothing: it is done each time
        assert_eq!(kept.get(|| Ok(1)).unwrap(), 1);
        assert_eq!(kept.get(|| Ok(2)).unwrap(), 2);
        *kept.0.lock().unwrap() = Some((Instant::now() + KEEP_MOST, 4));
        assert_eq!(kept.get(|| Ok(5)).unwrap(), 4);
        tokio::time::advance(KEEP_MOST).await;
        assert_eq!(kept.get(|| Ok(5)).unwrap(), 5);
    }

    #[test]
    fn a_file_is_counted_without_a_daemon_and_a_missing_one_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let missing = from_file(&path, 0).unwrap_err();
        assert!(missing.to_string().contains("a.db"), "{missing}");
        schema::init(&path, "plant-a", false).unwrap();
        let Figures { counts, published, sizes, .. } = from_file(&path, 0).unwrap();
        assert_eq!((counts.source.as_str(), counts.outbox.pending, published), ("plant-a", 0, 0));
        assert!(sizes.bytes > 0);
    }
}
