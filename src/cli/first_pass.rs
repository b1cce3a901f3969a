//! Paces and reports the wait of a command for the first pass of an external capture.

use std::time::{Duration, Instant};

use crate::cli::render;
use crate::status::document::Status;
use crate::telemetry::shared_status::CaptureLog;

/// The limits of the pause between two requests for the status. The pause grows with the wait.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// A shorter wait prints nothing.
const FIRST_REPORT: Duration = Duration::from_secs(2);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct FirstPassWait {
    since: Instant,
    report_at: Instant,
}

impl FirstPassWait {
    pub(super) fn begin() -> Self {
        let since = Instant::now();
        Self { since, report_at: since + FIRST_REPORT }
    }

    /// Returns how long to pause before the next request, or `None` if the capture has begun. Prints the progress from
    /// time to time.
    pub(super) fn next_pause(&mut self, status: &Status) -> Option<Duration> {
        if !status.awaits_first_pass() {
            return None;
        }
        let now = Instant::now();
        if self.report_at <= now {
            self.report_at = now + REPORT_INTERVAL;
            let progress = status.first_pass_progress().map(|text| format!(" ({text})")).unwrap_or_default();
            render::stderr(&format!("outboxd: {}{progress}", CaptureLog::FIRST_PASS));
        }
        Some(((now - self.since) / 4).clamp(MIN_PAUSE, MAX_PAUSE))
    }
}
