//! `outboxd events tail`, which prints new events until standard output is closed.

use std::time::Duration;

use serde_json::value::RawValue;

use super::args::TailOptions;
use super::selection::EventReader;
use crate::cli::context::{self, Context};
use crate::cli::{CliError, Exit, event_data, render};
use crate::control::protocol;
use crate::telemetry::humanize::count;
use outboxd_admin::reports::browse::{self, EventFilter, EventSummary};
use outboxd_event::Seq;

/// The polling interval. It feels immediate and puts little load on the database.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The number of events that one poll reads.
const PAGE: u32 = 1_000;

/// The amount of output after which further events are left to the next poll.
const MAX_BYTES: usize = 16 << 20;

pub(super) fn tail(context: &Context, options: &TailOptions) -> Result<Exit, CliError> {
    let filter = options.matching.filter()?;
    let open = || EventReader::open(context, &options.matching);
    let reader = open()?;
    let newest = browse::find(&reader.conn, &EventFilter::default(), 1)?.first().map_or(0, |event| event.seq);
    for hint in &reader.misspelled_types()? {
        render::stderr(hint);
    }
    drop(reader);
    let mut after = options.after.unwrap_or(newest);
    loop {
        let reader = open()?;
        let (text, mut last) = poll(&reader, options, &filter, after)?;
        if options.after.is_some() {
            last = report_removed(&reader, after, last)?;
        }
        drop(reader);
        // The database is closed while the output is written, which may block.
        render::text(&text)?;
        // A backlog is printed without delay.
        if last - after < PAGE.into() && text.len() <= MAX_BYTES {
            std::thread::sleep(POLL_INTERVAL);
        }
        after = last;
    }
}

/// Reports the events that a reader with a cursor has missed, and returns where to continue.
fn report_removed(reader: &EventReader<'_>, after: Seq, last: Seq) -> Result<Seq, CliError> {
    let (removed, last) = browse::count_removed(&reader.conn, after, last)?;
    if removed > 0 {
        render::stderr(&format!(
            "outboxd: skipped {} between {after} and {last} that retention, a discard or an erasure has removed",
            count(removed, "event")
        ));
    }
    Ok(last)
}

/// Returns the lines of the next matching events, and the number of the last event that was read.
fn poll(
    reader: &EventReader<'_>,
    options: &TailOptions,
    filter: &EventFilter,
    after: Seq,
) -> Result<(String, Seq), CliError> {
    let (events, last) = browse::newer(&reader.conn, &reader.complete(filter), after, PAGE)?;
    let format = if options.json { json_line } else { format_line };
    let mut text = String::new();
    for event in events {
        let stored = options.data.then(|| browse::payload(&reader.conn, event.seq, context::now())).transpose()?;
        text += &format(&event, stored.flatten().map(|stored| stored.payload).as_deref());
        if text.len() > MAX_BYTES {
            return Ok((text, event.seq));
        }
    }
    Ok((text, last))
}

/// Formats an event as one line of JSON. Data that is not JSON becomes a string.
fn json_line(event: &EventSummary, payload: Option<&str>) -> String {
    #[derive(serde::Serialize)]
    struct Line<'a> {
        #[serde(flatten)]
        event: &'a EventSummary,
        data: Option<Box<RawValue>>,
    }
    let Some(data) = payload.map(event_data::extract) else { return protocol::encode_line(event) };
    // Raw JSON keeps every digit of a number. A line break in it can only be white space.
    let data = match serde_json::from_str::<&RawValue>(data) {
        Ok(_) => RawValue::from_string(data.replace(['\n', '\r'], " ")),
        Err(_) => serde_json::value::to_raw_value(data),
    };
    protocol::encode_line(&Line { event, data: data.ok() })
}

/// Formats an event as one line of text.
fn format_line(event: &EventSummary, payload: Option<&str>) -> String {
    let EventSummary { seq, event_id, event_type, created_at, .. } = event;
    let kind = &event.aggregate_type;
    let id = &event.aggregate_id;
    let version = event.aggregate_version;
    let line = render::escape_control(&format!("{created_at} {seq} {event_type} {kind}/{id} v{version} {event_id}"));
    let data = payload.map_or(String::new(), |payload| format!(" {}", event_data::preview(payload)));
    format!("{line}{data}\n")
}
