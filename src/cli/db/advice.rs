//! What an application must know once outboxd is in its database.

use std::path::Path;

use rusqlite::Connection;
use serde::Serialize;

use crate::cli::args::JsonFlag;
use crate::cli::context::Context;
use crate::cli::report::Output;
use crate::cli::{CliError, Exit, render};
use outboxd_store::schema::frameworks::{self, COMPATIBILITY_PAGE};
use outboxd_store::schema::migration_tools;
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::suggest;

pub(super) fn open(path: &Path) -> Result<Connection, CliError> {
    Ok(connection::open(path, Access::Read, &ConnectionSettings::default())?.conn)
}

/// Lists the migration tools detected in the database, each with the setting that makes it ignore outboxd's tables.
pub(in crate::cli) fn migration_tools(path: &Path) -> Result<Vec<String>, CliError> {
    Ok(migration_tools::find(&open(path)?)?.iter().map(ToString::to_string).collect())
}

/// The settings that the application needs to run alongside outboxd.
#[derive(Default, Serialize)]
#[serde(transparent)]
pub(in crate::cli) struct ApplicationAdvice {
    settings: Vec<String>,
    /// Whether the settings already warn against another journal mode.
    #[serde(skip)]
    covers_journal_mode: bool,
}

impl ApplicationAdvice {
    pub(in crate::cli) fn read(path: &Path) -> Result<Self, CliError> {
        let conn = open(path)?;
        let found = frameworks::detect(&conn);
        let mut settings = Vec::from_iter(found.iter().map(ToString::to_string));
        settings.extend(frameworks::encoding_warning(&conn)?.map(|warning| format!("warning: {warning}")));
        Ok(Self { settings, covers_journal_mode: found.iter().any(|framework| framework.is_general()) })
    }

    /// Writes the settings, and a pointer to the other limitations.
    pub(in crate::cli) fn text(&self, out: &mut Output) {
        if self.settings.is_empty() {
            return;
        }
        out.lines(&self.settings);
        out.line(format!(
            "the daemon writes to the file while it has work, even if the application has stopped, and replacing the \
             file can then corrupt it; use `{}` to copy the file, and `{}` to replace it",
            suggest!(DbBackup, "FILE"),
            suggest!(Maintenance, "--", "COMMAND")
        ));
        let journal_mode = if self.covers_journal_mode { "" } else { "set no journal_mode other than WAL; " };
        let explain = suggest!(Explain, "compatibility");
        out.line(format!("{journal_mode}{COMPATIBILITY_PAGE} lists all limits for the application (`{explain}`)"));
    }
}

/// Returns a short notice if opening the database for writing converts it. [`ApplicationAdvice`] has the other caveat.
pub(in crate::cli) fn wal_notice(path: &Path) -> Result<Option<String>, CliError> {
    let notice = |_| {
        let path = path.display();
        format!(
            "{path} will be converted to WAL mode, in which a transaction over ATTACHed files is atomic only within \
             each file"
        )
    };
    Ok(connection::wal_conversion_notice(path)?.map(notice))
}

/// Prints a notice before the work begins, if the output is text about one file. Otherwise it returns the notice, for
/// the report.
pub(super) fn announce(context: &Context, json: JsonFlag, notice: Option<String>) -> Result<Option<String>, CliError> {
    match notice {
        Some(notice) if !json.json && !context.is_one_of_many() => {
            // A closed standard output must not abort the command.
            render::with_exit(render::text(&format!("{notice}\n")), Exit::Ok).map(|_| None)
        }
        notice => Ok(notice),
    }
}
