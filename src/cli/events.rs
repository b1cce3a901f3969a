//! `outboxd events list`, `show` and `tail`, and `outboxd audit`. They read the database directly.

use std::path::Path;
use std::time::Duration;

use serde_json::value::RawValue;
use serde_json::{Value, json};

use self::args::ListOptions;
use crate::cli::render::{self, Listing};
use crate::cli::{CliError, Exit, context, event_data};
use crate::control::protocol;
use crate::telemetry::humanize::count;
use outboxd_core::event::{Millis, Seq};
use outboxd_core::maintenance::statistics::{self, EventFilter, EventSummary};
use outboxd_core::maintenance::{browse, direct};
use outboxd_core::outbox::audit as audit_log;
use outboxd_core::suggest;

pub(super) mod args;
pub(super) mod change;

impl ListOptions {
    /// Converts the options to a database filter.
    ///
    /// # Errors
    /// Returns a usage error for an unknown status or an aggregate without a slash.
    pub(super) fn filter(&self, now: Millis) -> Result<EventFilter, CliError> {
        if let Some(status) = self.status.as_deref().filter(|s| !matches!(*s, "pending" | "published" | "failed")) {
            return Err(CliError::usage(format!("unknown status {status}")).fix("use pending, published or failed"));
        }
        let no_slash = || CliError::usage("an aggregate must be written as TYPE/ID").fix("--aggregate asset/asset-042");
        let aggregate = self.aggregate.as_deref().map(|a| a.split_once('/').ok_or_else(no_slash)).transpose()?;
        let age = |d: Duration| i64::try_from(d.as_millis()).unwrap_or(i64::MAX);
        Ok(EventFilter {
            status: self.status.clone(),
            aggregate: aggregate.map(|(kind, id)| (kind.to_owned(), id.to_owned())),
            event_type: self.event_type.clone(),
            created_before: self.older_than.map(|d| now.saturating_sub(age(d))),
            webhook: self.webhook.clone(),
            ..EventFilter::default()
        })
    }
}

/// The order of the fields in `events show`. A JSON object does not preserve it.
const SHOW_FIELDS: [&str; 23] = [
    "seq",
    "event_id",
    "aggregate_type",
    "aggregate_id",
    "aggregate_version",
    "event_type",
    "status",
    "attempt_count",
    "created_at",
    "available_at",
    "published_at",
    "stream",
    "stream_seq",
    "last_error",
    "schema_version",
    "failing_since",
    "holds",
    "lease",
    "lease_expires_at",
    "crashes",
    "payload_is_blob",
    "headers_json",
    "payload_json",
];

/// Runs `events list`. Pending and failed events are listed oldest first, others newest first.
pub(super) fn list(path: &Path, options: &ListOptions, now: Millis, json: bool) -> Result<Exit, CliError> {
    let lines = find(path, &options.filter(now)?, options.limit)?;
    if json {
        return render::json(&json!(lines));
    }
    let rows: Vec<Value> = lines.iter().map(table_row).collect();
    render::list(&Listing::from_rows(&COLUMNS, &rows), false)?;
    mention_limit(rows.len(), options.limit);
    Ok(Exit::Ok)
}

/// Says that there may be more events, if the list has reached its limit.
pub(super) fn mention_limit(listed: usize, limit: u32) {
    if listed == limit as usize {
        render::stderr(&format!("showing the first {}; use --limit to see more", count(limit.into(), "event")));
    }
}

/// Returns the matching events in the order of `events list`.
pub(super) fn find(path: &Path, filter: &EventFilter, limit: u32) -> Result<Vec<EventSummary>, CliError> {
    Ok(direct::read(path, |conn| statistics::list_with_all_errors(conn, filter, limit))?)
}

/// The table of `events list` has only the most useful columns.
pub(super) const COLUMNS: [&str; 7] = ["seq", "event_id", "aggregate", "version", "event_type", "status", "last_error"];

/// Returns the values for [`COLUMNS`].
pub(super) fn table_row(line: &EventSummary) -> Value {
    let mut row = json!(line);
    row["aggregate"] = format!("{}/{}", line.aggregate_type, line.aggregate_id).into();
    row["version"] = line.aggregate_version.into();
    row
}

/// Runs `events show`, which prints every column of an event, its lease, its crash count and its state at each
/// webhook.
pub fn show(path: &Path, event_id: &str, webhook: Option<&str>, now: Millis, json: bool) -> Result<Exit, CliError> {
    let Some((event, deliveries)) = direct::read(path, |conn| browse::details_at(conn, event_id, webhook, now))? else {
        return Err(CliError::failure(format!("event {event_id} not found in {}", path.display())).fix(format!(
            "list the IDs with `{list}`; published events are removed after retention.published",
            list = suggest!(EventsList)
        )));
    };
    let mut event = json!(event);
    if !deliveries.is_empty() {
        event["webhooks"] = json!(deliveries);
    }
    if json {
        return render::json(&event);
    }
    let lines = SHOW_FIELDS.map(|name| format!("{name:<18} {}\n", render::cell(&event[name])));
    render::text(&lines.concat())?;
    if deliveries.is_empty() {
        return Ok(Exit::Ok);
    }
    render::text("\n")?;
    render::list(&delivery_listing(&deliveries), false)
}

fn delivery_listing(deliveries: &[browse::WebhookDelivery]) -> Listing {
    let mut listing = Listing::new(&["webhook", "status", "attempts", "next_attempt_at", "behind", "last_error"]);
    for at in deliveries {
        let behind = at.behind.as_ref().map(|behind| &behind.event_id);
        let (name, status, attempts) = (json!(at.name), json!(at.status), json!(at.attempt_count));
        listing.push_row(vec![name, status, attempts, json!(at.next_attempt_at), json!(behind), json!(at.last_error)]);
    }
    listing
}

/// The polling interval of `tail`. It feels immediate and puts little load on the database.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The amount of output after which `tail` leaves further events to its next poll.
const MAX_TAIL_BYTES: usize = 16 << 20;

/// Runs `events tail`, which prints new events until standard output is closed.
pub fn tail(path: &Path, with_data: bool, json: bool) -> Result<Exit, CliError> {
    let newest = |conn: &_| Ok(statistics::list(conn, &EventFilter::default(), 1)?.first().map_or(0, |line| line.seq));
    let mut after: Seq = direct::read(path, newest)?;
    loop {
        // The database is closed while the output is written, which may block.
        let read = |conn: &_| {
            let mut text = String::new();
            for line in statistics::list_after(conn, after, 1_000)? {
                let event = with_data.then(|| browse::payload(conn, &line.event_id, context::now())).transpose()?;
                let payload = event.flatten().map(|event| event.payload);
                text +=
                    &if json { json_line(&line, payload.as_deref()) } else { format_line(&line, payload.as_deref()) };
                after = line.seq;
                if text.len() > MAX_TAIL_BYTES {
                    break;
                }
            }
            Ok(text)
        };
        render::text(&direct::read(path, read)?)?;
        std::thread::sleep(POLL_INTERVAL);
    }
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
    let (kind, id, version) = (&event.aggregate_type, &event.aggregate_id, event.aggregate_version);
    let line = render::escape_control(&format!("{created_at} {seq} {event_type} {kind}/{id} v{version} {event_id}"));
    let data = payload.map_or(String::new(), |payload| format!(" {}", event_data::preview(payload)));
    format!("{line}{data}\n")
}

/// Runs `audit`, which lists the audit log, newest first.
pub fn audit(path: &Path, limit: u32, json: bool) -> Result<Exit, CliError> {
    let mut changes = direct::read(path, |conn| audit_log::list(conn, limit))?;
    if json {
        return render::json(&json!(changes));
    }
    for change in &mut changes {
        change.target = truncate(&change.target);
        change.detail = truncate(&change.detail);
    }
    render::list(&Listing::from_rows(&["id", "at", "actor", "verb", "target", "detail"], &changes), false)
}

/// Truncates a field of an audit entry, which can contain hundreds of IDs or the whole payload of a discarded event.
fn truncate(text: &str) -> String {
    const MAX_CHARS: usize = 200;
    match text.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{} ... (use --json for the full text)", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_options_are_parsed_or_rejected() {
        let filter_with = |change: fn(&mut ListOptions)| {
            let mut options = ListOptions::default();
            change(&mut options);
            options.filter(10_000)
        };
        let filter = filter_with(|o| {
            o.aggregate = Some("asset/a/b".into());
            o.older_than = Some(Duration::from_secs(3));
        })
        .unwrap();
        assert_eq!(filter.aggregate, Some(("asset".into(), "a/b".into())));
        assert_eq!(filter.created_before, Some(7_000));
        assert_eq!(filter_with(|o| o.status = Some("dead".into())).unwrap_err().exit, Exit::Usage);
        assert_eq!(filter_with(|o| o.aggregate = Some("asset".into())).unwrap_err().exit, Exit::Usage);
        assert_eq!(
            filter_with(|o| o.older_than = Some(Duration::MAX)).unwrap().created_before,
            Some(10_000 - i64::MAX)
        );
    }
}
