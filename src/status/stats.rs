//! Reads database statistics for the status and the metrics, and checks for `/readyz` that the database can be read.
//!
//! The cost of counting published rows grows with the history. For a large outbox, the daemon therefore caches that count
//! for 100 times as long as it took to compute, up to one minute.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rusqlite::Connection;
use tokio::time::Instant;

use crate::database::current_store::CurrentStore;
use crate::ports::Clock;
use outboxd_admin::reports::statistics::{self, CountsCache, DatabaseStats};
use outboxd_store::sqlite::error::Result;

/// Reads the database statistics on a read connection.
pub(crate) type StatsReader = Arc<dyn Fn() -> BoxFuture<'static, Result<DatabaseStats>> + Send + Sync>;

/// Checks that the database can be read.
pub(crate) type ReadCheck = Arc<dyn Fn() -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// The maximum age of the cached count of published rows.
const MAX_CACHE_AGE: Duration = Duration::from_secs(60);

/// A count is cached for this multiple of its duration, which limits counting to 1% of a core.
const CACHE_COST_FACTOR: u32 = 100;

/// Returns a reader that uses the daemon's monitoring connections. `source` is the source name in effect.
pub(crate) fn reader(store: CurrentStore, source: String, clock: Arc<dyn Clock>) -> StatsReader {
    let cache = Arc::new(CachedCount::default());
    let counts = Arc::new(Mutex::new(CountsCache::default()));
    Arc::new(move || {
        let store = store.clone();
        let cache = cache.clone();
        let counts = counts.clone();
        let source = source.clone();
        let now = clock.now();
        Box::pin(async move {
            let store = store.get()?;
            let path = store.path().to_path_buf();
            let read = move |conn: &_| {
                DatabaseStats::read(conn, &path, now, &mut counts.lock(), || count_published(conn, &cache))
            };
            let mut stats = store.read_for_monitoring(read).await?;
            stats.counts.source = source;
            Ok(stats)
        })
    })
}

/// Returns a check that uses the read connections, because slow counts may occupy those for monitoring.
pub(crate) fn read_check(store: CurrentStore) -> ReadCheck {
    Arc::new(move || {
        let store = store.get();
        Box::pin(async move {
            let store = store?;
            store.ensure_no_fatal_error()?;
            store.check(statistics::check_readable).await
        })
    })
}

/// A small outbox is counted every time. Its count is slow only if the machine is busy, which is no reason to cache it.
fn count_published(conn: &Connection, cache: &CachedCount) -> Result<u64> {
    let count = || statistics::count_published(conn);
    if statistics::is_outbox_large(conn)? { cache.get(count) } else { count() }
}

/// An expensive count and its expiry time.
#[derive(Debug, Default)]
struct CachedCount(Mutex<Option<(Instant, u64)>>);

impl CachedCount {
    fn get(&self, count: impl FnOnce() -> Result<u64>) -> Result<u64> {
        let start = Instant::now();
        let cached = *self.0.lock();
        if let Some((_, value)) = cached.filter(|(until, _)| start < *until) {
            return Ok(value);
        }
        let value = count()?;
        let end = Instant::now();
        let expires_at = end + ((end - start) * CACHE_COST_FACTOR).min(MAX_CACHE_AGE);
        *self.0.lock() = Some((expires_at, value));
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cached_count_is_used_until_it_expires() {
        let cache = CachedCount::default();
        // With the clock paused, counting takes no time, so the result expires immediately.
        assert_eq!(cache.get(|| Ok(1)).unwrap(), 1);
        assert_eq!(cache.get(|| Ok(2)).unwrap(), 2);
        *cache.0.lock() = Some((Instant::now() + MAX_CACHE_AGE, 4));
        assert_eq!(cache.get(|| Ok(5)).unwrap(), 4);
        tokio::time::advance(MAX_CACHE_AGE).await;
        assert_eq!(cache.get(|| Ok(5)).unwrap(), 5);
    }

    #[test]
    fn only_a_large_outbox_uses_the_cached_count() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        outboxd_setup::init(&path, "plant-a", false).unwrap();
        let conn = Connection::open(&path).unwrap();
        let insert = |version: i64| {
            let sql = "INSERT INTO outbox_events
                (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json)
                VALUES ('e' || ?1, 'order', '1', ?1, 'order.changed', 1, '{}')";
            conn.execute(sql, [version]).unwrap();
        };
        let cache = CachedCount(Mutex::new(Some((Instant::now() + MAX_CACHE_AGE, 3))));
        insert(1);
        assert_eq!(count_published(&conn, &cache).unwrap(), 0);
        conn.execute("UPDATE sqlite_sequence SET seq = 1000000", []).unwrap();
        insert(2);
        assert_eq!(count_published(&conn, &cache).unwrap(), 3);
    }
}
