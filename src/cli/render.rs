//! Output of the command line: text, tables and JSON.

use std::cell::RefCell;
use std::io::{self, IsTerminal, Write};

use comfy_table::{ColumnConstraint, ContentArrangement, Table, presets};
use serde::Serialize;
use serde_json::Value;

use crate::cli::error::{CliError, Exit};
pub use crate::telemetry::humanize::{bytes, duration};
use crate::telemetry::logging::is_bidi_control;

/// The minimum width of the last column, in characters.
const MIN_LAST_COLUMN_WIDTH: usize = 20;

/// A table with named columns. Every row has one value per column.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Listing {
    pub columns: Vec<&'static str>,
    pub rows: Vec<Vec<Value>>,
}

impl Listing {
    pub fn new(columns: &[&'static str]) -> Self {
        Self { columns: columns.to_vec(), rows: Vec::new() }
    }

    /// Builds a table from the fields of `rows` that are named in `columns`.
    pub fn from_rows(columns: &[&'static str], rows: &[impl Serialize]) -> Self {
        let mut listing = Self::new(columns);
        for row in rows {
            let fields = serde_json::json!(row);
            listing.push_row(columns.iter().map(|column| fields[*column].clone()).collect());
        }
        listing
    }

    /// Adds a row, which must have one value per column.
    pub fn push_row(&mut self, values: Vec<Value>) {
        debug_assert_eq!(values.len(), self.columns.len());
        self.rows.push(values);
    }

    /// Returns the rows as an array of objects keyed by column name.
    pub fn to_json(&self) -> Value {
        let object = |row: &Vec<Value>| self.columns.iter().copied().zip(row.iter().cloned()).collect::<Value>();
        self.rows.iter().map(object).collect()
    }

    /// Formats the rows as aligned columns, wrapped to `width` if it is given.
    pub fn to_table(&self, width: Option<u16>) -> String {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(self.columns.iter().map(|c| c.to_uppercase()));
        if let Some(width) = width {
            table.set_content_arrangement(ContentArrangement::Dynamic);
            table.set_width(width);
        }
        for row in &self.rows {
            table.add_row(row.iter().map(cell));
        }
        // An ID that spans two lines cannot be copied, so only the last column, which holds free text, is wrapped.
        let leading_columns = self.columns.len().saturating_sub(1);
        let widths = table.column_max_content_widths().into_iter().take(leading_columns);
        let fixed: usize = widths.map(|width| usize::from(width) + 2).sum();
        if width.is_some_and(|width| fixed + MIN_LAST_COLUMN_WIDTH <= usize::from(width)) {
            for column in table.column_iter_mut().take(leading_columns) {
                column.set_constraint(ColumnConstraint::ContentWidth);
            }
        }
        let trim_line = |line: &str| format!("{}\n", line.strip_prefix(' ').unwrap_or(line).trim_end());
        table.to_string().lines().map(trim_line).collect()
    }
}

/// Formats a value for a table cell. Strings are unquoted and escaped, arrays are joined with commas, and null is
/// empty.
pub fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => escape_control(text),
        Value::Array(values) => values.iter().map(cell).collect::<Vec<_>>().join(", "),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => escape_control(&value.to_string()),
    }
}

/// Escapes control and bidirectional formatting characters, so that event data cannot manipulate the terminal.
pub fn escape_control(text: &str) -> String {
    escaped(text, |_| false)
}

fn escaped(text: &str, is_kept: impl Fn(char) -> bool) -> String {
    let mut output = String::with_capacity(text.len());
    for c in text.chars() {
        let needs_escape = (c.is_control() || is_bidi_control(c)) && !is_kept(c);
        if needs_escape { output.extend(c.escape_default()) } else { output.push(c) }
    }
    output
}

/// Writes a list to standard output.
pub fn list(listing: &Listing, json: bool) -> Result<Exit, CliError> {
    if json {
        return self::json(&listing.to_json());
    }
    if listing.rows.is_empty() {
        stderr("none");
        return Ok(Exit::Ok);
    }
    let width = io::stdout().is_terminal().then(terminal_width).flatten();
    text(&listing.to_table(width))
}

/// Writes a value to standard output as indented JSON.
pub fn json(value: &Value) -> Result<Exit, CliError> {
    text(&format!("{value:#}\n"))
}

/// Writes text to standard output verbatim. Unlike `println!`, it does not panic on a closed pipe.
///
/// Like the other writers in this module, it returns [`Exit::Ok`], because most subcommands end by printing.
pub fn text(text: &str) -> Result<Exit, CliError> {
    if with_recording(|recording| recording.stdout += text) {
        return Ok(Exit::Ok);
    }
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()?;
    Ok(Exit::Ok)
}

/// Returns `exit` unless writing the output failed. A closed pipe does not count as a failure.
pub fn with_exit(written: Result<Exit, CliError>, exit: Exit) -> Result<Exit, CliError> {
    written.map_or_else(|error| if error.exit == Exit::Ok { Ok(exit) } else { Err(error) }, |_| Ok(exit))
}

/// Writes a line to standard error, escaping control characters other than newline and tab. Write errors are ignored,
/// since there is nowhere to report them.
pub fn stderr(text: &str) {
    let text = escaped(text, |c| matches!(c, '\n' | '\t'));
    if with_recording(|recording| recording.stderr.extend([&text, "\n"])) {
        return;
    }
    if cfg!(test) {
        // The test harness captures only the macro, which would panic on a closed pipe in production.
        eprintln!("{text}");
    } else {
        let _ = writeln!(io::stderr().lock(), "{text}");
    }
}

/// What a command has printed for one of many tenants.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Recording {
    pub stdout: String,
    pub stderr: String,
}

thread_local! {
    static RECORDING: RefCell<Option<Recording>> = const { RefCell::new(None) };
}

/// Runs `command`, and returns what it writes through this module instead of printing it.
pub fn record<T>(command: impl FnOnce() -> T) -> (T, Recording) {
    RECORDING.set(Some(Recording::default()));
    (command(), RECORDING.take().unwrap_or_default())
}

/// Returns whether this thread is within [`record`].
pub fn is_recording() -> bool {
    with_recording(|_| {})
}

/// Calls `write` and returns true if this thread is recording.
fn with_recording(write: impl FnOnce(&mut Recording)) -> bool {
    RECORDING.with_borrow_mut(|recording| recording.as_mut().map(write).is_some())
}

/// Returns the width of the terminal on standard output.
fn terminal_width() -> Option<u16> {
    if let Some(columns) = std::env::var("COLUMNS").ok().and_then(|c| c.parse().ok()) {
        return Some(columns);
    }
    rustix::termios::tcgetwinsize(io::stdout()).ok().map(|size| size.ws_col).filter(|width| *width > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn listing() -> Listing {
        let mut listing = Listing::new(&["seq", "event_id", "last_error"]);
        listing.push_row(vec![json!(7), json!("evt-7"), Value::Null]);
        listing.push_row(vec![json!(12), json!("evt-12"), json!("too large\u{1b}[2J")]);
        listing
    }

    #[test]
    fn json_is_an_array_of_objects_with_the_column_names() {
        assert_eq!(
            listing().to_json(),
            json!([{"seq": 7, "event_id": "evt-7", "last_error": null},
                   {"seq": 12, "event_id": "evt-12", "last_error": "too large\u{1b}[2J"}])
        );
    }

    #[test]
    fn table_has_a_header_and_one_trimmed_line_per_row() {
        let table = listing().to_table(None);
        let lines: Vec<&str> = table.lines().collect();
        assert_eq!(lines.len(), 3, "{table}");
        assert!(lines[0].starts_with("SEQ"), "{table}");
        assert!(lines[1].starts_with('7') && lines[1].ends_with("evt-7"), "{table}");
    }

    #[test]
    fn control_characters_are_escaped() {
        assert!(!listing().to_table(None).contains('\u{1b}'));
        assert_eq!(escape_control("a\nb\u{9b}c\u{202e}ü"), "a\\nb\\u{9b}c\\u{202e}ü");
    }

    #[test]
    fn empty_list_is_an_empty_array() {
        assert_eq!(Listing::new(&["id"]).to_json(), json!([]));
    }

    #[test]
    fn narrow_terminal_wraps_and_does_not_overflow() {
        let mut listing = Listing::new(&["id", "payload"]);
        listing.push_row(vec![json!(1), json!("word ".repeat(40))]);
        let table = listing.to_table(Some(40));
        assert!(table.lines().all(|l| l.chars().count() <= 40), "{table}");
    }

    #[test]
    fn only_the_last_column_wraps() {
        let id = "01a282b5-2466-734d-8250-a56c336a89c5";
        let mut listing = Listing::new(&["event_id", "last_error"]);
        listing.push_row(vec![json!(id), json!("word ".repeat(40))]);
        let table = listing.to_table(Some(70));
        assert!(table.lines().nth(1).is_some_and(|line| line.starts_with(id)), "{table}");
        assert!(table.lines().all(|l| l.chars().count() <= 70), "{table}");
    }
}
