//! NDJSON ingest. Lines are committed in groups as they arrive, and each gets a result line while more are received.
//!
//! # Invariants
//!
//! - Only one group is at the writer at a time, so lines enter the outbox in order and none overtakes a failed group.
//! - Memory is bounded: one group, one incomplete line, and the results that the client has not read yet.
//! - A client that neither sends nor reads is closed by the connection's idle timeout.
//! - If the stream is aborted, the last line of the response names the first line that was not accepted.

use std::sync::Arc;
use std::time::Instant;

use axum::body::{Body, BodyDataStream};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::{FutureExt, StreamExt, stream};
use schemars::JsonSchema;
use serde::Serialize;
use tokio::sync::mpsc;

use crate::control::ingest::{BytesPermit, WhenBusy};
use crate::database::writer::JobKind;
use crate::http::AppState;
use crate::http::body::{buffers_full, discard};
use crate::http::events::{Acceptance, acceptance, ingest_problem, record_metrics, submission};
use crate::http::problem::{Problem, ProblemDocument};
use crate::http::response::json_line;
use crate::telemetry::metrics::IngestResult;
use crate::{http, limits};
use outboxd_event::envelope::{self, SubmittedEvent, json};
use outboxd_store::outbox::insert::{InsertOptions, InsertResult};

/// Starts ingesting `body` in a task, and returns a response that streams the results.
pub(super) fn serve(app: &AppState, extras: InsertOptions, body: Body) -> Response {
    let Some(reservation) = app.services.database.ingest.reserve_bytes(0) else {
        return buffers_full().into_response();
    };
    let (results, mut receiver) = mpsc::channel(limits::HTTP_UNREAD_GROUPS);
    let ingest = StreamIngest {
        app: app.clone(),
        extras,
        lines: LineSplitter::default(),
        group: Vec::new(),
        reservation,
        results,
    };
    tokio::spawn(ingest.run(body.into_data_stream()));
    let chunks = stream::poll_fn(move |cx| receiver.poll_recv(cx)).map(Ok::<Bytes, std::convert::Infallible>);
    ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(chunks)).into_response()
}

/// A line of the request, with its event or parse error.
struct ParsedLine {
    number: u64,
    event: Result<SubmittedEvent, Problem>,
}

/// The result of one line of an NDJSON request.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub(super) enum ResultLine<'a> {
    Accepted {
        #[schemars(range(min = 1))]
        line: u64,
        #[schemars(extend("enum" = [200, 201]))]
        status: u16,
        result: Acceptance,
        event_id: &'a str,
    },
    Rejected(Box<ProblemDocument>),
}

/// The result lines of a group, or the number of its first line and the error that aborts the stream.
type GroupResult = Result<String, (u64, Problem)>;

/// The task that reads one request body and writes its events.
struct StreamIngest {
    app: AppState,
    extras: InsertOptions,
    lines: LineSplitter,
    group: Vec<ParsedLine>,
    /// Covers the bytes that have been received but not yet passed to the writer.
    reservation: BytesPermit,
    results: mpsc::Sender<Bytes>,
}

impl StreamIngest {
    async fn run(mut self, mut body: BodyDataStream) {
        let ingest = self.app.services.database.ingest.clone();
        let deadline = tokio::time::Instant::now() + limits::HTTP_STREAM_TIMEOUT;
        let mut in_flight: Option<BoxFuture<'static, GroupResult>> = None;
        let mut abort_reason: Option<Problem> = None;
        let mut due = tokio::time::Instant::now();
        loop {
            if self.fill_group() {
                due = tokio::time::Instant::now() + limits::HTTP_GROUP_WAIT;
            }
            let complete =
                self.is_full() || self.lines.ended || abort_reason.is_some() || tokio::time::Instant::now() >= due;
            if in_flight.is_none() && !self.group.is_empty() && complete {
                in_flight = Some(self.submit());
            }
            if abort_reason.is_none() && self.lines.number >= limits::HTTP_STREAM_LINES && !self.lines.buffer.is_empty()
            {
                abort_reason = Some(stream_too_long());
            }
            let reading = abort_reason.is_none() && !self.lines.ended && !self.is_full();
            if in_flight.is_none() && self.group.is_empty() && !reading {
                break;
            }
            let gathering = in_flight.is_none() && !self.group.is_empty();
            tokio::select! {
                biased;
                Some(result) = OptionFuture::from(in_flight.as_mut()) => {
                    in_flight = None;
                    let results = match result {
                        Ok(results) => results,
                        Err((first_line, problem)) => return self.abort(problem, first_line, body).await,
                    };
                    if self.results.send(results.into()).await.is_err() {
                        // The client has disconnected.
                        return;
                    }
                }
                () = ingest.closing(), if abort_reason.is_none() => abort_reason = Some(http::shutting_down()),
                () = tokio::time::sleep_until(due), if gathering => {}
                () = tokio::time::sleep_until(deadline), if abort_reason.is_none() => abort_reason = Some(stream_too_long()),
                chunk = body.next(), if reading => match chunk {
                    Some(Ok(chunk)) => match ingest.reserve_bytes(chunk.len()) {
                        Some(extra) => {
                            self.reservation.merge(extra);
                            self.lines.feed(&chunk);
                        }
                        None => abort_reason = Some(buffers_full()),
                    },
                    None => self.lines.end(),
                    // The connection broke. Complete lines are still committed, although their results cannot be
                    // delivered.
                    Some(Err(_)) => self.lines.drop_partial_line(),
                },
            }
        }
        if let Some(problem) = abort_reason {
            let first_line = self.lines.number + 1;
            self.abort(problem, first_line, body).await;
        }
    }

    fn is_full(&self) -> bool {
        let lines = self.group.len();
        lines >= limits::HTTP_GROUP_LINES || (lines > 0 && self.lines.consumed >= limits::HTTP_GROUP_BYTES)
    }

    /// Moves buffered lines into the group. Returns whether that started a new group.
    fn fill_group(&mut self) -> bool {
        let was_empty = self.group.is_empty();
        let source = self.app.services.database.ingest.source();
        while !self.is_full() && self.lines.number < limits::HTTP_STREAM_LINES {
            let Some((number, line)) = self.lines.next() else { break };
            let event = line.and_then(|line| {
                envelope::parse_line(&line, &source).map_err(|fault| Problem::from_invalid_event(&fault))
            });
            self.group.push(ParsedLine { number, event });
        }
        if self.group.is_empty() {
            // Release the budget held for blank and skipped lines.
            drop(self.reservation.split(std::mem::take(&mut self.lines.consumed)));
        }
        was_empty && !self.group.is_empty()
    }

    /// Returns a future that commits the current group and formats its results.
    fn submit(&mut self) -> BoxFuture<'static, GroupResult> {
        let app = self.app.clone();
        let extras = self.extras.clone();
        let group = Arc::new(std::mem::take(&mut self.group));
        let reservation = self.reservation.split(std::mem::take(&mut self.lines.consumed));
        let first = group.first().map_or(0, |line| line.number);
        async move {
            let started = Instant::now();
            // This is a placeholder. The result of an unparsable line comes from its parse error.
            let rejected = || InsertResult::Rejected { what: String::new() };
            let results = if group.iter().all(|line| line.event.is_err()) {
                app.services.metrics.ingested(IngestResult::refused, group.len() as u64);
                vec![rejected(); group.len()]
            } else {
                let lines = Arc::clone(&group);
                let submission = submission(&app, extras);
                let job = move |tx: &rusqlite::Transaction<'_>| {
                    let enqueue = |line: &ParsedLine| match &line.event {
                        Ok(event) => submission.insert(tx, event),
                        Err(_) => Ok(rejected()),
                    };
                    lines.iter().map(enqueue).collect::<Result<Vec<_>, _>>()
                };
                let results =
                    app.services.database.ingest.write(JobKind::Enqueue, reservation, WhenBusy::Wait, job).await;
                let results = results.map_err(|error| (first, ingest_problem(&app, &error)))?;
                record_metrics(&app, &results, started);
                results
            };
            let mut text = String::with_capacity(group.len() * 96);
            text.extend(group.iter().zip(&results).map(|(line, enqueued)| result_line(line, enqueued).to_text()));
            Ok(text)
        }
        .boxed()
    }

    /// Sends a final line that reports that nothing from `first_line` on was accepted.
    async fn abort(self, problem: Problem, first_line: u64, body: BodyDataStream) {
        let last = ResultLine::Rejected(problem.ending_at_line(first_line).document);
        // Free the budget for other requests before waiting for the client and discarding the rest.
        let results = self.results.clone();
        drop(self);
        // Sending fails only if the client has disconnected.
        let _ = results.send(last.to_text().into()).await;
        discard(body).await;
    }
}

fn stream_too_long() -> Problem {
    let lines = limits::HTTP_STREAM_LINES;
    let seconds = limits::HTTP_STREAM_TIMEOUT.as_secs();
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, format!("a stream is limited to {lines} lines and {seconds} s"))
}

/// Returns the result of one request line.
fn result_line<'a>(ParsedLine { number, event }: &'a ParsedLine, enqueued: &InsertResult) -> ResultLine<'a> {
    let problem = match event {
        Ok(event) => match acceptance(event, enqueued, "") {
            Ok(result) => {
                let status = result.status().as_u16();
                return ResultLine::Accepted { line: *number, status, result, event_id: event.event_id() };
            }
            Err(problem) => problem.for_event(event.event_id()),
        },
        Err(problem) => problem.clone(),
    };
    ResultLine::Rejected(problem.at_line(*number).document)
}

impl ResultLine<'_> {
    fn to_text(&self) -> String {
        match self {
            // Unlike `json_line`, this allocates no tree, which matters for a million lines.
            Self::Accepted { .. } => serde_json::to_string(self).expect("the members are numbers and text") + "\n",
            Self::Rejected(_) => json_line(self),
        }
    }
}

/// Splits incoming chunks into lines. Blank lines are counted but not returned.
#[derive(Debug, Default)]
struct LineSplitter {
    buffer: BytesMut,
    /// The length of the buffer's prefix that is known to contain no newline.
    searched: usize,
    /// Whether the rest of the current line is being discarded because it is too long.
    skipping: bool,
    /// The number of the last line that was returned or skipped.
    number: u64,
    /// Bytes removed from the buffer whose reservation has not been released or passed on yet.
    consumed: usize,
    /// Whether the input has ended.
    ended: bool,
}

impl LineSplitter {
    fn feed(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
    }

    /// Ends the input. The last line does not need a trailing newline.
    fn end(&mut self) {
        self.ended = true;
        if !self.buffer.is_empty() {
            self.buffer.extend_from_slice(b"\n");
        }
    }

    /// Ends the input after a broken connection, and discards an incomplete last line.
    fn drop_partial_line(&mut self) {
        self.ended = true;
        let complete = self.buffer.iter().rposition(|b| *b == b'\n').map_or(0, |at| at + 1);
        self.buffer.truncate(complete);
        self.searched = 0;
    }

    /// Returns the next complete, non-blank line and its number.
    fn next(&mut self) -> Option<(u64, Result<Bytes, Problem>)> {
        loop {
            let Some(at) = self.buffer[self.searched..].iter().position(|b| *b == b'\n') else {
                self.searched = self.buffer.len();
                return self.skip_oversized();
            };
            let line = self.buffer.split_to(self.searched + at + 1);
            self.searched = 0;
            self.consumed += line.len();
            if std::mem::take(&mut self.skipping) {
                continue;
            }
            self.number += 1;
            if line.len() - 1 > MAX_LINE_BYTES {
                return Some((self.number, Err(line_too_long())));
            }
            if !is_blank(&line) {
                return Some((self.number, Ok(line.freeze())));
            }
        }
    }

    /// Rejects an incomplete line once it exceeds the limit, and starts discarding the rest of it.
    fn skip_oversized(&mut self) -> Option<(u64, Result<Bytes, Problem>)> {
        if !self.skipping && self.buffer.len() <= MAX_LINE_BYTES {
            return None;
        }
        self.consumed += self.buffer.len();
        self.buffer.clear();
        self.searched = 0;
        if std::mem::replace(&mut self.skipping, true) {
            return None;
        }
        self.number += 1;
        Some((self.number, Err(line_too_long())))
    }
}

/// Returns whether a line contains only white space and byte order marks.
fn is_blank(line: &[u8]) -> bool {
    !line.starts_with(b"{") && json::text(line).is_ok_and(str::is_empty)
}

/// The maximum size of an event, plus an allowance for surrounding white space.
const MAX_LINE_BYTES: usize = limits::EVENT_BYTES + 1_024;

fn line_too_long() -> Problem {
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the line exceeds the limit of {} bytes", limits::EVENT_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number and text of every complete line. The text is `None` if the line is too long.
    fn drain(lines: &mut LineSplitter) -> Vec<(u64, Option<String>)> {
        let mut found = Vec::new();
        while let Some((number, line)) = lines.next() {
            found.push((number, line.ok().map(|l| String::from_utf8_lossy(&l).trim().to_owned())));
        }
        found
    }

    fn text(number: u64, line: &str) -> (u64, Option<String>) {
        (number, Some(line.into()))
    }

    #[test]
    fn lines_are_reassembled_from_chunks_of_any_size() {
        let whole = b"one\r\n\n two \n\nthree";
        for size in 1..whole.len() {
            let mut lines = LineSplitter::default();
            let mut found = Vec::new();
            for piece in whole.chunks(size) {
                lines.feed(piece);
                found.extend(drain(&mut lines));
            }
            lines.end();
            found.extend(drain(&mut lines));
            assert_eq!(found, [text(1, "one"), text(3, "two"), text(5, "three")], "pieces of {size}");
        }
    }

    #[test]
    fn incomplete_line_is_dropped_when_the_connection_breaks() {
        let mut lines = LineSplitter::default();
        lines.feed(b"one\ntw");
        lines.drop_partial_line();
        assert_eq!(drain(&mut lines), [text(1, "one")]);
        assert!(lines.ended);
        // The same holds if the incomplete line was already searched for a newline.
        let mut slow = LineSplitter::default();
        slow.feed(b"one\ntw");
        assert_eq!(drain(&mut slow), [text(1, "one")]);
        slow.drop_partial_line();
        assert_eq!(drain(&mut slow), []);
    }

    #[test]
    fn oversized_line_is_rejected_once_and_not_buffered() {
        let mut lines = LineSplitter::default();
        let mut found = Vec::new();
        for _ in 0..100 {
            lines.feed(&[b'x'; 60_000]);
            found.extend(drain(&mut lines));
            assert!(lines.buffer.len() <= MAX_LINE_BYTES);
        }
        lines.feed(b"\nshort\n");
        found.extend(drain(&mut lines));
        assert_eq!(found, [(1, None), text(2, "short")]);
        assert_eq!(lines.consumed, 100 * 60_000 + 7, "every byte is accounted for");
        let mut at_once = LineSplitter::default();
        at_once.feed(&[&[b'x'; MAX_LINE_BYTES + 1][..], b"\n"].concat());
        assert_eq!(drain(&mut at_once), [(1, None)]);
    }
}
