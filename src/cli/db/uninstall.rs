//! `outboxd db uninstall`, which lists outboxd's objects and removes them with `--yes`.

use serde::Serialize;

use crate::cli::CliError;
use crate::cli::context::Context;
use crate::cli::report::{Output, Report};
use crate::telemetry::humanize::count;
use outboxd_core::maintenance::uninstall::{self, UninstallPlan};
use outboxd_core::schema::ddl;
use outboxd_core::suggest;

/// An [`UninstallPlan`] with named fields.
#[derive(Serialize)]
pub(super) struct Uninstalled {
    removes: Vec<RemovedObject>,
    keeps: Vec<String>,
    blockers: Vec<String>,
    unpublished: u64,
    undelivered: Vec<OwedEvents>,
    done: bool,
    #[serde(skip)]
    has_successor: bool,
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
    let _lock = yes.then(|| super::exclude_daemon(context)).transpose()?;
    let UninstallPlan { removes, keeps, blockers, unpublished, undelivered, has_successor, done } =
        uninstall::uninstall(context.database(), yes, force)?;
    let removes = removes.into_iter().map(|(kind, name)| RemovedObject { kind, name }).collect();
    let undelivered = undelivered.into_iter().map(|(webhook, events)| OwedEvents { webhook, events }).collect();
    Ok(Uninstalled { removes, keeps, blockers, unpublished, undelivered, has_successor, done })
}

impl Report for Uninstalled {
    fn text(&self, out: &mut Output) {
        let action = if self.done { "removed" } else { "would remove" };
        out.lines(self.removes.iter().map(|RemovedObject { kind, name }| format!("{action}: {kind} {name}")));
        out.lines(self.keeps.iter().map(|kept| format!("kept: {kept}")));
        if !self.has_successor && self.removes.iter().any(|object| object.name == ddl::EMIT_VIEW.name) {
            out.line(
                "a new outbox starts its versions at 1 again, so give it a new `source`, or consumers drop its events",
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
        let backup = suggest!(DbBackup, "FILE");
        out.line(format!("nothing was changed; make a backup with `{backup}`, then run again with --yes"));
    }
}
