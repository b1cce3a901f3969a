//! `outboxd events list | show | tail` and `audit`: read from the file, whether a daemon runs or not.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::admin::protocol;
use crate::cli::render::{self, Listing};
use crate::cli::verbs::ListOptions;
use crate::cli::{CliError, Exit};
use outboxd_core::event::{Millis, Seq};
use outboxd_core::outbox::audit as trail;
use outboxd_core::outbox::figures::{self, EventLine, Filter};
use outboxd_core::sqlite::direct;

impl ListOptions {
    /// The filter for the store.
    ///
    /// # Errors
    /// A usage error for an unknown status, or an aggregate without a slash.
    fn filter(&self, now: Millis) -> Result<Filter, CliError> {
        if let Some(status) = self.status.as_deref().filter(|s| !matches!(*s, "pending" | "published" | "failed")) {
            return Err(
                CliError::usage(format!("no event has the status {status}")).fix("pending, published or failed")
            );
        }
        let no_slash = || CliError::usage("an aggregate is written TYPE/ID").fix("--aggregate asset/asset-042");
        let aggregate = self.aggregate.as_deref().map(|a| a.split_once('/').ok_or_else(no_slash)).transpose()?;
        let age = |d: Duration| i64::try_from(d.as_millis()).unwrap_or(i64::MAX);
        Ok(Filter {
            status: self.status.clone(),
            aggregate: aggregate.map(|(kind, id)| (kind.to_owned(), id.to_owned())),
            event_type: self.event_type.clone(),
            created_before: self.older_than.map(|d| now.saturating_sub(age(d))),
            ..Filter::default()
        })
    }
}

/// The members of an event in the order of `events show`, which an object of JSON does not keep.
const MEMBERS: [&str; 23] = [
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

/// `events list`: of pending and failed events the oldest first, else the newest first.
pub(super) fn list(path: &Path, options: &ListOptions, now: Millis, json: bool) -> Result<Exit, CliError> {
    let lines = find(path, options, now)?;
    if json {
        return render::json(&json!(lines));
    }
    render::list(&short(&lines), false)?;
    if lines.len() == options.limit as usize {
        render::complain(&format!("the first {} events; --limit shows more", options.limit));
    }
    Ok(Exit::Ok)
}

/// The events that a filter finds, in the order of the list.
pub(super) fn find(path: &Path, options: &ListOptions, now: Millis) -> Result<Vec<EventLine>, CliError> {
    let filter = options.filter(now)?;
    Ok(direct::read(path, |conn| figures::list(conn, &filter, options.limit))?)
}

/// Returns the reason for a discard without `--reason`. A failed event has one already: its error, which the audit keeps.
///
/// # Errors
/// A usage error unless `ids` names failed events only.
pub(super) fn default_reason(path: &Path, ids: &[String], now: Millis) -> Result<String, CliError> {
    let conn = direct::open(path)?;
    let mut all_failed = !ids.is_empty();
    for id in ids {
        all_failed &= figures::show(&conn, id, now)?.is_some_and(|event| event.line.status == "failed");
    }
    if !all_failed {
        let what = "a reason is required, except for failed events that are named by id";
        return Err(CliError::usage(what).fix("add --reason 'why they are discarded'"));
    }
    Ok("failed, and discarded by an operator".into())
}

/// What a person looks at first.
fn short(lines: &[EventLine]) -> Listing {
    let row = |line: &EventLine| {
        let mut row = json!(line);
        row["aggregate"] = format!("{}/{}", line.aggregate_type, line.aggregate_id).into();
        row["version"] = line.aggregate_version.into();
        row
    };
    let rows: Vec<Value> = lines.iter().map(row).collect();
    Listing::of(&["seq", "event_id", "aggregate", "version", "event_type", "status", "last_error"], &rows)
}

/// `events show ID`: every column, its lease, and how often a crash hit it.
pub fn show(path: &Path, event_id: &str, now: Millis, json: bool) -> Result<Exit, CliError> {
    let Some(event) = direct::read(path, |conn| figures::show(conn, event_id, now))? else {
        return Err(CliError::failure(format!("there is no event {event_id} in {}", path.display()))
            .fix("`outboxd events list` shows the ids; published ones are removed after their retention"));
    };
    let event = json!(event);
    if json {
        return render::json(&event);
    }
    let lines = MEMBERS.map(|name| format!("{name:<18} {}\n", render::cell(&event[name])));
    render::text(&lines.concat())
}

/// Between two looks of `tail`: short against a person, long against the database.
const REST: Duration = Duration::from_millis(250);

/// `events tail`: new events as they are committed, until the reader goes away.
pub fn tail(path: &Path, json: bool) -> Result<Exit, CliError> {
    let newest = |conn: &_| Ok(figures::list(conn, &Filter::default(), 1)?.first().map_or(0, |line| line.seq));
    let mut after: Seq = direct::read(path, newest)?;
    loop {
        for line in direct::read(path, |conn| figures::newer(conn, after, 1_000))? {
            after = line.seq;
            render::text(&if json { protocol::line(&line) } else { brief(&line) })?;
        }
        std::thread::sleep(REST);
    }
}

/// An event as a line for people.
fn brief(event: &EventLine) -> String {
    let EventLine { seq, event_id, event_type, created_at, .. } = event;
    let (kind, id, version) = (&event.aggregate_type, &event.aggregate_id, event.aggregate_version);
    render::visible(&format!("{created_at} {seq} {event_type} {kind}/{id} v{version} {event_id}")) + "\n"
}

/// `audit`: who changed what, newest first.
pub fn audit(path: &Path, limit: u32, json: bool) -> Result<Exit, CliError> {
    let mut changes = direct::read(path, |conn| trail::list(conn, limit))?;
    if json {
        return render::json(&json!(changes));
    }
    for change in &mut changes {
        change.detail = cut(&change.detail);
    }
    render::list(&Listing::of(&["id", "at", "actor", "verb", "target", "detail"], &changes), false)
}

/// The beginning of a long text: what was discarded stands there whole, with its payload.
fn cut(text: &str) -> String {
    const SHOWN: usize = 200;
    match text.char_indices().nth(SHOWN) {
        Some((end, _)) => format!("{} ... (--json has all of it)", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_read_or_refused_with_an_example() {
        let of = |change: fn(&mut ListOptions)| {
            let mut options = ListOptions::default();
            change(&mut options);
            options.filter(10_000)
        };
        let filter = of(|o| {
            o.aggregate = Some("asset/a/b".into());
            o.older_than = Some(Duration::from_secs(3));
        })
        .unwrap();
        assert_eq!(filter.aggregate, Some(("asset".into(), "a/b".into())));
        assert_eq!(filter.created_before, Some(7_000));
        assert_eq!(of(|o| o.status = Some("dead".into())).unwrap_err().exit, Exit::Usage);
        assert_eq!(of(|o| o.aggregate = Some("asset".into())).unwrap_err().exit, Exit::Usage);
        assert_eq!(of(|o| o.older_than = Some(Duration::MAX)).unwrap().created_before, Some(10_000 - i64::MAX));
    }
}
