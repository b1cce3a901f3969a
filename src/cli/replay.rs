//! `outboxd events replay`: republishes events, selected by creation time and subject.
//!
//! The stream would drop events within its duplicate window, so the command queries the window first and skips those
//! events. Webhooks have no such window.

use std::time::Duration;

use crate::cli::context::{self, Context};
use crate::cli::events::args::ReplayOptions;
use crate::cli::render;
use crate::cli::{CliError, Exit, control, time_arg, verify};
use crate::control::protocol::Request;
use crate::nats::inspector::Inspector;
use outboxd_core::event::Millis;
use outboxd_core::jetstream::subject;
use outboxd_core::maintenance::direct;
use outboxd_core::outbox::replay::{self, OutboxRecord, PageRequest};
use outboxd_core::webhook::{operations, store};

/// The timeout for querying the stream's duplicate window.
const STREAM_INFO_TIMEOUT: Duration = Duration::from_secs(5);

/// The server expires message IDs on a timer, so they can outlive the window.
const DUPLICATE_WINDOW_MARGIN: Duration = Duration::from_secs(5);

const PAGE: PageRequest = PageRequest { after: 0, rows: 5_000, bytes: usize::MAX };

/// Runs `events replay`.
pub(super) fn replay(context: &Context, options: &ReplayOptions) -> Result<Exit, CliError> {
    let (dry_run, json) = (options.change.dry_run, options.change.json.json);
    let now = context::now();
    let from = time_arg::parse_time(&options.from, now)?;
    let to = options.to.as_deref().map(|text| time_arg::parse_range_end(text, now)).transpose()?;
    if to.is_some_and(|to| to < from) {
        return Err(CliError::usage("--to is before --from"));
    }
    if let Some(pattern) = &options.subject {
        subject::check_filter(pattern).map_err(|e| CliError::usage(format!("--subject {pattern}: {e}")))?;
    }
    let webhook = options.webhook.as_deref();
    let to_webhooks = webhook.is_some() || direct::read(context.database(), store::is_summarizing)?;
    if to_webhooks && options.as_new_msg_id {
        render::stderr("--as-new-msg-id has no effect on webhooks, where an event always has the same webhook-id");
    }
    let ids = select_events(context, from, to, options, to_webhooks)?;
    if ids.is_empty() {
        render::stderr("no published events match; events older than retention.published have been removed");
    }
    let window = if options.as_new_msg_id || ids.is_empty() || to_webhooks || !context.config().nats.enabled {
        Duration::ZERO
    } else {
        duplicate_window(context)? + DUPLICATE_WINDOW_MARGIN
    };
    let window_ms = u64::try_from(window.as_millis()).unwrap_or(u64::MAX);
    let request =
        |ids| Request::EventsReplay { ids, new_id: options.as_new_msg_id, window_ms, dry_run }.narrowed(webhook);
    let exit = control::bulk(context, "replay", ids, request, json)?;
    if !dry_run && exit != Exit::Failure && !json {
        render::stderr(if to_webhooks {
            "replayed events arrive after later events of their aggregate; a receiver that deduplicates by webhook-id \
             ignores those that it has already processed"
        } else {
            "replayed events enter the stream after later events of their aggregate; consumers can recognize them by \
             ce-id and version"
        });
    }
    Ok(exit)
}

/// Returns the IDs of the matching events in outbox order.
fn select_events(
    context: &Context,
    from: Millis,
    to: Option<Millis>,
    options: &ReplayOptions,
    to_webhooks: bool,
) -> Result<Vec<String>, CliError> {
    let conn = direct::open(context.database())?;
    let (pattern, webhook) = (options.subject.as_deref(), options.webhook.as_deref());
    if let Some(name) = webhook {
        operations::find_webhook(&conn, name)?;
    }
    let read = if to_webhooks { replay::read_created_between } else { replay::read_replayable };
    let (template, source) = (context.config().relay.template(), context.source(&conn)?);
    let is_match = |event: &OutboxRecord| {
        let Some(pattern) = pattern else { return true };
        let subject = template.render(&verify::subject_fields(event, &source));
        subject.is_ok_and(|subject| subject::matches(pattern, &subject))
    };
    let (mut ids, mut page) = (Vec::new(), PAGE);
    loop {
        let events = read(&conn, from, to, page)?;
        let Some(last) = events.last() else { return Ok(ids) };
        page.after = last.seq;
        let matching: Vec<String> =
            events.into_iter().filter(|event| is_match(event)).map(|event| event.event_id).collect();
        ids.extend(if to_webhooks { operations::replay_candidates(&conn, webhook, &matching)? } else { matching });
    }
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
