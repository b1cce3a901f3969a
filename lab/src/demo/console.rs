//! Terminal output for the demo: section headings, steps and the summary table.
//!
//! On a terminal, a step shows a progress line that its result replaces, and colour is used unless `NO_COLOR` is set.
//! Otherwise each step prints one plain line. Write errors such as a closed pipe are ignored.

use std::fmt::Display;
use std::io::{IsTerminal, stdout};
use std::time::{Duration, Instant};

use crate::{LabError, print};

const BOLD: &str = "\x1b[1m";
const DIM: &str = "\x1b[2m";
const GREEN: &str = "\x1b[32m";
const RED: &str = "\x1b[31m";
const CYAN: &str = "\x1b[36m";

/// Shorter step durations are not shown.
const MIN_SHOWN_DURATION: Duration = Duration::from_millis(100);

/// The demo's output on stdout.
#[derive(Debug)]
pub(super) struct Console {
    is_terminal: bool,
    colour: bool,
    sections: usize,
}

impl Console {
    pub(super) fn new() -> Self {
        let is_terminal = stdout().is_terminal();
        let colour = is_terminal && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty());
        Self { is_terminal, colour, sections: 0 }
    }

    pub(super) fn title(&self, title: &str, subtitle: &str) {
        self.line(&format!("{}\n{}", self.paint(BOLD, title), self.paint(DIM, subtitle)));
    }

    /// Prints unstyled text, without trailing whitespace.
    pub(super) fn line(&self, text: &str) {
        let text: Vec<&str> = text.split('\n').map(str::trim_end).collect();
        print(&(text.join("\n") + "\n"));
    }

    pub(super) fn section(&mut self, heading: &str) {
        self.sections += 1;
        let number = self.sections.to_string();
        self.line(&format!("\n{}  {}", self.paint(CYAN, &number), self.paint(BOLD, heading)));
    }

    /// Runs `work` while showing `progress`, and then prints the line that `work` returns.
    pub(super) fn step<D: Display>(
        &self,
        progress: &str,
        work: impl FnOnce() -> Result<D, LabError>,
    ) -> Result<(), LabError> {
        if self.is_terminal {
            print(&format!("   {} {}", self.paint(DIM, "…"), self.paint(DIM, progress)));
        }
        let start = Instant::now();
        let result = work();
        if self.is_terminal {
            print("\r\x1b[2K");
        }
        match result {
            Ok(line) => {
                let elapsed = start.elapsed();
                let tail = if elapsed >= MIN_SHOWN_DURATION {
                    format!("  {:.1} s", elapsed.as_secs_f64())
                } else {
                    String::new()
                };
                self.line(&format!("   {} {line}{}", self.paint(GREEN, "✓"), self.paint(DIM, &tail)));
                Ok(())
            }
            Err(error) => {
                self.line(&format!("   {} {progress}", self.paint(RED, "✗")));
                Err(error)
            }
        }
    }

    /// Prints another program's output, indented and dimmed.
    pub(super) fn quote(&self, text: &str) {
        for line in text.lines().filter(|l| !l.trim().is_empty()) {
            self.line(&format!("     {}", self.paint(DIM, line.trim_end())));
        }
    }

    /// Prints a row of the summary table. `passed` is `None` for informational rows.
    pub(super) fn row(&self, name: &str, value: &str, passed: Option<bool>, note: &str) {
        let mark = match passed {
            Some(true) => self.paint(GREEN, "✓"),
            Some(false) => self.paint(RED, "✗"),
            None => " ".to_owned(),
        };
        let value = format!("{value:>12}");
        let value = if passed == Some(false) { self.paint(RED, &value) } else { self.paint(BOLD, &value) };
        self.line(&format!("   {mark} {name:<34}{value}   {}", self.paint(DIM, note)));
    }

    /// Prints the final line.
    pub(super) fn finish(&self, passed: bool, text: &str) {
        self.line(&format!("\n{}", self.paint(if passed { GREEN } else { RED }, text)));
    }

    fn paint(&self, code: &str, text: &str) -> String {
        if self.colour && !text.is_empty() { format!("{code}{text}\x1b[0m") } else { text.to_owned() }
    }
}
