//! Waits for conditions by polling, instead of sleeping for a fixed time.
//!
//! Every wait has a timeout, and its error includes the last observed state.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};

use crate::{LabError, ensure};

/// Bounds for the polling interval, which grows with the cost of a poll. Both are too short for a user to notice and
/// long enough not to occupy a core.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(300);

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Makes every wait in this process fail after Ctrl-C or SIGTERM, so that child processes and temporary directories are
/// cleaned up as the error propagates.
pub(crate) fn install_signal_handlers() {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
    let signals = runtime.block_on(async { (signal(SignalKind::interrupt()), signal(SignalKind::terminate())) });
    let (Ok(mut int), Ok(mut term)) = signals else { return };
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! { _ = int.recv() => (), _ = term.recv() => () }
        });
        INTERRUPTED.store(true, Ordering::Relaxed);
    });
}

/// Returns an error if Ctrl-C or SIGTERM was received. Call it in loops that do not wait.
pub(crate) fn check_interrupted() -> Result<(), LabError> {
    ensure(!INTERRUPTED.load(Ordering::Relaxed), || "interrupted")
}

/// Calls `poll` until it returns `Ok` or `timeout` expires. `poll` describes the current state in its `Err`.
pub fn until<T, E: Display>(
    what: impl Into<String>,
    timeout: Duration,
    mut poll: impl FnMut() -> Result<T, E>,
) -> Result<T, LabError> {
    let deadline = Instant::now() + timeout;
    loop {
        check_interrupted()?;
        let start = Instant::now();
        match poll() {
            Ok(value) => return Ok(value),
            // A slow poll that began in time has seen an old state.
            Err(last) if start >= deadline => {
                let what = what.into();
                let timeout = timeout.as_secs_f64();
                return Err(LabError::failed(format!(
                    "timed out after {timeout} s waiting for {what:?}; last seen: {last}"
                )));
            }
            // A poll may run a command. Sleep longer after expensive polls to leave the CPU to the process being waited
            // for.
            Err(_) => {
                let pause = (4 * start.elapsed()).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
                std::thread::sleep(pause.min(deadline.saturating_duration_since(Instant::now())));
            }
        }
    }
}

/// Calls `poll` until it has returned the same value for `stable_for`, and returns that value.
pub fn until_stable<T: PartialEq + Display>(
    what: impl Into<String>,
    stable_for: Duration,
    timeout: Duration,
    mut poll: impl FnMut() -> T,
) -> Result<T, LabError> {
    let mut last = poll();
    let mut since = Instant::now();
    until(what, timeout, || {
        let now = poll();
        if now != last {
            last = now;
            since = Instant::now();
        }
        ensure(since.elapsed() >= stable_for, || last.to_string())
    })?;
    Ok(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_reports_last_observed_state() {
        let mut polls = 0;
        let result = until("nine", Duration::from_millis(50), || {
            polls += 1;
            Err::<(), _>(format!("poll {polls}"))
        });
        let text = result.expect_err("the condition is never met").to_string();
        assert!(text.starts_with("timed out after 0.05 s waiting for \"nine\"; last seen: poll "), "{text}");
    }

    #[test]
    fn poll_that_outlasts_the_timeout_is_repeated() {
        let mut polls = 0;
        let found = until("the second poll", Duration::from_millis(200), || {
            polls += 1;
            // The first poll waits in vain for something else.
            until("never", Duration::from_millis(300), || ensure(polls == 2, || "the first poll"))
        });
        assert!(found.is_ok());
    }

    #[test]
    fn until_returns_polled_value() {
        let mut polls = 0;
        let found = until("the third poll", Duration::from_secs(5), || {
            polls += 1;
            if polls == 3 { Ok(polls) } else { Err(polls) }
        });
        assert_eq!(found.expect("the third poll succeeds"), 3);
    }

    #[test]
    fn stable_period_starts_at_last_change() {
        let mut polls = 0;
        let stable_for = Duration::from_millis(40);
        let stable = until_stable("a stable value", stable_for, Duration::from_secs(5), || {
            polls += 1;
            polls.min(5)
        });
        assert_eq!(stable.expect("the value stops at five"), 5);
        assert!(polls > 5, "{polls}");
    }
}
