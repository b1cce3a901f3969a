//! The parts of `outboxd inbox` that show and change waiting events.

use rusqlite::Connection;
use serde::Serialize;

use crate::cli::CliError;
use crate::cli::context::{self, Context};
use crate::cli::control;
use crate::cli::control::bulk::{BulkChange, RowsReport, Target};
use crate::cli::render::{Listing, cells, duration};
use crate::cli::report::{Output, Report};
use crate::control::protocol::Request;
use crate::telemetry::humanize::count;
use outboxd_inbox::commands::browse::{self, WaitingDetails, WaitingFilter, WaitingGroups, WaitingId, WaitingRow};
use outboxd_inbox::handlers::inboxes::Inboxes;
use outboxd_setup::direct;
use outboxd_store::suggest;

fn open(context: &Context) -> Result<(Connection, Inboxes), CliError> {
    let conn = direct::open(context.database())?;
    let inboxes = control::inboxes(context, &conn)?;
    Ok((conn, inboxes))
}

fn age(seconds: Option<f64>) -> String {
    seconds.map_or_else(|| "unknown".into(), duration)
}

fn handler(description: Option<&str>) -> &str {
    description.unwrap_or("none")
}

#[derive(Serialize)]
#[serde(transparent)]
pub(super) struct WaitingList {
    rows: Vec<WaitingRow>,
    #[serde(skip)]
    is_truncated: bool,
}

/// Lists the selected events, oldest first.
pub(super) fn list(context: &Context, filter: &WaitingFilter, limit: usize) -> Result<WaitingList, CliError> {
    let (conn, inboxes) = open(context)?;
    let mut rows = browse::list(&conn, &inboxes, filter, limit.saturating_add(1), context::now())?;
    let is_truncated = rows.len() > limit;
    rows.truncate(limit);
    Ok(WaitingList { rows, is_truncated })
}

impl Report for WaitingList {
    fn text(&self, out: &mut Output) {
        self.json_notes(out);
        let rows = self.rows.iter().map(|row| {
            let reason =
                row.behind.as_ref().map_or_else(|| row.reason.clone(), |head| format!("{} ({head})", row.reason));
            let aggregate = row.aggregate_type.as_ref().zip(row.aggregate_id.as_ref());
            let aggregate = aggregate.map(|(kind, id)| format!("{kind}/{id}"));
            cells![row.id, age(row.age_seconds), row.event_type, aggregate, handler(row.handler.as_deref()), reason]
        });
        out.table(&Listing::of(["id", "age", "type", "aggregate", "handler", "reason"], rows));
    }

    fn json_notes(&self, out: &mut Output) {
        if self.is_truncated {
            let shown = self.rows.len();
            out.note(format!("only the oldest {shown} are shown; raise --limit, or narrow with --type or --matching"));
        }
    }
}

pub(super) fn groups(context: &Context, filter: &WaitingFilter) -> Result<WaitingGroups, CliError> {
    let (conn, inboxes) = open(context)?;
    Ok(browse::groups(&conn, &inboxes, filter, context::now())?)
}

/// Writes one line for each type and reason.
pub(super) fn describe_groups(WaitingGroups { events, groups }: &WaitingGroups, out: &mut Output) {
    let rows = groups.iter().map(|group| {
        let handler = handler(group.handler.as_deref());
        cells![group.events, group.first, age(group.age_seconds), group.event_type, handler, group.reason]
    });
    out.table(&Listing::of(["waiting", "first", "age", "type", "handler", "reason"], rows));
    let others = events - groups.iter().map(|group| group.events).sum::<u64>();
    if others > 0 {
        out.note(format!("and {} in other groups", count(others, "event")));
    }
    out.note(format!(
        "{}; list them with `{}`, and retry or discard them by ID or with `--state waiting --all`",
        count(*events, "waiting event"),
        suggest!(InboxList, "--state", "waiting")
    ));
}

/// Returns a note for a user who has asked for dead letters, if events are waiting.
pub(super) fn mention(context: &Context, how: &str) -> Result<Option<String>, CliError> {
    let events = direct::read(context.database(), |conn| browse::totals(conn, context::now()))?.events;
    Ok((events > 0).then(|| format!("not included: {}; {how}", count(events, "waiting event"))))
}

pub(super) fn show(context: &Context, id: WaitingId) -> Result<WaitingDetails, CliError> {
    let (conn, inboxes) = open(context)?;
    Ok(browse::show(&conn, &inboxes, id, context::now())?)
}

impl Report for WaitingDetails {
    fn text(&self, out: &mut Output) {
        super::describe_message(self, &self.payload, out);
    }
}

/// Returns the IDs of the selected events, oldest first.
pub(super) fn ids(context: &Context, filter: &WaitingFilter) -> Result<Vec<WaitingId>, CliError> {
    Ok(direct::read(context.database(), |conn| browse::ids(conn, filter))?)
}

pub(super) fn discard(
    context: &Context,
    mut ids: Vec<WaitingId>,
    reason: &str,
    json: bool,
) -> Result<RowsReport, CliError> {
    // Newest first. Otherwise the daemon could apply an event between two transactions, once its predecessor is gone.
    ids.sort_unstable_by(|a, b| b.cmp(a));
    ids.dedup();
    let request = |ids| Request::WaitingDiscard { ids, reason: reason.to_owned() };
    BulkChange::for_rows(context, "discard", ids.len(), json).run(&Target::named(&ids), request)
}
