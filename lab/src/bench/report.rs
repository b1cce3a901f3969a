//! Prints benchmark results as they become available. With `--json`, these functions print nothing.

use serde_json::Value;

use crate::bench::BenchContext;
use crate::print;

impl BenchContext<'_> {
    /// Prints the environment, with a warning for anything that invalidates the results.
    pub(super) fn print_environment(&self, environment: &Value) {
        let text = |name: &str| environment[name].as_str().unwrap_or("?").to_owned();
        let server = environment["nats_server"].as_str();
        let server = server.map(|version| format!(" · nats-server {version}, {}", text("server_words")));
        self.line(&format!(
            "outboxd {} ({} build){} · {} cores · files in {}",
            text("outboxd"),
            text("build"),
            server.unwrap_or_default(),
            environment["cores"],
            text("folder")
        ));
        if environment["build"] == "debug" {
            self.line("warning: this is a debug build; use `cargo run --release -- bench` for meaningful results");
        }
        if environment["folder_in_memory"] == true {
            self.line(
                "warning: the files are on an in-memory file system, where fsync is free; set TMPDIR to a directory \
                 on disk",
            );
        }
    }

    /// Prints the heading of a benchmark.
    pub(super) fn heading(&self, text: &str) {
        self.line(&format!("\n{text}"));
    }

    /// Prints the heading of a benchmark whose results depend on the server profile.
    pub(super) fn heading_with_profile(&self, text: &str) {
        self.heading(&format!("{text}, {}", self.options.server.description()));
    }

    /// Prints one result, aligned in columns.
    pub(super) fn row(&self, name: &str, value: &str, note: &str) {
        self.line(format!("  {name:<34}{value:>14}   {note}").trim_end());
    }

    /// Prints a result with its target and whether the target was met.
    pub(super) fn target_row(&self, name: &str, value: &str, target: &str, is_met: bool) {
        self.row(name, value, &format!("target: {target} ({})", if is_met { "met" } else { "MISSED" }));
    }

    fn line(&self, text: &str) {
        if !self.options.json {
            print(&format!("{text}\n"));
        }
    }
}

/// Formats a rate in events per second.
pub(super) fn format_rate(events: f64) -> String {
    format!("{} ev/s", format_thousands(events))
}

/// Rounds to an integer and adds thousands separators, as in "41,234".
pub(super) fn format_thousands(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (i, c) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            text.push(',');
        }
        text.push(c);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_are_grouped() {
        assert_eq!(format_thousands(0.4), "0");
        assert_eq!(format_thousands(999.0), "999");
        assert_eq!(format_thousands(41_234.4), "41,234");
        assert_eq!(format_thousands(1_000_000.0), "1,000,000");
    }
}
