//! `outboxd verify`: compares every row that has a stream sequence with the message stored in JetStream.
//!
//! The database is read in pages, so that no long-lived snapshot blocks checkpoints. `--repair` marks missing events
//! for republishing. Like any change, it goes through the daemon if one is running.

pub(super) mod all_tenants;
mod streams;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rusqlite::Connection;
use serde::Serialize;

use crate::cli::context::{self, Context};
use crate::cli::progress::Progress;
use crate::cli::render::{self, Listing, cells};
use crate::cli::report::{Output, Report};
use crate::cli::tenants::{FileError, OfTenant};
use crate::cli::{CliError, Exit, control, time_arg};
use crate::control::operate::{RowOutcome, Tally};
use crate::control::protocol::Request;
use crate::nats::read::verify::{PublishedEvent, VerifyResult};
use crate::telemetry::humanize::{count, count_with};
use outboxd_event::jetstream::message;
use outboxd_event::jetstream::subject::{SubjectFields, SubjectTemplate};
use outboxd_event::{Millis, time};
use outboxd_setup::direct;
use outboxd_store::outbox::replay::{self, MissingEvent, OutboxRecord, PageRequest};
use outboxd_store::outbox::subjects;
use outboxd_store::suggest;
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
    finding: MismatchKind,
    detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum MismatchKind {
    Missing,
    Moved,
    Differs,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct VerifyReport {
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
    rows_per_second: f64,
    /// Set if all tenants are verified.
    #[serde(skip_serializing_if = "Option::is_none")]
    errors: Option<Vec<OfTenant<FileError>>>,
    /// The missing and moved rows of the configured stream, which `--repair` changes.
    #[serde(skip)]
    repairable: u64,
    /// The missing rows of any other stream.
    #[serde(skip)]
    missing_elsewhere: u64,
    #[serde(skip)]
    is_repair: bool,
    #[serde(skip)]
    lacks_stream: bool,
}

/// Runs `verify`. Exits with 0 if the stream has every event, 3 if any is missing, moved or different, and 69 if the
/// stream cannot be read.
pub(super) fn verify(context: &Context, since: Option<String>, repair: bool) -> Result<VerifyReport, CliError> {
    let now = context::now();
    let since = since.map(|text| time_arg::parse_time(&text, now)).transpose()?;
    let conn = direct::open(context.database())?;
    let (total, unproven) = replay::count_published(&conn)?;
    if !context.uses_nats() {
        // That is an error only if rows refer to a stream.
        let report = VerifyReport { lacks_stream: true, ..VerifyReport::default() };
        return if total > 0 { Err(nats_disabled(total)) } else { Ok(report) };
    }
    let streams = Mutex::new(Streams::new(context.config())?);
    Verification::new(context, &conn, &streams)?.run(&conn, (total, unproven), since, repair, now)
}

fn nats_disabled(published: u64) -> CliError {
    let events = count(published, "event");
    let message = format!("NATS is not enabled, so {events} published to a stream cannot be compared");
    CliError::unavailable(message).fix("run the command again with OUTBOXD_NATS_ENABLED=true")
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
        let source = context.source(conn)?;
        let used = subjects::read(conn)?;
        streams.lock().connect()?;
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
        let progress = Progress::bar(self.context, "verify", total, "rows");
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
        Ok(VerifyReport { unproven, is_repair: repair, ..self.report }.timed(started.elapsed()))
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
            let held = self.streams.lock().verify(stream, &claims)?;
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
                    (&mut self.report.moved, MismatchKind::Moved, format!("found at stream sequence {at}"), Some(at))
                }
                VerifyResult::Differs(detail) => (&mut self.report.differs, MismatchKind::Differs, detail, None),
                VerifyResult::Missing(detail) => (&mut self.report.missing, MismatchKind::Missing, detail, None),
            };
            *count += 1;
            let stream = self.stream_of(row).to_owned();
            let stream_seq = row.stream_seq.unwrap_or(0);
            // Events of another stream must not be republished to the configured one.
            if stream != self.context.config().stream.name {
                self.report.missing_elsewhere += u64::from(finding == MismatchKind::Missing);
            } else if finding != MismatchKind::Differs {
                self.report.repairable += 1;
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
            let rows: Vec<RowOutcome> = control::change(self.context, &Request::EventsRepair { rows: missing })?;
            self.report.repaired += Tally::of_rows(&rows).changed as u64;
        }
        Ok(())
    }

    /// Returns whether the stream may still drop this event's ID as a duplicate.
    fn is_in_duplicate_window(&self, stream: &str, row: &OutboxRecord, now: Millis) -> bool {
        let window = self.streams.lock().duplicate_window(stream);
        let until = Millis::try_from(window.as_millis()).unwrap_or(Millis::MAX).saturating_add(DUPLICATE_WINDOW_MARGIN);
        row.published_at.as_deref().and_then(time::parse).is_none_or(|at| now < at.saturating_add(until))
    }
}

impl VerifyReport {
    fn timed(self, elapsed: Duration) -> Self {
        let seconds = elapsed.as_secs_f64();
        Self { seconds, rows_per_second: if seconds > 0.0 { self.checked as f64 / seconds } else { 0.0 }, ..self }
    }
}

impl Report for VerifyReport {
    fn text(&self, out: &mut Output) {
        if self.lacks_stream {
            return out.line(no_stream());
        }
        if !self.rows.is_empty() {
            let rows = self
                .rows
                .iter()
                .map(|row| cells![row.seq, row.event_id, row.stream, row.stream_seq, row.finding, row.detail]);
            let listing = Listing::of(["seq", "event_id", "stream", "stream_seq", "finding", "detail"], rows);
            out.table(&listing.with_tenants(self.rows.iter().filter_map(|row| row.tenant.as_deref())));
        }
        out.text(summary(self));
    }

    fn json_notes(&self, out: &mut Output) {
        out.notes(self.lacks_stream.then(no_stream));
    }

    fn exit(&self) -> Exit {
        if self.rows.is_empty() { Exit::Ok } else { Exit::Partial }
    }
}

fn no_stream() -> String {
    format!("there is no stream to compare with; `{}` shows the deliveries to webhooks", suggest!(Status))
}

fn summary(report: &VerifyReport) -> String {
    let VerifyReport { checked, held, missing, moved, differs, expired, unproven, repaired, rows, seconds, .. } =
        report;
    let rate = report.rows_per_second;
    let wrong = missing + moved + differs;
    let listed = rows.len();
    let took = render::duration(*seconds);
    let checked = count(*checked, "row");
    let held = count_with(*held, "is", "are");
    let mut lines = vec![format!("{checked} compared in {took} ({rate:.0} per second): {held} in the stream")];
    for (number, singular, plural, what) in [
        (missing, "is", "are", "missing from the stream"),
        (moved, "is", "are", "stored at a different stream sequence"),
        (differs, "has", "have", "a different payload in the stream"),
        (expired, "was", "were", "removed by the stream's limits"),
        (unproven, "was", "were", "published by another program and cannot be compared"),
    ] {
        if *number > 0 {
            lines.push(format!("{} {what}", count_with(*number, singular, plural)));
        }
    }
    if wrong > listed as u64 {
        lines.push(format!("only the first {listed} are listed"));
    }
    if report.is_repair && report.repairable > 0 {
        lines.push(format!(
            "{repaired} repaired: missing events are pending again and will be published after later events of their \
             aggregate; verify again when nothing is pending"
        ));
    } else if report.repairable > 0 {
        lines.push(format!("run `{}` to republish the missing events", suggest!(Verify, "--repair")));
    } else if report.is_repair && wrong > 0 {
        lines.push("0 repaired".into());
    }
    if report.missing_elsewhere > 0 {
        lines.push(other_stream_advice(report.missing_elsewhere));
    }
    lines.join("\n") + "\n"
}

fn other_stream_advice(missing: u64) -> String {
    let events = count(missing, "missing event");
    let replay = suggest!(EventsReplay, "--all", "--as-new-msg-id");
    format!(
        "{events} went to another stream than stream.name, so --repair does not apply. `{replay}` publishes every event \
         of the outbox to the current stream. That keeps the order only if the stream has no newer events yet, reaches \
         back only retention.published, and repeats events for consumers that do not deduplicate"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_lists_only_nonzero_counts_and_the_next_step() {
        let mut report =
            VerifyReport { checked: 10, held: 10, ..VerifyReport::default() }.timed(Duration::from_secs(2));
        assert_eq!(summary(&report), "10 rows compared in 2s (5 per second): 10 are in the stream\n");
        report.held = 7;
        report.missing = 1;
        report.repairable = 1;
        report.expired = 2;
        let text = summary(&report);
        assert!(text.contains("1 is missing") && text.contains("verify --repair"), "{text}");
        report.repaired = 1;
        report.is_repair = true;
        let text = summary(&report);
        assert!(text.contains("1 repaired") && !text.contains("outboxd verify --repair"), "{text}");
    }
}
