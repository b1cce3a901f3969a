//! What a command returns: a value that serializes to its JSON and renders its text.
//!
//! A report is rendered after the work is done, so the commands that it suggests can address whoever reads it. That
//! lets a command for all tenants merge the reports of their files.

use serde::Serialize;

use crate::cli::render::{self, Listing, escape_control};
use crate::cli::{CliError, Exit};

/// The result of a command.
pub(super) trait Report: Serialize {
    /// Writes the output without `--json`.
    fn text(&self, out: &mut Output);

    /// Writes the notes that accompany the JSON.
    fn json_notes(&self, _out: &mut Output) {}

    /// Returns the JSON document, or what remains of one that was printed while the command ran.
    fn json(&self) -> String {
        render::pretty(self)
    }

    fn exit(&self) -> Exit {
        Exit::Ok
    }
}

/// Prints a report and returns its exit code.
pub(super) fn print(report: &impl Report, json: bool) -> Result<Exit, CliError> {
    let mut out = Output::default();
    if json {
        report.json_notes(&mut out);
        out.text(report.json());
    } else {
        report.text(&mut out);
    }
    render::with_exit(out.print(), report.exit())
}

/// Text for standard output and notes for standard error, in the order in which they are printed.
#[derive(Debug, Default)]
pub(super) struct Output(Vec<Part>);

#[derive(Debug)]
enum Part {
    Text(String),
    Note(String),
}

impl Output {
    /// Adds text verbatim.
    pub(super) fn text(&mut self, text: impl Into<String>) {
        self.0.push(Part::Text(text.into()));
    }

    /// Adds a line, in which control characters are escaped.
    pub(super) fn line(&mut self, line: impl AsRef<str>) {
        self.text(escape_control(line.as_ref()) + "\n");
    }

    pub(super) fn lines(&mut self, lines: impl IntoIterator<Item = impl AsRef<str>>) {
        for line in lines {
            self.line(line);
        }
    }

    /// Adds a table, or a note if it is empty.
    pub(super) fn table(&mut self, listing: &Listing) {
        if listing.is_empty() { self.note("none") } else { self.text(listing.to_table(render::terminal_width())) }
    }

    /// Adds a line for standard error.
    pub(super) fn note(&mut self, note: impl Into<String>) {
        self.0.push(Part::Note(note.into()));
    }

    pub(super) fn notes(&mut self, notes: impl IntoIterator<Item = impl Into<String>>) {
        for note in notes {
            self.note(note);
        }
    }

    /// Prints everything. The notes still appear after standard output has failed.
    pub(super) fn print(self) -> Result<Exit, CliError> {
        let mut written = Ok(Exit::Ok);
        for part in self.0 {
            match part {
                Part::Text(text) => written = written.and_then(|_| render::text(&text)),
                Part::Note(note) => render::stderr(&note),
            }
        }
        written
    }

    /// Returns the text, followed by the notes.
    pub(super) fn into_string(self) -> String {
        let mut text = String::new();
        let mut notes = String::new();
        for part in self.0 {
            match part {
                Part::Text(part) => text += &part,
                Part::Note(note) => notes += &(render::escape_note(&note) + "\n"),
            }
        }
        text + &notes
    }
}

/// Returns the text and the notes of a report.
#[cfg(test)]
pub(super) fn text_of(report: &impl Report) -> String {
    let mut out = Output::default();
    report.text(&mut out);
    out.into_string()
}
