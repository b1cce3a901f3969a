//! `outboxd events retry` and `outboxd events discard`.

use std::collections::BTreeMap;

use rusqlite::Connection;

use super::args::{DiscardOptions, EventSelector};
use super::selection::{EventReader, SelectedEvent};
use crate::cli::CliError;
use crate::cli::args::ChangeFlags;
use crate::cli::context::{self, Context};
use crate::cli::control::bulk::{RowsReport, Target, progress_bar};
use crate::cli::progress::Progress;
use crate::control::operate::RowState;
use crate::control::protocol::Request;
use outboxd_admin::reports::browse::{self, EventFilter, EventStatus, StatusFilter};
use outboxd_copy::resync;
use outboxd_event::Seq;
use outboxd_relay::webhook::{operations, store};
use outboxd_setup::direct;
use outboxd_store::suggest;

/// Events in commit order.
type SelectedEvents = BTreeMap<Seq, SelectedEvent>;

/// The events to change, and notes on what else might have been meant.
type Selection = (Vec<SelectedEvent>, Vec<String>);

/// Runs `events retry`. `filter` is that of `which`.
pub(super) fn retry(
    context: &Context,
    which: &EventSelector,
    filter: &EventFilter,
    flags: ChangeFlags,
) -> Result<RowsReport, CliError> {
    let (events, mut notes) = match which.ids.as_slice() {
        [] => select_for_retry(&EventReader::open(context, &which.matching)?, filter)?,
        ids => (Target::named(ids), Vec::new()),
    };
    let request = |ids| Request::EventsRetry { ids, dry_run: flags.dry_run }.narrowed(which.webhook());
    let change = which.change(context, progress_bar(context, "retry", events.len()), flags)?;
    // A selected event that was waiting for its retry may be delivered before this command gets to it.
    let report = change.omit_unchanged(which.ids.is_empty()).run(&events, request)?;
    if report.len() == 0 && !events.is_empty() {
        notes.push("the selected events no longer need a retry".into());
    }
    Ok(report.with_preface(notes))
}

/// Runs `events discard`.
pub(super) fn discard(context: &Context, options: &DiscardOptions) -> Result<RowsReport, CliError> {
    let DiscardOptions { ref which, pending: is_backlog, even_if_stored, even_if_undelivered, change, .. } = *options;
    let reason = options.reason.clone().map_or_else(|| default_reason(context, which), Ok)?;
    let request = |ids| Request::EventsDiscard {
        ids,
        reason: reason.clone(),
        even_if_stored,
        even_if_undelivered,
        is_backlog,
        dry_run: change.dry_run,
    };
    let filter = which.filter()?;
    if is_backlog {
        return discard_backlog(context, options, &with_status(&filter, StatusFilter::Pending), request);
    }
    let (events, notes) = match which.ids.as_slice() {
        [] => select_for_discard(&EventReader::open(context, &which.matching)?, &filter)?,
        ids => (Target::named(ids), Vec::new()),
    };
    let affects_copies = which.webhook().is_none()
        && direct::read(context.database(), |conn| Ok(has_copied_change(conn, &events))).unwrap_or(false);
    let change = which.change(context, progress_bar(context, "discard", events.len()), change)?;
    let report = change.run(&events, |ids| request(ids).narrowed(which.webhook()))?;
    let mut closing = Vec::new();
    if affects_copies {
        closing.extend(resync_note(&report));
    }
    Ok(report.with_preface(notes).with_closing(closing))
}

/// Returns whether one of these events would have reached a table copy.
fn has_copied_change(conn: &Connection, events: &[SelectedEvent]) -> bool {
    let ids = Target::ids(events);
    // A damaged capture must not prevent the discard.
    matches!((store::is_summarizing(conn), resync::affects_copies(conn, &ids)), (Ok(false), Ok(true)))
}

/// A copy notices a missing version only when its row has another event.
fn resync_note(report: &RowsReport) -> Option<String> {
    let note = format!("table copies lack a discarded change until you run `{}`", suggest!(CopyResync));
    report.has(RowState::Discarded).then_some(note)
}

fn with_status(filter: &EventFilter, status: StatusFilter) -> EventFilter {
    EventFilter { status: Some(status), ..filter.clone() }
}

/// Selects the failed and the retrying events.
///
/// Without a stream, an event that has failed at one webhook is pending for as long as another is owed it, so the
/// webhooks are asked too.
fn select_for_retry(reader: &EventReader<'_>, filter: &EventFilter) -> Result<Selection, CliError> {
    let failed = with_status(filter, StatusFilter::Failed);
    let retrying = with_status(filter, StatusFilter::Retrying);
    let is_summarizing = store::is_summarizing(&reader.conn)?;
    let mut selected = select(reader, &failed)?;
    if filter.webhook.is_some() || !is_summarizing {
        selected.extend(select(reader, &retrying)?);
    }
    for filter in at_each_webhook(&reader.conn, &retrying)? {
        selected.extend(select(reader, &filter)?);
    }
    if is_summarizing {
        for filter in at_each_webhook(&reader.conn, &failed)? {
            selected.extend(select(reader, &filter)?);
        }
    }
    annotate(
        reader,
        selected,
        &failed,
        "no failed events match, and no events that are waiting for a retry match either",
    )
}

/// Selects the failed events. One that has failed only at some webhooks would be deleted for the others as well.
fn select_for_discard(reader: &EventReader<'_>, filter: &EventFilter) -> Result<Selection, CliError> {
    let failed = with_status(filter, StatusFilter::Failed);
    annotate(
        reader,
        select(reader, &failed)?,
        &failed,
        "no failed events match; add --pending to select pending events",
    )
}

/// Adds the notes to a selection: that it is empty, and which webhooks have other `failed` events.
fn annotate(
    reader: &EventReader<'_>,
    selected: SelectedEvents,
    failed: &EventFilter,
    if_empty: &str,
) -> Result<Selection, CliError> {
    let mut notes = Vec::new();
    if selected.is_empty() {
        notes.push(if_empty.to_owned());
        notes.extend(reader.misspelled_types()?);
    }
    for filter in at_each_webhook(&reader.conn, failed)? {
        if select(reader, &filter)?.keys().any(|seq| !selected.contains_key(seq)) {
            let name = filter.webhook.unwrap_or_default();
            notes
                .push(format!("events that have failed only at webhook {name} are not selected; use --webhook {name}"));
        }
    }
    Ok((selected.into_values().collect(), notes))
}

/// Discards the `pending` events that exist now, one page at a time.
fn discard_backlog(
    context: &Context,
    options: &DiscardOptions,
    pending: &EventFilter,
    request: impl Fn(Vec<String>) -> Request,
) -> Result<RowsReport, CliError> {
    let reader = EventReader::open(context, &options.which.matching)?;
    let has_stream = !store::is_summarizing(&reader.conn)?;
    // The events of the only destination are deleted at once, because nothing else needs them.
    let is_shared = has_stream || store::list(&reader.conn)?.len() > 1;
    let webhook = if is_shared { pending.webhook.as_deref() } else { None };
    let progress = Progress::spinner(context, "discard");
    let mut change = options.which.change(context, Some(progress.clone()), options.change)?;
    let mut total = 0;
    let mut affects_copies = false;
    let outcome = reader.for_each_page(pending, |events| {
        total += events.len();
        let events = Vec::from_iter(events.into_iter().map(SelectedEvent::from));
        affects_copies = affects_copies || webhook.is_none() && has_copied_change(&reader.conn, &events);
        change.apply(&events, |ids| request(ids).narrowed(webhook))?;
        progress.set_message(format!("{total} events"));
        Ok(())
    });
    let report = change.finish(outcome)?;
    let mut notes = Vec::new();
    if affects_copies {
        notes.extend(resync_note(&report));
    }
    if total == 0 {
        notes.push("no pending events match".to_owned());
        notes.extend(reader.misspelled_types()?);
    }
    match webhook {
        Some(name) if total > 0 => notes.push(retention_note(&reader.conn, name)?),
        None if has_stream && !options.change.dry_run => notes.extend(other_backlogs(&reader, pending)?),
        _ => {}
    }
    Ok(report.with_closing(notes))
}

fn retention_note(conn: &Connection, name: &str) -> Result<String, CliError> {
    let is_paused = operations::paused(conn, context::now())?.iter().any(|paused| paused == name);
    let condition =
        if is_paused { format!(", after `{}`", suggest!(Resume, "--webhook", name)) } else { String::new() };
    Ok(format!(
        "retention removes the events once the other destinations are done with them{condition}; without --webhook, \
         pending events are deleted at once, for every destination"
    ))
}

/// Names the webhooks that are owed events which are no longer pending in the stream.
fn other_backlogs(reader: &EventReader<'_>, pending: &EventFilter) -> Result<Vec<String>, CliError> {
    let mut notes = Vec::new();
    for filter in at_each_webhook(&reader.conn, pending)? {
        if !reader.first(&filter, 1)?.is_empty() {
            let name = filter.webhook.unwrap_or_default();
            notes.push(format!("webhook {name} has other pending events; use --webhook {name} to select them"));
        }
    }
    Ok(notes)
}

/// Returns the filter narrowed to each webhook, or nothing if it is narrowed already.
pub(super) fn at_each_webhook(conn: &Connection, filter: &EventFilter) -> Result<Vec<EventFilter>, CliError> {
    let webhooks = if filter.webhook.is_none() { store::list(conn)? } else { Vec::new() };
    Ok(webhooks.into_iter().map(|webhook| EventFilter { webhook: Some(webhook.name), ..filter.clone() }).collect())
}

fn select(reader: &EventReader<'_>, filter: &EventFilter) -> Result<SelectedEvents, CliError> {
    let mut selected = SelectedEvents::new();
    reader.for_each_page(filter, |events| {
        selected.extend(events.into_iter().map(|event| (event.seq, event.into())));
        Ok(())
    })?;
    Ok(selected)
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
        let event = browse::details_at(&conn, id, which.webhook(), context::now())?;
        all_failed &= event.is_some_and(|(event, _)| event.line.status == EventStatus::Failed);
    }
    if !all_failed {
        let message = "a reason is required, except for failed events given by ID";
        return Err(CliError::usage(message).fix("add --reason 'why they are discarded'"));
    }
    Ok("failed, and discarded by an operator".into())
}
