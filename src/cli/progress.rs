//! The progress of long work, on standard error so that the output can be piped: a bar on a terminal, and otherwise nothing or an
//! occasional line.

use std::cell::Cell;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::cli::render;

/// Work of at least this many steps is announced with a line before the first step.
const ANNOUNCED: u64 = 10_000;

/// The time between two lines doubles from the first value to the second.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
const LONGEST_INTERVAL: Duration = Duration::from_secs(30);

/// How far long work has come.
#[derive(Clone, Debug)]
pub(super) struct Progress(ProgressBar, Option<Lines>);

/// Progress for a log file.
#[derive(Clone, Debug)]
struct Lines {
    what: &'static str,
    unit: &'static str,
    /// When the next line is due, counted from the start.
    due: Cell<Duration>,
}

impl Lines {
    fn is_due(&self, elapsed: Duration) -> bool {
        let is_due = elapsed >= self.due.get();
        if is_due {
            self.due.set(elapsed + elapsed.min(LONGEST_INTERVAL));
        }
        is_due
    }

    fn print(&self, bar: &ProgressBar) {
        let (done, total) = (bar.position(), bar.length().unwrap_or_default());
        let line = format!("{}: {done} of {} {} {}", self.what, total.max(done), self.unit, bar.message());
        render::complain(line.trim_end());
    }
}

impl Progress {
    /// Work of `total` steps, such as `rows`.
    pub(super) fn of(what: &str, total: u64, unit: &str) -> Self {
        let style =
            format!("{what} {{bar:30}} {{human_pos}}/{{human_len}} {unit}, {{per_sec:.0}}, {{eta}} left {{msg}}");
        Self::shown(Some(total), &style)
    }

    /// Work of unknown length, such as one long statement of the database.
    pub(super) fn endless(what: &str) -> Self {
        let bar = Self::shown(None, &format!("{what} {{spinner}} {{elapsed}} {{msg}}"));
        bar.0.enable_steady_tick(Duration::from_millis(200));
        bar
    }

    fn shown(total: Option<u64>, template: &str) -> Self {
        // draws nothing where standard error is no terminal
        let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::stderr_with_hz(10));
        // a template that does not parse would cost the style, never the work
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        Self(bar, None)
    }

    /// Prints occasional lines if standard error is not a terminal.
    pub(super) fn or_lines(mut self, what: &'static str, unit: &'static str) -> Self {
        if self.0.is_hidden() {
            let lines = Lines { what, unit, due: Cell::new(FIRST_INTERVAL) };
            if self.0.length() >= Some(ANNOUNCED) {
                lines.print(&self.0);
            }
            self.1 = Some(lines);
        }
        self
    }

    pub(super) fn add(&self, steps: u64) {
        self.0.inc(steps);
        if let Some(lines) = self.1.as_ref().filter(|lines| lines.is_due(self.0.elapsed())) {
            lines.print(&self.0);
        }
    }

    /// What stands behind the figures, such as what was found so far.
    pub(super) fn say(&self, what: String) {
        self.0.set_message(what);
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
    fn lines_become_rarer() {
        let lines = Lines { what: "backfill", unit: "rows", due: Cell::new(FIRST_INTERVAL) };
        let printed: Vec<u64> = (0..130).filter(|second| lines.is_due(Duration::from_secs(*second))).collect();
        assert_eq!(printed, [1, 2, 4, 8, 16, 32, 62, 92, 122]);
    }

    #[test]
    fn both_kinds_have_a_style_that_parses() {
        for template in [
            "verify {bar:30} {human_pos}/{human_len} rows, {per_sec:.0}, {eta} left {msg}",
            "x {spinner} {elapsed} {msg}",
        ] {
            assert!(ProgressStyle::with_template(template).is_ok(), "{template}");
        }
        let bar = Progress::of("verify", 3, "rows");
        bar.add(2);
        bar.say("1 missing".into());
        assert_eq!(bar.0.position(), 2);
        Progress::endless("copy").say("half".into());
    }
}
