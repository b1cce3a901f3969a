//! The parts of `outboxd inbox` that show and change waiting events.

use rusqlite::Connection;
use serde_json::json;

use crate::cli::context::{self, Context};
use crate::cli::control::{self, Session};
use crate::cli::progress::Progress;
use crate::cli::render::{self, Listing, duration};
use crate::cli::{CliError, Exit};
use crate::control::operate::waiting::RetryPlan;
use crate::control::protocol::Request;
use crate::telemetry::humanize::count;
use outboxd_core::inbox::apply::Inboxes;
use outboxd_core::inbox::waiting::browse::{self, WaitingFilter, WaitingGroups, WaitingId};
use outboxd_core::maintenance::direct;
use outboxd_core::suggest;

/// A retry of more events than this shows its progress.
const PROGRESS_FROM: usize = 250;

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

/// Prints the selected events, oldest first.
pub(super) fn list(context: &Context, filter: &WaitingFilter, limit: usize, as_json: bool) -> Result<Exit, CliError> {
    let (conn, inboxes) = open(context)?;
    let mut rows = browse::list(&conn, &inboxes, filter, limit.saturating_add(1), context::now())?;
    if rows.len() > limit {
        rows.truncate(limit);
        render::stderr(&format!(
            "only the oldest {limit} are shown; raise --limit, or narrow with --type or --matching"
        ));
    }
    if as_json {
        return render::json(&json!(rows));
    }
    let mut listing = Listing::new(&["id", "age", "type", "aggregate", "handler", "reason"]);
    for row in rows {
        let reason = row.behind.map_or_else(|| row.reason.clone(), |head| format!("{} ({head})", row.reason));
        listing.push_row(vec![
            json!(row.id),
            json!(age(row.age_seconds)),
            json!(row.event_type),
            json!(row.aggregate_type.zip(row.aggregate_id).map(|(kind, id)| format!("{kind}/{id}"))),
            json!(handler(row.handler.as_deref())),
            json!(reason),
        ]);
    }
    render::list(&listing, false)
}

pub(super) fn groups(context: &Context, filter: &WaitingFilter) -> Result<WaitingGroups, CliError> {
    let (conn, inboxes) = open(context)?;
    Ok(browse::groups(&conn, &inboxes, filter, context::now())?)
}

/// Prints one line for each type and reason.
pub(super) fn print_groups(WaitingGroups { events, groups }: &WaitingGroups) -> Result<Exit, CliError> {
    let mut listing = Listing::new(&["waiting", "first", "age", "type", "handler", "reason"]);
    for group in groups {
        listing.push_row(vec![
            json!(group.events),
            json!(group.first),
            json!(age(group.age_seconds)),
            json!(group.event_type),
            json!(handler(group.handler.as_deref())),
            json!(group.reason),
        ]);
    }
    let written = render::list(&listing, false);
    let others = events - groups.iter().map(|group| group.events).sum::<u64>();
    if others > 0 {
        render::stderr(&format!("and {} in other groups", count(others, "event")));
    }
    render::stderr(&format!(
        "{}; list them with `{list}`, and retry or discard them by ID or with `--state waiting --all`",
        count(*events, "waiting event"),
        list = suggest!(InboxList, "--state", "waiting")
    ));
    written
}

/// Tells a user who has asked for dead letters that events are waiting, if any are.
pub(super) fn mention(context: &Context, how: &str) -> Result<(), CliError> {
    let events = direct::read(context.database(), |conn| browse::totals(conn, context::now()))?.events;
    if events > 0 {
        render::stderr(&format!("not included: {}; {how}", count(events, "waiting event")));
    }
    Ok(())
}

pub(super) fn show(context: &Context, id: WaitingId, as_json: bool) -> Result<Exit, CliError> {
    let (conn, inboxes) = open(context)?;
    let event = json!(browse::show(&conn, &inboxes, id, context::now())?);
    if as_json { render::json(&event) } else { render::text(&super::text(&event)) }
}

/// Returns the IDs of the selected events, oldest first.
pub(super) fn ids(context: &Context, filter: &WaitingFilter) -> Result<Vec<WaitingId>, CliError> {
    let ids = direct::read(context.database(), |conn| browse::ids(conn, filter))?;
    if ids.is_empty() {
        render::stderr("no waiting events match");
    }
    Ok(ids)
}

pub(super) fn retry(context: &Context, ids: Vec<WaitingId>, as_json: bool) -> Result<Exit, CliError> {
    let progress = (ids.len() > PROGRESS_FROM).then(|| Progress::bar("retry", ids.len() as u64, "rows"));
    let (mut plan, mut session) = (RetryPlan::new(ids), Session::new(context));
    while let Some(request) = plan.next_request() {
        let before = plan.finished();
        plan.record(match session.change(&request) {
            Ok((_, rows)) => Ok(rows),
            Err(error) if error.exit == Exit::Failure => Err(error.message),
            Err(error) => return Err(control::after_rows(error, before)),
        });
        if let Some(progress) = &progress {
            progress.advance((plan.finished() - before) as u64);
        }
    }
    drop(progress);
    control::print_results(plan.into_rows(), as_json)
}

pub(super) fn discard(
    context: &Context,
    mut ids: Vec<WaitingId>,
    reason: &str,
    as_json: bool,
) -> Result<Exit, CliError> {
    // Newest first. Otherwise the daemon could apply an event between two transactions, once its predecessor is gone.
    ids.sort_unstable_by(|a, b| b.cmp(a));
    ids.dedup();
    control::bulk(context, "discard", ids, |ids| Request::WaitingDiscard { ids, reason: reason.to_owned() }, as_json)
}
