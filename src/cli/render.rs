//! Output of the command line: text, tables and JSON.

use std::io::{self, IsTerminal, Write};

use comfy_table::{ColumnConstraint, ContentArrangement, Table, presets};
use serde::Serialize;
use serde_json::Value;
use unicode_width::UnicodeWidthStr;

use crate::cli::report::Output;
use crate::cli::{CliError, Exit};
use crate::control::protocol::to_json;
pub(crate) use crate::telemetry::humanize::{bytes, duration};
use crate::telemetry::logging::is_bidi_control;

/// The minimum width of the last column, in characters.
const MIN_LAST_COLUMN_WIDTH: usize = 20;

/// Formats each value with [`cell`], for a row of a [`Listing`].
macro_rules! cells {
    ($($value:expr),* $(,)?) => {
        [$($crate::cli::render::cell(&$value)),*]
    };
}
pub(super) use cells;

/// A table with named columns.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Listing {
    columns: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl Listing {
    /// Builds a table. Control characters in the cells are escaped.
    pub(crate) fn of<const N: usize>(columns: [&'static str; N], rows: impl IntoIterator<Item = [String; N]>) -> Self {
        let escape_cell = |cell: String| if cell.contains(needs_escape) { escape_control(&cell) } else { cell };
        let escape = |row: [String; N]| row.map(escape_cell).into();
        Self { columns: columns.into(), rows: rows.into_iter().map(escape).collect() }
    }

    /// Adds a first column that names the tenant of each row, unless there are no tenants.
    pub(crate) fn with_tenants<'a>(mut self, tenants: impl IntoIterator<Item = &'a str>) -> Self {
        let mut tenants = tenants.into_iter().peekable();
        if tenants.peek().is_some() {
            self.columns.insert(0, "tenant");
        }
        for (row, tenant) in self.rows.iter_mut().zip(tenants) {
            row.insert(0, escape_control(tenant));
        }
        self
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Formats the rows as aligned columns, wrapped to `width` if it is given.
    pub(crate) fn to_table(&self, width: Option<u16>) -> String {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(self.columns.iter().map(|c| c.to_uppercase()));
        if let Some(width) = width {
            table.set_content_arrangement(ContentArrangement::Dynamic);
            table.set_width(width);
        }
        for row in &self.rows {
            table.add_row(row);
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

    /// Raises `widths` to the widths of the columns.
    pub(super) fn widen(&self, widths: &mut Vec<usize>) {
        widths.extend(self.columns.iter().skip(widths.len()).map(|name| name.len()));
        for row in &self.rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = cell.width().max(*width);
            }
        }
    }

    /// Formats the rows as the continuation of a table whose columns have these widths. No cell is wrapped.
    pub(super) fn to_rows(&self, widths: &[usize]) -> String {
        let mut text = String::new();
        for row in &self.rows {
            for (cell, width) in row.iter().zip(widths) {
                text.push_str(cell);
                text.extend(std::iter::repeat_n(' ', width.saturating_sub(cell.width()) + 2));
            }
            text.truncate(text.trim_end_matches(' ').len());
            text.push('\n');
        }
        text
    }
}

/// Formats a value for a table cell. Strings are unquoted and escaped, arrays are joined with commas, and null is
/// empty.
pub(crate) fn cell(value: &(impl Serialize + ?Sized)) -> String {
    fn format(value: &Value) -> String {
        match value {
            Value::Null => String::new(),
            Value::String(text) => escape_control(text),
            Value::Array(values) => values.iter().map(format).collect::<Vec<_>>().join(", "),
            Value::Bool(_) | Value::Number(_) | Value::Object(_) => escape_control(&value.to_string()),
        }
    }
    format(&to_json(value))
}

/// Escapes control and bidirectional formatting characters, so that event data cannot manipulate the terminal.
pub(crate) fn escape_control(text: &str) -> String {
    escaped(text, |_| false)
}

/// Like [`escape_control`], but keeps newlines and tabs.
pub(super) fn escape_note(text: &str) -> String {
    escaped(text, |c| matches!(c, '\n' | '\t'))
}

fn needs_escape(c: char) -> bool {
    c.is_control() || is_bidi_control(c)
}

fn escaped(text: &str, is_kept: impl Fn(char) -> bool) -> String {
    let mut output = String::with_capacity(text.len());
    for c in text.chars() {
        if needs_escape(c) && !is_kept(c) { output.extend(c.escape_default()) } else { output.push(c) }
    }
    output
}

/// Writes a table to standard output.
pub(crate) fn table(listing: &Listing) -> Result<Exit, CliError> {
    let mut out = Output::default();
    out.table(listing);
    out.print()
}

/// Formats a value as indented JSON with sorted keys.
pub(super) fn pretty(value: &(impl Serialize + ?Sized)) -> String {
    format!("{:#}\n", to_json(value))
}

/// Formats values as the next elements of an indented array that has `earlier` elements so far.
pub(super) fn json_elements(earlier: usize, values: &[impl Serialize]) -> String {
    if values.is_empty() {
        return String::new();
    }
    let mut text = serde_json::to_string_pretty(values).expect("our types have string keys and infallible serializers");
    text.truncate(text.len() - "\n]".len());
    if earlier > 0 {
        text.replace_range(..1, ",");
    }
    text
}

/// Returns the end of an array of this many [`json_elements`].
pub(super) fn json_end(elements: usize) -> &'static str {
    if elements == 0 { "[]\n" } else { "\n]\n" }
}

/// Writes a value to standard output as indented JSON.
pub(crate) fn json(value: &impl Serialize) -> Result<Exit, CliError> {
    text(&pretty(value))
}

/// Writes text to standard output verbatim. Unlike `println!`, it does not panic on a closed pipe.
///
/// Like the other writers in this module, it returns [`Exit::Ok`], because most subcommands end by printing.
pub(crate) fn text(text: &str) -> Result<Exit, CliError> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()?;
    Ok(Exit::Ok)
}

/// Returns `exit` unless writing the output failed. A closed pipe does not count as a failure.
pub(crate) fn with_exit(written: Result<Exit, CliError>, exit: Exit) -> Result<Exit, CliError> {
    written.map_or_else(|error| if error.exit == Exit::Ok { Ok(exit) } else { Err(error) }, |_| Ok(exit))
}

/// Writes a line to standard error, escaping control characters other than newline and tab. Write errors are ignored,
/// since there is nowhere to report them.
pub(crate) fn stderr(text: &str) {
    let text = escape_note(text);
    if cfg!(test) {
        // The test harness captures only the macro, which would panic on a closed pipe in production.
        eprintln!("{text}");
    } else {
        let _ = writeln!(io::stderr().lock(), "{text}");
    }
}

/// Returns the width of standard output, if it is a terminal.
pub(super) fn terminal_width() -> Option<u16> {
    if !io::stdout().is_terminal() {
        return None;
    }
    if let Some(columns) = std::env::var("COLUMNS").ok().and_then(|c| c.parse().ok()) {
        return Some(columns);
    }
    rustix::termios::tcgetwinsize(io::stdout()).ok().map(|size| size.ws_col).filter(|width| *width > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing() -> Listing {
        let rows = [cells![7, "evt-7", None::<&str>], ["12", "evt-12", "too large\u{1b}[2J"].map(String::from)];
        Listing::of(["seq", "event_id", "last_error"], rows)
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
    fn continued_rows_are_aligned_like_those_of_the_table() {
        let listing = Listing::of(["n", "name", "note"], [cells![1, "注文", "a"], cells![100, "ü", ""]]);
        let mut widths = Vec::new();
        listing.widen(&mut widths);
        assert_eq!(listing.to_table(None), format!("N    NAME  NOTE\n{}", listing.to_rows(&widths)));
    }

    #[test]
    fn control_characters_are_escaped() {
        assert!(!listing().to_table(None).contains('\u{1b}'));
        assert_eq!(escape_control("a\nb\u{9b}c\u{202e}ü"), "a\\nb\\u{9b}c\\u{202e}ü");
    }

    #[test]
    fn narrow_terminal_wraps_and_does_not_overflow() {
        let listing = Listing::of(["id", "payload"], [cells![1, "word ".repeat(40)]]);
        let table = listing.to_table(Some(40));
        assert!(table.lines().all(|l| l.chars().count() <= 40), "{table}");
    }

    #[test]
    fn only_the_last_column_wraps() {
        let id = "01a282b5-2466-734d-8250-a56c336a89c5";
        let listing = Listing::of(["event_id", "last_error"], [cells![id, "word ".repeat(40)]]);
        let table = listing.to_table(Some(70));
        assert!(table.lines().nth(1).is_some_and(|line| line.starts_with(id)), "{table}");
        assert!(table.lines().all(|l| l.chars().count() <= 70), "{table}");
    }
}
