//! Progress reporting for long-running commands.
//!
//! Progress goes to standard error, so that standard output can be piped. A terminal gets a progress bar. Otherwise
//! nothing is printed, or an occasional line if [`Progress::or_lines`] is used.

use std::cell::Cell;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::cli::render;

/// Work of at least this many steps is announced with a line before the first step.
const ANNOUNCE_THRESHOLD: u64 = 10_000;

/// The interval between lines doubles from `FIRST_INTERVAL` up to `MAX_INTERVAL`.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// A progress indicator that is cleared when dropped.
#[derive(Clone, Debug)]
pub(super) struct Progress(ProgressBar, Option<LineReporter>);

/// Reports progress as lines, for log files.
#[derive(Clone, Debug)]
struct LineReporter {
    label: &'static str,
    unit: &'static str,
    /// When the next line is due, counted from the start.
    due: Cell<Duration>,
}

impl LineReporter {
    fn is_due(&self, elapsed: Duration) -> bool {
        let is_due = elapsed >= self.due.get();
        if is_due {
            self.due.set(elapsed + elapsed.min(MAX_INTERVAL));
        }
        is_due
    }

    fn print(&self, bar: &ProgressBar) {
        let (done, total) = (bar.position(), bar.length().unwrap_or_default());
        let line = format!("{}: {done} of {} {} {}", self.label, total.max(done), self.unit, bar.message());
        render::stderr(line.trim_end());
    }
}

impl Progress {
    /// Creates a bar for `total` steps, counted in `unit`, such as `rows`.
    pub(super) fn bar(label: &str, total: u64, unit: &str) -> Self {
        let style =
            format!("{label} {{bar:30}} {{human_pos}}/{{human_len}} {unit}, {{per_sec:.0}}, {{eta}} left {{msg}}");
        Self::with_template(Some(total), &style)
    }

    /// Creates a spinner for work of unknown length, such as a long SQL statement.
    pub(super) fn spinner(label: &str) -> Self {
        let bar = Self::with_template(None, &format!("{label} {{spinner}} {{elapsed}} {{msg}}"));
        if !bar.0.is_hidden() {
            bar.0.enable_steady_tick(Duration::from_millis(200));
        }
        bar
    }

    fn with_template(total: Option<u64>, template: &str) -> Self {
        // Nothing is drawn if standard error is not a terminal. A command for all tenants has one bar for them all.
        let target =
            if render::is_recording() { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr_with_hz(10) };
        let bar = ProgressBar::with_draw_target(total, target);
        // An invalid template falls back to the default style instead of failing the command.
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        Self(bar, None)
    }

    /// Prints occasional lines if standard error is not a terminal.
    pub(super) fn or_lines(mut self, label: &'static str, unit: &'static str) -> Self {
        if self.0.is_hidden() && !render::is_recording() {
            let lines = LineReporter { label, unit, due: Cell::new(FIRST_INTERVAL) };
            if self.0.length() >= Some(ANNOUNCE_THRESHOLD) {
                lines.print(&self.0);
            }
            self.1 = Some(lines);
        }
        self
    }

    pub(super) fn advance(&self, steps: u64) {
        self.0.inc(steps);
        if let Some(lines) = self.1.as_ref().filter(|lines| lines.is_due(self.0.elapsed())) {
            lines.print(&self.0);
        }
    }

    /// Sets the text that follows the counters.
    pub(super) fn set_message(&self, message: String) {
        self.0.set_message(message);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_between_lines_grows() {
        let lines = LineReporter { label: "backfill", unit: "rows", due: Cell::new(FIRST_INTERVAL) };
        let printed: Vec<u64> = (0..130).filter(|second| lines.is_due(Duration::from_secs(*second))).collect();
        assert_eq!(printed, [1, 2, 4, 8, 16, 32, 62, 92, 122]);
    }

    #[test]
    fn bar_and_spinner_templates_parse() {
        for template in [
            "verify {bar:30} {human_pos}/{human_len} rows, {per_sec:.0}, {eta} left {msg}",
            "x {spinner} {elapsed} {msg}",
        ] {
            assert!(ProgressStyle::with_template(template).is_ok(), "{template}");
        }
        let bar = Progress::bar("verify", 3, "rows");
        bar.advance(2);
        bar.set_message("1 missing".into());
        assert_eq!(bar.0.position(), 2);
        Progress::spinner("copy").set_message("half".into());
    }
}
