//! `outboxd verify`: compares every row that has a stream sequence with the message stored in JetStream.
//!
//! The database is read in pages, so that no long-lived snapshot blocks checkpoints. `--repair` marks missing events
//! for republishing. Like any change, it goes through the daemon if one is running.

pub(super) mod all_tenants;
mod streams;

use std::collections::HashMap;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use rusqlite::Connection;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::context::{self, Context};
use crate::cli::progress::Progress;
use crate::cli::render::{self, Listing};
use crate::cli::{CliError, Exit, control, time_arg};
use crate::control::protocol::Request;
use crate::nats::read::verify::{PublishedEvent, VerifyResult};
use crate::telemetry::humanize::{count, count_with};
use outboxd_core::event::Millis;
use outboxd_core::event::time;
use outboxd_core::jetstream::message;
use outboxd_core::jetstream::subject::{SubjectFields, SubjectTemplate};
use outboxd_core::maintenance::direct;
use outboxd_core::outbox::replay::{self, MissingEvent, OutboxRecord, PageRequest};
use outboxd_core::outbox::subjects;
use outboxd_core::suggest;
use streams::Streams;

/// The rows compared at a time, limited because their payloads are held in memory.
const PAGE: PageRequest = PageRequest { after: 0, rows: 2_000, bytes: 16 << 20 };

/// The maximum number of mismatches to list. The rest are only counted.
const MAX_LISTED_ROWS: usize = 1_000;

/// The server expires message IDs on a timer, so they can outlive the duplicate window.
const DUPLICATE_WINDOW_MARGIN: Millis = 10_000;

/// A row that does not match the stream.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Mismatch {
    /// Set if all tenants are verified.
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    seq: i64,
    event_id: String,
    stream: String,
    stream_seq: u64,
    /// `missing`, `moved` or `differs`.
    finding: &'static str,
    detail: String,
}

#[derive(Clone, Debug, Default, Serialize)]
struct VerifyReport {
    checked: u64,
    held: u64,
    missing: u64,
    moved: u64,
    differs: u64,
    expired: u64,
    unproven: u64,
    repaired: u64,
    rows: Vec<Mismatch>,
    seconds: f64,
}

/// Runs `verify`. Exits with 0 if the stream has every event, 3 if any is missing, moved or different, and 69 if the
/// stream cannot be read.
pub fn verify(context: &Context, since: Option<String>, repair: bool, as_json: bool) -> Result<Exit, CliError> {
    let now = context::now();
    let since = since.map(|text| time_arg::parse_time(&text, now)).transpose()?;
    let conn = direct::open(context.database())?;
    let (total, unproven) = replay::count_published(&conn)?;
    if !context.uses_nats() {
        return without_stream(total, as_json);
    }
    let streams = Mutex::new(Streams::new(context.config())?);
    let report = Verification::new(context, &conn, &streams)?.run(&conn, (total, unproven), since, repair, now)?;
    let exit = if report.rows.is_empty() { Exit::Ok } else { Exit::Partial };
    render::with_exit(show(&report, repair, as_json), exit)
}

fn lock<'a, 'c>(streams: &'a Mutex<Streams<'c>>) -> MutexGuard<'a, Streams<'c>> {
    streams.lock()
}

fn nats_disabled(published: u64) -> CliError {
    let events = count(published, "event");
    let message = format!("NATS is not enabled, so {events} published to a stream cannot be compared");
    CliError::unavailable(message).fix("run the command again with OUTBOXD_NATS_ENABLED=true")
}

/// Reports that there is no stream. That is an error only if `published` rows refer to one.
fn without_stream(published: u64, as_json: bool) -> Result<Exit, CliError> {
    if published > 0 {
        return Err(nats_disabled(published));
    }
    let text = format!(
        "there is no stream to compare with; `{status}` shows the deliveries to webhooks",
        status = suggest!(Status)
    );
    if as_json {
        render::stderr(&text);
        return show(&VerifyReport::default(), false, true);
    }
    render::text(&format!("{text}\n"))
}

/// Creates a single-threaded runtime. The server is the bottleneck, so one thread is enough.
pub(super) fn runtime() -> Result<tokio::runtime::Runtime, CliError> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| CliError::internal(format!("cannot start a runtime: {e}")))
}

/// Returns the values for the placeholders of the subject template.
pub(super) fn subject_fields<'a>(event: &'a OutboxRecord, source: &'a str) -> SubjectFields<'a> {
    SubjectFields {
        aggregate_type: &event.aggregate_type,
        aggregate_id: &event.aggregate_id,
        event_type: &event.event_type,
        event_id: &event.event_id,
        schema_version: event.schema_version,
        source,
    }
}

/// The state of the verification of one database.
struct Verification<'a, 'c> {
    context: &'a Context,
    source: String,
    /// The current subject template, followed by those used earlier.
    templates: Vec<SubjectTemplate>,
    streams: &'a Mutex<Streams<'c>>,
    report: VerifyReport,
}

impl<'a, 'c> Verification<'a, 'c> {
    fn new(context: &'a Context, conn: &Connection, streams: &'a Mutex<Streams<'c>>) -> Result<Self, CliError> {
        let (source, used) = (context.source(conn)?, subjects::read(conn)?);
        lock(streams).connect()?;
        let current = context.config().relay.template();
        let former =
            used.iter().filter_map(|text| SubjectTemplate::parse(text).ok()).filter(|template| *template != current);
        let templates = std::iter::once(current.clone()).chain(former).collect();
        Ok(Self { context, source, templates, streams, report: VerifyReport::default() })
    }

    /// Verifies the rows, of which `total` have a stream sequence and `unproven` have none.
    fn run(
        mut self,
        conn: &Connection,
        (total, unproven): (u64, u64),
        since: Option<Millis>,
        repair: bool,
        now: Millis,
    ) -> Result<VerifyReport, CliError> {
        let started = Instant::now();
        let progress = Progress::bar("verify", total, "rows");
        let mut page = PAGE;
        loop {
            let rows = replay::read_verifiable(conn, since, page)?;
            let Some(last) = rows.last() else { break };
            page.after = last.seq;
            let found = self.compare(&rows)?;
            self.record(&rows, found, repair, now)?;
            progress.advance(rows.len() as u64);
            progress.set_message(format!("{} missing", self.report.missing));
        }
        Ok(VerifyReport { unproven, seconds: started.elapsed().as_secs_f64(), ..self.report })
    }

    /// Compares a page of rows with their streams and returns one result per row, in order.
    fn compare(&self, rows: &[OutboxRecord]) -> Result<Vec<VerifyResult>, CliError> {
        let mut by_stream: HashMap<&str, Vec<usize>> = HashMap::new();
        for (index, row) in rows.iter().enumerate() {
            by_stream.entry(self.stream_of(row)).or_default().push(index);
        }
        let mut results = vec![VerifyResult::Expired; rows.len()];
        for (stream, indexes) in by_stream {
            let claims: Vec<PublishedEvent> = indexes.iter().map(|i| self.claim(&rows[*i])).collect();
            let held = lock(self.streams).verify(stream, &claims)?;
            for (index, held) in indexes.into_iter().zip(held) {
                results[index] = held;
            }
        }
        Ok(results)
    }

    fn stream_of<'r>(&'r self, row: &'r OutboxRecord) -> &'r str {
        row.stream.as_deref().unwrap_or(&self.context.config().stream.name)
    }

    fn claim(&self, row: &OutboxRecord) -> PublishedEvent {
        let fields = subject_fields(row, &self.source);
        let mut subjects: Vec<String> =
            self.templates.iter().filter_map(|template| template.render(&fields).ok()).collect();
        if subjects.is_empty() {
            // No template yields a subject for this event, so search all subjects.
            subjects.push(">".into());
        }
        PublishedEvent {
            stream_seq: row.stream_seq.unwrap_or(0),
            event_id: row.event_id.clone(),
            subjects,
            msg_id: message::msg_id(&self.source, &row.event_id),
            payload: row.payload.clone(),
            published_at: row.published_at.as_deref().and_then(time::parse),
        }
    }

    /// Adds the results to the report, and repairs the rows if `repair` is set.
    fn record(
        &mut self,
        rows: &[OutboxRecord],
        found: Vec<VerifyResult>,
        repair: bool,
        now: Millis,
    ) -> Result<(), CliError> {
        let mut missing = Vec::new();
        for (row, held) in rows.iter().zip(found) {
            self.report.checked += 1;
            let (count, finding, detail, found_at) = match held {
                VerifyResult::Matches => {
                    self.report.held += 1;
                    continue;
                }
                VerifyResult::Expired => {
                    self.report.expired += 1;
                    continue;
                }
                VerifyResult::Moved(at) => {
                    (&mut self.report.moved, "moved", format!("found at stream sequence {at}"), Some(at))
                }
                VerifyResult::Differs(detail) => (&mut self.report.differs, "differs", detail, None),
                VerifyResult::Missing(detail) => (&mut self.report.missing, "missing", detail, None),
            };
            *count += 1;
            let stream = self.stream_of(row).to_owned();
            let stream_seq = row.stream_seq.unwrap_or(0);
            // Events of another stream must not be republished to the configured one.
            if finding != "differs" && stream == self.context.config().stream.name {
                let new_id = found_at.is_none() && self.is_in_duplicate_window(&stream, row, now);
                missing.push(MissingEvent { event_id: row.event_id.clone(), stream_seq, new_id, found_at });
            }
            if self.report.rows.len() < MAX_LISTED_ROWS {
                let event_id = row.event_id.clone();
                self.report.rows.push(Mismatch {
                    tenant: None,
                    seq: row.seq,
                    event_id,
                    stream,
                    stream_seq,
                    finding,
                    detail,
                });
            }
        }
        if repair && !missing.is_empty() {
            let (_, result) = control::change(self.context, &Request::EventsRepair { rows: missing })?;
            let repaired = result.as_array().into_iter().flatten().filter(|row| row["state"] == "repaired");
            self.report.repaired += repaired.count() as u64;
        }
        Ok(())
    }

    /// Returns whether the stream may still drop this event's ID as a duplicate.
    fn is_in_duplicate_window(&self, stream: &str, row: &OutboxRecord, now: Millis) -> bool {
        let window = lock(self.streams).duplicate_window(stream);
        let until = Millis::try_from(window.as_millis()).unwrap_or(Millis::MAX).saturating_add(DUPLICATE_WINDOW_MARGIN);
        row.published_at.as_deref().and_then(time::parse).is_none_or(|at| now < at.saturating_add(until))
    }
}

impl VerifyReport {
    fn rows_per_second(&self) -> f64 {
        if self.seconds > 0.0 { self.checked as f64 / self.seconds } else { 0.0 }
    }

    fn to_json(&self) -> Value {
        let mut value = json!(self);
        value["rows_per_second"] = self.rows_per_second().into();
        value
    }
}

fn show(report: &VerifyReport, repair: bool, as_json: bool) -> Result<Exit, CliError> {
    if as_json {
        return render::json(&report.to_json());
    }
    if let Some(first) = report.rows.first() {
        let columns = ["tenant", "seq", "event_id", "stream", "stream_seq", "finding", "detail"];
        render::list(&Listing::from_rows(&columns[usize::from(first.tenant.is_none())..], &report.rows), false)?;
    }
    render::text(&summary(report, report.rows_per_second(), repair))
}

fn summary(report: &VerifyReport, rate: f64, repair: bool) -> String {
    let VerifyReport { checked, held, missing, moved, differs, expired, unproven, repaired, rows, seconds } = report;
    let (wrong, listed, took) = (missing + moved + differs, rows.len(), render::duration(*seconds));
    let (checked, held) = (count(*checked, "row"), count_with(*held, "is", "are"));
    let mut lines = vec![format!("{checked} compared in {took} ({rate:.0} per second): {held} in the stream")];
    for (number, singular, plural, what) in [
        (missing, "is", "are", "missing from the stream"),
        (moved, "is", "are", "stored at a different stream sequence"),
        (differs, "has", "have", "a different payload in the stream"),
        (expired, "was", "were", "removed by the stream's limits"),
        (unproven, "was", "were", "published by another relay and cannot be compared"),
    ] {
        if *number > 0 {
            lines.push(format!("{} {what}", count_with(*number, singular, plural)));
        }
    }
    if wrong > listed as u64 {
        lines.push(format!("only the first {listed} are listed"));
    }
    if repair && wrong > 0 {
        lines.push(format!(
            "{repaired} repaired: missing events are pending again and will be published after later events of their \
             aggregate; verify again when nothing is pending"
        ));
    } else if missing + moved > 0 {
        lines.push(format!("run `{verify}` to republish the missing events", verify = suggest!(Verify, "--repair")));
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_lists_only_nonzero_counts_and_the_next_step() {
        let mut report = VerifyReport { checked: 10, held: 10, seconds: 2.0, ..VerifyReport::default() };
        assert_eq!(summary(&report, 5.0, false), "10 rows compared in 2s (5 per second): 10 are in the stream\n");
        (report.held, report.missing, report.expired) = (7, 1, 2);
        let text = summary(&report, 5.0, false);
        assert!(text.contains("1 is missing") && text.contains("verify --repair"), "{text}");
        report.repaired = 1;
        let text = summary(&report, 5.0, true);
        assert!(text.contains("1 repaired") && !text.contains("outboxd verify --repair"), "{text}");
    }
}
