//! Suppresses repeated log lines, so that a recurring error cannot fill the disk.
//!
//! Lines count as repeats if they have the same call site, message, webhook and cause, ignoring digits in the cause,
//! other fields and the tenant's name in a path. The first [`BURST`] lines in each [`WINDOW`] are written and the rest
//! are counted. [`flush`] logs the counts.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::telemetry::journal::EventFields;

/// The number of identical lines that are written before suppression starts.
const BURST: u64 = 5;
/// How long repeats are counted before they are summarized.
const WINDOW: Duration = Duration::from_secs(30);
/// The number of distinct lines that are tracked at once. Further lines are never suppressed.
const MAX_TRACKED: usize = 256;

/// The fields that describe a cause, as opposed to a row or a duration.
const CAUSE_FIELDS: [&str; 4] = ["error", "reason", "why", "cause"];

/// A layer that suppresses repeated lines. The program must call [`flush`] periodically.
#[derive(Debug)]
pub(super) struct RepeatFilter;

#[derive(Debug)]
struct Repetition {
    since: Instant,
    lines: u64,
    level: Level,
    text: String,
}

static REPETITIONS: LazyLock<Mutex<HashMap<u64, Repetition>>> = LazyLock::new(Mutex::default);

impl<S: Subscriber> Layer<S> for RepeatFilter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let level = *event.metadata().level();
        // Debug and trace output is never suppressed.
        if level > Level::INFO {
            return true;
        }
        let mut recorded = EventFields::default();
        event.record(&mut recorded);
        let field = |wanted: &str| recorded.fields.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value);
        let tenant = field("tenant").map(|name| format!("/{name}"));
        let webhook = field("webhook").cloned();
        let causes =
            recorded.fields.into_iter().filter(|(name, _)| CAUSE_FIELDS.contains(name)).map(|(_, value)| value);
        let mut text = std::iter::once(recorded.message).chain(causes).collect::<Vec<_>>().join(": ");
        if let Some((before, after)) = tenant.and_then(|tenant| text.rsplit_once(&tenant)) {
            text = format!("{before}/{{tenant}}{after}");
        }
        let mut hasher = DefaultHasher::new();
        event.metadata().callsite().hash(&mut hasher);
        // Ignore digits, because sizes, IDs and times differ from line to line.
        text.chars().filter(|c| !c.is_ascii_digit()).for_each(|c| c.hash(&mut hasher));
        if let Some(webhook) = webhook {
            webhook.hash(&mut hasher);
            text += &format!(" (webhook {webhook})");
        }
        admit(&mut REPETITIONS.lock(), hasher.finish(), level, text, Instant::now())
    }
}

/// Counts a line and returns whether it should be written.
fn admit(tracked: &mut HashMap<u64, Repetition>, key: u64, level: Level, text: String, now: Instant) -> bool {
    if let Some(entry) = tracked.get_mut(&key) {
        entry.lines += 1;
        return entry.lines <= BURST;
    }
    if tracked.len() < MAX_TRACKED {
        tracked.insert(key, Repetition { since: now, lines: 1, level, text });
    }
    true
}

/// Removes the entries whose window has ended, or all entries, and returns those with suppressed lines.
fn take_expired(tracked: &mut HashMap<u64, Repetition>, all: bool, now: Instant) -> Vec<Repetition> {
    let expired = tracked.extract_if(|_, entry| all || now - entry.since >= WINDOW);
    expired.map(|(_, entry)| entry).filter(|entry| entry.lines > BURST).collect()
}

/// Logs a summary for each window that has ended. Pass `all` at exit to include the open windows.
pub(crate) fn flush(all: bool) {
    let expired = take_expired(&mut REPETITIONS.lock(), all, Instant::now());
    for Repetition { since, lines, level, text } in expired {
        let times = lines - BURST;
        let seconds = since.elapsed().as_secs();
        match level {
            Level::ERROR => tracing::error!(times, seconds, again = text, "repeated log lines were suppressed"),
            Level::WARN => tracing::warn!(times, seconds, again = text, "repeated log lines were suppressed"),
            _ => tracing::info!(times, seconds, again = text, "repeated log lines were suppressed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tracing_subscriber::layer::SubscriberExt;

    /// A layer that counts the lines that pass the filter.
    struct LineCounter(Arc<AtomicUsize>);

    impl<S: Subscriber> Layer<S> for LineCounter {
        fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn written(log: impl FnOnce()) -> usize {
        let lines = Arc::new(AtomicUsize::new(0));
        let subscriber = tracing_subscriber::registry().with(LineCounter(lines.clone())).with(RepeatFilter);
        tracing::subscriber::with_default(subscriber, log);
        lines.load(Ordering::Relaxed)
    }

    #[test]
    fn lines_with_the_same_cause_are_suppressed_after_a_burst() {
        let lines = written(|| {
            for seq in 0..1_000 {
                let reason = format!("too large: {} bytes", 70_000 + seq);
                tracing::warn!(seq, reason, "event failed");
            }
        });
        assert_eq!(lines, BURST as usize);
        // Other causes and call sites are counted separately, and debug lines are not counted.
        let lines = written(|| {
            for n in 0..100 {
                tracing::debug!(n, "detail");
            }
            tracing::warn!(reason = "an illegal header", "event failed");
            tracing::warn!(reason = "an illegal subject", "event failed");
        });
        assert_eq!(lines, 102);
    }

    #[test]
    fn each_webhook_has_its_own_burst() {
        let lines = written(|| {
            for webhook in ["crm1", "crm2"].repeat(20) {
                tracing::warn!(webhook, reason = "HTTP 422", "the webhook rejected an event");
            }
        });
        assert_eq!(lines, 2 * BURST as usize);
    }

    #[test]
    fn same_error_in_the_files_of_many_tenants_is_suppressed() {
        let lines = written(|| {
            for tenant in ('a'..='z').map(|letter| format!("shop-{letter}")) {
                tracing::warn!(tenant, error = format!("/srv/{tenant}.db: the disk is full"), "cannot write");
            }
        });
        assert_eq!(lines, BURST as usize);
    }

    #[test]
    fn count_is_reported_when_the_window_ends() {
        let mut tracked = HashMap::new();
        let start = Instant::now();
        let mut written = 0;
        for _ in 0..100 {
            if admit(&mut tracked, 1, Level::WARN, "full".into(), start) {
                written += 1;
            }
        }
        assert_eq!(written, BURST);
        assert!(admit(&mut tracked, 2, Level::WARN, "once".into(), start));
        assert!(take_expired(&mut tracked, false, start).is_empty());
        let expired = take_expired(&mut tracked, false, start + WINDOW);
        assert_eq!(expired.iter().map(|entry| (entry.lines, entry.text.as_str())).collect::<Vec<_>>(), [(100, "full")]);
        assert!(tracked.is_empty() && admit(&mut tracked, 1, Level::WARN, "full".into(), start + WINDOW));
    }
}
