//! `outboxd copy remove` and `outboxd copy move`. Each is one transaction, which a dry run takes back.

use rusqlite::Transaction;
use serde::Serialize;

use crate::cli::CliError;
use crate::cli::context::{self, Context};
use crate::cli::report::{Output, Report};
use crate::telemetry::humanize::count;
use outboxd_capture::inline::reconcile::inbound;
use outboxd_copy::handler::sources::{self, SourceRows};
use outboxd_setup::direct;
use outboxd_store::outbox::audit;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;

#[derive(Serialize)]
#[serde(transparent)]
pub(super) struct SourceReport {
    tables: Vec<SourceRows>,
    #[serde(skip)]
    dry_run: bool,
}

/// Removes the rows of a source, or moves them `to` another name.
pub(super) fn change(context: &Context, name: &str, to: Option<&str>, dry_run: bool) -> Result<SourceReport, CliError> {
    let change = |tx: &Transaction<'_>| {
        let tables = inbound::without_events(tx, || {
            to.map_or_else(|| sources::remove(tx, name), |to| sources::relabel(tx, name, to))
        })?;
        let verb = if to.is_some() { "copy move" } else { "copy remove" };
        audit::write(tx, &context::actor(), verb, name, to.unwrap_or_default()).map(|()| tables)
    };
    let tables =
        if dry_run { direct::try_out(context.database(), change) } else { direct::write(context.database(), change) };
    Ok(SourceReport { tables: tables?, dry_run })
}

impl Report for SourceReport {
    fn text(&self, out: &mut Output) {
        let [moves, removes] = if self.dry_run { ["would move", "would remove"] } else { ["moved", "removed"] };
        out.lines(
            self.tables.is_empty().then_some("the rows of this source already have the new name; nothing was moved"),
        );
        for SourceRows { table, moved, removed, .. } in &self.tables {
            let moved = if *moved == 0 { String::new() } else { format!("{moves} {}, ", count(*moved, "row")) };
            out.line(format!("{table}: {moved}{removes} {}", count(*removed, "row")));
        }
        if !self.dry_run && self.tables.iter().any(|table| table.needs_resync) {
            let resync = suggest!(CopyResync).render(&Target::default());
            out.line(format!(
                "the rows that remain may differ from their source; run `{resync}` on their source database"
            ));
        }
    }
}
