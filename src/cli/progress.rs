//! Progress reporting for long-running commands.
//!
//! Progress goes to standard error, so that standard output can be piped. A terminal gets a progress bar. Otherwise
//! nothing is printed, or an occasional line if [`Progress::or_lines`] is used.

use std::cell::Cell;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::cli::context::Context;
use crate::cli::render;

/// Work of at least this many steps is announced with a line before the first step.
const ANNOUNCE_THRESHOLD: u64 = 10_000;

/// The interval between lines doubles from `FIRST_INTERVAL` up to `MAX_INTERVAL`.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// A progress indicator that is cleared when dropped.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    bar: ProgressBar,
    lines: Option<LineReporter>,
    /// A command for all tenants has one indicator for them all, and none for each file.
    is_silent: bool,
}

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
        let done = bar.position();
        let total = bar.length().unwrap_or_default();
        let line = format!("{}: {done} of {} {} {}", self.label, total.max(done), self.unit, bar.message());
        render::stderr(line.trim_end());
    }
}

impl Progress {
    /// Creates a bar for `total` steps, counted in `unit`, such as `rows`.
    pub(super) fn bar(context: &Context, label: &str, total: u64, unit: &str) -> Self {
        let style =
            format!("{label} {{bar:30}} {{human_pos}}/{{human_len}} {unit}, {{per_sec:.0}}, {{eta}} left {{msg}}");
        Self::with_template(context, Some(total), &style)
    }

    /// Creates a spinner for work of unknown length, such as a long SQL statement.
    pub(super) fn spinner(context: &Context, label: &str) -> Self {
        let spinner = Self::with_template(context, None, &format!("{label} {{spinner}} {{elapsed}} {{msg}}"));
        if !spinner.bar.is_hidden() {
            spinner.bar.enable_steady_tick(Duration::from_millis(200));
        }
        spinner
    }

    fn with_template(context: &Context, total: Option<u64>, template: &str) -> Self {
        // Nothing is drawn if standard error is not a terminal.
        let is_silent = context.is_one_of_many();
        let target = if is_silent { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr_with_hz(10) };
        let bar = ProgressBar::with_draw_target(total, target);
        // An invalid template falls back to the default style instead of failing the command.
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        Self { bar, lines: None, is_silent }
    }

    /// Prints occasional lines if standard error is not a terminal.
    pub(super) fn or_lines(mut self, label: &'static str, unit: &'static str) -> Self {
        if self.bar.is_hidden() && !self.is_silent {
            let lines = LineReporter { label, unit, due: Cell::new(FIRST_INTERVAL) };
            if self.bar.length() >= Some(ANNOUNCE_THRESHOLD) {
                lines.print(&self.bar);
            }
            self.lines = Some(lines);
        }
        self
    }

    pub(super) fn advance(&self, steps: u64) {
        self.bar.inc(steps);
        if let Some(lines) = self.lines.as_ref().filter(|lines| lines.is_due(self.bar.elapsed())) {
            lines.print(&self.bar);
        }
    }

    /// Sets the text that follows the counters.
    pub(super) fn set_message(&self, message: String) {
        self.bar.set_message(message);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::LoadOptions;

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
        let options = LoadOptions { text: Some("[database]\npath = 'app.db'".into()), ..LoadOptions::default() };
        let context = Context::load_quietly(&options).unwrap();
        let bar = Progress::bar(&context, "verify", 3, "rows");
        bar.advance(2);
        bar.set_message("1 missing".into());
        assert_eq!(bar.bar.position(), 2);
        Progress::spinner(&context, "copy").set_message("half".into());
    }
}
