//! `outboxd events retry` and `outboxd events discard`, and the events that their selectors stand for.

use std::collections::BTreeMap;

use rusqlite::Connection;

use super::args::{DiscardOptions, EventSelector, ListOptions};
use crate::cli::args::ChangeFlags;
use crate::cli::context::{self, Context};
use crate::cli::control::{self, BulkChange};
use crate::cli::progress::Progress;
use crate::cli::{CliError, Exit, render};
use crate::control::protocol::Request;
use outboxd_core::event::Seq;
use outboxd_core::maintenance::statistics::{self, EventFilter, EventSummary, RETRYING};
use outboxd_core::maintenance::{browse, direct};
use outboxd_core::outbox::generation::highest_seq;
use outboxd_core::suggest;
use outboxd_core::webhook::{operations, store};

/// The number of events that are read at once. No snapshot is held in between, so that the WAL can be reset.
const PAGE: u32 = 10_000;

/// The IDs of events in commit order.
type SelectedIds = BTreeMap<Seq, String>;

impl EventSelector {
    /// Returns whether the selection means the same in every tenant's file: a webhook's endpoint is shared by all.
    pub(in crate::cli) fn is_for_all_tenants(&self) -> bool {
        self.webhook.is_some() && self.ids.is_empty()
    }

    fn filter(&self, status: &str) -> Result<EventFilter, CliError> {
        let Self { aggregate, event_type, older_than, webhook, .. } = self.clone();
        let options = ListOptions { aggregate, event_type, older_than, webhook, ..ListOptions::default() };
        Ok(EventFilter { status: Some(status.into()), ..options.filter(context::now())? })
    }
}

/// Runs `events retry`.
pub(in crate::cli) fn retry(context: &Context, which: &EventSelector, flags: ChangeFlags) -> Result<Exit, CliError> {
    let ids = if which.ids.is_empty() { select_for_retry(context, which)? } else { which.ids.clone() };
    let request = |ids| Request::EventsRetry { ids, dry_run: flags.dry_run }.narrowed(which.webhook.as_deref());
    // A selected event that was waiting for its retry may be delivered before this command gets to it.
    BulkChange::for_rows(context, "retry", ids.len(), flags.json.json)
        .omit_unchanged(which.ids.is_empty())
        .run(&ids, request)
}

/// Runs `events discard`.
pub(in crate::cli) fn discard(context: &Context, options: &DiscardOptions) -> Result<Exit, CliError> {
    let DiscardOptions { ref which, pending: is_backlog, even_if_stored, change, .. } = *options;
    let reason = options.reason.clone().map_or_else(|| default_reason(context, which), Ok)?;
    let request = |ids| Request::EventsDiscard {
        ids,
        reason: reason.clone(),
        even_if_stored,
        is_backlog,
        dry_run: change.dry_run,
    };
    if is_backlog {
        return discard_backlog(context, options, request);
    }
    let ids = if which.ids.is_empty() { select_for_discard(context, which)? } else { which.ids.clone() };
    control::bulk(context, "discard", ids, |ids| request(ids).narrowed(which.webhook.as_deref()), change.json.json)
}

/// Selects the failed and the retrying events.
///
/// Without a stream, an event that has failed at one webhook is pending for as long as another is owed it, so the
/// webhooks are asked too.
fn select_for_retry(context: &Context, which: &EventSelector) -> Result<Vec<String>, CliError> {
    let (failed, retrying) = (which.filter("failed")?, which.filter(RETRYING)?);
    let conn = direct::open(context.database())?;
    let is_summarizing = store::is_summarizing(&conn)?;
    let mut ids = select(&conn, &failed)?;
    if which.webhook.is_some() || !is_summarizing {
        ids.extend(select(&conn, &retrying)?);
    }
    for filter in at_each_webhook(&conn, &retrying)? {
        ids.extend(select(&conn, &filter)?);
    }
    if is_summarizing {
        for filter in at_each_webhook(&conn, &failed)? {
            ids.extend(select(&conn, &filter)?);
        }
    }
    if ids.is_empty() {
        render::stderr("no failed events match, and none that wait for a retry");
    }
    mention_other_failures(&conn, &failed, &ids)?;
    Ok(ids.into_values().collect())
}

/// Selects the failed events. One that has failed only at some webhooks would be deleted for the others as well.
fn select_for_discard(context: &Context, which: &EventSelector) -> Result<Vec<String>, CliError> {
    let (failed, conn) = (which.filter("failed")?, direct::open(context.database())?);
    let ids = select(&conn, &failed)?;
    if ids.is_empty() {
        render::stderr("no failed events match; --pending selects the pending ones");
    }
    mention_other_failures(&conn, &failed, &ids)?;
    Ok(ids.into_values().collect())
}

fn mention_other_failures(conn: &Connection, failed: &EventFilter, selected: &SelectedIds) -> Result<(), CliError> {
    for filter in at_each_webhook(conn, failed)? {
        if select(conn, &filter)?.keys().any(|seq| !selected.contains_key(seq)) {
            let name = filter.webhook.unwrap_or_default();
            render::stderr(&format!(
                "events that have failed only at webhook {name} are not selected; use --webhook {name}"
            ));
        }
    }
    Ok(())
}

/// Discards the pending events that match and exist now, one page at a time.
fn discard_backlog(
    context: &Context,
    options: &DiscardOptions,
    request: impl Fn(Vec<String>) -> Request,
) -> Result<Exit, CliError> {
    let (filter, conn) = (options.which.filter("pending")?, direct::open(context.database())?);
    let has_stream = !store::is_summarizing(&conn)?;
    // The events of the only destination are deleted at once, because nothing else needs them.
    let is_shared = has_stream || store::list(&conn)?.len() > 1;
    let webhook = filter.webhook.as_deref().filter(|_| is_shared);
    let progress = Progress::spinner("discard");
    let mut change = BulkChange::new(context, Some(progress.clone()), options.change.json.json);
    let mut total = 0;
    let outcome = for_each_page(&conn, &filter, |events| {
        total += events.len();
        let ids = Vec::from_iter(events.into_iter().map(|event| event.event_id));
        change.apply(&ids, |ids| request(ids).narrowed(webhook))?;
        progress.set_message(format!("{total} events"));
        Ok(())
    });
    let exit = change.finish(outcome)?;
    if total == 0 {
        render::stderr("no pending events match");
    }
    match webhook {
        Some(name) if total > 0 => mention_retention(&conn, name)?,
        None if has_stream && !options.change.dry_run => mention_other_backlogs(&conn, &filter)?,
        _ => {}
    }
    Ok(exit)
}

fn mention_retention(conn: &Connection, name: &str) -> Result<(), CliError> {
    let is_paused = operations::paused(conn, context::now())?.iter().any(|paused| paused == name);
    let condition = if is_paused {
        format!(", after `{resume}`", resume = suggest!(Resume, "--webhook", name))
    } else {
        String::new()
    };
    render::stderr(&format!(
        "retention removes the events once the other destinations are done with them{condition}; without --webhook, \
         pending events are deleted at once, for every destination"
    ));
    Ok(())
}

/// Names the webhooks that are owed events which are no longer pending in the stream.
fn mention_other_backlogs(conn: &Connection, pending: &EventFilter) -> Result<(), CliError> {
    for filter in at_each_webhook(conn, pending)? {
        if !statistics::list(conn, &filter, 1)?.is_empty() {
            let name = filter.webhook.unwrap_or_default();
            render::stderr(&format!("webhook {name} has other pending events; use --webhook {name} to select them"));
        }
    }
    Ok(())
}

/// Returns the filter narrowed to each webhook, or nothing if it is narrowed already.
fn at_each_webhook(conn: &Connection, filter: &EventFilter) -> Result<Vec<EventFilter>, CliError> {
    let webhooks = if filter.webhook.is_none() { store::list(conn)? } else { Vec::new() };
    Ok(webhooks.into_iter().map(|webhook| EventFilter { webhook: Some(webhook.name), ..filter.clone() }).collect())
}

fn select(conn: &Connection, filter: &EventFilter) -> Result<SelectedIds, CliError> {
    let mut ids = SelectedIds::new();
    for_each_page(conn, filter, |events| {
        ids.extend(events.into_iter().map(|event| (event.seq, event.event_id)));
        Ok(())
    })?;
    Ok(ids)
}

/// Visits the matching events oldest first, apart from those that are committed during the call.
fn for_each_page(
    conn: &Connection,
    filter: &EventFilter,
    mut visit: impl FnMut(Vec<EventSummary>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let (mut filter, end) = (filter.clone(), highest_seq(conn)?);
    loop {
        let mut events = statistics::list(conn, &filter, PAGE)?;
        events.retain(|event| event.seq <= end);
        filter.after = events.get(PAGE as usize - 1).map(|last| last.seq);
        visit(events)?;
        if filter.after.is_none() {
            return Ok(());
        }
    }
}

/// Returns the default reason for a discard without `--reason`. For a failed event, the audit log keeps its error as
/// the reason.
///
/// # Errors
/// A usage error unless `which` names failed events by ID.
fn default_reason(context: &Context, which: &EventSelector) -> Result<String, CliError> {
    let conn = direct::open(context.database())?;
    let mut all_failed = !which.ids.is_empty();
    for id in &which.ids {
        let event = browse::details_at(&conn, id, which.webhook.as_deref(), context::now())?;
        all_failed &= event.is_some_and(|(event, _)| event.line.status == "failed");
    }
    if !all_failed {
        let message = "a reason is required, except for failed events given by ID";
        return Err(CliError::usage(message).fix("add --reason 'why they are discarded'"));
    }
    Ok("failed, and discarded by an operator".into())
}
