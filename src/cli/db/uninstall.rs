//! `outboxd db uninstall`, which counts outboxd's objects and removes them with `--yes`.

use std::path::{Path, PathBuf};

use serde::Serialize;

use crate::cli::CliError;
use crate::cli::context::Context;
use crate::cli::report::{Output, Report};
use crate::telemetry::humanize::count;
use outboxd_admin::maintenance::uninstall::{self, UnappliedEvents, UninstallPlan};
use outboxd_capture::inline::declared;
use outboxd_event::text::count_with;
use outboxd_setup::direct;
use outboxd_store::schema::ddl;
use outboxd_store::suggest;

/// An [`UninstallPlan`] with named fields.
#[derive(Serialize)]
pub(super) struct Uninstalled {
    removes: Vec<RemovedObject>,
    keeps: Vec<String>,
    blockers: Vec<String>,
    unpublished: u64,
    undelivered: Vec<OwedEvents>,
    unapplied: UnappliedEvents,
    done: bool,
    #[serde(skip)]
    has_successor: bool,
    #[serde(skip)]
    database: PathBuf,
    /// See [`UninstallPlan::captured_file`].
    #[serde(skip)]
    captured_file: Option<PathBuf>,
}

#[derive(Serialize)]
struct RemovedObject {
    kind: String,
    name: String,
}

#[derive(Serialize)]
struct OwedEvents {
    webhook: String,
    events: u64,
}

pub(super) fn uninstall(context: &Context, yes: bool, force: bool) -> Result<Uninstalled, CliError> {
    crate::cli::capture::require_read_only_applied(context)?;
    if yes {
        refuse_declared_tenant(context)?;
    }
    let _lock = yes.then(|| super::exclude_daemon(context)).transpose()?;
    let UninstallPlan {
        removes,
        keeps,
        blockers,
        unpublished,
        undelivered,
        unapplied,
        has_successor,
        captured_file,
        done,
    } = uninstall::uninstall(context.database(), yes, force)?;
    let removes = removes.into_iter().map(|(kind, name)| RemovedObject { kind, name }).collect();
    let undelivered = undelivered.into_iter().map(|(webhook, events)| OwedEvents { webhook, events }).collect();
    let database = context.database().to_owned();
    Ok(Uninstalled {
        removes,
        keeps,
        blockers,
        unpublished,
        undelivered,
        unapplied,
        done,
        has_successor,
        database,
        captured_file,
    })
}

/// A running daemon would take the file for a new tenant, install the outbox again and send every row.
fn refuse_declared_tenant(context: &Context) -> Result<(), CliError> {
    if context.config().tenant.is_none() || !context.has_daemon() {
        return Ok(());
    }
    // The command reports a file that cannot be read.
    let tables = direct::read(context.database(), declared::declared_tables).unwrap_or_default();
    let Some(table) = tables.first() else { return Ok(()) };
    let path = context.database().display();
    let message = format!(
        "the running daemon would add the outbox to {path} again, because the table {table} is declared; nothing was \
         changed"
    );
    let fix = "stop the daemon and try again; before the next start, move the file to a path that the tenants' pattern \
        does not match";
    Err(CliError::failure(message).fix(fix))
}

impl Uninstalled {
    /// Counts the schema objects of each database, and names the files. Each captured table has several triggers, so a
    /// list of the objects can have a thousand lines.
    fn describe_removals(&self) -> Vec<String> {
        let (files, mut objects): (Vec<_>, Vec<_>) = self.removes.iter().partition(|object| object.kind == "file");
        let mut in_captured_file = None;
        if let Some(path) = &self.captured_file {
            let suffix = format!(" in {}", path.display());
            let captured = Vec::from_iter(objects.extract_if(.., |object| object.name.ends_with(&suffix)));
            in_captured_file = count_objects(&captured, path);
        }
        let files = files.iter().map(|file| format!("file {}", file.name));
        count_objects(&objects, &self.database).into_iter().chain(in_captured_file).chain(files).collect()
    }

    /// Names the data in the removed tables that an operator may want to back up first.
    fn lost_data(&self) -> Vec<&'static str> {
        let tables = [
            ("outbox_events", "all events in the outbox"),
            ("inbox_events", "the inbox's messages"),
            ("outboxd_audit", "the audit log"),
            (ddl::ASSETS.name, "the rows of the example table assets"),
        ];
        tables.into_iter().filter(|(table, _)| self.removes_object(table)).map(|(_, data)| data).collect()
    }

    fn removes_object(&self, name: &str) -> bool {
        self.removes.iter().any(|object| object.name == name)
    }
}

/// Returns a text such as `1 table, 12 triggers in app.db`, or `None` if there are no objects.
fn count_objects(objects: &[&RemovedObject], database: &Path) -> Option<String> {
    let mut counts = Vec::new();
    for (kind, plural) in [("table", "tables"), ("index", "indexes"), ("view", "views"), ("trigger", "triggers")] {
        let number = objects.iter().filter(|object| object.kind == kind).count();
        if number > 0 {
            counts.push(count_with(number as u64, kind, plural));
        }
    }
    (!counts.is_empty()).then(|| format!("{} in {}", counts.join(", "), database.display()))
}

impl Report for Uninstalled {
    fn text(&self, out: &mut Output) {
        let action = if self.done { "removed" } else { "would remove" };
        out.lines(self.describe_removals().iter().map(|removal| format!("{action}: {removal}")));
        let lost_data = self.lost_data();
        if !lost_data.is_empty() {
            let action = if self.done { "deleted" } else { "would delete" };
            out.line(format!("{action} with the tables: {}", lost_data.join(", ")));
        }
        out.line("kept: the application's own tables and their rows");
        out.lines(self.keeps.iter().map(|kept| format!("kept: {kept}")));
        if !self.has_successor && self.removes_object(ddl::EMIT_VIEW.name) {
            out.line(
                "if you create another outbox, give it a new `source`: its versions start at 1 again, so consumers \
                 would drop its events as already seen",
            );
        }
        if self.done {
            return;
        }
        out.lines(self.blockers.iter().map(|blocker| format!("blocked by: {blocker}")));
        if self.unpublished > 0 {
            out.line(format!("blocked by: {} (use --force to override)", count(self.unpublished, "unpublished event")));
        }
        for OwedEvents { webhook, events } in &self.undelivered {
            let events = count(*events, "event");
            out.line(format!("blocked by: {events} not delivered to the webhook {webhook} (use --force to override)"));
        }
        out.lines(self.unapplied.describe().iter().map(|reason| format!("blocked by: {reason}, or use --force")));
        out.line("use --json to list every object");
        let backup = suggest!(DbBackup, "FILE");
        out.line(format!("nothing was changed; make a backup with `{backup}`, then run again with --yes"));
    }
}
