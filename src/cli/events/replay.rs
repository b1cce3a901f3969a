//! `outboxd events replay`: sends published events again.
//!
//! The stream would drop events within its duplicate window, so the command queries the window first and skips those
//! events. Webhooks have no such window.

use std::collections::HashSet;
use std::time::Duration;

use super::args::ReplayOptions;
use super::selection::{EventReader, SelectedEvent};
use crate::cli::context::Context;
use crate::cli::control::bulk::{RowsReport, Target, progress_bar};
use crate::cli::report::Report;
use crate::cli::{CliError, Exit, render, verify};
use crate::config::Webhook;
use crate::control::protocol::Request;
use crate::nats::inspector::Inspector;
use outboxd_admin::reports::browse::{EventFilter, StatusFilter};
use outboxd_relay::webhook::{operations, store};
use outboxd_store::suggest;

/// The timeout for querying the stream's duplicate window.
const STREAM_INFO_TIMEOUT: Duration = Duration::from_secs(5);

/// The server expires message IDs on a timer, so they can outlive the window.
const DUPLICATE_WINDOW_MARGIN: Duration = Duration::from_secs(5);

/// Runs `events replay`.
pub(super) fn replay(context: &Context, options: &ReplayOptions) -> Result<RowsReport, CliError> {
    let which = &options.which;
    let dry_run = options.change.dry_run;
    let json = options.change.json.json;
    let filter = which.filter()?;
    let reader = EventReader::open(context, &which.matching)?;
    let to_webhooks = which.webhook().is_some() || store::is_summarizing(&reader.conn)?;
    let mut notes = Vec::new();
    if to_webhooks && options.as_new_msg_id {
        notes.push("--as-new-msg-id has no effect on webhooks, where an event always has the same webhook-id".into());
    }
    let events = if which.ids.is_empty() { select(&reader, &filter, to_webhooks)? } else { Target::named(&which.ids) };
    if events.is_empty() {
        notes.push("no published events match; others may be pending, or removed after retention.published".into());
        notes.extend(reader.misspelled_types()?);
    }
    drop(reader);
    let window = if options.as_new_msg_id || events.is_empty() || to_webhooks || !context.uses_nats() {
        Duration::ZERO
    } else {
        duplicate_window(context)? + DUPLICATE_WINDOW_MARGIN
    };
    let window_ms = u64::try_from(window.as_millis()).unwrap_or(u64::MAX);
    let request = |ids| {
        Request::EventsReplay { ids, new_id: options.as_new_msg_id, window_ms, dry_run }.narrowed(which.webhook())
    };
    let change = which.change(context, progress_bar(context, "replay", events.len()), options.change)?;
    let report = change.run(&events, request)?.with_preface(notes);
    if dry_run || json || report.exit() == Exit::Failure {
        return Ok(report);
    }
    let order = if to_webhooks {
        "replayed events arrive after later events of their aggregate; a receiver that deduplicates by webhook-id \
         ignores those that it has already processed"
    } else {
        "replayed events enter the stream after later events of their aggregate; consumers can recognize them by ce-id \
         and version"
    };
    let mut closing = vec![order.to_owned()];
    if to_webhooks {
        let is_target = |webhook: &&Webhook| which.webhook().is_none_or(|name| name == webhook.name);
        closing.extend(context.config().webhooks.iter().filter(is_target).filter_map(filter_note));
    }
    Ok(report.with_closing(closing))
}

/// Explains why a webhook may not receive an event that has been replayed.
fn filter_note(Webhook { name, filter, event_types, .. }: &Webhook) -> Option<String> {
    let sends_everything = filter.is_empty() && event_types.iter().any(|pattern| pattern == "*");
    if sends_everything {
        return None;
    }
    let show = suggest!(EventsShow, "ID");
    Some(format!(
        "webhook {name} skips the events that its filter or event_types leave out, even in a replay; `{show}` shows \
         those events as filtered"
    ))
}

/// Returns the matching events in outbox order. Erased events are left out.
fn select(reader: &EventReader<'_>, filter: &EventFilter, to_webhooks: bool) -> Result<Vec<SelectedEvent>, CliError> {
    let conn = &reader.conn;
    let webhook = filter.webhook.as_deref();
    if let Some(name) = webhook {
        operations::find_webhook(conn, name)?;
    }
    // A webhook may be done with an event of any status, and may get events from before its start.
    let status = (!to_webhooks).then_some(StatusFilter::Published);
    let mut selected = Vec::new();
    reader.for_each_page(&EventFilter { status, webhook: None, ..filter.clone() }, |page| {
        let mut events = Vec::from_iter(page.into_iter().filter(|event| !event.is_erased).map(SelectedEvent::from));
        if to_webhooks {
            let candidates = operations::replay_candidates(conn, webhook, &Target::ids(&events))?;
            let candidates: HashSet<String> = candidates.into_iter().collect();
            events.retain(|event| candidates.contains(&event.id));
        }
        selected.extend(events);
        Ok(())
    })?;
    selected.reverse();
    Ok(selected)
}

/// Returns the stream's duplicate window, or the configured one if the stream cannot be queried.
fn duplicate_window(context: &Context) -> Result<Duration, CliError> {
    let config = context.config();
    let query = async {
        let inspector = Inspector::connect(&config.nats).await.map_err(|e| e.to_string())?;
        let found = inspector.verifier(&config.stream.name, &config.stream.domain).await.map_err(|e| e.to_string())?;
        Ok::<_, String>(found.map(|verifier| verifier.duplicate_window()))
    };
    let result = verify::runtime()?.block_on(async { tokio::time::timeout(STREAM_INFO_TIMEOUT, query).await });
    let reason = match result {
        Ok(Ok(Some(window))) => return Ok(window),
        // A missing stream is recreated with no message IDs to deduplicate against.
        Ok(Ok(None)) => return Ok(Duration::ZERO),
        Ok(Err(reason)) => reason,
        Err(_) => format!("no response within {} s", STREAM_INFO_TIMEOUT.as_secs()),
    };
    let window = config.stream.duplicate_window;
    render::stderr(&format!(
        "cannot query the stream's duplicate window ({reason}); using the configured value of {}",
        humantime::format_duration(window)
    ));
    Ok(window)
}
