//! Prints the warnings about what captures publish before a backfill writes, while it can still be interrupted.

use std::collections::HashSet;

use parking_lot::Mutex;

use super::report::warning_line;
use crate::cli::context::Context;
use crate::cli::{CliError, render};
use outboxd_capture::Captures;
use outboxd_setup::direct;
use outboxd_store::suggestion::{Target, Tenants};

/// Prints each warning once, however many tenants have it.
#[derive(Default)]
pub(super) struct Warner {
    is_silent: bool,
    printed: Mutex<HashSet<String>>,
}

impl Warner {
    /// Returns one for a command that has printed the warnings already.
    pub(super) fn silent() -> Self {
        Self { is_silent: true, ..Self::default() }
    }

    pub(super) fn warn(&self, context: &Context, tables: &[String]) -> Result<(), CliError> {
        if self.is_silent || tables.is_empty() {
            return Ok(());
        }
        let is_wanted = |table: &str| tables.iter().any(|wanted| wanted == table);
        let read = || direct::read(context.database(), |conn| Captures::read(conn)?.warnings(conn, is_wanted));
        let warnings = if context.is_one_of_many() { Target::for_tenants(Tenants::All).enter(read) } else { read() };
        for line in warnings?.iter().map(|(table, warning)| warning_line(table, &warning.to_string())) {
            if self.printed.lock().insert(line.clone()) {
                render::stderr(&line);
            }
        }
        Ok(())
    }
}
