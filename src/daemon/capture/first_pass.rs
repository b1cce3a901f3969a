//! Delays the message that the daemon has started until every change gets an event.

use std::time::Duration;

use tokio::time::Instant;

use crate::control::Services;
use crate::status::document::Status;
use crate::telemetry::shared_status::CaptureLog;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Returns whether the external capture of this daemon has yet to begin.
pub(in crate::daemon) fn is_pending(services: &Services) -> bool {
    services.database.status.update(|status| CaptureLog::is_beginning(status.capture_log.as_ref(), status.relay_role))
}

/// Waits until the external capture has begun, and logs the progress meanwhile.
pub(in crate::daemon) async fn wait(services: &Services) {
    let mut report_at = Instant::now();
    while is_pending(services) {
        if report_at <= Instant::now() {
            report_at = Instant::now() + PROGRESS_INTERVAL;
            let status = services.status().await.ok();
            let progress = status.as_ref().and_then(Status::first_pass_progress);
            tracing::info!(progress, "{}", CaptureLog::FIRST_PASS);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
